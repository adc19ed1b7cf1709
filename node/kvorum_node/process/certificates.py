"""Loads and checks the certificate of this node, and loads it again when its files change.

A new certificate applies to new connections. Open connections keep the old one. If the new files
cannot be used, the node keeps the old certificate, logs the reason, and tries them again later.
"""

import logging
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Final

import grpc

from kvorum._base.security.certificates import Kind, is_valid_for
from kvorum._base.security.files import Reloader
from kvorum._base.security.node_files import NodeFiles, load_node_files
from kvorum._base.security.tls import TLS

WARNING_DAYS: Final = 14
"""The node warns when the certificate expires in less than this number of days."""


logger = logging.getLogger("kvorum.node")


class NodeCertificate:
    """The certificate that the servers of this node send to their clients."""

    def __init__(self, tls: TLS, address: str = "") -> None:
        """Load the files.

        Args:
            address: where others reach the node, for a warning; empty if that is not known.

        Raises CertificateInvalid if a file cannot be used. The message names the file.
        """
        self._tls = tls
        self._host = address.rpartition(":")[0].strip("[]")
        self._files = Reloader(tls, self._load, logger)

    def credentials(self, *, requires_certificate: bool) -> grpc.ServerCredentials:
        """Return the credentials for a port, which can require a certificate from every client."""
        return self._files.server_credentials(requires_certificate=requires_certificate)

    @property
    def expires_at(self) -> datetime:
        """When the certificate expires, or the certificate of the CA if that is earlier."""
        return self._files.current().expires_at

    @property
    def warning(self) -> str:
        """Why others reject the certificate, now or soon. Empty if there is no problem."""
        return "; ".join(self._problems(self._files.current()))

    def _problems(self, files: NodeFiles) -> Iterator[str]:
        cert, ca = self._tls.cert, self._tls.ca
        if Kind.of(files.certificate) is not Kind.NODE:
            yield f"{cert} lacks the URI {Kind.NODE.value}: other nodes reject it"
        yield from filter(None, (files.server_problem, files.client_problem))
        if self._host and not is_valid_for(files.certificate, self._host):
            yield (
                f"{cert} is not valid for {self._host}, where others reach this node: clients and"
                " other nodes reject it"
            )
        left = files.expires_at - datetime.now(UTC)
        if left < timedelta():
            yield f"{cert} or {ca} has expired: nodes and clients cannot connect"
        elif left <= timedelta(days=WARNING_DAYS):
            yield f"{cert} or {ca} expires in {left.days} days: renew it"

    def _load(self, tls: TLS, previous: NodeFiles | None) -> NodeFiles:
        files = load_node_files(tls, previous)
        if previous is not None:
            logger.info("%s was loaded, valid until %s", tls.cert, files.expires_at)
            for problem in self._problems(files):
                logger.warning("%s", problem)
        return files
