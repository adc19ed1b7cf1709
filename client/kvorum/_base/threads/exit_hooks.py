"""Runs coroutines in the last second of a process: at SIGTERM, and when the interpreter exits.

    0 s     The hooks begin, each in its event loop. The program continues.
    0.5 s   At the latest, the process stops waiting for them, and ends.
    0.9 s   A native thread ends the process with status 1, in case a thread has kept the GIL.
    1 s     A hook can rely on the process being gone, and let its locks expire now.

Rules of this file:

- Only the main thread can set or remove a handler of SIGTERM. It does this when it adds or removes
  a hook, or waits for a coroutine that does.
- The handler is set only if SIGTERM would end the process at once. A handler of the program is
  never replaced, and also takes over if the program sets it later.
- The process still ends by SIGTERM, without exceptions, `finally` blocks or `atexit` handlers.
- A forked process inherits neither the hooks nor the handler.
"""

import asyncio
import faulthandler
import os
import signal
from collections.abc import Callable, Coroutine
from contextlib import suppress
from signal import SIG_DFL, SIGTERM
from typing import Any, Final, NoReturn, Self
from weakref import WeakSet

from kvorum._base.platform import system
from kvorum._base.platform.clocks import monotonic
from kvorum._base.platform.os_threads import OSThread, after_exit_handlers, is_exiting
from kvorum._base.platform.primitives import Empty, RLock, SimpleQueue
from kvorum._base.platform.process_stamp import PerProcess
from kvorum._base.platform.signals import set_signal_handler
from kvorum._base.threads.caller import run_in_caller

_WAIT_SECONDS: Final = 0.5
_EXIT_SECONDS: Final = 0.9
_GONE_SECONDS: Final = 1.0


class ExitHook:
    """An async function that runs just before the process ends by SIGTERM or exits.

    Its argument is the number of seconds after which no Python code of this process runs any more.
    Until then, the program continues. The function has half of this time, and does not run if its
    event loop is blocked or has stopped. SIGTERM runs it only if the program has no handler for
    this signal, and the main thread has added a hook or has waited for the coroutine that did. Keep
    a reference to the hook. Forked processes do not inherit it.
    """

    def __init__(self, function: Callable[[float], Coroutine[Any, Any, None]]) -> None:
        self._function = function
        self._loop = asyncio.get_running_loop()

    async def add(self) -> Self:
        """Let the function run in this event loop. Never returns if the process is ending."""
        process = _process.get()
        with process.lock:
            if not (is_ending := process.is_ending):
                process.hooks.add(self)
        if is_ending:
            await self._loop.create_future()
        after_exit_handlers(_at_exit)
        _update_handler()
        return self

    def remove(self) -> None:
        """Do not run the function."""
        process = _process.get()
        with process.lock:
            process.hooks.discard(self)
        _update_handler()

    def _begin(self, ended: Callable[[object], None]) -> bool:
        """Start the function from another thread. Returns whether `ended` will be called."""

        def begin() -> None:
            self._loop.create_task(self._function(_GONE_SECONDS)).add_done_callback(ended)

        with suppress(RuntimeError):  # the event loop was closed
            if self._loop.is_running():
                self._loop.call_soon_threadsafe(begin)
                return True
        return False


class _Process:
    """The hooks of one process."""

    def __init__(self) -> None:
        self.lock: Final = RLock()
        """Protects `hooks` and `is_ending`."""
        self.hooks: Final[WeakSet[ExitHook]] = WeakSet()
        self.is_ending = False
        self.has_set_handler = False
        """After a fork without hooks, Python can report a handler that uWSGI has replaced."""
        self.terminating: OSThread | None = None
        """The thread that ends the process after a SIGTERM."""


_process: Final = PerProcess(_Process)


def _at_exit() -> None:
    """Run the hooks. Directly after this, the interpreter stops all daemon threads."""
    if not is_exiting():
        return  # No exit: `multiprocessing` frees the `atexit` handlers when a child begins.
    if (terminating := _process.get().terminating) is not None:
        terminating.join()
    if _run_hooks():
        faulthandler.cancel_dump_traceback_later()


def _run_hooks() -> bool:
    """Start the timer that ends the process, and wait for the hooks. False if there are none."""
    process = _process.get()
    with process.lock:
        hooks, process.is_ending = list(process.hooks), True
    if not hooks:
        return False
    nowhere = os.open(os.devnull, os.O_WRONLY)
    faulthandler.dump_traceback_later(_EXIT_SECONDS, exit=True, file=nowhere)
    deadline = monotonic() + _WAIT_SECONDS
    ended: SimpleQueue[object] = SimpleQueue()
    running = sum(hook._begin(ended.put) for hook in hooks)  # noqa: SLF001 - not for programs
    with suppress(Empty):
        for _ in range(running):
            ended.get(timeout=max(deadline - monotonic(), 0))
    return True


# SIGTERM.


def _update_handler() -> None:
    """Have a handler only while hooks exist, because it waits until native code has returned."""
    process = _process.get()
    if not process.hooks:
        if process.has_set_handler and signal.getsignal(SIGTERM) is _on_sigterm:
            run_in_caller(_remove_handler)
    # The first process of a container ignores SIGTERM if it has no handler.
    elif not system.has_handler(SIGTERM) and os.getpid() != 1:
        run_in_caller(_set_handler)


def _set_handler() -> None:
    process = _process.get()
    if signal.getsignal(SIGTERM) is SIG_DFL and process.terminating is None:
        with suppress(ValueError):  # This is not the main thread.
            set_signal_handler(SIGTERM, _on_sigterm)
            process.has_set_handler = True


def _remove_handler() -> None:
    if signal.getsignal(SIGTERM) is _on_sigterm and not _process.get().hooks:
        with suppress(ValueError):  # This is not the main thread.
            signal.signal(SIGTERM, SIG_DFL)


def _on_sigterm(*_: object) -> None:
    signal.signal(SIGTERM, SIG_DFL)
    process = _process.get()
    if process.is_ending or not process.hooks:
        _end_process()
    try:  # The hooks may need the event loop of this thread, so another thread waits for them.
        process.terminating = OSThread(_terminate, "kvorum SIGTERM")
        process.terminating.start()
    except RuntimeError:  # The process is ending, or has too many threads.
        _terminate()


def _terminate() -> None:
    try:
        _run_hooks()
    finally:
        _end_process()


def _end_process() -> NoReturn:
    signal.raise_signal(SIGTERM)
    os._exit(128 + SIGTERM)  # The program has blocked the signal, or has just set a handler.
