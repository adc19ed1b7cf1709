"""Executes the reads of a dispatch, as soon as the state is new enough for their consistency.

A read that is not complete after one slice (pacing.py) continues in long_reads.py. On a node that
waits for its disk, a read first waits until threads have loaded its rows (prefetch/).
"""

import asyncio
import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Final

from google.rpc.status_pb2 import Status

from kvorum import limits
from kvorum._base.protocol.status import to_status
from kvorum.errors import (
    Compacted,
    DeadlineExceeded,
    KvorumError,
    ShuttingDown,
)
from kvorum_node.access.authorizer import Caller
from kvorum_node.group.group import Group
from kvorum_node.group.read_queue import Read
from kvorum_node.load import scan_stalls, stalls
from kvorum_node.machine.overdue import NeedsLogTime
from kvorum_node.machine.steps import Steps, advance, after, always
from kvorum_node.pacing import SLICE_SECONDS, begin_slice
from kvorum_node.prefetch.prefetcher import Prefetcher
from kvorum_node.prefetch.rows import lists_one_key, rows_of_read
from kvorum_node.requests.admission import Admission
from kvorum_node.requests.long_reads import LongReads, counts_by_index
from kvorum_node.requests.message import Answer, Message, timeout_seconds, too_late
from kvorum_node.requests.slow_calls import SLOW_SECONDS, SlowCalls
from kvorum_node.requests.translation import (
    PendingRead,
)
from kvorum_node.requests.write_replies import (
    count_down_leases,
    refusals,
    result_reply,
)
from kvorum_node.stats import Calls, clock
from kvorumpb.v1.kv_pb2 import (
    LEASE,
    STALE,
    Call,
    GetRequest,
    GetResponse,
    Reply,
    TxnRequest,
)

_COUNT_SLICE_RECORDS: Final = 250
"""A count by index ends its slice early after this many records, so that it hardly delays others.
A shorter time would leave a count on cold data only one or two records in each iteration."""
_FULL_ATTEMPT: Final = 0.8
"""A read that has run for this share of the longest timeout has failed because of its size."""


class _StartAgain(Exception):
    """The newest revision, at which a list has started, was compacted before the list ended."""


