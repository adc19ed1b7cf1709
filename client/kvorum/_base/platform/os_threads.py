"""Threads of the operating system that work under gevent and while the interpreter shuts down.

Under gevent, a `threading.Thread` is a greenlet. All greenlets would see an event loop that runs in
it, so that Django refuses to use its database, and a wait for gRPC or the disk would stop them all.
"""

import _socket
import asyncio
import atexit
import selectors
import threading
from _thread import LockType
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import ExitStack
from functools import cache, partial
from typing import Any, Final
from weakref import WeakSet, finalize, ref

from kvorum._base.platform.clocks import monotonic
from kvorum._base.platform.greenlets import active_gevent, original, run_hub_of_thread
from kvorum._base.platform.primitives import RLock, SimpleQueue, new_lock
from kvorum._base.platform.process_stamp import ProcessStamp

_running: Final[dict[int, OSThread]] = {}
"""The threads that were started under gevent, by their IDs. `threading` does not know them."""

_workers: Final[WeakSet[WorkerThread]] = WeakSet()

_EXIT_SECONDS: Final = 10.0
"""How long the exit of a process waits for a function of a `WorkerThread`."""

_HUB_SECONDS: Final = 0.05
"""How often an idle event loop runs the hub of its thread. Other threads cannot ask for that."""


def python_threads() -> dict[int, str]:
    """Return the names of the threads that run Python code, by their IDs in the system."""
    names = {thread.native_id or 0: thread.name for thread in threading.enumerate()}
    return names | {native_id: thread.name for native_id, thread in _running.copy().items()}


class OSThread:
    """A daemon thread, which does not keep a program running that forgets to close its store."""

    def __init__(self, target: Callable[[], object], name: str) -> None:
        self.name: Final = name
        self._target = target
        self._thread: threading.Thread | None = None
        self._alive = new_lock()
        """Under gevent: held while the thread runs."""

    def start(self) -> None:
        """Raises RuntimeError if the system or the interpreter allows no further thread."""
        if active_gevent() is None:
            self._thread = threading.Thread(target=self._target, name=self.name, daemon=True)
            self._thread.start()
        else:
            self._alive.acquire()
            original("_thread", "start_new_thread")(self._run_under_gevent, ())

    def join(self, timeout: float | None = None) -> None:
        """Wait for the end of the thread. This also blocks the other greenlets of the caller."""
        if self._thread is not None:
            self._thread.join(timeout)
        elif self._alive.acquire(timeout=-1 if timeout is None else timeout):
            self._alive.release()

    def _run_under_gevent(self) -> None:
        _running[threading.get_native_id()] = self
        try:
            self._target()
        finally:
            # Patched functions create a hub in each thread, and its file descriptors would leak.
            active_gevent().get_hub().destroy(destroy_loop=True)
            del _running[threading.get_native_id()]
            self._alive.release()


