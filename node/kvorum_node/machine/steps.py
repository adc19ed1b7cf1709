"""Work that can pause, written as generators.

The cost of a transaction depends on data that differs between the nodes, such as the tombstones in
RocksDB. No limit can count this cost, because all nodes must get the same result. Instead, the
machine yields after each small piece of work, and its caller decides with a clock when to pause.
A pause never changes a result.
"""

from collections.abc import Callable, Generator
from itertools import count
from typing import cast

type Steps[T] = Generator[None, None, T]
"""Yields wherever the work can pause, and returns its result."""


def never() -> bool:
    return False


def always() -> bool:
    return True


def after(steps: int) -> Callable[[], bool]:
    """A `must_pause` that counts steps instead of time."""
    taken = count(1)
    return lambda: next(taken) >= steps


def advance[T](steps: Steps[T], must_pause: Callable[[], bool]) -> T | None:
    """Run at least one step. Returns the result, or None if the work has paused."""
    try:
        next(steps)
        while not must_pause():
            next(steps)
    except StopIteration as end:
        return cast("T", end.value)
    return None


def complete[T](steps: Steps[T]) -> T:
    """Run all steps without a pause."""
    return cast("T", advance(steps, never))
