"""Syncs the log in a thread, so that the event loop never waits for the disk."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from kvorum._base.platform.os_threads import WorkerThread
from kvorum_node.group.sync_timer import Measurement, SyncTimer
from kvorum_node.stats import timed


class SyncThread:
    """Runs one sync at a time, and reports each one to the event loop with a single callback.

    An executor would need two futures and one more iteration of the event loop.
    """

    def __init__(
        self,
        sync: Callable[[], None],
        *,
        synced: Callable[[Measurement], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        """Prepare the thread, which the first `begin` starts.

        Args:
            synced: called in the event loop with the duration of the sync.
            failed: called in the event loop with the error of a sync.
        """
        self.last_seconds = 0.0
        """How long the last sync took."""
        self._sync = sync
        self._synced = synced
        self._failed = failed
        self._thread = WorkerThread("kvorum-log-disk")

    def begin(self) -> None:
        """Start a sync. Requires that the previous one has been reported."""
        loop = asyncio.get_running_loop()
        self._thread.post(partial(self._run, loop, SyncTimer(loop)))

    def sync_here(self) -> None:
        """Sync in the calling thread, without a report. Requires the same as `begin`."""
        with self._thread.working:
            self.last_seconds = timed(self._sync)

    def close(self) -> None:
        """Stop the thread after the current sync."""
        self._thread.close()

    def _run(self, loop: asyncio.AbstractEventLoop, timer: SyncTimer) -> None:
        try:
            measurement = timer.measure(self._sync)
            self.last_seconds = measurement.at_most
            report = partial(self._synced, measurement)
        except BaseException as error:  # noqa: BLE001 - also a panic of RocksDB ends the driver
            report = partial(self._failed, error)
        with suppress(RuntimeError):  # the event loop was closed
            loop.call_soon_threadsafe(_finish, timer, report)


def _finish(timer: SyncTimer, report: Callable[[], None]) -> None:
    timer.stop()
    report()