class WorkerThread(Executor):
    """Runs functions for an event loop, one at a time. The first function starts the thread.

    The thread ends with `close`, or with the last reference to this object.

    A `ThreadPoolExecutor` refuses work as soon as the main thread has ended, although other threads
    and `atexit` handlers may still use a store.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._work: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._thread: OSThread | None = None
        self._stamp = ProcessStamp()
        self.working = new_lock()
        """The exit of the process waits for this lock. It is held while a function runs, also by
        a caller that does the work in its own thread."""
        _workers.add(self)
        finalize(self, self._work.put, None).atexit = False
        after_exit_handlers(_halt_workers)

    def post(self, work: Callable[[], None]) -> None:
        """Run a function that handles its own errors. This is cheaper than `submit`."""
        if self._thread is None:
            thread = OSThread(partial(_serve, self._work, self.working), self._name)
            try:
                thread.start()
            except RuntimeError:  # The process is ending, or has too many threads.
                work()
                return
            self._thread = thread
        self._work.put(work)

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future: Future[T] = _SharedFuture()
        self.post(partial(_complete, future, partial(fn, *args, **kwargs)))
        return future

    def close(self) -> None:
        """End the thread after the functions that it has received."""
        thread, self._thread = self._thread, None
        if thread is not None:
            self._work.put(None)
            thread.join()

    def halt(self) -> None:
        """Wait for the current function, and never run another one."""
        if not self._stamp.is_inherited():  # A forked process has the lock, but not the thread.
            self.working.acquire(timeout=_EXIT_SECONDS)


def _serve(queue: SimpleQueue[Callable[[], None] | None], working: LockType) -> None:
    while (work := queue.get()) is not None:
        with working:
            work()
        del work  # It must not keep a closed database alive.


class _LastHandlers(dict[Callable[[], object], None]):
    """Functions that run when Python frees the `atexit` handlers, after the last one has run.

    A plain handler would run before the handlers that the program has registered earlier. These may
    still write to a store, and a daemon thread may still use its lock while they run.
    """

    were_called = False

    def __call__(self) -> None:
        _LastHandlers.were_called = True

    def __del__(self) -> None:
        with ExitStack() as calls:  # Each function runs, also after an exception of another one.
            for function in self:
                calls.callback(function)


@cache
def _last_handlers() -> ref[_LastHandlers]:
    handlers = _LastHandlers({_halt_workers: None})
    atexit.register(handlers)
    return ref(handlers)


def after_exit_handlers(function: Callable[[], object]) -> None:
    """Call the function once, after all `atexit` handlers and before those that were added earlier.

    The workers still run at that time.
    """
    if (handlers := _last_handlers()()) is not None:
        handlers[function] = None


def is_exiting() -> bool:
    """Whether the `atexit` handlers have run. Under gevent, the main thread never seems to end."""
    return _LastHandlers.were_called


def _halt_workers() -> None:
    """Halt the workers of stores that are still open when the interpreter ends.

    Python ends daemon threads by force, which aborts the process if they are inside RocksDB.
    """
    for worker in list(_workers):
        worker.halt()


class SharedSocket(_socket.socket):
    """A socket that many event loops want to watch."""

    def watch_for(self, loop: asyncio.AbstractEventLoop, callback: Callable[..., object]) -> bool:
        """Take over the work of the loop's callback. Returns False if the loop has to watch."""
        raise NotImplementedError


_UsualLoop: Any = getattr(asyncio, "ProactorEventLoop", asyncio.SelectorEventLoop)
"""Only Windows has the first class."""


class _EventLoop(_UsualLoop):  # type: ignore[misc]  # depends on the system
    """Resolves names and runs `asyncio.to_thread` also where a `ThreadPoolExecutor` cannot.

    `set_default_executor` accepts only that class.
    """

    time = staticmethod(monotonic)  # The timers also run in a test that has frozen the time.

    def add_reader(self, fd: Any, callback: Callable[..., object], *args: object) -> None:
        is_shared = loops_watch_sockets() and isinstance(fd, SharedSocket)
        if not (is_shared and fd.watch_for(self, callback)):
            super().add_reader(fd, callback, *args)

    def run_in_executor(self, executor: Executor | None, *call: Any) -> Any:
        has_pool = active_gevent() is None and threading.main_thread().is_alive()
        return super().run_in_executor(
            executor or (None if has_pool else _ThreadPerFunction()), *call
        )


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Create an event loop for an `OSThread`."""
    if active_gevent() is None:
        return _EventLoop()

    class Selector(_selector_without_gevent()):  # type: ignore[misc]  # depends on the system
        def select(self, timeout: float | None = None) -> Any:
            if run_hub_of_thread() and (timeout is None or timeout > _HUB_SECONDS):
                timeout = _HUB_SECONDS
            return super().select(timeout)

    return _EventLoop(Selector())


def loops_watch_sockets() -> bool:
    """Return False on Windows, whose usual event loop has no `add_reader`."""
    return _UsualLoop.add_reader is not asyncio.AbstractEventLoop.add_reader


def _selector_without_gevent() -> Any:
    """gevent's selector belongs to one thread, but gRPC unregisters its socket from any thread."""
    if hasattr(selectors, "PollSelector"):

        class PollSelector(selectors.PollSelector):
            _selector_cls = original("select", "poll")

        return PollSelector
    return getattr(asyncio, "IocpProactor", selectors.SelectSelector)  # gevent leaves the first


class _ThreadPerFunction(Executor):
    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future: Future[T] = _SharedFuture()
        work = partial(_complete, future, partial(fn, *args, **kwargs))
        OSThread(work, "kvorum executor").start()
        return future


class _SharedFuture[T](Future[T]):
    """A future that two threads use. Its lock is one of the operating system, also under gevent."""

    def __init__(self) -> None:
        super().__init__()
        self._condition = threading.Condition(RLock())


def _complete[T](future: Future[T], function: Callable[[], T]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(function())
        except BaseException as error:  # noqa: BLE001 - raised where the future is awaited
            future.set_exception(error)
