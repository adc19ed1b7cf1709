"""Locks, queues and waits of the operating system, which gevent's monkey patching does not replace.

A store runs in real threads (os_threads.py). The objects of `threading` and `queue` cannot connect
these threads under gevent, so kvorum takes the classes from the modules below them. These classes
are written in C, and the exception of a signal handler cannot leave them in an inconsistent state.

A wait of this module blocks the whole thread, with all its greenlets.
"""

from _queue import Empty, SimpleQueue
from _thread import LockType, RLock
from asyncio import AbstractEventLoop, get_running_loop
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from kvorum._base.platform.greenlets import active_gevent, original

__all__ = [
    "Empty",
    "RLock",
    "SimpleQueue",
    "call_locked",
    "caller_may_block",
    "getaddrinfo",
    "new_lock",
    "posix_spawn",
    "running_loop",
    "sleep",
    "thread_id",
    "waitpid",
]


def caller_may_block() -> bool:
    """Return False if callers share their thread, because they are greenlets."""
    return active_gevent() is None


def running_loop() -> AbstractEventLoop | None:
    """Return None outside of an event loop. That result is too slow for the path of each call."""
    try:
        return get_running_loop()
    except RuntimeError:
        return None


def new_lock() -> LockType:
    """Like `threading.Lock`."""
    lock: LockType = original("_thread", "allocate_lock")()
    return lock


def call_locked[T, *Ts](lock: RLock, function: Callable[[*Ts], T], *arguments: *Ts) -> T:
    """Call the function within `with lock`, and release the lock after any exception.

    Python 3.14 can run a signal handler after `with` has taken a lock, but before its block begins.
    An exception of the handler, such as KeyboardInterrupt, then leaves the lock held.
    """
    has_begun = False
    try:
        with lock:
            has_begun = True
            return function(*arguments)
    except BaseException:
        if not has_begun:
            with suppress(RuntimeError):  # This thread has not taken it.
                lock.release()
        raise


def sleep(seconds: float) -> None:
    """Like `time.sleep`."""
    original("time", "sleep")(seconds)


def thread_id() -> int:
    """Like `threading.get_ident`."""
    identity: int = original("_thread", "get_ident")()
    return identity


def getaddrinfo(*arguments: Any, **options: Any) -> list[Any]:
    """Like `socket.getaddrinfo`. The one of gevent may use another resolver than the system."""
    found: list[Any] = original("socket", "getaddrinfo")(*arguments, **options)
    return found


def posix_spawn(*arguments: Any, **options: Any) -> int:
    """Like `os.posix_spawn`. Under gevent, `subprocess` works only in the main thread."""
    pid: int = original("os", "posix_spawn")(*arguments, **options)
    return pid


def waitpid(pid: int) -> None:
    """Wait for the end of a child of `posix_spawn`."""
    original("os", "waitpid")(pid, 0)
