"""Writes and deletes many records.

Rule of this file: each record has its own write, with the guarantees of a single call. A group of
writes runs concurrently, and all of them have ended before an error is raised.
"""

import asyncio
import math
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable
from typing import Any, Final, TypeVar, cast

from kvorum import limits
from kvorum.entry import Page
from kvorum.errors import Conflict
from kvorum.patterns.collection.rules import Value
from kvorum.toolkit import Deadline, enter_event_loop

T = TypeVar("T")

GROUP_RECORDS: Final = 128
_GROUP_BYTES: Final = limits.MIB


async def put_each(values: AsyncIterable[Value], put: Callable[[Value], Awaitable[None]]) -> int:
    """Return the number of values. If their source fails, the earlier values are still written."""
    source, group, size, count = aiter(values), dict[str, Value](), 0, 0
    while True:
        try:
            value = await anext(source)
        except Exception as error:
            await _all(map(put, group.values()))
            if isinstance(error, StopAsyncIteration):
                return count
            raise
        if value.key in group or len(group) == GROUP_RECORDS or size >= _GROUP_BYTES:
            await _all(map(put, group.values()))
            group, size = {}, 0
        group[value.key] = value
        size, count = size + len(value.data), count + 1


async def delete_each(
    read: Callable[[str | None], Awaitable[Page[Any]]],
    delete: Callable[[str, int], Awaitable[bool]],
) -> int:
    """Delete the records of all pages at the revisions that they have there. Return their number.

    If a record has changed, only another search can show whether it still matches.
    """
    conflicts: list[Conflict] = []

    async def delete_unchanged(key: str, revision: int) -> bool:
        try:
            return await delete(key, revision)
        except Conflict as conflict:
            conflicts[:] = [conflict]
            return False

    attempts, cursor, count = Deadline(math.inf), None, 0
    while True:
        page = await read(cursor)
        found = {(entry.key, entry.revision) for entry in page}  # A list gives several entries.
        count += sum(await _all(delete_unchanged(*one) for one in found))
        cursor = page.cursor
        if page.complete:
            if not conflicts:
                return count
            await attempts.back_off(conflicts.pop())


async def _all(calls: Iterable[Awaitable[T]]) -> list[T]:
    await enter_event_loop()
    results = await asyncio.gather(*calls, return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return cast("list[T]", results)
