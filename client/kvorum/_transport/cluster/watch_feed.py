"""One watch on a cluster: its position, and the changes that its reader has not taken.

Rules:

- A watch without a start revision begins at the revision of the leader. It therefore reports no
  write that was acknowledged before, even if its own node lags behind.
- The node pauses a watch after `MAX_UNREAD_WATCH_BYTES`. The watch continues when its reader has
  taken all changes. If it loses its stream meanwhile, it needs no new one until then.
- A report of progress replaces the previous one, and wakes only a reader that wants it.
- A watch ends with `Compacted` if its revision may have another meaning now. This is so if the
  cluster was restored, recovered or created again, or if its history has gone back: the leader has
  not reached the revision, or the revision was the newest one at another log time.
"""

import asyncio
from collections import deque
from typing import TYPE_CHECKING, Final

from kvorum import limits
from kvorum._transport.assembly import Assembly, detached
from kvorum._transport.backend import Feed
from kvorum._transport.pending import check_loop
from kvorum.errors import (
    Closed,
    Compacted,
    DeadlineExceeded,
    FutureRevision,
    KvorumError,
    NoNodeReachable,
    Overloaded,
)
from kvorumpb.v1.watch_pb2 import BeginWatch, Changes, Progress, WatchBegun

if TYPE_CHECKING:
    from kvorum._transport.cluster.watch_stream import WatchStream
    from kvorum._transport.cluster.watches import ClusterWatches

_GONE_BACK: Final = "the cluster has returned to an older state"


def as_failure(error: Exception) -> KvorumError:
    """Return the error for the readers, also if it is an unexpected one."""
    if isinstance(error, KvorumError):
        return error
    failure = KvorumError(f"the watch failed: {error}")
    failure.__cause__ = error
    return failure


