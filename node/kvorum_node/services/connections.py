"""Refuses new clients before their connections use up the limit of the port.

gRPC closes the connections above the limit of a port without a reason, whoever opens them. Only
seven eighths of that limit may therefore use the data. The rest remains for peers, probes and
administrative calls, and for telling further clients why they are refused.

Rules:

- A connection is admitted at its first call for data, and stays admitted until it ends.
- gRPC does not report the end of a connection. When the limit is reached, a new client waits for a
  *review*, which asks the system for the open connections. The wait also slows down its retries.
- A review closes the connections of refused clients that have given up, because gRPC cannot.
- An *optional* connection, which only makes a client faster, never costs another client its place.
  It is admitted while enough room is free, and a review closes it when the room has run out.
- A review also closes each refused optional connection. Its client may not notice the refusal for
  minutes, and the connection would count towards the limit of the port.
"""

import asyncio
import ipaddress
import logging
import math
import os
import socket
from contextlib import ExitStack, suppress
from typing import Final
from urllib.parse import unquote

import psutil

from kvorum.errors import Overloaded
from kvorum_node.background import cancel_tasks

REVIEW_SECONDS: Final = 1.0
"""The pause after a review that has found no room."""
_WARNING_SECONDS: Final = 60.0

BLOCKING_SHARE: Final = 0.5
FOLLOWER_SHARE: Final = 0.75
"""The used share of the room up to which each kind of optional connection is admitted. A blocking
session helps only its client. Calls to a follower relieve the leader for all clients."""

LIMITED_METHODS: Final = frozenset(
    {
        "/kvorumpb.v1.KV/Delete",
        "/kvorumpb.v1.KV/Get",
        "/kvorumpb.v1.KV/List",
        "/kvorumpb.v1.KV/Put",
        "/kvorumpb.v1.KV/RegisterClient",
        "/kvorumpb.v1.KV/Session",
        "/kvorumpb.v1.KV/Txn",
        "/kvorumpb.v1.Watch/Watch",
    }
)

type _Remote = tuple[str, int]
"""The IP address and the port of a client."""

logger = logging.getLogger("kvorum.node")


