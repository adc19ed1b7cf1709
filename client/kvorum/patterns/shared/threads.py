"""Functions for the generated classes of `kvorum.patterns.sync`.

Each of their objects has its `SyncKV` in `_kv`, and its asynchronous pattern in `_inner`.
"""

from collections.abc import Collection
from contextlib import suppress
from typing import Any

from kvorum.errors import Closed, InvalidArgument
from kvorum.kv import KV
from kvorum.patterns.shared.single_flight import current_flight
from kvorum.sync import SyncKV
from kvorum.toolkit import CallingThread, async_store, check_sync_store, unwrap


def calling_thread(kv: SyncKV) -> CallingThread:
    """Return the object that runs the callbacks of a pattern in the calling thread.

    If a callback uses a pattern, this call is a part of the flight that awaits the callback.
    """
    return CallingThread(kv, current_flight)


def runner(kv: SyncKV, thread: CallingThread, *given: object) -> SyncKV | CallingThread:
    """Return the store if no argument needs a callback, so that the call can join any batch."""
    is_plain = all(isinstance(one, Collection | None) and not callable(one) for one in given)
    return kv if is_plain else thread


def store_for(kv: SyncKV, on_unavailable: str) -> KV:
    """Like `async_store`. A pattern that can do without the store also accepts a closed one."""
    store: KV = async_store(kv) if on_unavailable == "raise" else unwrap(check_sync_store(kv))
    return store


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


def load(kv: SyncKV, pattern: Any, *, briefly: bool = True) -> None:
    """Let a pattern load its local copy in this process, and wait as long as the pattern says."""
    if seconds := pattern._begin_loading(briefly=briefly):  # noqa: SLF001 - only for the class for threads
        with suppress(Closed, InvalidArgument):  # The event loop of the store cannot wait.
            kv.run(lambda _: pattern._wait_for_loading(seconds))  # noqa: SLF001 - as above