class ClusterFeed(Feed):
    """One watch, which moves between streams."""

    def __init__(self, watches: ClusterWatches, begin: BeginWatch, timeout_seconds: float) -> None:
        self.request: Final = begin
        self.timeout_seconds: Final = timeout_seconds
        self.interval_ms: Final = begin.progress_interval_ms or limits.DEFAULT_PROGRESS_INTERVAL_MS
        self.position = begin.after_revision
        """The last revision that was received completely."""
        self.stream: WatchStream | None = None
        self.id = 0
        """The ID of the watch on `stream`."""
        self.assembly = Assembly()
        self.wanted: int | None = None
        """The revision of the request for progress that is not answered yet."""
        self.is_paused = False
        self.obstacle: KvorumError | None = None
        """Why the attempts have failed since a node last began the watch."""
        self._watches = watches
        self._has_position = begin.HasField("after_revision")
        self._is_confirmed = False
        """True if a node has confirmed that the store has reached `position`."""
        self._log_time_ms = 0
        """A log time at which `position` was the newest revision. 0 if none is known."""
        self._history = watches.identity.history
        self._is_started = False
        self._starting: asyncio.Task[None] | None = None
        self._begun: int | None = None
        self._heard: deque[Changes | Progress] = deque()
        self._last_change = self.position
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
        check_loop(self._watches.loop)
        if self._begun is not None:
            return self._begun
        if self._failure is not None:
            raise self._failure.with_traceback(None)
        if not self._is_started:
            self._is_started = True
            if self._has_position:
                self._watches.place(self)
            else:  # A task, because the watch must also begin if this caller is cancelled.
                self._starting = asyncio.create_task(self._start_at_newest(), name="kvorum watch")
        now = self._watches.loop.time
        since = now()
        while (seconds := since + self.timeout_seconds - now()) > 0:
            try:
                async with asyncio.timeout(seconds):
                    return await self._wait_begun()
            except DeadlineExceeded:  # of the first read; each further wait would raise it at once
                break
            except TimeoutError:
                if self.obstacle is None:  # The wait behind watches that do begin does not count.
                    since = max(since, self._watches.begun_at)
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
        if self.is_paused and not self._heard:
            self._resume()
        return heard

    async def count_arrived(self) -> int:
        return len(self._heard) or int(self._failure is not None)

    async def request_progress(self, revision: int | None) -> int:
        if revision is None:
            revision = await self._watches.newest_revision(self)
        if self._failure is not None:
            raise self._failure.with_traceback(None)
        self.wanted = max(revision, self.wanted or 0)
        if self.stream is not None:
            self.stream.ask(self)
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

    # Calls from the streams.

    @property
    def has_begun(self) -> bool:
        return self._begun is not None

    def on_begun(self, begun: WatchBegun) -> None:
        """Continue on a node, unless it has another history than the watch."""
        if self.end_if_outdated():
            return
        seen_ms = self._log_time_ms
        if seen_ms and not begun.log_time_ms <= seen_ms <= (begun.next_log_time_ms or seen_ms):
            self.fail(self._without_history(_GONE_BACK))
            return
        self._log_time_ms = seen_ms or begun.log_time_ms
        self._is_confirmed, self.obstacle = True, None
        if self._begun is None:
            self._begun = begun.revision
            self._changed.set()

    def on_changes(self, changes: Changes) -> None:
        if self._report is not None:  # It replaces `quiet`, which the next report changes.
            self._heard.append(self._report)
        self._heard.append(changes if self._is_awaited else detached(changes))
        self._last_change, self._report = changes.revision, None
        self._advance(changes.revision, changes.log_time_ms)
        self._changed.set()

    def on_progress(self, report: Progress) -> None:
        """The report must be `detached`."""
        if (revision := report.revision) >= self.position:
            self._report = report
            if not self._heard:
                self._quiet = self._last_change, revision
            self._advance(revision, report.log_time_ms)
            if self._wants_progress:
                self._changed.set()

    def on_paused(self) -> None:
        self.is_paused = True
        if not self._heard:
            self._resume()

    def check_reached(self, newest: int) -> None:
        """End the watch if it is ahead of the revision that the leader has had afterwards."""
        if self.position <= newest:
            self._is_confirmed = True
        elif self._is_confirmed:
            self.fail(self._without_history(_GONE_BACK))
        else:
            message = f"revision {self.position} is not there yet; the newest here is {newest}"
            self.fail(FutureRevision(message, revision=self.position, newest_revision=newest))

    def end_if_outdated(self) -> bool:
        """End the watch if its revision belongs to an earlier cluster, and return whether so."""
        is_current = self._history == self._watches.identity.history
        if is_current or not (self._is_started and self._has_position):
            return False
        self.fail(self._without_history("the cluster was restored or created again"))
        return True

    def fail(self, error: KvorumError) -> None:
        """End the watch. The reader gets the error after the changes that have arrived."""
        self._failure = self._failure or error
        self._watches.forget(self)
        if self.stream is not None:
            self.stream.remove(self)
        if self._starting is not None:
            self._starting.cancel()
        self._changed.set()

    def _advance(self, revision: int, log_time_ms: int) -> None:
        self.position, self._log_time_ms = revision, log_time_ms
        if self.wanted is not None and self.wanted <= revision:
            self.wanted = None

    def _resume(self) -> None:
        self.is_paused = False
        if self.stream is not None:
            self.stream.resume(self)
        elif self._failure is None:
            self._watches.place(self)

    async def _start_at_newest(self) -> None:
        try:
            newest = await self._watches.newest_revision(self)
        except Exception as error:  # noqa: BLE001 - callers must not wait forever
            self._starting = None
            self.fail(as_failure(error))
            return
        self.position = self._last_change = newest
        self._has_position = self._is_confirmed = True
        self._history, self._starting = self._watches.identity.history, None
        self._watches.place(self)

    async def _wait_begun(self) -> int:
        while self._begun is None:
            await self._wait_change()
        return self._begun

    async def _wait_change(self) -> None:
        if self._failure is not None:
            raise self._failure.with_traceback(None)
        self._changed.clear()
        await self._changed.wait()

    def _without_history(self, why: str) -> Compacted:
        return Compacted(
            f"{why}, without the history of this watch: read the current data, and start a new"
            " watch",
            revision=self.position,
            oldest_revision=0,
        )

    def _not_begun(self) -> NoNodeReachable | Overloaded:
        failure = self.obstacle
        if isinstance(failure, Overloaded):
            refusal = Overloaded(f"no node has room for the watch: {failure.message}")
            refusal.metadata = failure.metadata
            return refusal
        asked = tuple(self._watches.cluster.within_reach())
        because = "" if failure is None else f" ({failure})"
        error = NoNodeReachable(
            f"no node has begun the watch within {self.timeout_seconds:g} s: asked"
            f" {', '.join(asked)}{because}",
            nodes=asked,
        )
        error.__cause__ = failure
        return error
