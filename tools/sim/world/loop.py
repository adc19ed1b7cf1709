"""The event loop of one simulated process. It has the parts of asyncio that a node uses.

The simulator calls `run` when the process gets the processor. Between two calls, the process is
paused, and its input waits in the queue. The loop uses the monotonic clock of the node. `in_thread`
executes work for threads in simulated time.

The class does not inherit from AbstractEventLoop. Most methods of that class are for sockets, pipes
and signals, which a simulated process must not use. Calling one of them raises AttributeError.
"""

import asyncio
from asyncio import events
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Executor
from contextlib import contextmanager
from contextvars import Context
from functools import partial
from heapq import heappop, heappush
from typing import Any, Protocol, cast


class Surroundings(Protocol):
    """The functions of the machine that the loop needs."""

    def time(self) -> float:
        """The monotonic clock, in seconds."""

    def timer_set(self, when: float) -> None:
        """Let the process run again at this time of its clock."""

    def in_thread(
        self,
        thread: object,
        work: Callable[[], Any],
        succeeded: Callable[[Any], object],
        failed: Callable[[Exception], object],
    ) -> None:
        """Do the work outside of the loop, and then call one of the callbacks in the loop."""

    def unhandled(self, message: str, error: BaseException | None) -> None:
        """Report an error of a callback or a task that was not handled."""


class NodeLoop:
    def __init__(self, surroundings: Surroundings) -> None:
        self._surroundings = surroundings
        self._ready: deque[asyncio.Handle] = deque()
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._sequence = 0
        self._self = cast("asyncio.AbstractEventLoop", self)
        self.tasks: list[asyncio.Task[Any]] = []
        """All created tasks that may still run."""

    # Called by the simulator.

    @property
    def has_work(self) -> bool:
        return bool(self._ready)

    def run(self, *, iterations: int) -> None:
        """Run the callbacks that are ready, and those that they add, for up to `iterations`."""
        ready = self._ready
        self._enter()
        try:
            while ready and iterations > 0:
                iterations -= 1
                for _ in range(len(ready)):
                    handle = ready.popleft()
                    if not handle.cancelled():
                        handle._run()
        finally:
            events._set_running_loop(None)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Let the block use this loop, as if it was a callback."""
        self._enter()
        try:
            yield
        finally:
            events._set_running_loop(None)

    def _enter(self) -> None:
        if events._get_running_loop() is not None:
            raise AssertionError("one process runs at a time, and to its end")
        events._set_running_loop(self._self)

    def wake_timers(self) -> None:
        """Add the callbacks of all timers that are due, and plan the next timer."""
        now = self.time()
        timers = self._timers
        while timers and timers[0][0] <= now:
            handle = heappop(timers)[2]
            if not handle.cancelled():
                self._ready.append(handle)
        if timers:
            self._surroundings.timer_set(timers[0][0])

    def end(self) -> None:
        """Cancel all tasks, and run until they have ended."""
        for _ in range(100):
            self.tasks = [task for task in self.tasks if not task.done()]
            if not self.tasks:
                break
            for task in self.tasks:
                task.cancel()
            self.run(iterations=100)
        else:
            raise AssertionError(f"tasks outlive their cancellation: {self.tasks}")
        self._ready.clear()
        self._timers.clear()

    # Called by asyncio and by the node.

    def time(self) -> float:
        return self._surroundings.time()

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return events._get_running_loop() is self._self

    def is_closed(self) -> bool:
        return False

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self._self)

    def create_task[T](
        self,
        coroutine: Coroutine[Any, Any, T],
        *,
        name: str | None = None,
        context: Context | None = None,
    ) -> asyncio.Task[T]:
        task = asyncio.Task(coroutine, loop=self._self, name=name or "task", context=context)
        if len(self.tasks) > 20:
            self.tasks = [other for other in self.tasks if not other.done()]
        self.tasks.append(task)
        return task

    def call_soon(
        self, callback: Callable[..., Any], *arguments: Any, context: Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, arguments, self._self, context)
        self._ready.append(handle)
        return handle

    def call_soon_threadsafe(self, *_: Any, **__: Any) -> None:
        """Only finalizers call this. It does nothing, so that no run depends on the collector."""

    def call_later(
        self,
        delay: float,
        callback: Callable[..., Any],
        *arguments: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *arguments, context=context)

    def call_at(
        self,
        when: float,
        callback: Callable[..., Any],
        *arguments: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, arguments, self._self, context)
        self._sequence += 1
        heappush(self._timers, (when, self._sequence, handle))
        if self._timers[0][2] is handle:
            self._surroundings.timer_set(when)
        return handle

    def run_in_executor[T](
        self, executor: Executor | None, function: Callable[..., T], *arguments: Any
    ) -> asyncio.Future[T]:
        future = self.create_future()
        work = partial(function, *arguments) if arguments else function

        def settle(method: Callable[[Any], None], outcome: object) -> None:
            if not future.done():
                method(outcome)

        self._surroundings.in_thread(
            executor,
            work,
            partial(settle, future.set_result),
            partial(settle, future.set_exception),
        )
        return future

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        self._surroundings.unhandled(str(context.get("message")), context.get("exception"))

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Called by asyncio. A cancelled timer is skipped when it is due."""
