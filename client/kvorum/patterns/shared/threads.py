"""Functions for the generated classes of `kvorum.patterns.sync`.

Each of their objects has its `SyncKV` in `_kv`, and its asynchronous pattern in `_inner`.
"""

from typing import Any

from kvorum.errors import InvalidArgument
from kvorum.patterns.shared.single_flight import current_flight
from kvorum.sync import SyncKV
from kvorum.toolkit import CallingThread, Mutex

_following_fork = Mutex()


def calling_thread(kv: SyncKV) -> CallingThread:
    """Return the object that runs the callbacks of a pattern in the calling thread.

    If a callback uses a pattern, this call is a part of the flight that awaits the callback.
    """
    return CallingThread(kv, current_flight)


def same(given: Any) -> Any:
    """Hide the type of an argument that has the same methods for threads and event loops."""
    return given


def kv_of(given: Any) -> SyncKV:
    """Return the store of an object for threads, or of the first item of a tuple or a list.

    Raise `InvalidArgument` if it has no store.
    """
    kv = getattr(given, "_kv", None)
    if isinstance(kv, SyncKV):
        return kv
    if isinstance(given, tuple | list) and given:
        return kv_of(given[0])
    raise InvalidArgument("the argument contains no object with a store")


def follow_fork(kv: SyncKV, pattern: Any) -> None:
    """Let a pattern that works in the background continue, if this process has inherited it."""
    if pattern._is_inherited():  # noqa: SLF001 - only for the class for threads
        with _following_fork.held():
            kv.run(lambda _: pattern._continue_after_fork())  # noqa: SLF001 - as above
