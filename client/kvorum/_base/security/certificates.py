"""Creates and renews a CA and its certificates in one directory.

    ca.crt, ca.key          the CA. Nodes and clients need ca.crt. Do not copy ca.key to them
    NAME.crt, NAME.key      a node, a client or an administrator

A URI in the certificate says what it is for: see kvorumpb/v1/access.proto. Only the owner of the
files can read the private keys.
"""

import ipaddress
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import Enum
from pathlib import Path
from typing import Final, Self

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvorum._base.atomic_file import write_durably
from kvorum._base.protocol.bounded_input import read_settings_file
from kvorum.errors import CertificateInvalid, InvalidArgument

CA_DAYS: Final = 3650
CERTIFICATE_DAYS: Final = 365

_NAME: Final = re.compile(r"[A-Za-z0-9_@][A-Za-z0-9._@-]{0,63}")
_HOST: Final = re.compile(r"(\*\.)?[A-Za-z0-9_]([A-Za-z0-9_.-]*[A-Za-z0-9])?")
_CLOCKS_DIFFER: Final = timedelta(hours=1)
"""Certificates are valid from an hour ago, for machines whose clocks are slow."""


class Kind(Enum):
    """The purpose of a certificate."""

    CA = ""
    NODE = "urn:kvorum:node"
    CLIENT = "urn:kvorum:client"
    ADMINISTRATOR = "urn:kvorum:administrator"

    @classmethod
    def of(cls, certificate: x509.Certificate) -> Kind:
        """Return the purpose of a certificate. CA if it has none of the other URIs."""
        uris = {
            alternative.value
            for alternative in _alternative_names(certificate)
            if isinstance(alternative, x509.UniformResourceIdentifier)
        }
        return next((kind for kind in cls if kind.value in uris), cls.CA)


@dataclass(frozen=True, slots=True)
class Issued:
    """A certificate in the directory."""

    name: str
    kind: Kind
    hosts: tuple[str, ...]
    expires_at: datetime

    @classmethod
    def of(cls, certificate: x509.Certificate) -> Self:
        [name] = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
        hosts = hosts_of(certificate)
        return cls(str(name.value), Kind.of(certificate), hosts, certificate.not_valid_after_utc)


