"""An event loop in its own thread, for programs without an event loop."""

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from contextvars import Context, ContextVar
from functools import partial
from threading import get_ident
from typing import Any, Final

from kvorum._base.platform import forks
from kvorum._base.platform.greenlets import Mailbox, Mutex, caller_id, from_any_thread, mailbox
from kvorum._base.platform.os_threads import OSThread, new_event_loop
from kvorum._base.platform.poller import log_unless_spurious
from kvorum._base.platform.primitives import RLock, call_locked, running_loop
from kvorum._base.platform.process_stamp import ProcessStamp
from kvorum._base.threads.caller import run_for, start_in_caller, waits_at
from kvorum._base.threads.request import Request
from kvorum._base.threads.together import joinable
from kvorum._base.threads.transaction_guard import outside_transaction
from kvorum.errors import Closed, InvalidArgument

_STREAM_END_SECONDS: Final = 1.0
"""How long gRPC's own tasks may take to end after the store is closed."""

awaited_by: Final[ContextVar[tuple[LoopThread, ...]]] = ContextVar("awaited_by", default=())
"""The event loops that may have a coroutine which waits for a callback in the current thread."""


class LoopThread:
    """Runs an event loop in a daemon thread, and coroutines of other threads in it.

    A fork does not copy threads. The first call in a forked process starts another event loop.
    """

    def __init__(self, borrowed: asyncio.AbstractEventLoop | None = None) -> None:
        """With `borrowed`, use this event loop of the program instead. Do not call `stop` then."""
        self._stopped = False
        self._restarting = Mutex()
        self._ident: int | None = None
        """Identifies the thread of the event loop. None if that is not known."""
        if borrowed is None:
            self._start()
        else:
            self._loop, self._lock, self._stamp = borrowed, RLock(), ProcessStamp()
            self._may_fork_unannounced = False

    @property
    def is_here(self) -> bool:
        """Whether the thread was started in this process."""
        return not self._stamp.is_inherited()

    @property
    def is_current(self) -> bool:
        """Whether the caller runs in the event loop of this thread."""
        return (self._ident is None or self._ident == get_ident()) and running_loop() is self._loop

    @property
    def may_start_here(self) -> bool:
        """Whether the caller's next coroutine may begin in its thread instead of the event loop."""
        return not self.is_current and joinable(self.call) is None

    def check_caller(self) -> None:
        """Raise like `submit` if the caller cannot wait for the event loop."""
        if self.is_current:
            raise InvalidArgument(
                "a function that runs in the event loop of the store cannot call the store for "
                "threads: call the store before, or use the KV that the function receives"
            )
        if self._stopped:
            raise Closed("the store is closed")

    def run_here[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Begin the work in the calling thread, and return or raise its result.

        The calls of a store for threads do not suspend it: outside of the event loop, they block
        instead (_transport/connection.py). Before it awaits anything else, it must await
        `enter_event_loop`. Raises like `submit`.
        """
        if not self.may_start_here:
            return self.call(work)
        return start_in_caller(work, lambda rest: self.call(run_for(caller_id(), lambda: rest)))

    def call[T](self, coroutine: Coroutine[Any, Any, T], box: Mailbox | None = None) -> T:
        """Run the coroutine in the event loop, and return or raise its result.

        While the caller waits, it runs the functions that are put into `box`. If the caller is
        interrupted, the coroutine is cancelled. Raises like `submit`.
        """
        if box is None and (together := joinable(self.call)) is not None:
            return together.call(coroutine)
        box = box or mailbox()
        waits_at(box)
        request = Request(coroutine, box.put)
        try:
            self._send(request)
            while callable(received := box.get()):  # Otherwise it is the request that has ended.
                received()
        except BaseException:
            self.call_soon(request.cancel)
            raise
        finally:
            if self._may_fork_unannounced:
                forks.prepare_for_unannounced_fork()
        return request.result()

    def submit[T](self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
        """Start the coroutine in the event loop, and return its future.

        Raises `Closed` after a stop, and `InvalidArgument` in the event loop itself: a caller that
        waits there would block the loop, and all other threads, forever.
        """
        future: Future[T] = Future()
        request = Request(coroutine, from_any_thread(partial(_complete, future)))
        self._send(request)
        future.add_done_callback(
            lambda done: self.call_soon(request.cancel) if done.cancelled() else None
        )
        return future

    def start(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Like `submit`, without a future. The event loop itself may call this too."""
        if self.is_current:
            self.post(coroutine)
        else:
            self._send(Request(coroutine, lambda _: None))

    def post(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Start a coroutine that cleans up. Does nothing if the event loop is gone.

        Finalizers may call this, in any thread.
        """
        with outside_transaction():
            if not (self.is_here and self._schedule(Request(coroutine, lambda _: None))):
                coroutine.close()

    def call_soon(self, function: Callable[..., object], *arguments: object) -> None:
        """Call a function in the event loop. Does nothing if the event loop is gone."""
        if self.is_here:
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(function, *arguments)

    def stop(self) -> None:
        """End the event loop when all coroutines have ended, and join its thread.

        A callback, or a signal handler that interrupts one, does not wait for this end, because a
        coroutine waits for the callback.
        """
        if not self.is_here:
            self._stopped = True
            return
        ended = mailbox()
        self.stop_soon(partial(ended.put, None))
        if self not in awaited_by.get():
            ended.get()
            self._thread.join()

    def stop_soon(self, ended: Callable[[], object]) -> None:
        """Like `stop`, but return at once. Finalizers may call this, in any thread.

        `ended` is the last action of the thread. It is called at once if there is none to stop.
        """
        if self.is_here:
            with self._lock:
                was_stopped, self._stopped = self._stopped, True
            if not was_stopped:
                self._loop.call_soon_threadsafe(self._stopping.set_result, ended)
                return
        self._stopped = True
        ended()

    def _start(self) -> None:
        # An event loop keeps the context in which it was created, and with it the caller's objects.
        self._loop, self._ident = Context().run(new_event_loop), None
        self._loop.set_exception_handler(log_unless_spurious)
        self._stopping: asyncio.Future[Callable[[], object]] = self._loop.create_future()
        self._lock = RLock()
        """Orders requests and the stop. Reentrant, because finalizers and signal handlers call."""
        self._thread = OSThread(self._run, "kvorum")
        self._thread.start()
        forks.add_loop(self._loop)
        self._may_fork_unannounced = forks.may_fork_unannounced()
        self._stamp = ProcessStamp()

    def _send(self, request: Request[Any]) -> None:
        if not self.is_here and not self._stopped:
            with self._restarting.held():
                if not self.is_here:
                    forks.keep(self._loop, asyncio.all_tasks(self._loop))
                    self._start()
        if self.is_current or not (self.is_here and self._schedule(request)):
            request.coroutine.close()
            self.check_caller()

    def _schedule(self, request: Request[Any]) -> bool:
        return call_locked(self._lock, self._begin_unless_stopped, request)

    def _begin_unless_stopped(self, request: Request[Any]) -> bool:
        if not self._stopped:
            self._loop.call_soon_threadsafe(request.begin, self._loop)
        return not self._stopped

    def _run(self) -> None:
        loop, self._ident = self._loop, get_ident()
        serving = loop.create_task(self._serve())
        while not serving.done():
            # A task passes these on to its caller, and also raises them here.
            with suppress(KeyboardInterrupt, SystemExit):
                loop.run_until_complete(serving)
        try:
            loop.run_until_complete(loop.shutdown_asyncgens())
            loop.close()
        finally:
            self._stopping.result()()

    async def _serve(self) -> None:
        await self._stopping
        # Coroutines that were submitted before the stop end by themselves, because the store is
        # closed.
        while others := asyncio.all_tasks() - {asyncio.current_task()}:
            are_streams = all(map(_is_of_stream, others))
            await asyncio.wait(others, timeout=_STREAM_END_SECONDS)
            if are_streams:  # A stream with unread messages never ends after a failed write.
                for task in others:
                    task.cancel()


def _is_of_stream(task: asyncio.Task[Any]) -> bool:
    return getattr(task.get_coro(), "__qualname__", "").startswith("_AioCall.")


def _complete[T](future: Future[T], request: Request[T]) -> None:
    try:
        outcome = partial(future.set_result, request.result())
    except CancelledError:
        future.cancel()
        outcome = None
    except BaseException as error:  # noqa: BLE001 - raised by the future
        outcome = partial(future.set_exception, error)
    if future.set_running_or_notify_cancel() and outcome is not None:
        outcome()
