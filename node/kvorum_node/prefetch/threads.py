"""Threads that share a queue of functions.

A `ThreadPoolExecutor` would add a future and several locks to each get.
"""

from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue

from kvorum._base.platform.os_threads import OSThread


class Threads:
    def __init__(self, most: int) -> None:
        self._most = most
        self._threads: list[OSThread] = []
        self._work = SimpleQueue[Callable[[], None] | None]()

    def start(self) -> int:
        """Start the threads that do not run yet, and return how many run. 0 after `close`."""
        while len(self._threads) < self._most:
            thread = OSThread(self._run, "kvorum-prefetch")
            try:
                thread.start()
            except RuntimeError:  # The system allows no further thread.
                self._most = len(self._threads)
            else:
                self._threads.append(thread)
        return self._most

    def post(self, work: Callable[[], None]) -> None:
        """Run a function that handles its own errors."""
        self._work.put(work)

    def close(self) -> None:
        """Drop the queued functions, and wait for those that have begun."""
        threads, self._threads, self._most = self._threads, [], 0
        with suppress(Empty):
            while True:
                self._work.get_nowait()
        for _ in threads:
            self._work.put(None)
        for thread in threads:
            thread.join()

    def _run(self) -> None:
        while (work := self._work.get()) is not None:
            work()
            del work  # It must not keep a closed database alive.
