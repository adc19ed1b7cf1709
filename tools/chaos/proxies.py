"""Without network namespaces, this process forwards all connections between nodes.

The address of each node is a port of this process, which forwards every connection to the node. To
find the sender, it looks for the process that owns the socket. Data in a blocked direction is held
back until the repair, because TCP would send it again. Lost data arrives LOST_SECONDS later, for
the same reason.
"""

import asyncio
import random
import socket
import struct
from collections.abc import Callable, Iterable, Mapping
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from kvorum.local_cluster.processes import free_ports
from tools.chaos.network import Place, Qualities, Quality

CHUNK_BYTES: Final = 64 * 1024
LOST_SECONDS: Final = 0.2
"""The minimum time after which TCP sends lost data again."""
MAX_HELD_CHUNKS: Final = 256
PERFECT: Final = Quality()
CLIENT: Final = "a client"

NETLINK_SOCK_DIAG: Final = 4
SOCK_DIAG_BY_FAMILY: Final = 20
NLM_F_REQUEST: Final = 1
"""Constants of linux/netlink.h and linux/sock_diag.h."""


class Proxies:
    """The network. It forwards connections while its block runs."""

    def __init__(self, names: Iterable[str], pid_of: Callable[[str], int | None]) -> None:
        """`pid_of` returns the process ID of a node, or None if the node is not running."""
        names = list(names)
        ports = free_ports(2 * len(names))
        self.kind = "proxies"
        self.lacks_delay = ""
        self.places: Mapping[str, Place] = {
            name: Place(name, f"127.0.0.1:{ports.pop()}", f"127.0.0.1:{ports.pop()}")
            for name in names
        }
        self._pid_of = pid_of
        self._qualities: Qualities = {}
        self._changed = asyncio.Event()
        self._servers = AsyncExitStack()
        self._connections: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Self:
        for place in self.places.values():
            await self._listen(place)
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._servers.aclose()
        for connection in tuple(self._connections):
            connection.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    async def set(self, qualities: Qualities) -> None:
        self._qualities = dict(qualities)
        self._changed.set()
        self._changed = asyncio.Event()

    def quality(self, sender: str, recipient: str) -> Quality:
        return self._qualities.get((sender, recipient), PERFECT)

    async def passable(self, sender: str, recipient: str) -> None:
        """Wait until the direction is not blocked."""
        while self.quality(sender, recipient).blocked:
            await self._changed.wait()

    async def _listen(self, place: Place) -> None:
        async def on_connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            connection = asyncio.current_task()
            assert connection is not None
            self._connections.add(connection)
            try:
                await self._pass_on(place, reader, writer)
            except asyncio.CancelledError:
                return  # the network is closed
            finally:
                self._connections.discard(connection)
                writer.close()

        port = int(place.address.rpartition(":")[2])
        server = await asyncio.start_server(on_connect, "127.0.0.1", port)
        self._servers.callback(server.close)

    async def _pass_on(
        self, place: Place, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        local, remote = writer.get_extra_info("sockname")[1], writer.get_extra_info("peername")[1]
        port = int(place.listen.rpartition(":")[2])
        try:
            there, back = await asyncio.open_connection("127.0.0.1", port)
        except OSError:
            return  # the node does not listen
        # This is slow, and peers connect to a node that does not listen many times a second.
        sender = self._owner(remote, local)
        try:
            async with asyncio.TaskGroup() as directions:
                directions.create_task(self._pump(sender, place.name, reader, back))
                directions.create_task(self._pump(place.name, sender, there, writer))
        except* OSError:
            pass  # one of the two sides has disconnected
        finally:
            back.close()

    async def _pump(
        self,
        sender: str,
        recipient: str,
        source: asyncio.StreamReader,
        destination: asyncio.StreamWriter,
    ) -> None:
        held: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(MAX_HELD_CHUNKS)
        async with asyncio.TaskGroup() as ends:
            ends.create_task(self._take(sender, recipient, source, held))
            ends.create_task(self._deliver(sender, recipient, held, destination))

    async def _take(
        self,
        sender: str,
        recipient: str,
        source: asyncio.StreamReader,
        held: "asyncio.Queue[tuple[float, bytes]]",
    ) -> None:
        loop = asyncio.get_running_loop()
        while True:
            chunk = await source.read(CHUNK_BYTES)
            quality = self.quality(sender, recipient)
            lost = LOST_SECONDS if random.random() < quality.loss else 0.0
            await held.put((loop.time() + quality.delay_ms / 1000 + lost, chunk))
            if not chunk:
                return

    async def _deliver(
        self,
        sender: str,
        recipient: str,
        held: "asyncio.Queue[tuple[float, bytes]]",
        destination: asyncio.StreamWriter,
    ) -> None:
        loop = asyncio.get_running_loop()
        while True:
            due, chunk = await held.get()
            await asyncio.sleep(due - loop.time())
            await self.passable(sender, recipient)
            if not chunk:
                destination.close()
                return
            destination.write(chunk)
            await destination.drain()

    def _owner(self, port: int, peer_port: int) -> str:
        """The node that has opened the connection, or CLIENT."""
        inode = socket_inode(port, peer_port)
        for name in self.places:
            pid = self._pid_of(name)
            if pid is not None and inode is not None and has_socket(pid, inode):
                return name
        return CLIENT


def socket_inode(port: int, peer_port: int) -> str | None:
    """The inode of the socket with this port and peer port on 127.0.0.1. None if there is none.

    The function asks the kernel for this socket (man 7 sock_diag). Reading /proc/net/tcp takes half
    a second if there are thousands of connections and the machine is busy.
    """
    addresses = 2 * (socket.inet_aton("127.0.0.1") + bytes(12))
    wanted = struct.pack("!HH", port, peer_port) + addresses + bytes(4) + b"\xff" * 8
    request = struct.pack("=BBxxI", socket.AF_INET, socket.IPPROTO_TCP, 0xFFFFFFFF) + wanted
    header = struct.pack("=IHHII", 16 + len(request), SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST, 0, 0)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_SOCK_DIAG) as kernel:
        kernel.send(header + request)
        answer = kernel.recv(8192)
    if struct.unpack_from("=H", answer, 4) != (SOCK_DIAG_BY_FAMILY,):
        return None
    [inode] = struct.unpack_from("=I", answer, 84)
    return str(inode)


def has_socket(pid: int, inode: str) -> bool:
    with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
        for entry in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(FileNotFoundError):
                if str(entry.readlink()) == f"socket:[{inode}]":
                    return True
    return False