class CertificateDirectory:
    def __init__(self, path: Path) -> None:
        self.path: Final = path

    def create_ca(self, *, days: int = CA_DAYS) -> Issued:
        """Create a CA. Raises InvalidArgument if there is one."""
        if (self.path / "ca.crt").exists():
            raise InvalidArgument(f"{self.path} has a CA already: use it, or another directory")
        key = ec.generate_private_key(ec.SECP256R1())
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._write("ca", _build_ca(key, days), key)
        return self.read("ca")

    def issue(
        self, name: str, kind: Kind, hosts: Iterable[str] = (), *, days: int = CERTIFICATE_DAYS
    ) -> Issued:
        """Create a certificate, or replace the one with the same name.

        Args:
            hosts: the host names and addresses of a node.
        """
        if _NAME.fullmatch(name) is None or name == "ca":
            raise InvalidArgument(
                f"{name!r} is not a name for a certificate: use letters, digits, and . _ - @"
            )
        names = [_general_name(host) for host in hosts]
        if kind is Kind.NODE and not names:
            raise InvalidArgument(f"{name} needs at least one host name or address")
        key = ec.generate_private_key(ec.SECP256R1())
        self._write(name, self._sign(name, kind, names, key, days), key)
        return self.read(name)

    def renew(self, *, within_days: int) -> Sequence[Issued]:
        """Replace all certificates that expire within this number of days, and return the new ones.

        The CA keeps its key, so that nodes and clients with the old ca.crt accept new certificates.
        """
        end = datetime.now(UTC) + timedelta(days=within_days)
        expiring = [certificate for certificate in self.all() if certificate.expires_at <= end]
        for certificate in expiring:
            if certificate.kind is Kind.CA:
                key = self._ca_key()
                self._write("ca", _build_ca(key, CA_DAYS), key)
        return [
            self.read("ca")
            if certificate.kind is Kind.CA
            else self.issue(certificate.name, certificate.kind, certificate.hosts)
            for certificate in expiring
        ]

    def all(self) -> Sequence[Issued]:
        """Return all certificates, the CA first. Raises CertificateInvalid if there is no CA."""
        self._load("ca")
        names = sorted(path.stem for path in self.path.glob("*.crt") if path.stem != "ca")
        return [self.read(name) for name in ("ca", *names)]

    def read(self, name: str) -> Issued:
        return Issued.of(self._load(name))

    def _load(self, name: str) -> x509.Certificate:
        path = self.path / f"{name}.crt"
        try:
            return x509.load_pem_x509_certificate(read_settings_file(path))
        except FileNotFoundError:
            hint = ": create it with `kvorum certs ca`" if name == "ca" else ""
            raise CertificateInvalid(f"{path} does not exist{hint}") from None
        except ValueError as error:
            raise CertificateInvalid(f"{path} is not a certificate in PEM format") from error

    def _ca_key(self) -> ec.EllipticCurvePrivateKey:
        path = self.path / "ca.key"
        try:
            key = serialization.load_pem_private_key(read_settings_file(path), password=None)
        except FileNotFoundError:
            raise CertificateInvalid(
                f"{path} does not exist: it is needed to sign certificates"
            ) from None
        except (ValueError, TypeError) as error:
            raise CertificateInvalid(f"{path} is not a private key without password") from error
        if not isinstance(key, ec.EllipticCurvePrivateKey):
            raise CertificateInvalid(f"{path} is not a key that `kvorum certs` has created")
        return key

    def _sign(
        self,
        name: str,
        kind: Kind,
        names: list[x509.GeneralName],
        key: ec.EllipticCurvePrivateKey,
        days: int,
    ) -> x509.Certificate:
        ca, ca_key = self._load("ca"), self._ca_key()
        if ca.public_key() != ca_key.public_key():
            raise CertificateInvalid(f"{self.path}/ca.key is not the key of ca.crt")
        if ca.not_valid_after_utc <= datetime.now(UTC):
            raise CertificateInvalid(
                f"{self.path}/ca.crt expired at {ca.not_valid_after_utc}: renew it with"
                " `kvorum certs renew`"
            )
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if kind is Kind.NODE:
            usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
        # A certificate cannot be used after its CA has expired.
        end = min(datetime.now(UTC) + timedelta(days=days), ca.not_valid_after_utc)
        names = [*names, x509.UniformResourceIdentifier(kind.value)]
        return (
            _begin(name, key, end)
            .issuer_name(ca.subject)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_usage(signs_certificates=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(_authority(ca, ca_key), critical=False)
            .sign(ca_key, hashes.SHA256())
        )

    def _write(
        self, name: str, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey
    ) -> None:
        """Replace first the key, then the certificate."""
        private = key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
        public = certificate.public_bytes(serialization.Encoding.PEM)
        for suffix, data, mode in (("key", private, 0o600), ("crt", public, 0o644)):
            part = self.path / f".{name}.{suffix}.part"
            write_durably(self.path / f"{name}.{suffix}", data, mode=mode, temporary=part)


def _build_ca(key: ec.EllipticCurvePrivateKey, days: int) -> x509.Certificate:
    return (
        _begin("kvorum CA", key, datetime.now(UTC) + timedelta(days=days))
        .issuer_name(_subject("kvorum CA"))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(signs_certificates=True), critical=True)
        .sign(key, hashes.SHA256())
    )


def _begin(name: str, key: ec.EllipticCurvePrivateKey, end: datetime) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(_subject(name))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.now(UTC) - _CLOCKS_DIFFER)
        .not_valid_after(end)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _authority(
    ca: x509.Certificate, key: ec.EllipticCurvePrivateKey
) -> x509.AuthorityKeyIdentifier:
    """Repeat the identifier in the CA, because programs such as Helm compute it differently."""
    try:
        identifier = ca.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        return x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key())
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier)


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _general_name(host: str) -> x509.GeneralName:
    """Parse a host name or an address. A port after it is ignored."""
    text = host.strip()
    if text.startswith("["):
        text = text[1:].partition("]")[0]
    elif text.count(":") == 1:
        text = text.partition(":")[0]
    try:
        return x509.IPAddress(ipaddress.ip_address(text))
    except ValueError:
        pass
    if _HOST.fullmatch(text) is None:
        raise InvalidArgument(f"{host!r} is not a host name or an address")
    return x509.DNSName(text)


def hosts_of(certificate: x509.Certificate) -> tuple[str, ...]:
    """Return the host names and addresses in the certificate."""
    names = _alternative_names(certificate)
    return tuple(
        str(alternative.value)
        for alternative in names
        if isinstance(alternative, x509.DNSName | x509.IPAddress)
    )


def is_valid_for(certificate: x509.Certificate, host: str) -> bool:
    """Return whether clients accept the certificate from a server with this name or address."""
    names = _alternative_names(certificate)
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        own = host.lower().rstrip(".")
        accepted = {own, f"*.{own.partition('.')[2]}"}
        return any(
            isinstance(alternative, x509.DNSName) and alternative.value.lower() in accepted
            for alternative in names
        )
    return any(
        isinstance(alternative, x509.IPAddress) and alternative.value == address
        for alternative in names
    )


def _alternative_names(certificate: x509.Certificate) -> Iterable[x509.GeneralName]:
    try:
        return certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return ()
