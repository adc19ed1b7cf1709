"""The checked content of the TLS files, which is replaced when the files change.

Rule: files that cannot be used never replace good ones. They are tried again, because they can
become usable without a change: a certificate becomes valid, or a file becomes readable.
"""

import logging
import re
import ssl
import threading
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from time import monotonic
from typing import Final

import grpc

from kvorum._base.security.der import summarize_pem
from kvorum._base.security.handshake import (
    USUAL_KEY_TYPES,
    NotYetValid,
    try_handshake,
    unusable_key,
)
from kvorum._base.security.tls import TLS
from kvorum.errors import CertificateInvalid

RETRY_SECONDS: Final = 1.0
"""The minimum time between two attempts to load the same unusable files."""

WAIT_SECONDS: Final = 0.25
"""How long a new connection waits for the check of new files, before it gets the old certificate.
Other new connections block the threads of gRPC meanwhile, and the check needs these threads."""
_VERIFICATION_FAILED: Final = re.compile("certificate.verify.failed", re.IGNORECASE)


@dataclass(frozen=True, repr=False)
class Files:
    """The content of the files, for gRPC and for the ssl module."""

    ca: bytes | None
    key: bytes | None
    cert: bytes | None
    context: ssl.SSLContext


def load_files(tls: TLS, previous: Files | None = None) -> Files:
    """Load the files of a client. Raises CertificateInvalid.

    Only a certificate that replaces the one in `previous` must be valid now. A client with an
    expired certificate can still use a port that does not ask for one.
    """
    files = Files(*tls.read(), tls.context())
    if files.cert is None or files.key is None:
        return files
    summary = summarize_pem(tls.cert, files.cert)
    # Usual keys need no handshake, so that programs normally do not start a gRPC server.
    if summary.key_type not in USUAL_KEY_TYPES and not _can_sign(files.key, files.cert):
        raise CertificateInvalid(f"{tls.cert} cannot be used: {unusable_key(summary.key_type)}")
    if previous is not None and previous.cert != files.cert:
        require_valid_now(tls.cert, summary.not_before, summary.not_after)
    return files


def _can_sign(key: bytes, cert: bytes) -> bool:
    """Whether gRPC supports the key.

    The certificate of a client is not valid for the server of the handshake. But a handshake only
    reaches the verification of the certificate if both sides support its key.
    """
    error = try_handshake(None, key, cert, name="localhost")
    return error is not None and (not error or _VERIFICATION_FAILED.search(error) is not None)


def require_valid_now(path: object, not_before: datetime, not_after: datetime) -> None:
    """Raises NotYetValid, or CertificateInvalid if the certificate has expired."""
    now = datetime.now(UTC)
    if now < not_before:
        raise NotYetValid(
            f"{path} is not valid before {not_before}: is the clock of this machine right?"
        )
    if now >= not_after:
        raise CertificateInvalid(f"{path} expired at {not_after}")


class Reloader[FilesT: Files]:
    """Keeps the last usable content of the files. Any thread can use it."""

    def __init__(
        self, tls: TLS, load: Callable[[TLS, FilesT | None], FilesT], logger: logging.Logger
    ) -> None:
        """`load` also gets the content that is in use. Both can raise CertificateInvalid."""
        self._tls = tls
        self._load = load
        self._logger = logger
        self._version = tls.version
        self._files = load(tls, None)
        self._problem = ""
        """Why the files of `_version` are not used. Empty if they are."""
        self._retry_time = 0.0
        self._loading = threading.Lock()

    def current(self, *, wait_seconds: float | None = None) -> FilesT:
        """Return the newest usable content. It is the same object until new files are loaded.

        Only the caller that notices a change waits for the new files.

        Args:
            wait_seconds: load the files in another thread, and wait at most this long.
        """
        version = self._tls.version
        is_due = version != self._version or (self._problem and monotonic() >= self._retry_time)
        if not is_due or self._loading.locked():
            return self._files
        if wait_seconds is not None:
            thread = threading.Thread(target=self.current, name="kvorum certificate", daemon=True)
            thread.start()
            thread.join(wait_seconds)
        elif self._loading.acquire(blocking=False):
            try:
                self._reload()
                self._version = version
            finally:
                self._loading.release()
        return self._files

    def server_credentials(self, *, requires_certificate: bool) -> grpc.ServerCredentials:
        """Return the credentials for a port, which can require a certificate from every client."""
        served = self.current()

        def fetch() -> grpc.ServerCertificateConfiguration | None:
            """Return the new certificate configuration, or None if it is unchanged.

            gRPC calls this for each new connection, in one of its threads.
            """
            nonlocal served
            before, served = served, self.current(wait_seconds=WAIT_SECONDS)
            return None if served is before else _for_server(served)

        return grpc.dynamic_ssl_server_credentials(
            _for_server(served),
            fetch,  # type: ignore[arg-type]  # the stubs lack None, which means "unchanged"
            requires_certificate,
        )

    def _reload(self) -> None:
        try:
            self._files = self._load(self._tls, self._files)
        except CertificateInvalid as error:
            if str(error) != self._problem:
                self._logger.error("the new certificate is not used: %s", error)
            self._problem = str(error)
            self._retry_time = monotonic() + RETRY_SECONDS
        else:
            self._problem = ""


def _for_server(files: Files) -> grpc.ServerCertificateConfiguration:
    assert files.key and files.cert  # noqa: S101, PT018 - a server refuses to load other files
    return grpc.ssl_server_certificate_configuration([(files.key, files.cert)], files.ca)
