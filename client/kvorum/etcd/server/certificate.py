"""The certificate of both ports, which is loaded again when its files change.

A new certificate applies to new connections. Files that cannot be used never replace good ones.
"""

import logging
import ssl
from dataclasses import dataclass
from typing import Final

import grpc

from kvorum.errors import CertificateInvalid
from kvorum.security import TLS
from kvorum.security.files import Files, Reloader, load_files

_WAIT_SECONDS: Final = 0.25
"""How long a new connection waits for the check of new files before it gets the old ones."""


@dataclass(frozen=True, repr=False)
class _ServerFiles(Files):
    for_grpc: grpc.ServerCertificateConfiguration


class Certificate:
    """Gives gRPC and the ssl module the same files."""

    def __init__(self, tls: TLS) -> None:
        """Load the certificate files.

        With `tls.ca`, each client needs a certificate of this CA. Raises CertificateInvalid.
        """
        self._verifies_clients = tls.ca is not None
        self._files = Reloader(tls, _load, logging.getLogger("kvorum.etcd"))

    def credentials(self) -> grpc.ServerCredentials:
        served = self._files.current()

        def fetch() -> grpc.ServerCertificateConfiguration | None:
            """Return the new certificate configuration, or None if it is unchanged.

            gRPC calls this for each new connection, in one of its threads.
            """
            nonlocal served
            before, served = served, self._files.current(wait_seconds=_WAIT_SECONDS)
            return None if served is before else served.for_grpc

        return grpc.dynamic_ssl_server_credentials(
            served.for_grpc,
            fetch,  # type: ignore[arg-type]  # the stubs lack None, which means "unchanged"
            self._verifies_clients,
        )

    def context(self) -> ssl.SSLContext:
        def choose(connection: ssl.SSLObject | ssl.SSLSocket, _name: object, _old: object) -> None:
            """Give the connection the current certificate.

            The ssl module calls this in each handshake, also if the client sends no name.
            """
            connection.context = self._files.current(wait_seconds=_WAIT_SECONDS).context

        first = self._files.current().context
        first.sni_callback = choose
        return first


def _load(tls: TLS, previous: _ServerFiles | None) -> _ServerFiles:
    files = load_files(tls, previous)
    if tls.cert is None or tls.key is None or files.cert is None or files.key is None:
        raise CertificateInvalid("a server needs a certificate and its key")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    # A resumed session would not be checked against a new CA.
    context.options |= ssl.OP_NO_TICKET
    context.num_tickets = 0
    try:
        context.load_cert_chain(tls.cert, tls.key, password="")
    except OSError as error:
        raise CertificateInvalid(f"{tls.cert} has changed while it was read") from error
    if files.ca is not None:
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as gRPC does
        context.load_verify_locations(cadata=files.ca.decode("ascii"))
    for_grpc = grpc.ssl_server_certificate_configuration([(files.key, files.cert)], files.ca)
    return _ServerFiles(files.ca, files.key, files.cert, context, for_grpc)
