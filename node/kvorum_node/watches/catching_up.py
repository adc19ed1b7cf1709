"""Reads history for the watches that lag behind.

All lagging watches share one scan, which reads each event once and finds the matching watches with
the index. The scan is split into steps. Each step starts at the position of one watch, and also
serves the watches that are further ahead. The steps start alternately at the watch that lags most
and at the watch that lags least. A watch that has only missed a moment therefore does not wait for
a watch that starts at the oldest revision.

A step with many events or watches pauses. It only serves the watches that lagged at its start.
"""

import asyncio
from collections.abc import Callable

from kvorum import limits
from kvorum._base.protocol.status import to_status
from kvorum_node.machine import Machine
from kvorum_node.machine.steps import Steps
from kvorum_node.pacing import run_in_slices
from kvorum_node.storage.layout import EventKind
from kvorum_node.watches.selection import Index
from kvorum_node.watches.updates import compacted
from kvorum_node.watches.watch import State, Watch


class CatchingUp:
    def __init__(
        self,
        machine: Machine,
        *,
        caught_up: Callable[[Watch], None],
        fail: Callable[[Exception], None],
    ) -> None:
        """Call `caught_up` for each watch that has caught up, and `fail` after a disk error."""
        self._machine = machine
        self._caught_up = caught_up
        self._fail = fail
        self._behind: dict[Watch, None] = {}
        self._index: Index[Watch] = Index()
        self._walking: asyncio.Task[None] | None = None
        self._closed = False

    def __len__(self) -> int:
        return len(self._behind)

    def add(self, watch: Watch) -> None:
        """Read history for the watch, starting after its `scanned`."""
        watch.state = State.BEHIND
        self._behind[watch] = None
        self._index.add(watch.selection, watch)
        if self._walking is None and not self._closed:
            self._walking = asyncio.create_task(self._walk(), name="kvorum watches catch up")

    def discard(self, watch: Watch) -> None:
        if watch in self._behind:
            del self._behind[watch]
            self._index.discard(watch.selection, watch)

    def close(self) -> None:
        self._closed = True
        if self._walking is not None:
            self._walking.cancel()

    async def _walk(self) -> None:
        last_first = True
        try:
            while self._behind:
                pick = min if last_first else max
                start = pick(watch.scanned for watch in self._behind)
                served = {watch: None for watch in self._behind if watch.scanned >= start}
                await run_in_slices(self._step(start, served))
                last_first = not last_first
                await asyncio.sleep(0)
        except Exception as error:  # noqa: BLE001 - otherwise the watches would wait forever
            self._fail(error)
        finally:
            self._walking = None

    def _step(self, start: int, served: dict[Watch, None]) -> Steps[None]:
        """Read one part of history after `start`, for watches at `start` or further ahead."""
        oldest = self._machine.oldest_watch_revision
        if start < oldest:
            yield from self._end_compacted(oldest)
            return
        through = yield from self._scan(start, served)
        for watch in served:
            if watch.state is State.BEHIND:
                watch.scanned = max(watch.scanned, through)
                if watch.scanned == self._machine.revision:
                    self.discard(watch)
                    self._caught_up(watch)
            yield

    def _scan(self, start: int, served: dict[Watch, None]) -> Steps[int]:
        """Add the matching events of one part after `start`. Returns the last complete revision.

        Removes the watches that have become full from `served`.
        """
        last, newest = start, self._machine.revision
        seen: set[tuple[int, EventKind]] = set()
        for count, event in enumerate(self._machine.read_history().events(start + 1)):
            if event.revision != last:
                if count >= limits.MAX_WATCH_SCAN_EVENTS:
                    return last
                last = event.revision
                seen.clear()
            for watch in self._index.unseen(event.key, event.kind, seen):
                is_next = watch in served and watch.state is State.BEHIND and watch.scanned < last
                if is_next and watch.kinds[event.kind] and not watch.note(last):
                    del served[watch]
                    self.discard(watch)
                    watch.state, watch.scanned = State.FULL, last - 1
                yield
            yield
        return newest

    def _end_compacted(self, oldest: int) -> Steps[None]:
        for watch in tuple(self._behind):
            if watch.state is State.BEHIND and watch.scanned < oldest:
                self.discard(watch)
                watch.state = State.FULL
                watch.ended = to_status(compacted(watch.scanned, self._machine.oldest_revision))
                watch.owner.mark_ready(watch)
            yield
