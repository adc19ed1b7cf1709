"""Reads the jobs of one group in their order, for the command line and the console."""

from dataclasses import dataclass
from typing import Any, Final

from kvorum.errors import DecodeError, InvalidCursor
from kvorum.kv import KV
from kvorum.patterns.queue.groups import first_place_in
from kvorum.patterns.queue.layout import QueueKeys
from kvorum.patterns.queue.queue import Queue
from kvorum.patterns.queue.records import check_group
from kvorum.patterns.queue.reports import JobInfo, JobPage
from kvorum.toolkit import enter_event_loop
from kvorum.toolkit._inner import gather_or_cancel

_NUMBER_DIGITS: Final = 19


@dataclass(frozen=True, slots=True)
class GroupPage:
    is_paused: bool
    behind: int
    """How many jobs of the group wait for their turn."""
    page: JobPage[Any]
    """It lacks the jobs that were cancelled, so it can be empty although it has a cursor."""


async def is_group_paused(kv: KV, queue: str, group: str) -> bool:
    return await kv.exists(QueueKeys(queue).paused + check_group(group))


async def read_group(kv: KV, name: str, group: str, limit: int, cursor: str | None) -> GroupPage:
    """Return up to `limit` waiting, delayed and running jobs. A dead job has left its group."""
    if cursor and not (cursor.isdecimal() and len(cursor) == _NUMBER_DIGITS):
        raise InvalidCursor("the cursor was altered, or does not belong to the jobs of a group")
    await enter_event_loop()
    queue, grouped, part = Queue(kv, name), QueueKeys(name).grouped, check_group(group)
    line, damaged_keys = grouped.line(part), list[str]()

    async def read(id: str) -> JobInfo[Any] | None:
        try:
            return await queue.get(id)
        except DecodeError as error:
            damaged_keys.append(error.key)
            return None

    # A colon follows the digits, and precedes the state of the line.
    start = f"{line}{cursor or ''}\0"
    entries = await kv.list(start=start, end=f"{line}:", limit=limit, type="bytes")
    ids = dict.fromkeys(place.job for entry in entries if (place := first_place_in(entry)))
    found = await gather_or_cancel(map(read, ids))
    jobs = tuple(job for job in found if job and job.group == group and job.state != "dead")
    following = None if entries.complete else entries.entries[-1].key.removeprefix(line)
    behind = await kv.list(f"{grouped.places}behind:{part}:", limit=1, keys_only=True, count=True)
    return GroupPage(
        await is_group_paused(kv, name, group),
        behind.count or 0,
        JobPage(jobs, following, tuple(damaged_keys)),
    )
