"""Checks which kind of store a pattern has received, and finds the `KV` behind a `SyncKV`.

With a store for threads, an asynchronous pattern would perform the operation, and then fail when it
awaits the result. Therefore the kind is checked before the first call.
"""

import asyncio
from collections.abc import Callable, Coroutine, Hashable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Any, Final

from kvorum._base.platform.clocks import monotonic
from kvorum._base.threads.caller import enter_event_loop
from kvorum._base.threads.loop_thread import LoopThread
from kvorum.errors import Closed, InvalidArgument
from kvorum.kv import KV
from kvorum.sync import SyncKV

_LOOK_SECONDS: Final = 0.25
"""How soon a sleeping call notices that its store is closed."""


def check_store(kv: KV) -> KV:
    """Return the store for a pattern. Raise `InvalidArgument` if it is not an asynchronous store.

    Reads of the result are linearizable by default, whatever `consistency` the store was opened
    with. Otherwise that setting could break the guarantees of a lock or a session.
    """
    given: object = kv
    if not isinstance(given, KV):
        raise InvalidArgument(
            f"kvorum.patterns needs a store of kvorum.open, not {given.__class__.__name__}: for a "
            "store of kvorum.open_sync, import the same name from kvorum.patterns.sync"
        )
    return kv if kv._consistency == "linearizable" else kv._linearizable(KV)  # noqa: SLF001 - only patterns need this


def check_sync_store(kv: SyncKV) -> SyncKV:
    """Return the store. Raise `InvalidArgument` if it is not a store for threads."""
    given: object = kv
    if not isinstance(given, SyncKV):
        raise InvalidArgument(
            "kvorum.patterns.sync needs a store of kvorum.open_sync, not "
            f"{given.__class__.__name__}: for a store of kvorum.open, import the same name from "
            "kvorum.patterns"
        )
    return kv


def keep_open(kv: KV) -> AbstractAsyncContextManager[None]:
    """Postpone `kv.close()` until the end of the block, so that work can store its result."""
    return kv._keep_open()  # noqa: SLF001 - only patterns need this


def check_open(kv: KV) -> None:
    """Raise `Closed` if the store is closing, and only waits for the blocks of `keep_open`.

    Call this before you begin new work.
    """
    if kv._is_closing:  # noqa: SLF001 - as above
        raise Closed("the store is closed")


async def sleep_while_open(kv: KV, seconds: float) -> None:
    """Sleep, but return early if the store is closed. A blocking `close` waits for all calls."""
    await enter_event_loop()
    moved = kv._backend.connection.time  # noqa: SLF001 - only patterns need this
    end = monotonic() + moved.seconds + seconds
    while (left := end - monotonic() - moved.seconds) > 0:
        await asyncio.sleep(min(left, _LOOK_SECONDS))
        if kv._is_closed():  # noqa: SLF001 - only patterns need this
            return


def start_in_background(kv: KV, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Start the work in the event loop of the store, from any thread. Raises `Closed`.

    The work must end when a call or a watch raises `Closed`, because `close` can wait for it.
    """
    if kv._is_closed():  # noqa: SLF001 - only patterns need this
        raise Closed("the store is closed")
    kv._backend.connection.start(work)  # noqa: SLF001 - as above


async def borrowed(kv: KV) -> KV:
    """Return the same store for the work of `start_in_background`, which must not keep it open.

    The calls of the result raise `Closed` after `kv` was closed, or the program has dropped it.
    """
    own = kv._backend  # noqa: SLF001 - only patterns need this
    backend = own.through(await own.connection.borrowed())
    backend.recorder = own.recorder
    return KV(backend, target=kv._target, timeout=kv.timeout, type="json")  # noqa: SLF001 - as above


def store_identity(kv: KV) -> Hashable:
    """Return a value that is equal for the stores of one `open` that select the same data.

    It changes when a store in memory loses its data: when it is opened again, and after a fork.
    """
    backend = kv._backend  # noqa: SLF001 - only patterns need this
    connection = backend.connection
    generation = connection.generation if connection.is_in_memory else 0
    return connection, generation, backend.reference, backend.partition_key


def location_of(kv: KV) -> tuple[Hashable, str, bytes | None]:
    """Return what tells the store from others, its namespace, and the key of `KV.partition`.

    Two results of `open` are the same store if they name the same addresses of a cluster.
    """
    backend, target = kv._backend, kv._target  # noqa: SLF001 - only patterns need this
    connection = backend.connection
    store: Hashable = connection, connection.generation if connection.is_in_memory else 0
    if target.startswith("kvorum://"):
        store = frozenset(target.split("/")[2].split(","))
    return store, backend.reference, backend.partition_key


def async_store(kv: SyncKV) -> KV:
    """Return the `KV` behind a store for threads. Use it only in the event loop of this store."""
    thread_of(check_sync_store(kv)).check_caller()
    store: KV = unwrap(kv)
    return store


def sync_store(kv: KV) -> SyncKV:
    """Return a store for threads that uses the connection of `kv`, and ends with it.

    Call this in the event loop that uses `kv`, after a call of `kv`. The event loop has to go on
    running while threads use the result.
    """
    return SyncKV._sharing(kv)  # noqa: SLF001 - only patterns need this


@dataclass(frozen=True, slots=True, repr=False)
class StoreOpener:
    """Opens a store again in another process, with its namespace, options and credentials.

    It can be pickled if the `token` and the `type` of the store can. The pickle contains the token.
    """

    _reopen: Callable[..., Any]
    _namespace: str
    _partition_key: bytes | None

    @classmethod
    def of(cls, kv: KV) -> StoreOpener:
        """Raises `InvalidArgument` if no other process can open the store."""
        backend = kv._backend  # noqa: SLF001 - only patterns need this
        if backend.connection.reopen is None:
            raise InvalidArgument(
                "other processes cannot use a store in memory or an exclusive one"
            )
        return cls(backend.connection.reopen, backend.reference, backend.partition_key)

    def open(self) -> KV:
        """Return the store. Its first call opens it."""
        kv: KV = self._reopen(namespace=self._namespace)
        return kv if self._partition_key is None else kv.partition(self._partition_key)

    def open_sync(self) -> SyncKV:
        """Open the store for threads."""
        kv = SyncKV.open(self._reopen(namespace=self._namespace))
        return kv if self._partition_key is None else kv.partition(self._partition_key)


def unwrap(given: Any) -> Any:
    """Return the asynchronous object behind an object for threads, such as a `SyncAtomic`.

    This is its attribute `_inner`. The items of tuples and lists are converted too. Other objects
    are returned as they are.
    """
    if isinstance(given, tuple | list):
        return type(given)(map(unwrap, given))
    return getattr(given, "_inner", given)


def connection_of(kv: SyncKV) -> object:
    """Return an opaque object that is the same for all namespaces of one `open_sync`."""
    return kv._inner._backend.connection  # noqa: SLF001 - only its identity is public


def thread_of(kv: SyncKV) -> LoopThread:
    """Return the thread in which the store runs."""
    return kv._thread  # noqa: SLF001 - programs do not need the thread
