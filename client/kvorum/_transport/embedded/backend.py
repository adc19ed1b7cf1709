"""An embedded store. It runs the same state machine as a node, without a network.

Short reads are answered at once, in the thread of the caller (requests/direct_reads.py of the
node). A blocking write that is alone needs no batch either (handover.py).

Other calls that arrive while a batch runs form the next batch, and share its fsync. A list that
counts takes long, so it is a batch of its own and runs concurrently with the others. Batches begin
and end in callbacks, because a task would add iterations of the event loop to each call. No answer
can be lost in a process. Writes are therefore never retried after they were applied, and need no
origin and no registered client.

Each group has a backend of its own. That of `default` owns the node and the other backends.
"""

import asyncio
from collections.abc import Callable, Sequence
from itertools import count, islice
from time import sleep
from typing import TYPE_CHECKING, Final, cast

from kvorum import limits
from kvorum._base.platform.clocks import perf_counter
from kvorum._base.platform.primitives import caller_may_block
from kvorum._base.protocol.declined import DECLINED, Declined
from kvorum._base.protocol.status import from_status
from kvorum._transport.backend import Backend, RootBackend, Wait
from kvorum._transport.embedded.feed import EmbeddedFeed
from kvorum._transport.embedded.handover import Handover
from kvorum._transport.pending import Deadlines, PendingCall, check_loop, exceeds
from kvorum._transport.transitions import Event
from kvorum.errors import (
    Closed,
    KvorumError,
    NamespaceNotFound,
    OutcomeUnknown,
    Overloaded,
    StorageError,
)
from kvorumpb.v1.command_pb2 import Record
from kvorumpb.v1.kv_pb2 import Call, Reply
from kvorumpb.v1.namespace_pb2 import GroupInfo
from kvorumpb.v1.watch_pb2 import BeginWatch

if TYPE_CHECKING:
    from kvorum._transport.embedded.node_thread import ThreadedGroup, ThreadedNode
    from kvorum_node.embedded import EmbeddedGroup, EmbeddedNode


RETRY_SECONDS: Final = 0.005
"""The pause before a call is repeated that the node has refused because it is overloaded."""

DIRECT_SECONDS: Final = 0.003
"""After direct reads of tasks and greenlets have taken this time in total, their reads wait for a
batch. A task or greenlet that only reads would otherwise never let the others run."""

_CONTENDED_READS: Final = 8
_UNCONTENDED_READS: Final = 256
_SLEEP_SECONDS: Final = 0.00001
"""See `GroupBackend._share_the_gil`."""


