"""One watch on a cluster: its state, and the changes that its reader has not taken.

Rules:

- Only watch_transitions.py changes the state. The watch knows no stream: it passes each action to
  the function that it was created with.
- A watch without a start revision begins at the revision of the leader. It therefore reports no
  write that was acknowledged before, even if its own node lags behind.
- The node pauses a watch after `MAX_UNREAD_WATCH_BYTES`. The watch continues when its reader has
  taken all changes.
- A report of progress replaces the previous one, and wakes only a reader that wants it.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from kvorum import limits
from kvorum._transport.assembly import detached
from kvorum._transport.backend import Feed
from kvorum._transport.cluster.watch_context import WatchContext
from kvorum._transport.cluster.watch_position import Position
from kvorum._transport.cluster.watch_transitions import Action, Event, State, transition
from kvorum._transport.pending import check_loop
from kvorum.errors import Closed, DeadlineExceeded, KvorumError, NoNodeReachable, Overloaded
from kvorumpb.v1.kv_pb2 import Call
from kvorumpb.v1.watch_pb2 import BeginWatch, Changes, Progress, WatchBegun


def as_failure(error: Exception) -> KvorumError:
    """Return the error for the readers, also if it is an unexpected one."""
    if isinstance(error, KvorumError):
        return error
    failure = KvorumError(f"the watch failed: {error}")
    failure.__cause__ = error
    return failure


class ClusterFeed(Feed):
    """One watch, which moves between streams."""

    def __init__(
        self,
        context: WatchContext,
        act: Callable[[Action, ClusterFeed], None],
        begin: BeginWatch,
        timeout_seconds: float,
    ) -> None:
        self.request: Final = begin
        self.timeout_seconds: Final = timeout_seconds
        self.interval_ms: Final = begin.progress_interval_ms or limits.DEFAULT_PROGRESS_INTERVAL_MS
        self.state = State.NEW
        self.position = Position(begin.after_revision, context.connections.identity.history)
        self.wanted: int | None = None
        """The revision of the request for progress that is not answered yet."""
        self.obstacle: KvorumError | None = None
        """Why the attempts have failed since a node last began the watch."""
        self._context, self._act = context, act
        self._starting: asyncio.Task[None] | None = None
        self._begun: int | None = None
        self._heard: deque[Changes | Progress] = deque()
        self._last_change = begin.after_revision
        """The revision of the last changes that were received, or the one before the watch."""
        self._report: Progress | None = None
        """The newest report after `_heard`, until the reader takes it."""
        self._quiet = (0, 0)
        self._is_awaited = self._wants_progress = False
        self._changed = asyncio.Event()
        self._failure: KvorumError | None = None

    # Calls from the reader.

    @property
    def quiet(self) -> tuple[int, int]:
        return self._quiet

    async def begin(self) -> int:
        check_loop(self._context.loop)
        if self._begun is not None:
            return self._begun
        if self._failure is not None:
            raise self._failure.with_traceback(None)
        if self.state is State.NEW:
            self._start()
        now = self._context.loop.time
        since = now()
        while (seconds := since + self.timeout_seconds - now()) > 0:
            try:
                async with asyncio.timeout(seconds):
                    return await self._wait_begun()
            except DeadlineExceeded:  # of the first read; each further wait would raise it at once
                break
            except TimeoutError:
                if self.obstacle is None:  # The wait behind watches that do begin does not count.
                    since = max(since, self._context.begun_at)
        error = self._not_begun()
        await self.end(error)
        raise error

    async def next(self, *, progress: bool) -> Changes | Progress:
        self._is_awaited, self._wants_progress = True, progress
        try:
            while not self._heard:
                if progress and (report := self._report) is not None:
                    self._report = None
                    return report
                await self._wait_change()
        finally:
            self._is_awaited = False
        heard = self._heard.popleft()
        if self.state is not State.LIVE and not self._heard:
            self._step(Event.DRAINED)
        return heard

    async def count_arrived(self) -> int:
        return len(self._heard) or int(self._failure is not None)

    async def request_progress(self, revision: int | None) -> int:
        if revision is None:
            revision = await self.newest_revision()
        if self._failure is not None:
            raise self._failure.with_traceback(None)
        self.wanted = max(revision, self.wanted or 0)
        self._step(Event.ASKED)
        return revision

    async def close(self) -> None:
        await self.end(Closed("the watch was closed"))

    async def end(self, error: KvorumError) -> None:
        """End the watch. Present and future callers get the error."""
        starting = self._starting
        self.fail(error)
        self._heard.clear()
        self._report = None
        if starting is not None:
            await asyncio.wait([starting])

    # Calls from the streams, and from the watches of the group.

    @property
    def has_begun(self) -> bool:
        return self._begun is not None

    def on_added(self) -> None:
        self._step(Event.ADDED)

    def on_begun(self, begun: WatchBegun) -> None:
        """Continue on a node, unless it has another history than the watch."""
        if error := self._outdated() or self.position.check_begun(begun):
            self.fail(error)
            return
        self.obstacle = None
        if self._begun is None:
            self._begun = begun.revision
            self._changed.set()
        self._step(Event.BEGUN)

    def on_changes(self, changes: Changes) -> None:
        if self._report is not None:  # It replaces `quiet`, which the next report changes.
            self._heard.append(self._report)
        self._heard.append(changes if self._is_awaited else detached(changes))
        self._last_change, self._report = changes.revision, None
        self._advance(changes.revision, changes.log_time_ms)
        self._changed.set()

    def on_progress(self, report: Progress) -> None:
        """The report must be `detached`."""
        if (revision := report.revision) >= self.position.revision:
            self._report = report
            if not self._heard:
                self._quiet = self._last_change, revision
            self._advance(revision, report.log_time_ms)
            if self._wants_progress:
                self._changed.set()

    def on_paused(self) -> None:
        self._step(Event.FULL)
        if not self._heard:
            self._step(Event.DRAINED)

    def on_lost(self, failure: KvorumError | None = None) -> None:
        """Look for another stream. There is no failure if the client has left the node."""
        # A refusal says what to change, unlike the silence of another node.
        if isinstance(failure, Overloaded) or not isinstance(self.obstacle, Overloaded):
            self.obstacle = failure or self.obstacle
        self._step(Event.LOST)

    def check_reached(self, newest: int) -> None:
        """End the watch if it is ahead of the revision that the leader has had afterwards."""
        if error := self.position.check_reached(newest):
            self.fail(error)

    def end_if_outdated(self) -> None:
        """End the watch if its revision belongs to an earlier cluster."""
        if error := self._outdated():
            self.fail(error)

    def fail(self, error: KvorumError) -> None:
        """End the watch. The reader gets the error after the changes that have arrived."""
        self._failure = self._failure or error
        self._step(Event.END)
        if self._starting is not None:
            self._starting.cancel()
        self._changed.set()

    async def newest_revision(self) -> int:
        """Return the newest revision of the leader.

        This needs a read of any key. It uses a key that the watch covers, because the user may be
        allowed to read only these.
        """
        start = self.request.key or self.request.prefix or self.request.range.start
        call = Call()
        call.get.key = (start + b"\0")[: limits.MAX_KEY_BYTES]
        reply = await self._context.call(call, timeout_seconds=self.timeout_seconds)
        return reply.get.revision

    def _step(self, event: Event) -> None:
        self.state, action = transition(self.state, event)
        if action is not None:
            self._act(action, self)

    def _outdated(self) -> KvorumError | None:
        if self.state in (State.NEW, State.LOCATING):
            return None
        return self.position.check_history(self._context.connections.identity.history)

    def _advance(self, revision: int, log_time_ms: int) -> None:
        self.position.revision, self.position.log_time_ms = revision, log_time_ms
        if self.wanted is not None and self.wanted <= revision:
            self.wanted = None

    def _start(self) -> None:
        if self.request.HasField("after_revision"):
            self._step(Event.LOCATED)
        else:  # A task, because the watch must also begin if this caller is cancelled.
            self._step(Event.LOCATE)
            self._starting = asyncio.create_task(self._locate(), name="kvorum watch")

    async def _locate(self) -> None:
        try:
            newest = await self.newest_revision()
        except Exception as error:  # noqa: BLE001 - callers must not wait forever
            self._starting = None
            self.fail(as_failure(error))
            return
        history = self._context.connections.identity.history
        self.position = Position(newest, history, is_confirmed=True)
        self._last_change, self._starting = newest, None
        self._step(Event.LOCATED)

    async def _wait_begun(self) -> int:
        while self._begun is None:
            await self._wait_change()
        return self._begun

    async def _wait_change(self) -> None:
        if self._failure is not None:
            raise self._failure.with_traceback(None)
        self._changed.clear()
        await self._changed.wait()

    def _not_begun(self) -> NoNodeReachable | Overloaded:
        failure = self.obstacle
        if isinstance(failure, Overloaded):
            refusal = Overloaded(f"no node has room for the watch: {failure.message}")
            refusal.metadata = failure.metadata
            return refusal
        asked = tuple(self._context.connections.cluster.within_reach())
        because = "" if failure is None else f" ({failure})"
        error = NoNodeReachable(
            f"no node has begun the watch within {self.timeout_seconds:g} s: asked"
            f" {', '.join(asked)}{because}",
            nodes=asked,
        )
        error.__cause__ = failure
        return error
