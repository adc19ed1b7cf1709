"""One watch of an etcd client, and the barrier at which the watches of a stream meet."""

import asyncio
import math
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final

from kvorum import limits
from kvorum._programs.etcd.caller import Caller
from kvorum._programs.etcd.errors import EtcdError, Known, translate
from kvorum._programs.etcd.memory import WATCH_BYTES, Reservation
from kvorum._programs.etcd.records import Span, header, key_value, span_of
from kvorum._programs.etcd.watches.outbox import Outbox
from kvorum.codecs import encode_bound
from kvorum.errors import Compacted, KvorumError, Overloaded, PermissionDenied
from kvorum.watching import Change, Changes, Watch
from kvorumpb.etcd import etcd_pb2 as pb

_MAX_REPORT_SECONDS: Final = 30.0
"""The node reports the revision of an idle watch at least this often. These messages are its only
cost. Failovers do not depend on them: gRPC's pings and the node itself end the watch earlier."""

STALLED_SECONDS: Final = 5.0
"""A watch that cannot send for this long frees all its changes, and reads them again later."""

FRAGMENT_BYTES: Final = 2 * limits.MIB
"""The size of etcd's fragments, which clients with default options can receive."""

_EVENT_FRAME_BYTES: Final = 8
_EVENT_BYTES: Final = 200
"""The memory for a record in an event, besides its key and value."""
_AHEAD_BYTES: Final = 4 * limits.MIB
"""How much gRPC receives for a watch that is not read."""
_MEMORY_RETRY_SECONDS: Final = 0.5


class NoRoom(EtcdError):
    """The gateway or the nodes have no memory for another watch."""


class Barrier:
    """Holds back the responses above a revision until all watches have reached this revision.

    Without it, a busy watch would always be ahead of the others, and no revision would be right for
    all of them.
    """

    def __init__(self) -> None:
        self.revision: int | None = None
        self._behind: set[Watcher] = set()
        self._is_valid = False
        self._settled = asyncio.Event()
        self._lifted = asyncio.Event()

    def lower(self, revision: int, behind: Iterable[Watcher]) -> None:
        self.revision, self._behind, self._is_valid = revision, set(behind), True
        self._lifted.clear()
        self._settled.clear()

    def lift(self) -> None:
        self.revision = None
        self._behind.clear()
        self._lifted.set()

    def arrive(self, watcher: Watcher) -> None:
        """Record that a watch has reached the revision, or has ended."""
        self._behind.discard(watcher)
        if not self._behind:
            self._settled.set()

    def invalidate(self) -> None:
        """Make `wait_for_all` return False, because a new watch may be behind the revision."""
        self._is_valid = False
        self._settled.set()

    async def wait_for_all(self) -> bool:
        """Return True when all watches have arrived, or False after `invalidate`."""
        if self._behind:
            await self._settled.wait()
        return self._is_valid

    def holds_back(self, revision: int) -> bool:
        return self.revision is not None and revision > self.revision

    async def wait_until_lifted(self) -> None:
        await self._lifted.wait()


