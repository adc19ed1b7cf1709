"""Certificates that `kvorum certs` would not create, as other CAs issue them."""

from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvorum._base.security.certificates import Kind
from kvorum._base.security.tls import TLS

KEYS: dict[str, Callable[[], Any]] = {
    "RSA": lambda: rsa.generate_private_key(65537, 2048),
    "P-256": lambda: ec.generate_private_key(ec.SECP256R1()),
    "P-384": lambda: ec.generate_private_key(ec.SECP384R1()),
    "P-521": lambda: ec.generate_private_key(ec.SECP521R1()),
    "secp256k1": lambda: ec.generate_private_key(ec.SECP256K1()),
    "Ed25519": ed25519.Ed25519PrivateKey.generate,
}
SERVER, CLIENT = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH
_DAY = timedelta(days=1)


def issue(
    directory: Path,
    name: str,
    *,
    issuer: str = "ca",
    key_type: str = "P-256",
    usages: Sequence[x509.ObjectIdentifier] = (SERVER, CLIENT),
    is_ca: bool = False,
    begins_in: timedelta = -_DAY,
    lasts: timedelta = 100 * _DAY,
) -> TLS:
    """Write NAME.crt and NAME.key for a node at 127.0.0.1. Returns them with the file of `issuer`.

    If `issuer` is `name`, the certificate signs itself.
    """
    key = KEYS[key_type]()
    cert_file, key_file = directory / f"{name}.crt", directory / f"{name}.key"
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    signer, signer_name = key, subject
    if issuer != name:
        pem = (directory / f"{issuer}.key").read_bytes()
        signer = serialization.load_pem_private_key(pem, None)
        pem = (directory / f"{issuer}.crt").read_bytes()
        signer_name = x509.load_pem_x509_certificate(pem).subject
    begin = datetime.now(UTC) + begins_in
    names = [
        x509.IPAddress(ip_address("127.0.0.1")),
        x509.UniformResourceIdentifier(Kind.NODE.value),
    ]
    builder = (
        x509.CertificateBuilder(
            signer_name,
            subject,
            key.public_key(),
            x509.random_serial_number(),
            begin,
            begin + lasts,
        )
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=None), critical=True)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
    )
    if usages:
        builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
    digest = None if isinstance(signer, ed25519.Ed25519PrivateKey) else hashes.SHA256()
    encoding = serialization.Encoding.PEM
    key_file.write_bytes(
        key.private_bytes(encoding, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    cert_file.write_bytes(builder.sign(signer, digest).public_bytes(encoding))
    return TLS(ca=directory / f"{issuer}.crt", cert=cert_file, key=key_file)


def create_ca(directory: Path, key_type: str = "P-256") -> None:
    """Write ca.crt and ca.key. This CA may sign intermediate certificates."""
    issue(directory, "ca", key_type=key_type, is_ca=True, usages=())