class Reads:
    """The reads of one group."""

    def __init__(
        self,
        group: Group,
        admission: Admission,
        stats: Calls,
        slow: SlowCalls,
        refusal: Callable[[Call, Caller | None, KvorumError], Status],
    ) -> None:
        """`refusal` returns the error for the reply to a read that has failed."""
        self._group = group
        self._stats = stats
        self._slow = slow
        self._refusal = refusal
        self._long_reads = LongReads(admission)
        self._prefetching = 0
        """The number of reads that wait for their rows before they start."""

    async def close(self) -> None:
        """Wait until all reads have started, and end long reads with an error."""
        while self._prefetching:  # noqa: ASYNC110 - the prefetcher limits this time
            await asyncio.sleep(SLICE_SECONDS)
        await self._long_reads.close()

    def start(self, reads: list[PendingRead], message: Message) -> None:
        """Start the reads. Those with the same consistency share a read round."""
        if (prefetcher := self._group.prefetcher) and prefetcher.is_needed():
            self._start_when_loaded(prefetcher, reads, message)
        else:
            self._start(reads, message)

    def _start_when_loaded(
        self, prefetcher: Prefetcher, reads: list[PendingRead], message: Message
    ) -> None:
        """No read waits for the rows of another one. Reads that are ready start together."""
        loaded: list[PendingRead] = []

        def start_loaded() -> None:
            ready = loaded.copy()
            loaded.clear()
            self._prefetching -= len(ready)
            own = message.copy()
            own.queued_at = asyncio.get_running_loop().time()  # Loading was work on these reads.
            self._start(ready, own)

        def on_loaded(read: PendingRead) -> None:
            loaded.append(read)
            if len(reads) == 1:
                start_loaded()
            elif len(loaded) == 1:
                asyncio.get_running_loop().call_soon(start_loaded)

        self._prefetching += len(reads)
        for read in reads:
            self._prefetch(prefetcher, read, partial(on_loaded, read))

    def _prefetch(
        self, prefetcher: Prefetcher, read: PendingRead, then: Callable[[], None]
    ) -> None:
        group, read.is_prefetched = self._group, True
        prefetcher.load(group.state.engine, rows_of_read(group.machine, read.request), then)

    async def _prefetch_long(self, read: PendingRead) -> None:
        """The slices of a long read can be the first ones that wait for the disk."""
        prefetcher = self._group.prefetcher
        if prefetcher and not read.is_prefetched and prefetcher.is_needed():
            is_loaded = asyncio.Event()
            self._prefetch(prefetcher, read, is_loaded.set)
            await is_loaded.wait()

    def _start(self, reads: list[PendingRead], message: Message) -> None:
        linearizable: list[PendingRead] = []
        lease: list[PendingRead] = []
        stale: list[PendingRead] = []
        for read in reads:
            if read.consistency not in (LEASE, STALE):
                linearizable.append(read)
            elif self._is_stale(read):
                stale.append(read)
            else:
                lease.append(read)
        if linearizable:
            self._read(linearizable, message, self._group.read_on_any_node)
        if lease:
            self._read(lease, message, partial(self._group.read_on_any_node, lease=True))
        if stale:
            message.emit(self._answers(stale, message, self._stale_reply))

    def _is_stale(self, read: PendingRead) -> bool:
        # A leader cannot measure its staleness, so it must confirm that it still leads.
        return read.consistency == STALE and not (read.max_staleness_ms and self._group.leads)

    def _read(self, reads: list[PendingRead], message: Message, wait: Callable[..., Read]) -> None:
        """Answer the reads after `wait`, which is a method of the group."""
        stats = self._stats
        try:
            future = wait(deadline=message.deadline)
        except KvorumError as error:
            stats.refuse(error.code, len(reads))
            message.emit(refusals([read.call.id for read in reads], error))
            return

        def answer(future: Read) -> None:
            error = future.exception()
            if error is None:
                message.arrived_ms = message.arrived_ms or future.result()
                message.queued_at = future.get_loop().time()
                message.emit(self._answers(reads, message, self._current_reply))
            else:
                stats.seconds.observe(seconds := clock() - message.began, len(reads))
                if seconds > SLOW_SECONDS:
                    self._slow.add_reads(seconds, len(reads), reads[0].call, message.caller)
                message.emit(refusals([read.call.id for read in reads], error, stats))

        if future.done():
            answer(future)
        else:
            future.add_done_callback(answer)

    def _answers(
        self,
        reads: list[PendingRead],
        message: Message,
        make: Callable[[PendingRead, Message], Reply | None],
    ) -> Iterator[Answer]:
        """Functions that create the replies to reads. Call each one before taking the next one."""
        now = asyncio.get_running_loop().time
        for read in reads:
            if read.is_long or not message.is_late(read.call, now()):
                yield partial(make, read, message)
            else:
                yield from refusals([read.call.id], too_late(), self._stats)
        count, message.answered_separately = len(reads) - message.answered_separately, 0
        self._stats.seconds.observe(seconds := clock() - message.began, count)
        if seconds > SLOW_SECONDS and count > 0:
            self._slow.add_reads(seconds, count, reads[0].call, message.caller)

    def _current_reply(self, read: PendingRead, message: Message) -> Reply | None:
        """Like `_read_reply`, but never with a record that had expired when the read arrived.

        The reply may be created long after the group has answered, so only this moment decides
        whether the read needs a newer log time. A replica that was closed since refuses the read.
        """
        group = self._group
        if not (group.is_closed or group.machine.has_long_overdue_lease(message.arrived_ms)):
            try:
                return self._read_reply(read, message, message.arrived_ms)
            except NeedsLogTime:
                pass
        message.answered_separately += 1
        self._wait_for_time(read, message)
        return None

    def _wait_for_time(self, read: PendingRead, message: Message) -> None:
        read.waits_for_time += 1
        self._read([read], message, partial(self._group.advance_time, attempt=read.waits_for_time))

    def _stale_reply(self, read: PendingRead, message: Message) -> Reply | None:
        try:
            self._group.require_fresh(read.max_staleness_ms)
        except KvorumError as error:
            self._stats.errors[error.code] += 1
            return Reply(id=read.call.id, error=to_status(error))
        return self._read_reply(read, message)

    def _read_reply(self, read: PendingRead, message: Message, at_ms: int = 0) -> Reply | None:
        """The reply; None for a long read, whose reply is emitted later.

        Raises NeedsLogTime if the reply depends on something that is overdue at `at_ms`.
        """
        call, request, reply = read.call, read.request, Reply()
        reply.id = call.id
        try:
            message.require_allowed(call)
            if isinstance(request, GetRequest):
                self._get(request, reply.get, at_ms)
            elif isinstance(request, TxnRequest):
                return self._first_slice(self._transact(call, message, at_ms), read, message)
            elif request.sizes:
                reply.list.SetInParent()
                with stalls, scan_stalls:
                    self._group.machine.list_sizes(request, reply.list, begin_slice())
            else:
                return self._first_slice(self._list(call, message, at_ms), read, message)
        except KvorumError as error:
            self._stats.errors[error.code] += 1
            reply.error.CopyFrom(self._refusal(call, message.caller, error))
        return reply

    def _get(self, request: GetRequest, response: GetResponse, at_ms: int) -> None:
        machine = self._group.machine
        revision = request.revision
        record = machine.get(
            request.key, revision=revision, include_deleted=request.include_deleted
        )
        response.revision = revision or machine.revision
        response.log_time_ms = machine.last_time_ms(revision)
        response.now_ms = max(self._group.now_ms(), machine.log_time_ms, at_ms)
        if record is not None:
            # No leader advances log time for the TTL of a version that was replaced.
            if machine.is_overdue(record, at_ms) and machine.has_expiring(at_ms):
                raise NeedsLogTime
            response.record.CopyFrom(record)

    def _transact(self, call: Call, message: Message, at_ms: int) -> Steps[Reply]:
        result = yield from self._group.machine.read_in_steps(call.txn.transaction, at_ms)
        now_ms = max(self._group.now_ms(), message.arrived_ms)
        count_down_leases(result, now_ms)
        reply = result_reply(call.id, "txn", result, self._stats, message.allowed)
        if reply.HasField("txn"):
            reply.txn.now_ms = now_ms
        return reply

    def _list(self, call: Call, message: Message, at_ms: int) -> Steps[Reply]:
        machine, reply = self._group.machine, Reply(id=call.id)
        if counts_by_index(call):
            self._long_reads.require_room_for_count()
        listing = machine.begin_list(
            call.list, reply.list, may_read=message.allowed.may_read, now_ms=at_ms
        )
        reply.list.now_ms = max(self._group.now_ms(), machine.log_time_ms, message.arrived_ms)
        try:
            while not listing.step(_begin_list_slice(call)):
                yield
        except Compacted:
            if listing.is_of_newest:
                raise _StartAgain from None
            raise
        return reply

    def _first_slice(
        self, steps: Steps[Reply], read: PendingRead, message: Message
    ) -> Reply | None:
        """Start a read. None if it is long: its reply is emitted later."""
        long_reads, is_count = self._long_reads, counts_by_index(read.call)
        has_room = is_count or long_reads.has_room
        if read.is_long:
            self._require_wanted(read, message)
        if (has_room or not read.is_long) and (reply := _slice(steps, read)) is not None:
            return reply
        read.is_long = True
        message.answered_separately += 1
        if has_room:
            long_reads.start(self._finish(steps, read, message), is_count=is_count)
        else:
            steps.close()
            make = self._stale_reply if self._is_stale(read) else self._current_reply
            answers = self._answers([read], replace(message, answered_separately=0), make)
            long_reads.postpone(partial(message.emit, answers), deadline=_deadline(read, message))
        return None

    async def _finish(self, steps: Steps[Reply], read: PendingRead, message: Message) -> None:
        """Complete a long read in slices, so that the node can do other work in between."""
        reply, began = None, asyncio.get_running_loop().time()
        try:
            while reply is None:
                await self._prefetch_long(read)
                await self._long_reads.next_slice()
                self._require_wanted(read, message, began)
                with stalls:
                    reply = _slice(steps, read)
        except NeedsLogTime:
            self._wait_for_time(read, message)
            return
        except _StartAgain:
            self._start([read], message)
            return
        except KvorumError as error:
            self._stats.errors[error.code] += 1
            reply = Reply(id=read.call.id, error=self._refusal(read.call, message.caller, error))
        finally:
            steps.close()
        self._stats.seconds.observe(seconds := clock() - message.began)
        if seconds > SLOW_SECONDS:
            self._slow.add_reads(seconds, 1, read.call, message.caller)
        message.emit([reply])

    def _require_wanted(self, read: PendingRead, message: Message, began: float = math.inf) -> None:
        """Raise an error if a long read, which has run since `began`, must not continue."""
        message.require_allowed(read.call)
        if self._long_reads.is_closed:
            raise ShuttingDown("the node stopped before the read was complete")
        if (now := asyncio.get_running_loop().time()) >= _deadline(read, message):
            raise _timed_out(now - began)


