"""How a caller waits: as a thread, or as a greenlet of gevent.

A store always runs in threads of the operating system (os_threads.py). Its callers are greenlets if
gevent has patched the standard library, and a greenlet that waits must let the others run.

Rule: look for gevent whenever a caller begins to wait, and never during an import. The workers of
`gunicorn --preload` are patched after they have inherited the modules and stores of their parent.
"""

import asyncio
import os
import sys
import threading
from _queue import Empty, SimpleQueue  # gevent replaces the class in `queue`
from _thread import LockType
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from typing import Any, Final, Protocol

from kvorum._base.platform.process_stamp import PerProcess

_RETRY_SECONDS: Final = 0.002
_SIGNAL_SECONDS: Final = 1.0


def active_gevent() -> Any:
    """Return the module `gevent` if it has patched the standard library, and otherwise None."""
    if (monkey := sys.modules.get("gevent.monkey")) is None:
        return None
    is_patched = getattr(monkey, "is_module_patched", None)  # absent while it is being imported
    if is_patched is not None and (is_patched("socket") or is_patched("threading")):
        return sys.modules["gevent"]
    return None


def caller_id() -> int:
    """Identify the running thread or greenlet. A forked process has other IDs than its parent."""
    gevent = active_gevent()
    return os.getpid() << 64 | (
        threading.get_ident() if gevent is None else id(gevent.getcurrent())
    )


class Mailbox(Protocol):
    """A queue from any thread to the caller that has created it."""

    def put(self, item: Any, /) -> None: ...

    def get(self) -> Any: ...

    def empty(self) -> bool: ...


def mailbox() -> Mailbox:
    """Create a mailbox for the running thread or greenlet.

    It takes no lock in Python code. The exception of a signal handler could leave such a lock
    held, and the event loop would then wait for it forever.
    """
    if (gevent := active_gevent()) is not None:
        return _GreenletMailbox(gevent)
    is_main = threading.get_ident() == threading.main_thread().ident
    return _MainMailbox() if is_main else SimpleQueue()


class _MainMailbox(SimpleQueue[Any]):
    """Only the main thread runs signal handlers, and a signal to another one does not wake it."""

    def get(self) -> Any:  # type: ignore[override]  # a mailbox has no options
        while True:
            try:
                return super().get(timeout=_SIGNAL_SECONDS)
            except Empty:
                continue


class _GreenletMailbox:
    def __init__(self, gevent: Any) -> None:
        self._items: SimpleQueue[Any] = SimpleQueue()
        self._loop = gevent.get_hub().loop
        self._arrived = gevent.event.Event()

    def put(self, item: Any, /) -> None:
        self._items.put(item)
        self._loop.run_callback_threadsafe(self._arrived.set)

    def get(self) -> Any:
        # Without an active watcher, gevent would take this wait for a deadlock and raise LoopExit.
        with closing(self._loop.async_()) as watcher:
            watcher.start(self._arrived.set)
            while self._items.empty():
                self._arrived.wait()
                self._arrived.clear()
        return self._items.get()

    def empty(self) -> bool:
        return self._items.empty()


def starter(name: str) -> Callable[[Callable[[], None]], None]:
    """Return a function that lets any thread start work concurrently with the present caller.

    The work runs in a new thread, or in a new greenlet of the caller's thread.
    """
    gevent = active_gevent()
    if gevent is None:
        return lambda work: threading.Thread(target=work, name=name, daemon=True).start()
    loop = gevent.get_hub().loop
    return lambda work: loop.run_callback_threadsafe(gevent.spawn, work)


def from_any_thread(function: Callable[[Any], None]) -> Callable[[Any], None]:
    """Return a function with which any thread can call this one once, to wake the present caller.

    Only the thread of a greenlet can wake it, so under gevent a new greenlet makes the call.
    """
    gevent = active_gevent()
    if gevent is None:
        return function
    box = mailbox()

    def call() -> None:
        function(box.get())
        # An event loop may wait in another greenlet. asyncio takes this one for a callback of that
        # loop, because they share their thread, so `wrap_future` does not wake it.
        with suppress(RuntimeError):
            asyncio.get_running_loop().call_soon_threadsafe(lambda: None)

    gevent.spawn(call)
    return box.put


class Mutex:
    """A lock whose holder may wait for a store. It is free in a forked process."""

    def __init__(self) -> None:
        self._lock: PerProcess[LockType] = PerProcess(original("_thread", "allocate_lock"))

    def held(self) -> AbstractContextManager[object]:
        """Hold the lock during a `with` block."""
        lock, gevent = self._lock.get(), active_gevent()
        return lock if gevent is None else _held_by_greenlet(lock, gevent)


@contextmanager
def _held_by_greenlet(lock: LockType, gevent: Any) -> Iterator[None]:
    while not lock.acquire(blocking=False):
        gevent.sleep(_RETRY_SECONDS)
    try:
        yield
    finally:
        lock.release()


def run_hub_of_thread() -> bool:
    """Run the callbacks of gevent's hub in this thread. Return False if the thread has no hub.

    Any patched socket creates one. A patched lock wakes its waiters through the hub of the
    thread that has held it, so they would wait forever if that hub never ran. gRPC, asyncio
    and `logging` share such locks between all threads.
    """
    gevent = active_gevent()
    has_hub = gevent.hub._get_hub() is not None  # noqa: SLF001 - the public one creates a hub
    if has_hub:
        gevent.sleep(0)
    return has_hub


def original(module: str, name: str) -> Any:
    """Return a function of the standard library as it was before gevent has patched it."""
    gevent = active_gevent()
    return (
        getattr(sys.modules[module], name)
        if gevent is None
        else gevent.monkey.get_original(module, name)
    )
