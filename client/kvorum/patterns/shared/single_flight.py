"""Runs a computation once for all callers in a process that want its result at the same time.

A running computation is called a flight. Rules of this file:

- Cancelling a caller ends only its own waiting. If no other caller waits for the flight, the flight
  is cancelled too.
- The work can use resources of its starter. If the starter has left, nobody gets its error.
- Cancelling a flight interrupts only its breakable part (`Flight.breakable`). Calls of the store
  are completed. The flight therefore always knows whether it has a lease, and can release it.
- A caller that cancels a flight waits until the flight has ended.
- A flight that may hang can dismiss all callers but its starter. New callers then start another.
- No flight waits for itself. A call that would create such a cycle raises an error.
- The inputs of a flight include those of the flights that it has waited for.
"""

import asyncio
from collections.abc import Callable, Coroutine, Hashable, Iterator, Mapping
from contextvars import ContextVar
from typing import Any, Final

from kvorum.errors import Closed, InvalidArgument

current_flight: Final[ContextVar[Flight[Any] | None]] = ContextVar("current_flight", default=None)
"""The flight that runs the current code. It has to wait for everything that this code awaits."""


def running_flight() -> Flight[Any] | None:
    """The flight that runs the caller. A task that a flight has started can outlive it."""
    flight = current_flight.get()
    return None if flight is None or flight.has_ended else flight


def enclosing_flights() -> Iterator[Flight[Any]]:
    """The flight that runs the caller, the flight that has started that one, and so on."""
    flight = running_flight()
    while flight is not None and not flight.has_ended:
        yield flight
        flight = flight.outer


def note_inputs(inputs: Mapping[Hashable, object]) -> None:
    """Tell the flight that runs the caller which versions of some data it uses. Any thread may."""
    if (flight := running_flight()) is not None:
        for name, version in inputs.items():
            if flight.inputs.setdefault(name, version) != version:
                flight.inputs[name] = None


class Flight[T]:
    """One computation that is running."""

    def __init__(self, work: Work[T], *, kept: bool = False) -> None:
        """Start the work. With `kept`, the flight continues if no caller waits for it."""
        self.is_given_up = self.has_ended = False
        self.awaited: list[Flight[Any]] = []
        """The flights that this one waits for."""
        self.outer: Flight[Any] | None = running_flight()
        self.subject: Any = None
        """The work can say here what it computes."""
        self.inputs: dict[Hashable, object] = {}
        """The version of the data that the work has used. None if it has used several versions."""
        self._kept = self._is_abandoned = kept
        self._waiting = 0
        self._breakable: asyncio.Task[Any] | None = None
        self._dismissal: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.task = asyncio.create_task(self._run(work))

    @property
    def accepts_callers(self) -> bool:
        return not self.is_given_up and not self._dismissal.done() and self.runs_here

    def dismiss(self) -> None:
        """End the waiting of all callers but the starter. They get None."""
        self._dismissal.set_result(None)

    @property
    def runs_here(self) -> bool:
        """Whether the flight belongs to the running event loop.

        The flights that a forked process inherits never end.
        """
        return self.task.get_loop() is asyncio.get_running_loop()

    async def breakable[R](self, part: Coroutine[Any, Any, R]) -> R:
        """Run a part of the work that can be cancelled. `give_up` then raises `CancelledError` in
        it."""
        task = asyncio.create_task(part)
        self._breakable = task
        if self.is_given_up:
            task.cancel()
        try:
            return await task
        finally:
            self._breakable = None

    async def join(self, *, is_starter: bool) -> T | None:
        """Wait for the work. Return its result or raise its error. `Closed` if `close` has
        cancelled it. None if it may have failed only because of its starter, or after `dismiss`."""
        around = current_flight.get()
        if around is not None:
            around.awaited.append(self)
        self._waiting += 1
        try:
            # `await self.task` would cancel the task for all callers if one of them is cancelled.
            ends: list[asyncio.Future[Any]] = [
                self.task,
                *([] if is_starter else [self._dismissal]),
            ]
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            if not self.task.done():
                return None
            if self.is_given_up and self.task.cancelled():
                raise Closed("the cache was closed")
            is_void = self.task.cancelled() or (self._is_abandoned and self.task.exception())
            return None if is_void and not is_starter else self.task.result()
        finally:
            self._is_abandoned |= is_starter and not self.task.done()
            if around is not None:
                around.awaited.remove(self)
                note_inputs(self.inputs.copy())
            self._waiting -= 1
            if not self._waiting and not self._kept:
                await self.give_up()

    def waits_for(self, other: Flight[Any]) -> bool:
        """Whether this flight can only end after the other one."""
        return self is other or any(flight.waits_for(other) for flight in self.awaited)

    async def _run(self, work: Work[T]) -> T:
        current_flight.set(self)
        try:
            return await work(self)
        finally:
            self.has_ended, self.outer = True, None

    async def give_up(self) -> None:
        """Cancel the work, and return when it has ended."""
        self.is_given_up = True
        if self._breakable is not None:
            self._breakable.cancel()
        await asyncio.wait([self.task])


type Work[T] = Callable[[Flight[T]], Coroutine[Any, Any, T]]
"""The function that runs in a flight."""


class Flights[T]:
    """The flights of one process by key. Callers can join at most one flight for each key."""

    def __init__(self) -> None:
        self._flights: dict[str, Flight[T]] = {}
        self._running: set[Flight[T]] = set()
        """All running flights, including those that were given up and have not ended yet."""
        self._closed = False

    def is_under_way(self, key: str) -> bool:
        flight = self._flights.get(key)
        return flight is not None and flight.accepts_callers

    async def share(self, key: str, work: Work[T]) -> T | None:
        """Wait for the flight of this key. If there is none, start one with this work.

        Raises `Closed` after `close`, and `InvalidArgument` if the caller is a flight that would
        wait for itself.
        """
        is_starter = not self.is_under_way(key)
        flight = self._begin(key, work) if is_starter else self._flights[key]
        around = current_flight.get()
        if around is not None and not around.task.done() and flight.waits_for(around):
            raise InvalidArgument(
                f"the computation of {flight.subject or key} waits for itself: a function cannot"
                " ask for the key that it computes, neither directly nor through other computations"
            )
        return await flight.join(is_starter=is_starter)

    def keep(self, key: str, work: Work[T]) -> None:
        """Start work that continues without callers. The key must not have a flight."""
        self._begin(key, work, kept=True)

    async def close(self) -> None:
        """Cancel all flights, and return when they have ended."""
        self._closed = True
        while running := [flight for flight in self._running if flight.runs_here]:
            await asyncio.gather(*(flight.give_up() for flight in running))

    def _begin(self, key: str, work: Work[T], *, kept: bool = False) -> Flight[T]:
        if self._closed:
            raise Closed("the cache was closed")
        flight = self._flights[key] = Flight(work, kept=kept)
        self._running.add(flight)

        def on_done(task: asyncio.Task[T]) -> None:
            if not task.cancelled():
                task.exception()  # Otherwise asyncio logs the error if all callers were cancelled.
            self._running.discard(flight)
            if self._flights.get(key) is flight:
                del self._flights[key]

        flight.task.add_done_callback(on_done)
        return flight