class GroupBackend(Backend):
    """Passes calls to one group of an embedded node in batches."""

    def __init__(self, node: EmbeddedGroup | ThreadedGroup) -> None:
        loop = asyncio.get_running_loop()
        self._loop = loop
        self._node = node
        self._ids = count(1)
        self._waiting: dict[int, PendingCall] = {}
        self._running: dict[int, PendingCall] = {}
        self._deadlines = Deadlines(loop, self._expire)
        self._idle = asyncio.Event()
        """Set while no batch is scheduled or running."""
        self._idle.set()
        self.is_closed = False
        self._feeds: set[EmbeddedFeed] = set()
        self._handover = Handover(self, self._write_alone)
        self._direct_seconds = 0.0
        """See DIRECT_SECONDS. All threads add to it, and a lost update is harmless."""
        self._reads_since_sleep = 0
        self._dropped: KvorumError | None = None
        self._stop_listening = node.when_dropped(self._on_dropped)

    async def call(self, call: Call, *, timeout_seconds: float) -> Reply:
        if self.is_closed:
            raise self._why_ended("the store is closed")
        check_loop(self._loop)
        if (reply := self.call_here(call, timeout_seconds, None)) is not DECLINED:
            return reply
        pending = PendingCall(call, timeout_seconds, self._loop)
        self._deadlines.add(pending)
        self._enqueue(pending)
        try:
            return await pending.future
        finally:
            del self._deadlines.calls[pending]
            pending.move(None)

    def call_here(self, call: Call, timeout_seconds: float, wait: Wait | None) -> Reply | Declined:
        if self.is_closed:
            return DECLINED
        # A greenlet waits in `LoopThread.call`, which lets other greenlets run.
        if wait is not None and caller_may_block():
            if (reply := self._node.reads.read(call)) is DECLINED:
                return self._handover.call(call, timeout_seconds)
            self._share_the_gil()
            return reply
        if self._direct_seconds > DIRECT_SECONDS:
            return DECLINED
        began = perf_counter()
        if (reply := self._node.reads.read(call)) is not DECLINED:
            self._direct_seconds += perf_counter() - began
        return reply

    def record_here(self, key: bytes) -> Record | Declined | None:
        if self.is_closed or not caller_may_block():
            return DECLINED
        self._share_the_gil()
        return self._node.reads.record(key)

    def watch(self, begin: BeginWatch, *, timeout_seconds: float) -> EmbeddedFeed:
        if self.is_closed:
            raise self._why_ended("the store is closed")
        feed = EmbeddedFeed(
            self._node.open_watches(), begin, self._feeds.discard, self._loop, self._node.revision
        )
        self._feeds.add(feed)
        return feed

    async def close(self) -> None:
        if not self.is_closed:
            check_loop(self._loop)
        self._handover.close()
        self._end()
        await self._idle.wait()

    def _on_dropped(self, error: KvorumError) -> None:
        self._dropped = error
        self._end()

    def _end(self) -> None:
        """End all calls and watches, and refuse further ones."""
        if not self.is_closed:
            self._stop_listening()
        self.is_closed = True
        self._deadlines.close()
        for feed in tuple(self._feeds):
            feed.end(self._why_ended("the store was closed"))
        for pending in self._deadlines.calls:
            pending.fail(self._why_ended("the store was closed", pending.maybe_applied))

    def _why_ended(self, closed: str, maybe_applied: bool = False) -> KvorumError:
        if self._dropped is not None:
            return NamespaceNotFound(str(self._dropped), maybe_applied=maybe_applied)
        return Closed(closed, maybe_applied=maybe_applied)

    def _share_the_gil(self) -> None:
        """Sleep briefly after some direct reads, and more often while other calls are waiting.

        Otherwise, the event loop would get the GIL only every 5 ms from a thread that only reads,
        and it needs the GIL several times for each call.
        """
        self._reads_since_sleep += 1
        is_needed = self._handover.waiting or not self._idle.is_set()
        if self._reads_since_sleep > (_CONTENDED_READS if is_needed else _UNCONTENDED_READS):
            self._reads_since_sleep = 0
            sleep(_SLEEP_SECONDS)

    def _write_alone(self, call: Call) -> Reply | Declined:
        """Execute a small write at once, unless it can share an fsync with other calls."""
        if self.is_closed or not self._idle.is_set() or exceeds(call, limits.MAX_BATCH_BYTES):
            return DECLINED
        reply = self._node.write_alone(call)
        if reply is not DECLINED and reply.HasField("error"):
            raise from_status(reply.error, write=True)
        return reply

    def _enqueue(self, pending: PendingCall) -> None:
        pending.move(self._waiting, next(self._ids))
        if self._idle.is_set():
            self._idle.clear()
            self._loop.call_soon(self._begin)

    def _begin(self) -> None:
        """Start the next batch."""
        if self._direct_seconds > DIRECT_SECONDS:
            self._direct_seconds = 0.0
        while self._waiting and not self.is_closed:
            batch = self._next_batch()
            if batch[0].call.list.count:
                self._carry_out(batch, ended=lambda: None)
            else:
                # Callers that get their answers run first, and can add calls to the next batch.
                self._carry_out(batch, ended=lambda: self._loop.call_soon(self._begin))
                return
        self._idle.set()

    def _next_batch(self) -> list[PendingCall]:
        """Return the next batch: at least one of the waiting calls."""
        batch: list[PendingCall] = []
        size = 0
        for pending in islice(self._waiting.values(), limits.MAX_BATCH_CALLS):
            size += pending.call.ByteSize() if len(self._waiting) > 1 else 0
            if batch and (size > limits.MAX_BATCH_BYTES or pending.call.list.count):
                break
            batch.append(pending)
            if pending.call.list.count:
                break
        now = self._loop.time()
        for pending in batch:
            pending.move(self._running, pending.id)
            pending.prepare(now)
            pending.mark_sent(now)
        return batch

    def _carry_out(self, batch: list[PendingCall], *, ended: Callable[[], object]) -> None:
        missing = len(batch)

        def answer(replies: Sequence[Reply]) -> None:
            nonlocal missing
            for reply in replies:
                self._answer(reply)
            missing -= len(replies)
            if not missing:
                ended()

        has_begun = False
        try:
            self._node.check_place()
            has_begun = True
            self._node.dispatch([pending.call for pending in batch], answer)
        except Exception as error:  # noqa: BLE001 - callers must not wait forever
            for pending in batch:
                kind = OutcomeUnknown if has_begun and pending.maybe_applied else StorageError
                pending.move(None)
                pending.fail(kind(f"the store failed: {error}"), error)
            ended()

    def _answer(self, reply: Reply) -> None:
        pending = self._running.get(reply.id)
        if pending is None:
            return
        pending.move(None)
        if not reply.HasField("error"):
            pending.succeed(reply)
            return
        refusal = from_status(reply.error, write=pending.is_write)
        if not isinstance(refusal, Overloaded):
            pending.fail(refusal)
            return
        pending.note(Event.OVERLOADED)
        if pending.may_retry(refusal, self._loop.time()):
            self._loop.call_later(RETRY_SECONDS, self._resume, pending)

    def _resume(self, pending: PendingCall) -> None:
        if not pending.future.done():
            self._enqueue(pending)

    def _expire(self, pending: PendingCall) -> None:
        pending.fail(pending.deadline_error("the disk is too slow"))


class EmbeddedBackend(GroupBackend, RootBackend):
    """The backend of `default`, which owns the node."""

    def __init__(self, node: EmbeddedNode | ThreadedNode) -> None:
        super().__init__(node)
        self._whole = node
        self._groups: dict[int, GroupBackend] = {}

    async def group(self, info: GroupInfo) -> GroupBackend:
        opened = await self._whole.open_group(info.id)
        if self.is_closed:
            raise Closed("the store was closed")
        self._groups = {key: group for key, group in self._groups.items() if not group.is_closed}
        if info.id not in self._groups:
            self._groups[info.id] = GroupBackend(opened)
        return self._groups[info.id]

    async def abandon(self) -> None:
        """A node without a thread has ended with the event loop, and is freed with this object."""
        from kvorum._transport.embedded.node_thread import ThreadedNode  # noqa: PLC0415 - needs the node

        if isinstance(self._whole, ThreadedNode):
            await self._whole.close()

    async def advance(self, milliseconds: int) -> int:
        """See `EmbeddedNode.advance`. The node of a store in memory has no thread of its own."""
        check_loop(self._loop)
        return await cast("EmbeddedNode", self._whole).advance(milliseconds)

    async def close(self) -> None:
        first = not self.is_closed
        await super().close()
        for group in tuple(self._groups.values()):
            await group.close()
        if first:
            await self._whole.close()
