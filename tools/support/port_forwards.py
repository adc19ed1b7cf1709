"""The TCP proxy of all tests and tools, and a client that cannot reach the nodes without it."""

import asyncio
import itertools
import socket
from collections.abc import AsyncIterator, Collection, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from typing import Final, Self
from unittest.mock import patch

import grpc

from kvorum._base.security.connection import Security

CHUNK_BYTES: Final = 64 * 1024

type Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@contextmanager
def unreachable(addresses: Collection[str], *, silently: bool = True) -> Iterator[None]:
    """Keep the clients of this process from reaching the addresses. Nodes are not affected.

    Args:
        silently: connections get no answer, as behind a firewall. Otherwise they are refused.
    """
    route = Security.route
    with socket.socket() as nowhere:
        nowhere.bind(("127.0.0.1", 0))
        if silently:
            nowhere.listen()

        def detour(self: Security, address: str) -> tuple[str, grpc.ChannelCredentials | None]:
            reached_at, credentials = route(self, address)
            if type(self) is Security and address in addresses:
                reached_at = f"127.0.0.1:{nowhere.getsockname()[1]}"
            return reached_at, credentials

        with patch.object(Security, "route", detour):
            yield


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


class Link:
    """Forwards connections from `port` to `target_port`, both on 127.0.0.1, while its block runs.

    If `port` is 0, the system chooses it. Subclasses override `connect`, `carry` or `copy`.
    """

    buffer_bytes = CHUNK_BYTES

    def __init__(self, port: int, target_port: int) -> None:
        self.port = port
        self.target_port = target_port
        self._is_cut = False
        self._connections: set[asyncio.Task[None]] = set()

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(
            self._serve, "127.0.0.1", self.port, limit=self.buffer_bytes
        )
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *_: object) -> None:
        for listening in self._server.sockets:  # accept no further connections
            asyncio.get_running_loop().remove_reader(listening.fileno())
        # Let `_serve` begin for connections that were just accepted. Otherwise they stay open.
        await asyncio.sleep(0)
        self._server.close()
        await self.cut()

    async def cut(self) -> None:
        """Close all connections, and forward no new ones."""
        self._is_cut = True
        for connection in tuple(self._connections):
            connection.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    def heal(self) -> None:
        self._is_cut = False

    async def connect(self) -> Streams:
        return await asyncio.open_connection("127.0.0.1", self.target_port, limit=self.buffer_bytes)

    def carry(self, client: Streams, server: Streams, tasks: asyncio.TaskGroup) -> None:
        """Start the tasks that forward both directions of a connection."""
        tasks.create_task(self.copy(client[0], server[1]))
        tasks.create_task(self.copy(server[0], client[1]))

    async def copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while chunk := await reader.read(CHUNK_BYTES):
            writer.write(chunk)
            await writer.drain()
        writer.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection = asyncio.current_task()
        assert connection is not None
        self._connections.add(connection)
        try:
            if not self._is_cut:
                server = await self.connect()
                with closing(server[1]):
                    async with asyncio.TaskGroup() as tasks:
                        self.carry((reader, writer), server, tasks)
        except* OSError, asyncio.CancelledError:
            pass  # no server listens, one side has disconnected, or the link was cut
        finally:
            self._connections.discard(connection)
            writer.close()


@asynccontextmanager
async def forwarding(*addresses: str) -> AsyncIterator[str]:
    """Pass each connection to the next of these local addresses. Yields the proxy's address."""
    turns = itertools.cycle(map(port_of, addresses))

    class Balancer(Link):
        async def connect(self) -> Streams:
            self.target_port = next(turns)
            return await super().connect()

    async with Balancer(0, 0) as link:
        yield link.address
