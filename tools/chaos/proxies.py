"""Without network namespaces, this process forwards all connections between nodes.

The address of each node is a port of this process, which forwards every connection to the node. To
find the sender, it looks for the process that owns the socket. Data in a blocked direction is held
back until the repair, because TCP would send it again. Lost data arrives LOST_SECONDS later, for
the same reason.
"""

import asyncio
import os
import random
import socket
import struct
from collections.abc import Callable, Iterable, Mapping
from contextlib import AsyncExitStack, suppress
from typing import Final, Self

from kvorum._programs.local_cluster.processes import free_ports
from tools.chaos.network import Place, Qualities, Quality
from tools.support.port_forwards import CHUNK_BYTES, Link, Streams, port_of

LOST_SECONDS: Final = 0.2
"""The minimum time after which TCP sends lost data again."""
MAX_HELD_CHUNKS: Final = 256
PERFECT: Final = Quality()
CLIENT: Final = "a client"

NETLINK_SOCK_DIAG: Final = 4
SOCK_DIAG_BY_FAMILY: Final = 20
NLM_F_REQUEST: Final = 1
"""Constants of linux/netlink.h and linux/sock_diag.h."""

Held = asyncio.Queue[tuple[float, bytes]]
"""The chunks of one direction, with the times at which they are due."""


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
        self._sockets: dict[str, frozenset[str]] = {}
        self._links = AsyncExitStack()

    async def __aenter__(self) -> Self:
        for place in self.places.values():
            await self._links.enter_async_context(_NodeLink(self, place))
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._links.aclose()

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

    def owner(self, port: int, peer_port: int) -> str:
        """The node that has opened the connection, or CLIENT.

        Reading /proc delays all traffic, and delays cause more connections. The connections that
        arrive in one iteration of the event loop therefore share one reading.
        """
        if not self._sockets:
            pids = {name: self._pid_of(name) for name in self.places}
            self._sockets = {name: sockets_of(pid) for name, pid in pids.items() if pid is not None}
            asyncio.get_running_loop().call_soon(self._sockets.clear)
        inode = socket_inode(port, peer_port)
        return next((name for name, inodes in self._sockets.items() if inode in inodes), CLIENT)


class _NodeLink(Link):
    """The connections to one node."""

    def __init__(self, network: Proxies, place: Place) -> None:
        super().__init__(port_of(place.address), port_of(place.listen))
        self._network, self._name = network, place.name

    def carry(self, client: Streams, server: Streams, tasks: asyncio.TaskGroup) -> None:
        # This is slow, so it is left out for the many connections to a node that does not listen.
        sender = self._network.owner(client[1].get_extra_info("peername")[1], self.port)
        for pair, reader, writer in (
            ((sender, self._name), client[0], server[1]),
            ((self._name, sender), server[0], client[1]),
        ):
            held = Held(MAX_HELD_CHUNKS)
            tasks.create_task(self._take(pair, reader, held))
            tasks.create_task(self._give(pair, held, writer))

    async def _take(self, pair: tuple[str, str], reader: asyncio.StreamReader, held: Held) -> None:
        loop = asyncio.get_running_loop()
        while True:
            chunk = await reader.read(CHUNK_BYTES)
            quality = self._network.quality(*pair)
            lost = LOST_SECONDS if random.random() < quality.loss else 0.0
            await held.put((loop.time() + quality.delay_ms / 1000 + lost, chunk))
            if not chunk:
                return

    async def _give(self, pair: tuple[str, str], held: Held, writer: asyncio.StreamWriter) -> None:
        loop = asyncio.get_running_loop()
        while True:
            due, chunk = await held.get()
            await asyncio.sleep(due - loop.time())
            await self._network.passable(*pair)
            if not chunk:
                writer.close()
                return
            writer.write(chunk)
            await writer.drain()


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


def sockets_of(pid: int) -> frozenset[str]:
    """The inodes of the sockets that the process has open."""
    targets = []
    with suppress(OSError), os.scandir(f"/proc/{pid}/fd") as entries:  # The process may have ended.
        for entry in entries:
            with suppress(FileNotFoundError):
                targets.append(os.readlink(entry))  # noqa: PTH115 - pathlib is several times slower
    return frozenset(target[8:-1] for target in targets if target.startswith("socket:["))
