"""Counts the jobs and the groups of a queue. The keys are in layout.py."""

from collections import Counter
from dataclasses import replace
from datetime import datetime
from typing import Final

from kvorum import keys
from kvorum.errors import InvalidArgument
from kvorum.kv import KV
from kvorum.patterns.queue.layout import JobPlace, QueueKeys, damaged
from kvorum.patterns.queue.reports import GroupStatistics, QueueStatistics

_LARGEST_GROUPS: Final = 10
_PAGE_PLACES: Final = 1_000


async def read_statistics(kv: KV, queue_keys: QueueKeys) -> QueueStatistics:
    waiting, delayed, running = await _count_states(kv, queue_keys)
    dead = await kv.list(queue_keys.dead, limit=1, keys_only=True, count=True)
    window = await queue_keys.read_free(kv)
    first, now = await _first_ready(kv, queue_keys)
    oldest = _oldest_seconds(queue_keys, window.free + first, now)
    plain = QueueStatistics(waiting, delayed, running, dead.count or 0, oldest, dead.revision)
    return await _with_groups(kv, queue_keys.grouped, plain, now) if window.has_groups else plain


async def _with_groups(
    kv: KV, queue_keys: QueueKeys, plain: QueueStatistics, now: datetime | None
) -> QueueStatistics:
    waiting, delayed, running = await _count_states(kv, queue_keys)
    behind = await _count(kv, f"{queue_keys.places}behind:")
    held = await _count(kv, f"{queue_keys.holds}behind:")
    marks = kv.scan(queue_keys.paused, keys_only=True)
    paused = {mark.key.removeprefix(queue_keys.paused) async for mark in marks}
    sizes, first = await _read_groups(kv, queue_keys)
    first += (await queue_keys.read_free(kv)).free
    oldest = _oldest_seconds(queue_keys, [one for one in first if one.group not in paused], now)
    groups = [
        GroupStatistics(keys.unescape(group), sizes[group], group in paused)
        for group in sorted(sizes.keys() | paused, key=lambda group: (-sizes[group], group))
    ]
    return replace(
        plain,
        # Jobs can have moved between two counts.
        waiting=plain.waiting + waiting + max(behind - held, 0),
        delayed=plain.delayed + delayed + held,
        running=plain.running + running,
        oldest_seconds=max(plain.oldest_seconds, oldest),
        largest_groups=tuple(group for group in groups[:_LARGEST_GROUPS] if group.jobs),
        paused_groups=tuple(group for group in groups if group.is_paused),
    )


async def _read_groups(kv: KV, queue_keys: QueueKeys) -> tuple[Counter[str], list[JobPlace]]:
    """Return the size of each group, and the oldest of its places that are ready or behind."""
    sizes, oldest = Counter[str](), dict[str, JobPlace]()
    prefix = start = queue_keys.places
    while True:
        page = await kv.list(start=start, end=f"{prefix[:-1]};", limit=_PAGE_PLACES, keys_only=True)
        for entry in page:
            place = JobPlace.of_key(entry.key, prefix)
            sizes[place.group] += 1
            if place.area in ("behind", "ready"):
                oldest[place.group] = min(oldest.get(place.group, place), place, key=_due)
        if page.complete:
            return sizes, list(oldest.values())
        start = f"{page.entries[-1].key}\0"
        if (last := JobPlace.of_key(page.entries[-1].key, prefix)).area == "behind":
            end = f"{prefix}behind:{last.group};"  # The store counts the rest of a large group.
            rest = await kv.list(start=start, end=end, limit=1, keys_only=True, count=True)
            sizes[last.group] += rest.count or 0
            start = end


async def _count_states(kv: KV, queue_keys: QueueKeys) -> tuple[int, int, int]:
    """Count the waiting, the delayed and the running jobs, except those that are behind."""
    places, holds = queue_keys.places, queue_keys.holds
    ready, later, delayed, taken, running = [
        await _count(kv, prefix)
        for prefix in (
            f"{places}ready:",
            f"{places}later:",
            f"{holds}later:",
            f"{places}running:",
            f"{holds}running:",
        )
    ]
    # Jobs can have moved between two counts.
    return ready + max(later - delayed, 0) + max(taken - running, 0), delayed, running


async def _count(kv: KV, prefix: str) -> int:
    return (await kv.list(prefix, limit=1, keys_only=True, count=True)).count or 0


async def _first_ready(kv: KV, queue_keys: QueueKeys) -> tuple[list[JobPlace], datetime | None]:
    """Return the first ready place of each priority, and the time of the store."""
    ready, first = f"{queue_keys.places}ready", list[JobPlace]()
    start = f"{ready}:"
    while True:  # The next character after a colon is a semicolon.
        page = await kv.list(start=start, end=f"{ready};", limit=1, keys_only=True)
        if not page.entries:
            return first, page.at
        first.append(JobPlace.of_key(page.entries[0].key, queue_keys.places))
        start = f"{ready}:{first[-1].urgency};"


def _oldest_seconds(queue_keys: QueueKeys, places: list[JobPlace], now: datetime | None) -> float:
    """For how long the oldest of these jobs has been due."""
    if not places or now is None:
        return 0.0
    oldest = min(places, key=_due)
    try:
        return max((now - keys.parse_time(oldest.due)).total_seconds(), 0.0)
    except InvalidArgument:
        raise damaged(f"{queue_keys.places}{oldest}") from None


def _due(place: JobPlace) -> str:
    return place.due
