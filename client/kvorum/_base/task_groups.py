"""Runs work concurrently. Unlike `asyncio.gather`, an error leaves none of the work running.

Both functions raise one error itself, and no `ExceptionGroup`, because callers catch the errors of
kvorum. If the caller is cancelled, they cancel all work.
"""

import asyncio
from collections.abc import Awaitable, Coroutine, Iterable
from typing import Any, cast


async def gather_or_cancel[T](work: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Return the results in order. The first error cancels the other work, so use it for reads."""
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(one) for one in work]
    except BaseExceptionGroup as errors:
        first = errors.exceptions[0]
    else:
        return [task.result() for task in tasks]
    raise first  # Outside of `except`, it keeps its own context.


async def gather_to_end[T](work: Iterable[Awaitable[T]]) -> list[T]:
    """Return the results in order, or raise the error that is first in this order.

    The other work ends first. Use it for writes, because a cancelled one can still be applied after
    the caller has continued, and for work that frees resources.
    """
    results = await asyncio.gather(*work, return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return cast("list[T]", results)
