"""What the stores of one `open` share: the opened backend, and the event loop in which it runs.

| the store is opened by | the backend runs in       | other callers                  |
|------------------------|---------------------------|--------------------------------|
| `await`, `async with`  | the loop of the program   | are refused                    |
| its first call         | the loop of a new thread  | suspend in their own loops     |
| `open_sync`            | the loop of a new thread  | block                          |

The first call starts a thread because a module that creates its store when it is imported does not
know which event loop will use it. There can be several: Flask runs each asynchronous view in a new
one. A caller outside the loop first tries `Backend.call_here`, which saves two thread switches.

A backend does not survive a fork. In a forked process, the first call opens another one.
The backend and the thread end with the last reference to their connection (dropped.py).
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import closing, suppress
from contextvars import Context
from typing import Any, Final, Self
from weakref import finalize

from kvorum._base.platform import forks
from kvorum._base.platform.os_threads import OSThread, new_event_loop
from kvorum._base.platform.primitives import RLock, running_loop
from kvorum._base.platform.process_stamp import ProcessStamp
from kvorum._base.protocol.declined import DECLINED
from kvorum._base.threads.clean_up import clean_up
from kvorum._base.threads.loop_thread import LoopThread
from kvorum._base.threads.opening import open_in
from kvorum._base.threads.together import joinable
from kvorum._transport.backend import Backend, RootBackend, Wait
from kvorum._transport.circuit_breaker import Peers
from kvorum._transport.dropped import Remains
from kvorum._transport.moved_time import MovedTime
from kvorum._transport.pending import check_loop
from kvorum._transport.resolver import Resolver
from kvorum.errors import Closed, KvorumError
from kvorumpb.v1.kv_pb2 import Call, Reply

type Opener = Callable[[], Coroutine[Any, Any, RootBackend]]

# Without this, Python writes warnings to stderr if the program does not configure logging.
# Patterns and integrations have no such handler, because they warn of errors that no call raises.
# Every store imports this module, and a node process does not.
logging.getLogger("kvorum.client").addHandler(logging.NullHandler())
logging.getLogger("kvorum.node").addHandler(logging.NullHandler())


class Connection:
    """Opens the backend of a target when it is needed, and brings calls to its event loop."""

    def __init__(
        self,
        opener: Opener,
        *,
        is_in_memory: bool = False,
        reopen: Callable[..., Any] | None = None,
        breakers: Peers | None = None,
    ) -> None:
        self.breakers: Final = breakers or Peers()
        self.reopen: Final = reopen
        """Takes a `namespace`, and returns the store in another process. None if it cannot."""
        self.is_closed = False
        self.generation = 0
        """Increases when the target may have become another store: when it is opened again after
        `close`, and after a fork if it is in memory."""
        self._opener = opener
        self.is_in_memory: Final = is_in_memory
        self.time = MovedTime(can_move=is_in_memory)
        self._thread: LoopThread | None = None
        """The thread of the backend. None if it runs in the event loop of the program."""
        self._owns_thread = False
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop that has opened the backend."""
        self._wait: Wait | None = None
        """How callers outside the thread block. None if they are event loops, and suspend."""
        self.blocking_thread: LoopThread | None = None
        """The thread for which these callers wait."""
        self.origin: Connection | None = None
        """The connection whose `for_threads` has returned this one. It owns the backend."""
        self._may_call_here = False
        self._resolver: Resolver | None = None
        """The resolver, which holds the opened backend. None until the backend is open."""
        self._opening: Future[None] | None = None
        """Completes when the attempt to open the backend has ended."""
        self._opening_loop: asyncio.AbstractEventLoop | None = None
        """The event loop in which this attempt runs."""
        self._tasks: set[asyncio.Task[None]] = set()
        """The work of `start`. An event loop has only weak references to its tasks."""
        self._finalizer: finalize[[], Connection] | None = None
        self._lock = RLock()
        self._stamp = ProcessStamp()

    @classmethod
    def of(cls, backend: RootBackend) -> Self:
        """Return a connection for a backend that is open in the event loop of its callers."""
        connection = cls(lambda: asyncio.sleep(0, backend))
        connection._resolver = Resolver(backend)
        return connection

    async def open(self) -> None:
        """Open the backend in the running event loop, unless it is open. Allowed after `close`."""
        if self.is_closed:
            self._forget_backend()
            self.is_closed = False
            self.generation += 1
        await self._open(in_new_thread=False)

    def serve_threads(self, thread: LoopThread) -> None:
        """From now on, callers outside the event loop block. `thread` has opened the backend."""
        if self._wait is None:
            self.blocking_thread = self._thread = self._thread or thread
            self._wait = self._thread.call
            self._end_when_dropped()

    def for_threads(self) -> tuple[Connection, LoopThread]:
        """Return a connection to the same open backend for callers that block, and its thread.

        Call this in an event loop that uses the backend. The result must not be closed.
        """
        thread = self._thread or LoopThread(asyncio.get_running_loop())
        if self._wait is not None:
            return self, thread
        other = Connection(self._opener, is_in_memory=self.is_in_memory, reopen=self.reopen)
        other._resolver, other.generation, other.time = self._resolver, self.generation, self.time
        other.origin = self
        other.serve_threads(thread)
        return other, thread

    async def borrowed(self) -> Connection:
        """Return a connection for the event loop of the backend, which does not keep it open."""
        resolver = await self.resolver()
        other = Connection(self._opener, is_in_memory=self.is_in_memory, breakers=self.breakers)
        other._resolver, other.generation, other.time = resolver, self.generation, self.time
        return other

    @property
    def runs_in_this_loop(self) -> bool:
        """Whether the backend runs in the event loop of the caller, or is being opened there."""
        loop = running_loop()
        if loop is not None and loop is self._opening_loop:
            return True
        if self._thread is not None:
            return self._thread.is_current
        return loop is not None and self.resolver_here() is not None and self._loop in (None, loop)

    def resolver_here(self) -> Resolver | None:
        """Return the result of `resolver` if the backend is open in this process."""
        return None if self.is_closed or self._stamp.is_inherited() else self._resolver

    async def resolver(self) -> Resolver:
        """Return the namespaces of the backend, which is opened if necessary. Raises `Closed`."""
        if (resolver := self.resolver_here()) is not None:
            return resolver
        if self._wait is None:
            return await self._open(in_new_thread=True)
        return await self.run(self._open(in_new_thread=False))

    async def send(self, backend: Backend, call: Call, timeout_seconds: float) -> Reply:
        """Make a call of the opened backend or of one of its groups, from any thread."""
        if self._thread is None or self._thread.is_current:
            return await backend.call(call, timeout_seconds=timeout_seconds)
        if self._may_call_here and joinable(self._thread.call) is None:
            reply = backend.call_here(call, timeout_seconds, self._wait)
            if reply is not DECLINED:
                return reply
        return await self.run(backend.call(call, timeout_seconds=timeout_seconds))

    async def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the event loop of the backend, from any thread."""
        thread = self._thread
        if thread is None or thread.is_current:
            return await work
        if self._wait is not None:
            return thread.call(work)
        future = asyncio.wrap_future(thread.submit(work))
        if future.done() and not future.exception():  # `await` would let no other task run.
            await asyncio.sleep(0)
        return await future

    def start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """See `toolkit.start_in_background`."""

        async def begin() -> None:
            # In the context of the caller, all calls of the work would belong to its trace.
            task = asyncio.create_task(work(), name="kvorum background", context=Context())
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

        async def open_and_start() -> None:
            with suppress(KvorumError):
                await self.resolver()
                self.start(work)
                return
            await work()  # Its first call raises the error again.

        def run_loop() -> None:
            with closing(new_event_loop()) as loop:
                loop.run_until_complete(open_and_start())

        if self._wait is None and self.resolver_here() is None:
            # The caller may have no event loop, or one that ends before the backend is open.
            OSThread(run_loop, "kvorum opening").start()
        elif self._thread is not None:
            self._thread.start(begin())
        elif (loop := self._loop or asyncio.get_running_loop()).is_closed():
            raise Closed("the event loop of the store has ended")
        else:
            LoopThread(loop).start(begin())

    async def close(self) -> None:
        self._notice_fork()
        if self._thread is None and self._loop is not None and not self.is_closed:
            check_loop(self._loop)
        self.is_closed = True
        if (opening := self._opening) is not None:
            await asyncio.shield(asyncio.wrap_future(opening))
        resolver, thread = self._resolver, self._thread
        self._end_when_dropped()
        if resolver is not None and thread is not None and self._owns_thread:
            self._resolver = None  # A further `close` must not use the stopped thread.
            await self.run(resolver.close())
            await asyncio.to_thread(thread.stop)
        elif resolver is not None:
            await self.run(resolver.close())

    async def _open(self, *, in_new_thread: bool) -> Resolver:
        """Open the backend unless it is open, and return its resolver.

        Several event loops may call this at the same time. Only one of them opens the backend.
        """
        self._notice_fork()
        while not self.is_closed:
            with self._lock:
                if self._resolver is not None:
                    return self._resolver
                others, mine = self._opening, Future[None]()
                self._opening = others or mine
            if others is not None:
                await asyncio.shield(asyncio.wrap_future(others))
                continue
            try:
                self._opening_loop = asyncio.get_running_loop()
                await self._open_backend(in_new_thread=in_new_thread)
            finally:
                self._opening_loop = self._opening = None
                mine.set_result(None)
        raise Closed("the store is closed")

    async def _open_backend(self, *, in_new_thread: bool) -> None:
        async def attempt() -> RootBackend:
            return await (self._open_in_new_thread() if in_new_thread else self._opener())

        # The tasks of the backend must not keep the context variables of this caller.
        opening = asyncio.create_task(attempt(), name="kvorum opening", context=Context())
        try:
            self._use(await opening)
        except asyncio.CancelledError:  # It can arrive just after the task has succeeded.
            if not opening.cancelled() and opening.exception() is None:
                if in_new_thread:
                    self._use(opening.result())
                else:  # `async with` calls no `close` if its beginning is cancelled.
                    await clean_up(opening.result().close(), self)
            raise

    def _use(self, backend: RootBackend) -> None:
        # Only `LoopThread.call` prepares the process for a fork that runs no hooks.
        self._may_call_here = not forks.may_fork_unannounced()
        self._resolver, self._loop = Resolver(backend), asyncio.get_running_loop()
        self._end_when_dropped()

    def _end_when_dropped(self) -> None:
        """Tell the finalizer what is open now. After `close`, that is at most the thread."""
        if self._finalizer is not None:
            self._finalizer.detach()
        if self.origin is None:
            resolver, thread = None if self.is_closed else self._resolver, self._thread
            remains = Remains(resolver, thread, self._loop if thread is None else None)
            self._finalizer = finalize(self, remains.end)
            self._finalizer.atexit = False

    async def _open_in_new_thread(self) -> RootBackend:
        thread = LoopThread()
        try:
            backend = await open_in(thread, self._opener)
        except BaseException:  # including CancelledError
            await clean_up(asyncio.to_thread(thread.stop), self)
            raise
        self._thread, self._owns_thread = thread, True
        return backend

    def _notice_fork(self) -> None:
        if self._stamp.is_inherited():
            forks.keep(self._resolver, self._thread, self._loop)
            self._forget_backend()
            self.generation += self.is_in_memory
            self._opening, self._lock, self._stamp = None, RLock(), ProcessStamp()

    def _forget_backend(self) -> None:
        self._resolver = self._loop = self.time.epoch_ns = None
        if self._wait is None:  # The thread of a `SyncKV` starts again by itself after a fork.
            self._thread, self._owns_thread = None, False
