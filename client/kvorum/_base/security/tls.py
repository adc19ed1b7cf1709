"""The files for TLS. They are checked before gRPC gets them.

Without this check, a file that gRPC cannot use would only cause a failed handshake.
"""

import os
import ssl
from dataclasses import dataclass
from pathlib import Path

from kvorum._base.protocol.bounded_input import read_settings_file
from kvorum.errors import CertificateInvalid

type _PathLike = str | os.PathLike[str]

_NOT_IN_PEM = bytes((0, *range(128, 256)))


@dataclass(frozen=True, slots=True)
class TLS:
    """The TLS settings of a client. All files are in PEM format.

    After a file has changed, new connections use the new content.
    """

    ca: _PathLike | None = None
    """The CA certificates that have signed the certificates of the nodes. None: public
    authorities."""

    cert: _PathLike | None = None
    """The certificate of this client, if the nodes require one."""

    key: _PathLike | None = None
    """The private key of `cert`."""

    server_name: str = ""
    """The name that the certificates of the nodes must have. Empty: the host in the address."""

    port: int = 0
    """The port at which the nodes accept client certificates. 0: the port in the address."""

    def __post_init__(self) -> None:
        if (self.cert is None) != (self.key is None):
            missing = "key" if self.key is None else "cert"
            raise CertificateInvalid(
                f"a client certificate needs cert and key: {missing} is missing"
            )

    def context(self) -> ssl.SSLContext:
        """Return the same settings for Python's ssl module.

        Raises CertificateInvalid, which names the file that cannot be used.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.set_alpn_protocols(["h2"])
        # Like gRPC, trust an intermediate certificate in `ca` without its root.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        if self.ca is None:
            context.load_default_certs()
        else:
            data = read_pem(self.ca)
            try:
                context.load_verify_locations(cadata=data.decode("ascii"))
            except (ssl.SSLError, ValueError) as error:
                raise CertificateInvalid(f"{self.ca} has no certificates in PEM format") from error
        if self.cert is not None and self.key is not None:
            load_pair(context, self.cert, self.key)
        return context

    def read(self) -> tuple[bytes | None, bytes | None, bytes | None]:
        """Return the content of `ca`, `key` and `cert`. Raises CertificateInvalid."""
        self.context()
        ca, key, cert = (
            None if path is None else read_pem(path) for path in (self.ca, self.key, self.cert)
        )
        return ca, key, cert

    @property
    def version(self) -> tuple[object, ...]:
        """A value that changes when a file changes."""
        return tuple(file_version(path) for path in (self.ca, self.cert, self.key))


def read_pem(path: _PathLike) -> bytes:
    """Return the content of the file. Raises CertificateInvalid if it cannot be read.

    PEM itself is ASCII. Other bytes belong to comments or byte order marks, and are removed.
    """
    try:
        return read_settings_file(Path(path)).translate(None, _NOT_IN_PEM)
    except OSError as error:
        raise CertificateInvalid(f"{path}: {error.strerror or error}") from error


def load_pair(context: ssl.SSLContext, cert: _PathLike, key: _PathLike) -> None:
    """Check a certificate and its key. Raises CertificateInvalid."""
    for path in (cert, key):
        read_pem(path)
    try:
        context.load_cert_chain(cert, key, password=_refuse_password)
    except (ssl.SSLError, ValueError) as error:
        if getattr(error, "reason", "") == "KEY_VALUES_MISMATCH":
            raise CertificateInvalid(f"{key} is not the key of the certificate {cert}") from error
        if isinstance(error, _Encrypted):
            raise CertificateInvalid(
                f"{key} is encrypted: give a key without a password"
            ) from error
        raise CertificateInvalid(
            f"{cert} or {key} is not a certificate with its key in PEM format"
        ) from error


def file_version(path: _PathLike | None) -> object:
    """Return a value that changes when the file, or the target of a symbolic link, changes."""
    if path is None:
        return None
    try:
        status = Path(path).stat()
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns, status.st_size


class _Encrypted(ValueError):
    pass


def _refuse_password() -> str:
    raise _Encrypted