def _slice(steps: Steps[Reply], read: PendingRead) -> Reply | None:
    """Run one slice. Each step of a list is a whole slice."""
    call = read.call
    if not call.HasField("list"):
        return advance(steps, begin_slice())
    if (call.list.HasField("index") or lists_one_key(call.list)) and not call.list.count:
        return advance(steps, always)
    with stalls, scan_stalls:
        return advance(steps, always)


def _begin_list_slice(call: Call) -> Callable[[], bool]:
    is_over = begin_slice()
    if not counts_by_index(call):
        return is_over
    has_enough = after(_COUNT_SLICE_RECORDS)
    return lambda: has_enough() or is_over()


def _timed_out(ran_seconds: float) -> DeadlineExceeded:
    """The error names the limit if a retry would get hardly more time. Clients then give up."""
    most_seconds = limits.MAX_CALL_TIMEOUT_MS / 1000
    if ran_seconds < _FULL_ATTEMPT * most_seconds:
        return DeadlineExceeded("the read was not complete in time")
    return DeadlineExceeded(
        "the read was not complete in time, and a node works on a call for at most"
        f" {most_seconds:g} s: count or list a smaller range",
        limit="MAX_CALL_TIMEOUT_MS",
        maximum=limits.MAX_CALL_TIMEOUT_MS,
    )


def _deadline(read: PendingRead, message: Message) -> float:
    return message.arrived + timeout_seconds(read.call.timeout_ms)
