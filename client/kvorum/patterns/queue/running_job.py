"""Tells whether the caller of `Queue.put` is a running job, which may queue its own key again.

The caller is the job inside its `with` block or its handler. This includes the tasks and threads
that inherit the context from there, until the job ends.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from kvorum.toolkit import current_caller

type _Attempt = tuple[str, int]
"""The ID of a job and the number of its attempt. A thread can outlast its attempt."""

_attempt_of_context: Final[ContextVar[_Attempt | None]] = ContextVar("attempt", default=None)
_callers: Final[dict[_Attempt, object]] = {}
"""For each attempt that runs in this process: the result of `current_caller`, or None."""


@contextmanager
def running(job: str, attempt: int, caller: object = None) -> Iterator[None]:
    """Register this attempt of the job as running during the block.

    A thread enters a job through the event loop, which cannot change the context of the thread. So
    the job is also known by its `caller`.
    """
    _attempt_of_context.set((job, attempt))
    _callers[job, attempt] = caller
    try:
        yield
    finally:
        _callers.pop((job, attempt), None)


def is_caller(job: str) -> bool:
    """Whether the job with this ID is running, and has called the current coroutine."""
    return any(
        attempt == _attempt_of_context.get() or caller == current_caller()
        for attempt, caller in _callers.copy().items()
        if attempt[0] == job
    )
