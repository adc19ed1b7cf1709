"""Reads the key type and the validity of a certificate.

The ssl module reports neither for a file, and clients do not have the package `cryptography`.
Rule: only pass certificates that the ssl module has accepted. This module verifies nothing.
"""

import re
from base64 import b64decode
from datetime import UTC, datetime
from typing import Final, NamedTuple

from kvorum.errors import CertificateInvalid

_PEM: Final = re.compile(rb"-----BEGIN [A-Z0-9 ]*CERTIFICATE-----(.*?)-----END", re.DOTALL)

_VERSION_TAG: Final = 0xA0
_UTC_TIME_TAG: Final = 0x17
_ELLIPTIC_CURVE: Final = "2a8648ce3d0201"
_KEY_TYPES: Final = {
    "2a864886f70d010101": "RSA",
    "2a864886f70d01010a": "RSA-PSS",
    "2a8648ce380401": "DSA",
    "2b6570": "Ed25519",
    "2b6571": "Ed448",
    "2b81040021": "P-224",
    "2a8648ce3d030107": "P-256",
    "2b81040022": "P-384",
    "2b81040023": "P-521",
    "2b8104000a": "secp256k1",
}
"""By the encoded object identifier of the algorithm, or of its curve."""


class CertificateSummary(NamedTuple):
    key_type: str
    """For example "P-256", or "unknown"."""
    not_before: datetime
    not_after: datetime


class _Element(NamedTuple):
    tag: int
    content: bytes


def summarize_pem(path: object, pem: bytes) -> CertificateSummary:
    """Read the first certificate of a file. Raises CertificateInvalid."""
    found = _PEM.search(pem)
    try:
        return summarize(b64decode(found[1]) if found else b"")
    except ValueError as error:  # the file may have changed since it was checked
        raise CertificateInvalid(f"{path} is not a certificate in PEM format") from error


def summarize(der: bytes) -> CertificateSummary:
    """Read a certificate with the structure of RFC 5280, section 4.1. Raises ValueError."""
    certificate, *_ = _split(der)
    signed, *_ = _split(certificate.content)
    fields = [element.content for element in _split(signed.content) if element.tag != _VERSION_TAG]
    _serial, _signature, _issuer, validity, _subject, public_key, *_ = fields
    not_before, not_after = map(_time, _split(validity))
    algorithm, _key = _split(public_key)
    identifier, *parameters = (element.content.hex() for element in _split(algorithm.content))
    if identifier == _ELLIPTIC_CURVE:
        [identifier] = parameters
    return CertificateSummary(_KEY_TYPES.get(identifier, "unknown"), not_before, not_after)


def _split(data: bytes) -> list[_Element]:
    elements = []
    while data:
        tag, length = data[:2]
        start = 2
        if length & 0x80:  # the other bits are the number of bytes that contain the length
            start += length & 0x7F
            length = int.from_bytes(data[2:start])
        elements.append(_Element(tag, data[start : start + length]))
        data = data[start + length :]
    return elements


def _time(element: _Element) -> datetime:
    text = element.content.decode("ascii")
    if element.tag == _UTC_TIME_TAG:  # its year has two digits
        text = ("19" if text >= "50" else "20") + text
    return datetime.strptime(text, "%Y%m%d%H%M%SZ").replace(tzinfo=UTC)
