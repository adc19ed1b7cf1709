"""The base of the generated classes."""

from collections.abc import AsyncIterator, Coroutine, Iterator
from typing import Any, Protocol

from kvorum.entry import Entry, Page


class Run(Protocol):
    """Runs a coroutine for a thread, and returns its result."""

    def __call__[T](self, coroutine: Coroutine[Any, Any, T], /) -> T: ...


class Blocking:
    """An asynchronous object, and functions that run its coroutines for other threads."""

    def __init__(self, inner: Any, run: Run, run_here: Run | None = None) -> None:
        """`run` uses the event loop of the store, and `run_here` the calling thread."""
        self._inner = inner
        self._run = run
        self._run_here = run_here or run


def items[T](run: Run, source: AsyncIterator[T]) -> Iterator[T]:
    """Iterate over items that are read in the event loop, and are not None.

    If the caller stops early, nothing refers to `source` any more, and the event loop closes it.
    """

    async def following() -> T | None:
        return await anext(source, None)

    while (item := run(following())) is not None:
        yield item


def entries[T](run: Run, pages: AsyncIterator[Page[T]]) -> Iterator[Entry[T]]:
    """Iterate by pages, because a round trip to the event loop for each entry would be slow."""
    for page in items(run, pages):
        yield from page.entries
