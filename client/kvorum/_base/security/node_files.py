"""Checks the TLS files of a node, as its clients and peers will. Needs the extra `node`."""

from dataclasses import dataclass
from datetime import datetime

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvorum._base.security.certificates import hosts_of
from kvorum._base.security.files import Files, load_files, require_valid_now
from kvorum._base.security.handshake import try_handshake
from kvorum._base.security.tls import TLS
from kvorum.errors import CertificateInvalid


@dataclass(frozen=True, repr=False)
class NodeFiles(Files):
    ca: bytes
    key: bytes
    cert: bytes
    certificate: x509.Certificate
    expires_at: datetime
    """When the certificate expires, or the certificate of the CA if that is earlier."""
    server_problem: str
    """Why clients reject the certificate of this node. Empty if they accept it."""
    client_problem: str
    """Why other nodes reject the certificate when this node connects. Empty if they accept it."""


def load_node_files(tls: TLS, previous: Files | None) -> NodeFiles:
    """Load the files of a node. Raises CertificateInvalid.

    A certificate that is only meant for clients does not replace the one in `previous`.
    """
    files = load_files(tls)
    ca, key, cert = files.ca, files.key, files.cert
    if not (ca and key and cert):
        raise CertificateInvalid("a node needs a CA, a certificate and its key")
    chain, authorities = _parse(tls.cert, cert), _parse(tls.ca, ca)
    issuers = [ca for ca in authorities if any(_is_issued_by(part, ca) for part in chain)]
    if not issuers:
        raise CertificateInvalid(f"{tls.cert} was not signed by a CA in {tls.ca}")
    # After a CA was renewed, its old and its new certificate can be in the file, with the same
    # key. Certificates of other CAs do not matter.
    issuer = max(issuers, key=lambda ca: ca.not_valid_after_utc)
    for path, part in (*((tls.cert, part) for part in chain), (tls.ca, issuer)):
        require_valid_now(path, part.not_valid_before_utc, part.not_valid_after_utc)
    try:
        name = _server_name(chain[0])
    except (ValueError, x509.DuplicateExtension) as error:  # extensions are parsed on first use
        raise CertificateInvalid(f"{tls.cert} is malformed: {error}") from error
    server_problem = _usage_problem(tls, chain[0], ExtendedKeyUsageOID.SERVER_AUTH, "serverAuth")
    client_problem = _usage_problem(tls, chain[0], ExtendedKeyUsageOID.CLIENT_AUTH, "clientAuth")
    if server_problem and previous is not None:
        raise CertificateInvalid(server_problem)
    if not server_problem and try_handshake(ca, key, cert, name=name, mutual=True):
        if cause := try_handshake(ca, key, cert, name=name):
            raise CertificateInvalid(f"gRPC cannot use {tls.cert} with {tls.ca}: {cause}")
        client_problem = client_problem or (
            f"other nodes reject {tls.cert}: does its CA allow the usage clientAuth?"
        )
    expires_at = min(part.not_valid_after_utc for part in (*chain, issuer))
    return NodeFiles(
        ca, key, cert, files.context, chain[0], expires_at, server_problem, client_problem
    )


def _parse(path: object, pem: bytes) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(pem)
    except ValueError as error:  # the file may have changed since it was checked
        raise CertificateInvalid(f"{path} has no certificates in PEM format") from error


def _is_issued_by(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except Exception:  # noqa: BLE001 - cryptography raises several types of exceptions
        return False
    return True


def _server_name(certificate: x509.Certificate) -> str:
    """Return a name under which a client accepts the certificate."""
    common = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return (*hosts_of(certificate), *(str(attribute.value) for attribute in common), "localhost")[0]


def _usage_problem(
    tls: TLS, certificate: x509.Certificate, usage: x509.ObjectIdentifier, name: str
) -> str:
    try:
        allowed = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except x509.ExtensionNotFound:  # without the extension, every usage is allowed
        return ""
    if usage in allowed:
        return ""
    others = "other nodes" if usage == ExtendedKeyUsageOID.CLIENT_AUTH else "clients and nodes"
    return f"{tls.cert} lacks the extended key usage {name}: {others} reject it"