class ClientConnections:
    """The connections at the port for clients, by `ServicerContext.peer`."""

    def __init__(self, node: str, port_limit: int, *, is_for_memory: bool) -> None:
        """`is_for_memory` says whether `memory_bytes` or the open files determine `port_limit`."""
        self.admitted: Final[set[str]] = set()
        """It includes the connections that have ended since the last review."""
        self._optional: set[str] = set()
        self._node = node
        self._maximum = port_limit - port_limit // 8
        self._is_for_memory = is_for_memory
        self._waiting: dict[str, asyncio.Future[None]] = {}
        self._refused: set[str] = set()
        self._declined: set[str] = set()
        """The refused optional connections that no review has closed yet."""
        self._timer: asyncio.TimerHandle | None = None
        self._reviewing: asyncio.Task[None] | None = None
        self._warned_at = self._reviewed_at = -math.inf

    async def admit(self, peer: str) -> None:
        """Admit a connection. Raises Overloaded if there is no room."""
        self._optional.discard(peer)  # A proxy may use it for other calls too.
        self._declined.discard(peer)
        if peer not in self.admitted and not self._take_room(peer):
            if peer not in self._waiting:
                self._waiting[peer] = asyncio.get_running_loop().create_future()
            self._start_review()
            await asyncio.shield(self._waiting[peer])
        if peer not in self.admitted:
            raise self._overloaded()

    def admit_optional(self, peer: str, share: float) -> None:
        """Admit a connection that its client can do without, or raise Overloaded at once."""
        if peer in self._optional or self._used < int(share * self._maximum):
            self._optional.add(peer)
            self._declined.discard(peer)
            return
        self._declined.add(peer)
        self._plan_review()
        raise Overloaded(f"{self._node} has no room for optional connections")

    async def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._reviewing is not None:
            await cancel_tasks(self._reviewing)

    @property
    def _used(self) -> int:
        return len(self.admitted) + len(self._optional)

    def _take_room(self, peer: str) -> bool:
        if self._used >= self._maximum:
            return False
        self.admitted.add(peer)
        self._refused.discard(peer)
        return True

    def _plan_review(self) -> None:
        """Have the declined connections closed: at once if they take the room of other clients."""
        if self._timer is not None:
            self._timer.cancel()
        is_urgent = self._used + len(self._declined) >= self._maximum
        due = self._reviewed_at + (0.0 if is_urgent else REVIEW_SECONDS)
        loop = asyncio.get_running_loop()
        self._timer = loop.call_at(max(due, loop.time()), self._start_review)

    def _start_review(self) -> None:
        if self._reviewing is None or self._reviewing.done():
            self._reviewing = asyncio.create_task(self._review_while_full(), name="connections")

    async def _review_while_full(self) -> None:
        await self._review()
        while self._waiting or self._refused:
            if self._refused:
                await asyncio.sleep(REVIEW_SECONDS)
            await self._review()
        if self._declined:
            self._plan_review()

    async def _review(self) -> None:
        known = tuple(self.admitted | self._optional | self._refused | self._declined)
        try:
            descriptors = await asyncio.to_thread(_find_open, known)
        except (OSError, psutil.Error) as error:  # gRPC still enforces the limit of the port
            logger.warning("%s cannot list its connections: %s", self._node, error)
            descriptors = {}
        for peers in (self.admitted, self._optional):
            peers.difference_update(peer for peer in known if peer not in descriptors)
        waiting, self._waiting = self._waiting, {}
        unwanted = (self._refused - waiting.keys()) | self._declined.intersection(known)
        self._declined -= unwanted
        if self._used + len(waiting) > self._maximum:
            unwanted, self._optional = unwanted | self._optional, set()
        for peer in unwanted:
            if peer in descriptors:
                _shut_down(descriptors[peer], peer)
        self._refused = set()
        for peer, reviewed in waiting.items():
            if peer not in self.admitted and not self._take_room(peer):
                self._refused.add(peer)
            reviewed.set_result(None)
        now = self._reviewed_at = asyncio.get_running_loop().time()
        if self._refused and now >= self._warned_at + _WARNING_SECONDS:
            self._warned_at = now
            logger.warning("%s", self._overloaded())

    def _overloaded(self) -> Overloaded:
        limit = "the setting memory_bytes" if self._is_for_memory else "the limit on open files"
        return Overloaded(
            f"{self._node} refuses new clients, because it has {self._maximum:,} connections of"
            f" clients: open one store for each process and close the others, or raise {limit} of"
            " the nodes",
            limit="memory_bytes" if self._is_for_memory else "open_files",
            maximum=self._maximum,
        )


def _find_open(peers: tuple[str, ...]) -> dict[str, int]:
    """Return the file descriptors of the connections that are still open."""
    found = {
        _normalized(*connection.raddr): connection.fd
        for connection in psutil.Process().net_connections("tcp")
        if connection.raddr  # type: ignore[redundant-expr]  # it is empty without a connection
    }
    # gRPC has no address for a connection that has ended before its call was accepted.
    remotes = {peer: _remote_of(peer) for peer in peers if peer.startswith("ipv")}
    return {peer: found[remote] for peer, remote in remotes.items() if remote in found}


def _shut_down(descriptor: int, peer: str) -> None:
    """End a connection of gRPC, which then closes its descriptor. Windows has no descriptors."""
    if descriptor < 0:
        return
    # The descriptor may have been reused since it was found. A duplicate cannot change again.
    with suppress(OSError), ExitStack() as stack:
        duplicate = os.dup(descriptor)
        stack.callback(os.close, duplicate)
        connection = socket.socket(fileno=duplicate)
        stack.callback(connection.detach)
        is_ip = connection.family in (socket.AF_INET, socket.AF_INET6)
        if is_ip and _normalized(*connection.getpeername()[:2]) == _remote_of(peer):
            connection.shutdown(socket.SHUT_RDWR)


def _remote_of(peer: str) -> _Remote:
    """Parse `ipv4:10.0.0.1:5` or `ipv6:%5B::1%5D:5`."""
    host, _, port = unquote(peer.partition(":")[2]).rpartition(":")
    return _normalized(host.strip("[]"), int(port))


def _normalized(host: str, port: int) -> _Remote:
    """The system shows an IPv4 client of an IPv6 socket with a mapped address."""
    if ":" not in host:
        return host, port
    address = ipaddress.IPv6Address(host.partition("%")[0])
    return str(address.ipv4_mapped or address), port
