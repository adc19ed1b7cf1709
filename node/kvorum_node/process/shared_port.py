"""One port for connections with and without TLS, while a cluster changes to TLS.

With gRPC for Python, a port accepts connections either with TLS or without. `SharedPort` accepts
both, looks at the first byte of a connection, and forwards its data to one of two internal ports of
the same process. Forwarding costs time for each message, so a node that requires TLS does not use
it.
"""

import asyncio
import errno
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from kvorum_node.background import cancel_tasks

_TLS_HANDSHAKE: Final = 0x16
"""The first byte of a TLS connection. Unencrypted HTTP/2 begins with a "P"."""

_FIRST_BYTE_SECONDS: Final = 10.0
_ALL_ADDRESSES: Final = ("0.0.0.0", "::")  # noqa: S104 - if the settings say so
_READ_BYTES: Final = 256 * 1024


class SharedPort:
    def __init__(
        self,
        *,
        secured_port: int,
        plain_port: int,
        max_connections: int,
        relayed: dict[str, str] | None = None,
    ) -> None:
        """Both ports are at 127.0.0.1. Each connection takes three open files.

        Args:
            relayed: gets the real address of each open connection, under the address that gRPC
                sees.
        """
        self._relayed = {} if relayed is None else relayed
        self._max_connections = max_connections
        self._secured_port = secured_port
        self._plain_port = plain_port
        self._server: asyncio.Server | None = None
        self._connections: set[asyncio.Task[None]] = set()

    async def start(self, hosts: Sequence[str], port: int) -> None:
        """Listen at the IP addresses. Raise `OSError` if the port cannot be bound."""
        listen = partial(asyncio.start_server, self._accept, port=port, backlog=1024)
        if hosts[0] not in _ALL_ADDRESSES:
            self._server = await listen(hosts)
            return
        # gRPC serves IPv4 and IPv6 at either of these addresses.
        try:
            self._server = await listen(_ALL_ADDRESSES)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise
            # This machine has no IPv6.
            self._server = await listen(_ALL_ADDRESSES[0])

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()
        await cancel_tasks(*self._connections)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._connections) >= self._max_connections:
            writer.close()
            return
        task = asyncio.current_task()
        assert task is not None  # noqa: S101 - asyncio starts one for each connection
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)
        with suppress(OSError, asyncio.CancelledError):  # includes timeouts
            await self._serve(reader, writer)
        writer.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async with asyncio.timeout(_FIRST_BYTE_SECONDS):
            first = await reader.read(_READ_BYTES)
        if not first:
            return
        port = self._secured_port if first[0] == _TLS_HANDSHAKE else self._plain_port
        inner_reader, inner_writer = await asyncio.open_connection("127.0.0.1", port)
        inner = _as_in_grpc(inner_writer.get_extra_info("sockname"))
        try:
            self._relayed[inner] = _as_in_grpc(writer.get_extra_info("peername"))
            inner_writer.write(first)
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(_copy(reader, inner_writer))
                tasks.create_task(_copy(inner_reader, writer))
        except* OSError:
            pass  # one side has disconnected
        finally:
            self._relayed.pop(inner, None)
            inner_writer.close()


def _as_in_grpc(address: tuple[str, int] | None) -> str:
    """Return a socket address in the form of `ServicerContext.peer`. None: it has disconnected."""
    if address is None:
        return ""
    host, port = address[:2]
    return f"ipv6:%5B{host}%5D:{port}" if ":" in host else f"ipv4:{host}:{port}"


async def _copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
    """Forward all data until the source ends."""
    while data := await source.read(_READ_BYTES):
        target.write(data)
        await target.drain()
    target.write_eof()
