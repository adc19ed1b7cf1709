"""Carries sessions over the simulated network, instead of gRPC.

    Dialer      the `Dial` of a program or a node: it creates their channels
    _Stream     one session, with the `SessionRpc` of the caller and the context of the node

Both ends are real: `SessionStream` in a program or in the forwarder of a follower, and `KvService`
in the node. Each stream has its own connection, which keeps the order of the messages, as TCP does.
A lost message is sent again, or breaks the connection. Each side notices a broken connection at
another time, so a node can get calls long after their caller has given up the stream.

Nodes refuse to relay streams.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, NoReturn
from unittest import mock

import grpc
from grpc.aio import EOF, AioRpcError, Metadata

from kvorum._base.network import channels, cluster_view, endpoint
from kvorum._base.network.relaying import MEMBER
from kvorum._base.protocol import backoff
from kvorum._base.security import diagnosis
from kvorum._transport import pending
from kvorum._transport.cluster import advice, backend, patience
from kvorum_node.raft.types import NodeId
from kvorumpb.v1.kv_pb2 import SessionResponse
from tools.sim.world.network import Link

if TYPE_CHECKING:
    from tools.sim.world.host import Surroundings
    from tools.sim.world.process import Process

SENT_AGAIN: Final = 0.7
"""The probability that a lost message is sent again. Otherwise, the connection breaks."""
DELAY_TICKS: Final = (1, 1, 20)
"""The possible limits of the time until a caller notices that its connection has broken."""
LINGER_TICKS: Final = 60
"""The maximum time until a node notices that the connection of a caller has broken."""
RESET: Final = 0.02
"""The probability that a message breaks the connection although the network has no fault. The
message itself may still arrive, late."""


def address_of(node: NodeId) -> str:
    return f"host{node}:7100"


def _node_at(address: str) -> NodeId:
    return NodeId(int(address.removeprefix("host").partition(":")[0]))


@contextmanager
def adapted_client(random: Random) -> Iterator[None]:
    """Let the client take its random numbers from the seed, and its time from the event loop."""

    def clock() -> float:
        return asyncio.get_running_loop().time()

    with (
        mock.patch.object(advice, "monotonic", clock),
        mock.patch.object(channels, "monotonic", clock),
        mock.patch.object(endpoint, "monotonic", clock),
        mock.patch.object(patience, "monotonic", clock),
        mock.patch.object(backoff, "_RANDOM", random),
        mock.patch.object(cluster_view, "SystemRandom", return_value=random),
        mock.patch.object(pending, "secrets", SimpleNamespace(randbits=random.getrandbits)),
        # Writes change between the leader and a follower many times in a short run.
        mock.patch.object(advice, "ADVICE_SECONDS", 0.4),
        mock.patch.object(backend, "STAY_SECONDS", 0.05),
        # The diagnosis of a failed connection would open a real one.
        mock.patch.object(diagnosis, "find_reason", return_value=""),
    ):
        yield


class Dialer:
    """The connections of one process. `call` runs a function in its event loop."""

    def __init__(
        self,
        around: Surroundings,
        end: int,
        call: Callable[..., None],
        random: Random,
        on_message: Callable[[bytes], None] = lambda _: None,
    ) -> None:
        self.around, self.end, self.call, self.random = around, end, call, random
        self.on_message = on_message
        """Gets each message that the process sends."""
        self.is_dead = False

    def __call__(self, address: str, *_: object, **__: object) -> Any:
        def stream_stream(*_: object, **__: object) -> Callable[..., _Stream]:
            return partial(_Stream, self, _node_at(address))

        return SimpleNamespace(
            stream_stream=stream_stream, get_state=lambda: grpc.ChannelConnectivity.READY
        )


class _Pipe:
    """One direction of a stream. After its messages, it delivers None or an error."""

    def __init__(self, stream: _Stream, link: Link, call: Callable[..., None]) -> None:
        """`call` runs a function in the process of the reader."""
        self._stream, self._link, self._call = stream, link, call
        self._sent = self._delivered = 0
        self._early: dict[int, object] = {}
        self._unread: deque[object] = deque()
        self._has_arrived = asyncio.Event()

    def send(self, what: object) -> None:
        if self._stream.is_broken:
            return
        self._sent += 1
        if self._stream.dialer.random.random() < RESET:
            self._stream.broke()
            self._stream.after_a_while(self._travel, (self._sent, what), ticks=max(DELAY_TICKS))
        else:
            self._travel((self._sent, what))

    def deliver(self, what: object) -> None:
        self._unread.append(what)
        self._call(self._has_arrived.set)

    async def read(self) -> Any:
        while not self._unread:
            self._has_arrived.clear()
            await self._has_arrived.wait()
        what = self._unread.popleft()
        if isinstance(what, BaseException):
            raise what
        return EOF if what is None else what

    def _travel(self, numbered: tuple[int, object]) -> None:
        network = self._stream.dialer.around.network
        network.send(self._link, numbered, self._arrive, self._lost, once=True)

    def _arrive(self, numbered: tuple[int, object]) -> None:
        self._early[numbered[0]] = numbered[1]
        while self._delivered + 1 in self._early:
            self._delivered += 1
            self.deliver(self._early.pop(self._delivered))

    def _lost(self, numbered: tuple[int, object]) -> None:
        dialer = self._stream.dialer
        if dialer.random.random() < SENT_AGAIN:
            delay_us = dialer.random.randint(0, 4 * dialer.around.tick_us)
            dialer.around.scheduler.after(delay_us, self._travel, numbered)
        else:
            self._stream.broke()


class _Stream:
    def __init__(
        self, dialer: Dialer, node: NodeId, *, metadata: Sequence[tuple[str, str | bytes]]
    ) -> None:
        self.dialer = dialer
        self.is_broken = dialer.is_dead
        self._node, self._metadata = node, metadata
        self._process: Process | None = None
        self._serving: asyncio.Task[None] | None = None
        self._is_cancelled = False
        self._there = _Pipe(self, (dialer.end, node), self._call_node)
        self._back = _Pipe(self, (node, dialer.end), self._call_caller)
        if not dialer.is_dead:
            network = dialer.around.network
            link = (dialer.end, node)
            network.send(link, None, self._accept, lambda _: self.broke(), once=True)

    def broke(self) -> None:
        """Let both sides notice the broken connection, each after a random time."""
        if not self.is_broken:
            self.is_broken = True
            self.dialer.around.counts["sessions broken"] += 1
            self.after_a_while(self._back.deliver, _unavailable("the connection broke"))
            self.after_a_while(self._call_node, self._stop_serving, ticks=LINGER_TICKS)

    def after_a_while(
        self, action: Callable[..., None], *arguments: object, ticks: int = 0
    ) -> None:
        around, random = self.dialer.around, self.dialer.random
        longest_us = (ticks or random.choice(DELAY_TICKS)) * around.tick_us
        around.scheduler.after(random.randint(0, longest_us), action, *arguments)

    # The side of the caller.

    async def read(self) -> object:
        data = await self._back.read()
        return data if data is EOF else SessionResponse.FromString(data)

    async def write(self, message: bytes) -> None:
        if not (self._is_cancelled or self.dialer.is_dead):
            self.dialer.on_message(message)
            self._there.send(message)

    async def done_writing(self) -> None:
        self._there.send(None)

    def cancel(self) -> None:
        """The messages that were sent before still arrive."""
        if not self._is_cancelled:
            self._is_cancelled = True
            self._back._unread.appendleft(asyncio.CancelledError())
            self._back._has_arrived.set()
            self._there.send(grpc.aio.BaseError("the caller has cancelled the stream"))

    def _call_caller(self, function: Callable[[], None]) -> None:
        if not (self._is_cancelled or self.dialer.is_dead):
            self.dialer.call(function)

    # The side of the node.

    def _accept(self, _: None) -> None:
        host = self.dialer.around.hosts.get(self._node)
        if self.is_broken:
            return
        if host is None or host.process is None or MEMBER in dict(self._metadata):
            self._back.send(_unavailable("the connection was refused"))
            return
        self._process = host.process
        host.process.sessions[self] = None
        self.dialer.around.note("session", self.dialer.end, "to", host)
        self._call_node(self._begin_serving, host.process)

    def _call_node(self, function: Callable[..., None], *arguments: object) -> None:
        if self._process is not None:
            self._process.call(function, *arguments)

    def _begin_serving(self, process: Process) -> None:
        async def write(message: bytes) -> None:
            if not process.dead:
                self._back.send(message)

        async def abort(code: grpc.StatusCode, details: str, trailing_metadata: Any) -> NoReturn:
            raise AioRpcError(code, Metadata(), Metadata(*trailing_metadata), details)

        def ended(task: asyncio.Task[None]) -> None:
            del process.sessions[self]
            error = None if task.cancelled() else task.exception()
            if not isinstance(error, AioRpcError | None):
                process.unhandled("a session has failed", error)
            elif not (process.dead or self._is_cancelled):
                self._back.send(error)

        context: Any = SimpleNamespace(
            read=self._there.read,
            write=write,
            abort=abort,
            invocation_metadata=lambda: self._metadata,
        )
        self._serving = process.loop.create_task(process.service._session(context, context))
        self._serving.add_done_callback(ended)

    def _stop_serving(self) -> None:
        if self._serving is not None:
            self._serving.cancel()


def _unavailable(why: str) -> AioRpcError:
    return AioRpcError(grpc.StatusCode.UNAVAILABLE, Metadata(), Metadata(), why)
