"""Signals that end the process, and a time limit for its shutdown.

    SIGTERM, SIGINT    A process that does not serve yet exits immediately. A process that serves
                       shuts down. A second signal skips leadership transfer and request draining.
    SIGHUP             If the process has a terminal, the terminal was closed, and SIGHUP has the
                       effect of SIGTERM. Otherwise SIGHUP is ignored: logrotate and others send
                       it to make a process open its files again.
    time limit         A process that has not ended DRAIN_SECONDS after its shutdown began is
                       terminated. That loses no acknowledged writes, because they are on the disk.
                       If the disk hangs, waiting longer would not help.

The handlers are needed in a container: there the process has the PID 1, for which the kernel
ignores signals without a handler.
"""

import asyncio
import logging
import os
import signal
import threading
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from typing import Final, Self

from kvorum._base.platform import system
from kvorum_node.background import cancel_tasks

HANDOVER_SECONDS: Final = 5.0
"""How long a leader tries to transfer its leadership."""

GRACE_SECONDS: Final = 2.0
"""How long pending calls may take to finish after that."""

DRAIN_SECONDS: Final = 20.0
"""The time limit for the whole shutdown, which also ends the connections to peers and flushes the
state. Kubernetes kills a process after 30 s."""


logger = logging.getLogger("kvorum.node")


class StopRequested(Exception):
    """The process was told to stop, so the work was cancelled."""


class Termination:
    """Handles the signals of this process while its context is entered, on the event loop."""

    def __init__(self, name: str, *, on_stop: Callable[[], None]) -> None:
        """`on_stop` is called immediately when the process is told to stop."""
        self._name = name
        self._on_stop = on_stop
        self.stop, self.second_stop = asyncio.Event(), asyncio.Event()
        """Set by the first and by the second signal that tells the process to stop."""
        self._time_limit: threading.Timer | None = None
        self._handlers = ExitStack()

    def __enter__(self) -> Self:
        enter, hangup = self._handlers.enter_context, system.SIGHUP
        enter(system.on_signals((signal.SIGTERM, signal.SIGINT), self._on_signal))
        if hangup and signal.getsignal(hangup) is not signal.SIG_IGN:  # not started with nohup
            handle = self._on_signal if any(map(os.isatty, range(3))) else self._ignore_hangup
            enter(system.on_signals([hangup], handle))
        return self

    def __exit__(self, *_: object) -> None:
        if self._time_limit is not None:
            self._time_limit.cancel()
        self._handlers.close()

    async def cancel_on_stop[T](self, work: Awaitable[T]) -> T:
        """Await the work, but cancel it when the process is told to stop.

        Raises:
            StopRequested
        """
        working, stopping = asyncio.ensure_future(work), asyncio.ensure_future(self.stop.wait())
        try:
            await asyncio.wait((working, stopping), return_when=asyncio.FIRST_COMPLETED)
            if not working.done():
                raise StopRequested
            return working.result()
        finally:
            await cancel_tasks(stopping, working)

    def start_time_limit(self) -> None:
        """Terminate the process unless it ends within DRAIN_SECONDS after the first call."""
        if self._time_limit is None:
            self._time_limit = threading.Timer(DRAIN_SECONDS, self._terminate)
            self._time_limit.daemon = True
            self._time_limit.start()

    def _on_signal(self) -> None:
        if self.stop.is_set():
            self.second_stop.set()
        else:
            self.stop.set()
            self._on_stop()

    def _ignore_hangup(self) -> None:
        logger.info("%s ignores SIGHUP: it has no files to reopen or reload", self._name)

    def _terminate(self) -> None:
        logger.critical(
            "%s did not shut down within %.0f s and is terminated. Acknowledged writes are on disk",
            self._name,
            DRAIN_SECONDS,
        )
        end_now(1)


def end_now(status: int) -> None:
    """End the process immediately, without closing anything or waiting for threads."""
    logging.shutdown()
    os._exit(status)