class Watcher:
    """One watch of an etcd client. Call `open`, then `run`, and `close` in every case."""

    def __init__(
        self,
        caller: Caller,
        request: pb.WatchCreateRequest,
        newest: int,
        outbox: Outbox,
        barrier: Barrier,
    ) -> None:
        """`request` has an ID and a key. `newest` is the revision of the store."""
        self.id: Final = request.watch_id
        self.start: Final = request.start_revision
        self.position = min(self.start - 1, newest) if self.start else newest
        """All events up to this revision are in the outbox, or have left it."""
        self.has_ended = False
        self._kv = caller.kv
        self._notify_seconds = caller.progress_seconds if request.progress_notify else math.inf
        self._report_seconds = min(self._notify_seconds, _MAX_REPORT_SECONDS)
        self._request = request
        self._outbox = outbox
        self._barrier = barrier
        self._wants_puts = pb.WatchCreateRequest.NOPUT not in request.filters
        self._wants_deletes = pb.WatchCreateRequest.NODELETE not in request.filters
        span = span_of(request.key, request.range_end)
        if span is None:  # No key is this long. The watch only reports progress.
            self._wants_puts = self._wants_deletes = False
        self._span = span or Span(request.key[: limits.MAX_KEY_BYTES], None)
        self._without_previous = 0
        """The compacted revision, if the watch starts there."""
        self._notify_time = 0.0
        self._source: Watch[bytes] | None = None
        self._memory = Reservation(caller.memory.watches)
        self._waiting = Reservation(caller.memory.waiting)
        self._most_waiting_bytes = caller.memory.waiting.largest_bytes

    async def open(self) -> None:
        """Reserve memory for the watch, and begin it in the store.

        Raises `KvorumError`, except for `Compacted`. `run` reports that one, because the client
        must get the response `created` first.

        Raises `NoRoom` if the memory limit is reached.
        """
        size_bytes = WATCH_BYTES + 4 * self._request.ByteSize()
        if not self._memory.fits(size_bytes):
            raise NoRoom(*Known.TOO_MANY_REQUESTS.value)
        self._memory.force(size_bytes)
        if self._request.prev_kv and self.start - 1 == self.position > 0:
            try:
                await self._kv.get(self._span.start, revision=self.position, type="bytes")
            except Compacted:  # Kubernetes recognizes this case by the missing records.
                self._without_previous = self.start
        try:
            with suppress(Compacted):
                await self._connect()
        except Overloaded as error:  # The other watches of the stream can continue.
            raise NoRoom(*Known.TOO_MANY_REQUESTS.value) from error
        self._postpone_notification()

    async def run(self) -> None:
        """Send the events. Raises a `KvorumError` if it concerns all watches of the stream."""
        try:
            while True:
                size_bytes = await self._follow(self._source or await self._connect())
                await self._disconnect()
                await self._wait_to_continue(size_bytes)
        except Compacted as error:
            # After `kvorum compact`, the changes of the oldest revision are missing too.
            first = max(error.oldest_revision, self.position + 2)
            await self._end(pb.WatchResponse(header=header(0), compact_revision=first))
        except (PermissionDenied, EtcdError) as error:
            reason = reason_of(error)
            await self._end(pb.WatchResponse(header=header(self.position), cancel_reason=reason))

    async def request_progress(self, revision: int) -> None:
        """Let `position` reach the revision soon, if the client reads."""
        if self._source is not None:
            with suppress(KvorumError):  # `run` reports it.
                await self._source.request_progress(revision)

    async def close(self) -> None:
        self.has_ended = True
        self._memory.release()
        self._barrier.arrive(self)
        await self._disconnect()

    async def _end(self, last: pb.WatchResponse) -> None:
        last.watch_id, last.canceled = self.id, True
        self._outbox.put(last)
        await self.close()

    async def _connect(self) -> Watch[bytes]:
        self._source = source = self._kv.watch(
            start=self._span.start,
            end=self._span.end,
            since=self.position,
            previous=self._request.prev_kv,
            puts=self._wants_puts,
            deletes=self._wants_deletes,
            expiries=self._wants_deletes or not self._wants_puts,  # A watch needs one kind.
            progress_interval=self._report_seconds,
            type="bytes",
        )
        await source.begin()
        return source

    async def _disconnect(self) -> None:
        source, self._source = self._source, None
        self._waiting.release()
        if source is not None:
            await source.close()

    async def _follow(self, source: Watch[bytes]) -> int:
        """Pass on the changes until some cannot be sent, and return their size."""
        async for changes in source.revisions(progress=True):
            self._advance(changes.revision - 1)
            if self._is_reported(changes):
                size_bytes = _size_bytes(changes)
                has_turn = await self._wait_for_turn(changes.revision, size_bytes)
                if not (has_turn and self._outbox.has_memory_for(size_bytes)):
                    return size_bytes
                self._send(changes)
            self._waiting.release()
            self._advance(changes.revision)
            del changes  # An idle watch must not keep them.
        return 0

    def _send(self, changes: Changes[bytes]) -> None:
        for response in self._responses(changes):
            self._outbox.put(response)
        self._postpone_notification()

    async def _wait_to_continue(self, size_bytes: int) -> None:
        """Wait until there is room to receive and send the changes again.

        Raises `EtcdError` if changes of this size can never be sent.
        """
        self._outbox.memory.check_size(size_bytes)
        while not self._outbox.has_memory_for(size_bytes):  # noqa: ASYNC110 - as in `Reservation`
            await asyncio.sleep(_MEMORY_RETRY_SECONDS)
        await self._outbox.wait_for_room()
        # Otherwise all watches would receive their changes at once, and most would drop them again.
        await self._waiting.resize_when_possible(self._waiting_bytes(size_bytes))

    def _waiting_bytes(self, size_bytes: int) -> int:
        """Estimate the memory for changes that wait, and for similar ones that follow them."""
        following = min(limits.MAX_WATCH_UPDATES * size_bytes, _AHEAD_BYTES)
        return min(3 * size_bytes + following, self._most_waiting_bytes)

    def _advance(self, revision: int) -> None:
        self.position = max(self.position, revision)
        if self._barrier.revision is not None and self.position >= self._barrier.revision:
            self._barrier.arrive(self)

    def _is_reported(self, changes: Changes[bytes]) -> bool:
        if changes.revision < self.start:
            return False
        if changes.changes:
            return self._wants_puts or self._wants_deletes
        is_due = asyncio.get_running_loop().time() >= self._notify_time
        return is_due and changes.revision >= self.position

    def _postpone_notification(self) -> None:
        # A little less than the interval, because the reports of the node do not arrive evenly.
        pause = self._notify_seconds - self._report_seconds / 5
        self._notify_time = asyncio.get_running_loop().time() + pause

    async def _wait_for_turn(self, revision: int, size_bytes: int) -> bool:
        """Return True when the revision may be sent. False after a stall, or without memory."""
        outbox, barrier = self._outbox, self._barrier
        if not outbox.has_room or barrier.holds_back(revision):
            if not self._waiting.fits(waiting_bytes := self._waiting_bytes(size_bytes)):
                return False
            self._waiting.force(waiting_bytes)
        while True:
            if not outbox.has_room:
                try:
                    async with asyncio.timeout(STALLED_SECONDS):
                        await outbox.wait_for_room()
                except TimeoutError:
                    return False
            if not barrier.holds_back(revision):
                return True
            await barrier.wait_until_lifted()

    def _responses(self, changes: Changes[bytes]) -> Iterator[pb.WatchResponse]:
        response = pb.WatchResponse(header=header(changes.revision), watch_id=self.id)
        size_bytes = 0
        for event in map(self._event, changes):
            if self._request.fragment:
                event_bytes = event.ByteSize() + _EVENT_FRAME_BYTES
                if size_bytes and size_bytes + event_bytes > FRAGMENT_BYTES:
                    response.fragment, size_bytes = True, 0
                    yield response
                    response = pb.WatchResponse(header=response.header, watch_id=self.id)
                size_bytes += event_bytes
            response.events.append(event)
        yield response

    def _event(self, change: Change[bytes]) -> pb.Event:
        if change.entry is None:
            deleted = pb.KeyValue(key=encode_bound(change.key), mod_revision=change.revision)
            event = pb.Event(type=pb.Event.DELETE, kv=deleted)
        else:
            event = pb.Event(kv=key_value(change.entry))
        if change.previous is not None and change.revision != self._without_previous:
            event.prev_kv.CopyFrom(key_value(change.previous))
        return event


def _size_bytes(changes: Changes[bytes]) -> int:
    return sum(
        _EVENT_BYTES + len(change.key) + (0 if entry is None else len(entry.value))
        for change in changes
        for entry in (change.entry, change.previous)
    )


def reason_of(error: KvorumError | EtcdError) -> str:
    """Return the `cancel_reason` for an error, in the form in which Go prints a status of gRPC."""
    status = error if isinstance(error, EtcdError) else translate(error)
    return f"rpc error: code = {status.code.name.title().replace('_', '')} desc = {status.message}"
