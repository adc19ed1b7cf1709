"""The certificate of both ports, which is loaded again when its files change.

A new certificate applies to new connections. Files that cannot be used never replace good ones.
"""

import logging
import ssl
from dataclasses import replace

import grpc

from kvorum._base.security import TLS
from kvorum._base.security.files import WAIT_SECONDS, Files, Reloader, load_files
from kvorum.errors import CertificateInvalid


class Certificate:
    """Gives gRPC and the ssl module the same files."""

    def __init__(self, tls: TLS) -> None:
        """Load the certificate files.

        With `tls.ca`, each client needs a certificate of this CA. Raises CertificateInvalid.
        """
        self._verifies_clients = tls.ca is not None
        self._files = Reloader(tls, _load, logging.getLogger("kvorum.etcd"))

    def credentials(self) -> grpc.ServerCredentials:
        return self._files.server_credentials(requires_certificate=self._verifies_clients)

    def context(self) -> ssl.SSLContext:
        def choose(connection: ssl.SSLObject | ssl.SSLSocket, _name: object, _old: object) -> None:
            """Give the connection the current certificate.

            The ssl module calls this in each handshake, also if the client sends no name.
            """
            connection.context = self._files.current(wait_seconds=WAIT_SECONDS).context

        first = self._files.current().context
        first.sni_callback = choose
        return first


def _load(tls: TLS, previous: Files | None) -> Files:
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
    return replace(files, context=context)
