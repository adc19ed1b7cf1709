"""Writes and deletes many records.

Rule of this file: each record is written with the guarantees and the errors of a single call. If
the store refuses the transaction of a group, its records get their own writes. These run
concurrently, and all of them have ended before an error is raised.
"""

import math
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable, Iterable
from typing import Any, Final

from kvorum import limits
from kvorum.entry import Page
from kvorum.errors import Conflict
from kvorum.patterns.collection.rules import Value
from kvorum.toolkit import NO_ANSWER, Deadline, enter_event_loop
from kvorum.toolkit._inner import gather_to_end

GROUP_RECORDS: Final = 128
_GROUP_BYTES: Final = limits.MIB


async def in_groups(values: AsyncIterable[Value]) -> AsyncGenerator[list[Value]]:
    """A group has each key once. If the source fails, the earlier values are still yielded."""
    group, size = dict[str, Value](), 0
    try:
        async for value in values:
            if value.key in group or len(group) == GROUP_RECORDS or size >= _GROUP_BYTES:
                yield list(group.values())
                group, size = {}, 0
            group[value.key] = value
            size += len(value.data)
    except Exception:
        yield list(group.values())
        raise
    yield list(group.values())


async def write_group[T](
    group: list[T],
    together: Callable[[list[T]], Awaitable[object]],
    alone: Callable[[T], Awaitable[object]],
) -> None:
    """Write a group in one transaction, or else raise the error of its first refused record."""
    if len(group) > 1:
        await enter_event_loop()  # In the caller, the error of a signal handler would be caught.
        try:
            await together(group)
        except Exception as error:
            if isinstance(error, NO_ANSWER) or getattr(error, "maybe_applied", False):
                raise
        else:
            return
    await run_all(map(alone, group))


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
        count += sum(await run_all(delete_unchanged(*one) for one in found))
        cursor = page.cursor
        if page.complete:
            if not conflicts:
                return count
            await attempts.back_off(conflicts.pop())


async def run_all[T](calls: Iterable[Awaitable[T]]) -> list[T]:
    await enter_event_loop()
    return await gather_to_end(calls)
