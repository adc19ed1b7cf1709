"""How nodes connect to each other with TLS.

Each node presents its certificate at the peer port of the other node. While TLS is optional, some
nodes may not accept it yet. These are connected without encryption. Once TLS is required, there is
no such fallback.
"""

import asyncio
import logging
import ssl
from typing import Final

import grpc

from kvorum._base.security.connection import Security
from kvorum._base.security.diagnosis import NO_TLS, find_tls_problem
from kvorum._base.security.files import Files
from kvorum._base.security.tls import TLS
from kvorum.errors import CertificateInvalid

_LOOK_SECONDS: Final = 1.0


class PeerSecurity(Security):
    """The certificate of this node, and the nodes that do not accept TLS yet."""

    _logger = logging.getLogger("kvorum.node")

    def __init__(self, tls: TLS, *, is_optional: bool = False) -> None:
        """`tls.port` is the peer port of every node; 0: nodes are reached at their addresses."""
        super().__init__(tls)
        self.is_optional: Final = is_optional
        self._plain: frozenset[str] = frozenset()
        """Addresses of nodes that do not accept TLS yet."""
        self._reported = ""
        """The last problem in the log, so that it is not logged again for each connection."""

    @property
    def version(self) -> tuple[object, ...]:
        return *super().version, self._plain

    def route(self, address: str) -> tuple[str, grpc.ChannelCredentials | None]:
        return (address, None) if address in self._plain else super().route(address)

    async def find_plain_address(self, address: str) -> str | None:
        """Where the node with this address accepts peers without TLS; None if it accepts TLS.

        A node that does not answer is expected to accept TLS.
        """
        files = self.files if self.is_optional else None
        if files is None:
            return None
        secured, _ = super().route(address)
        plain: str | None = None
        if await self._accepts(secured, files.context) is False:
            plain = secured
        elif secured != address and await self._accepts(secured) is None:
            # The peer port is closed, because an older configuration has none.
            plain = address if await self._accepts(address) else None
        self._plain = self._plain | {address} if plain else self._plain - {address}
        return plain

    def _load(self, tls: TLS, previous: Files | None) -> Files:
        """Check the files like the ports of the node, so that a bad renewal separates no nodes."""
        # Imported here, because a store in memory has to work without the library cryptography.
        from kvorum._base.security.node_files import NodeFiles, load_node_files  # noqa: PLC0415 - as said

        files = load_node_files(tls, previous)
        if files.client_problem and isinstance(previous, NodeFiles) and not previous.client_problem:
            raise CertificateInvalid(files.client_problem)
        return files

    async def _accepts(self, address: str, context: ssl.SSLContext | None = None) -> bool | None:
        """Whether the node accepts a connection; None if no node listens there.

        With a context, whether both nodes accept the certificate of the other one. While TLS is
        optional, an invalid certificate must not separate the nodes.
        """
        host, _, port = address.rpartition(":")
        try:
            if context is None:
                async with asyncio.timeout(_LOOK_SECONDS):
                    _, writer = await asyncio.open_connection(host.strip("[]"), int(port))
                writer.close()
                return True
            problem = await find_tls_problem(address, context, host)
        except ConnectionResetError:
            return False
        except OSError:  # including timeouts
            return None
        if problem not in ("", NO_TLS):
            self._report(f"{address} is reached without TLS, because it {problem}")
        return not problem

    def _report(self, problem: str) -> None:
        if problem != self._reported:
            self._logger.error("%s", problem)
            self._reported = problem
