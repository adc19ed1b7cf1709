"""The watches of one client on one stream, and the messages that contain their changes.

A message is created when the client can receive it. The watches take turns, so that a busy watch
does not delay the others. The stream only reads more requests while the client reads the responses.

After a message, the stream pauses to collect changes. If its pauses collect nothing, as when a
writer waits for the reader, they only delay the changes. The stream then leaves out more and more
of them, unless the node has many active streams.

A message counts in the node's budget until the next one is requested. While memory is short,
messages are small, and a stream with a larger change waits for its turn.

On a *shared* stream, each watch has its own reader, and the client always reads the stream:

- A watch pauses after MAX_UNREAD_WATCH_BYTES, until its reader has taken them.
- All watches with the same progress interval get one report.
- Answers, and the changes of a quiet watch, do not wait while a busy stream collects changes.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from google.rpc.status_pb2 import Status

from kvorum import limits
from kvorum._base.protocol.status import to_status
from kvorum.errors import InvalidArgument, KvorumError
from kvorum_node import validation
from kvorum_node.budget import SMALL_BYTES, Reservation, Share, give_up
from kvorum_node.load import stalls
from kvorum_node.watches.repeats import Repeats, next_content
from kvorum_node.watches.watch import Watch
from kvorumpb.v1.watch_pb2 import (
    BeginWatch,
    WatchPaused,
    WatchRequest,
    WatchResponse,
    WatchUpdate,
)

if TYPE_CHECKING:
    from kvorum_node.watches.hub import WatchHub

type Authorize = Callable[[BeginWatch], Awaitable[None]]
"""Raises PermissionDenied if the client may not begin the watch."""

type Report = Callable[[BeginWatch, KvorumError | None], None]
"""Called when a watch has begun, or with the reason why it was refused."""

_MAX_NOTICES: Final = 1_000
"""Maximum number of waiting notices. At this limit, the stream stops reading requests."""

_MAX_REPEATS: Final = 2_048
"""How often the updates of one message are used for further watches."""

_REVISION_BYTES: Final = 256
"""The memory that a client needs for an unread revision, in addition to its changes."""

ACTIVE_SECONDS: Final = 0.1
"""A stream or a watch is quiet if it has sent nothing for this time."""

_MAX_SKIPPED_PAUSES: Final = 63
"""After this many messages without a pause, a stream tries one again."""

MEMORY_SECONDS = limits.MAX_CALL_TIMEOUT_MS / 1000
"""A watch that has waited this long for memory ends with Overloaded."""


class _Pauses:
    """Counts how many pauses a stream leaves out. The number doubles with each useless pause."""

    __slots__ = ("_left", "_skipped")

    def __init__(self) -> None:
        self._skipped = self._left = 0

    def may_skip(self, updates: int, *, after_pause: bool) -> bool:
        """Count a message with so many updates. Return whether the next may follow at once."""
        if updates > 1:
            self._skipped = self._left = 0
        elif after_pause:
            self._skipped = self._left = min(2 * self._skipped + 1, _MAX_SKIPPED_PAUSES)
        elif self._left:
            self._left -= 1
        return self._left > 0


class WatchStream:
    """The watches of one client on one stream.

    `WatchHub.open_stream` creates it. Either side can end it with `close`.
    """

    def __init__(
        self, hub: WatchHub, authorize: Authorize | None, report: Report | None, budget: Share
    ) -> None:
        self.accepts_redirects = True
        """False if the client may know only this node. Late changes are then better than none."""
        self.is_shared = False
        self.message_bytes = limits.MAX_WATCH_MESSAGE_BYTES
        """A message of this size gets no further changes."""
        self.memory: Final = budget.take(0)
        """For the last message. A caller of `next` that stops early must release it."""
        self._budget = budget
        self._request: asyncio.Future[Reservation] | None = None
        """The memory for the next change, from the start of the wait until the change is added."""
        self._hub = hub
        self._authorize = authorize
        self._report = report or (lambda _begin, _error: None)
        self._watches: dict[int, Watch] = {}
        self._notices: deque[WatchUpdate] = deque()
        """Updates that are sent before any changes."""
        self._ready: OrderedDict[Watch, None] = OrderedDict()
        """The watches with changes to send, in the order of their turns."""
        self._due: OrderedDict[Watch, None] = OrderedDict()
        """The watches that must send their progress."""
        self._due_intervals: dict[int, None] = {}
        """The progress intervals for which a shared stream must send a report."""
        self._by_interval: dict[int, dict[Watch, None]] = {}
        self._timers: dict[int, asyncio.TimerHandle] = {}
        self._next_message_time = 0.0
        self._pauses = _Pauses()
        self._filled_at = 0.0
        """When the last message was created."""
        self._hurry = asyncio.Event()
        """Ends the pause before the next message."""
        self._filled = asyncio.Event()
        self._drained = asyncio.Event()
        self._drained.set()
        self.is_closed = False

    def __contains__(self, watch_id: int) -> bool:
        return watch_id in self._watches

    async def handle(self, request: WatchRequest) -> None:
        """Handle a request of the client. Waits while the client does not read the responses.

        Raises InvalidArgument if the request is not valid on this stream. An error that concerns
        only one watch ends that watch.
        """
        match request.WhichOneof("request"):
            case "begin":
                await self._begin(request.begin)
            case "end":
                # The watch may have ended in the meantime.
                if (watch := self._watches.get(request.end.watch_id)) is not None:
                    self.end(watch, Status())
            case "progress":
                if (watch := self._watches.get(request.progress.watch_id)) is not None:
                    self._hub.request_progress(watch, request.progress.revision)
            case "resume":
                if (watch := self._watches.get(request.resume.watch_id)) is not None:
                    self._resume(watch)
            case _:
                raise InvalidArgument("the request has no field that this version knows")
        if len(self._notices) >= _MAX_NOTICES:
            self._drained.clear()
        await self._drained.wait()

    async def next(self) -> WatchResponse | None:
        """The next message, as soon as there are updates. None if the stream has ended."""
        loop = asyncio.get_running_loop()
        has_paused = False
        while True:
            self.memory.release()
            if (wait := self._next_message_time - loop.time()) > 0 and not self.is_closed:
                await self._collect(wait)
                has_paused = True
            while self._hub.sending.is_spent:  # noqa: ASYNC110 - until an iteration has time
                await asyncio.sleep(0)
            self._filled_at = loop.time()
            with self._hub.sending, stalls:
                response = self._fill()
            if response.updates or response.reports:
                may_skip = self._pauses.may_skip(len(response.updates), after_pause=has_paused)
                if not (self._ready or self._notices):  # Otherwise the next message is ready.
                    until = self._hub.next_message_time(self)
                    self._next_message_time = 0 if may_skip and self._hub.is_calm else until
                return response
            if self.is_closed:
                return None
            if self._ready and self._request is None:
                await asyncio.sleep(0)  # The watch is skipping many events that it does not select.
            else:
                self._filled.clear()
                await self._filled.wait()

    async def _collect(self, seconds: float) -> None:
        """Wait for more changes, because a message costs much more than a change in it."""
        if not self.is_shared:
            await asyncio.sleep(seconds)
        elif not self._hurry.is_set():
            timer = asyncio.get_running_loop().call_later(seconds, self._hurry.set)
            try:
                await self._hurry.wait()
            finally:
                timer.cancel()

    async def poll(self) -> WatchResponse | None:
        """Like `next`, but return an empty message instead of waiting."""
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                return await self.next()
        return WatchResponse()

    def close(self, error: KvorumError | None = None) -> None:
        """End all watches, with an error if the client must be informed. May be called again."""
        if error is not None:
            status = to_status(error)
            for watch in tuple(self._watches.values()):
                self.end(watch, status)
        elif self._watches:
            self._hub.sending.run(map(self._forget, tuple(self._watches.values())))
        self._hub.forget_stream(self)
        give_up(self._request)
        self.is_closed, self._request = True, None
        self._drained.set()
        self._filled.set()

    # Calls from the hub and the watches.

    def has_room(self, watch: Watch, size_bytes: int) -> bool:
        """Whether there is memory for values of this size. If not, the stream waits for it."""
        is_covered = size_bytes <= max(SMALL_BYTES, self.memory.size_bytes)
        if is_covered or self._budget.has_room(size_bytes):
            return True
        self._request = self._budget.wait(size_bytes, timeout_seconds=MEMORY_SECONDS)
        self._request.add_done_callback(partial(self._on_memory, watch))
        return False

    def _on_memory(self, watch: Watch, request: asyncio.Future[Reservation]) -> None:
        self._filled.set()
        if not request.cancelled() and watch in self._ready:
            self._ready.move_to_end(watch, last=False)
            if isinstance(error := request.exception(), KvorumError):
                self.end(watch, to_status(error))

    def mark_ready(self, watch: Watch) -> None:
        """Called when the watch has changes to send."""
        if not watch.is_paused:
            self._ready[watch] = None
            self._filled.set()
            if watch.sent_at < self._filled_at - ACTIVE_SECONDS:
                self._hurry.set()

    def mark_due(self, watch: Watch) -> None:
        """Called when the watch must send its progress."""
        self._due[watch] = None
        self._filled.set()
        self._hurry.set()

    def notify(self, update: WatchUpdate) -> None:
        """Send this update before any changes."""
        self._notices.append(update)
        self._filled.set()
        if not update.HasField("ended"):
            self._hurry.set()

    def end(self, watch: Watch, status: Status) -> None:
        """End the watch immediately. Unsent changes are dropped."""
        self._forget(watch)
        self.notify(WatchUpdate(watch_id=watch.id, ended=status))

    # Requests of the client.

    async def _begin(self, begin: BeginWatch) -> None:
        if begin.watch_id in self._watches:
            # An `ended` update would end the existing watch with this id.
            raise InvalidArgument(f"the watch {begin.watch_id} is on this stream already")
        try:
            validation.validate_begin_watch(begin)
            if self._authorize is not None:
                await self._authorize(begin)
            if self.is_closed:
                return
            watch = self._hub.begin(begin, self)
        except KvorumError as error:
            self._report(begin, error)
            self.notify(WatchUpdate(watch_id=begin.watch_id, ended=to_status(error)))
            return
        self._report(begin, None)
        self._watches[watch.id] = watch
        self._by_interval.setdefault(watch.interval_ms, {})[watch] = None
        if watch.interval_ms not in self._timers:
            self._start_timer(watch.interval_ms)

    def _resume(self, watch: Watch) -> None:
        watch.is_paused, watch.unread_bytes = False, 0
        if watch.pending or watch.ended is not None:
            self.mark_ready(watch)
            self._hurry.set()

    def _forget(self, watch: Watch) -> None:
        self._hub.remove(watch)
        self._watches.pop(watch.id, None)
        self._ready.pop(watch, None)
        self._due.pop(watch, None)
        same = self._by_interval.get(watch.interval_ms, {})
        same.pop(watch, None)
        if not same:
            self._by_interval.pop(watch.interval_ms, None)
            timer = self._timers.pop(watch.interval_ms, None)
            if timer is not None:
                timer.cancel()

    # Progress.

    def _start_timer(self, interval_ms: int) -> None:
        self._timers[interval_ms] = asyncio.get_running_loop().call_later(
            interval_ms / 1000, self._queue_report, interval_ms
        )

    def _queue_report(self, interval_ms: int) -> None:
        def report() -> None:
            if self._timers.get(interval_ms) is timer:  # Otherwise, its watches have ended.
                self._on_interval(interval_ms)

        timer = self._timers[interval_ms]
        # A client leaves after three intervals without a message.
        self._hub.intervals.add(report, within_seconds=interval_ms / 1000)

    def _on_interval(self, interval_ms: int) -> None:
        self._start_timer(interval_ms)
        if self._hub.connected():
            if self.is_shared:
                self._due_intervals[interval_ms] = None
            else:
                self._due.update(self._by_interval[interval_ms])
            self._filled.set()

    # Messages.

    def _fill(self) -> WatchResponse:
        """Create a message with the current updates, up to its maximum size."""
        response = WatchResponse()
        self._hurry.clear()
        while self._notices and len(response.updates) < limits.MAX_WATCH_UPDATES:
            notice = self._notices.popleft()
            if notice.HasField("begun"):
                self._hub.add_times(notice.begun)
            response.updates.append(notice)
        if len(self._notices) < _MAX_NOTICES:
            self._drained.set()
        if self._notices:  # Nothing may overtake the notice that a watch has begun or ended.
            return response
        if (request := self._request) is not None and request.done():
            if request.exception() is None:
                self.memory.resize(request.result().size_bytes)
            give_up(request)
            self._request = None
        size, most = 0, limits.MAX_WATCH_MESSAGE_BYTES
        self.message_bytes = most if self._budget.has_room(most) else SMALL_BYTES
        repeats, turns = Repeats(response) if self.is_shared else None, 0
        while self._ready and size < self.message_bytes and self._request is None:
            repeated = 0 if repeats is None else repeats.count
            if turns - repeated >= limits.MAX_WATCH_UPDATES or repeated >= _MAX_REPEATS:
                break
            watch, _ = self._ready.popitem(last=False)
            size += self._take_turn(watch, response, repeats)
            turns += 1
        self.memory.resize(size)
        self._add_progress(response)
        return response

    def _add_progress(self, response: WatchResponse) -> None:
        if (self._due or self._due_intervals) and not self._hub.connected():
            self._due.clear()
            self._due_intervals.clear()
            self._hub.postpone_progress()
        for interval_ms in self._due_intervals:
            shared, behind = self._hub.shared_progress(self._by_interval.get(interval_ms, ()))
            response.reports.add(
                progress_interval_ms=interval_ms,
                progress=shared,
                except_watch_ids=[watch.id for watch in behind],
            )
            self._due.update(dict.fromkeys(behind))
        self._due_intervals.clear()
        while self._due and len(response.updates) < 2 * limits.MAX_WATCH_UPDATES:
            watch, _ = self._due.popitem(last=False)
            progress = self._hub.progress(watch)
            if progress is not None:
                response.updates.append(WatchUpdate(watch_id=watch.id, progress=progress))

    def _take_turn(self, watch: Watch, response: WatchResponse, repeats: Repeats | None) -> int:
        """Add the next changes of a watch. Returns the approximate number of bytes."""
        size, before = 0, len(response.updates)
        if watch.pending:
            try:
                if repeats is None:
                    size = self._hub.add_changes(watch, response)
                else:
                    size = self._add_shared(watch, response, repeats)
            except KvorumError as error:
                del response.updates[before:]
                self._forget(watch)
                response.updates.append(WatchUpdate(watch_id=watch.id, ended=to_status(error)))
                return 0
            if watch.pending and not watch.is_paused:
                self._ready[watch] = None
        if not watch.pending and watch.ended is not None:
            self._forget(watch)
            response.updates.append(WatchUpdate(watch_id=watch.id, ended=watch.ended))
        return size

    def _add_shared(self, watch: Watch, response: WatchResponse, repeats: Repeats) -> int:
        """Like `WatchHub.add_changes`, but use an equal update again, and pause the watch."""
        size, updates, pending = 0, len(response.updates), len(watch.pending)
        content, watch.sent_at = next_content(watch), self._filled_at
        if (repeated_bytes := repeats.join(watch, content)) is not None:
            self._hub.finish_revision(watch)
            watch.unread_bytes += repeated_bytes
        else:
            size = self._hub.add_changes(watch, response)
            if len(response.updates) > updates:
                watch.unread_bytes += repeats.offer_last(watch, content)
        if len(watch.pending) < pending:  # A reader can only take whole revisions.
            watch.unread_bytes += _REVISION_BYTES
            if watch.unread_bytes >= limits.MAX_UNREAD_WATCH_BYTES:
                watch.is_paused = True
                response.updates.add(watch_id=watch.id, paused=WatchPaused())
        return size
