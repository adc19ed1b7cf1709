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
_MAX_GROUPS: Final = 2_000
"""After so many groups, or after 20 pages, no further places are read."""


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
    sizes, first, is_complete = await _read_groups(kv, queue_keys)
    for group in () if is_complete else paused:
        prefix = f"{queue_keys.places}behind:{group}:"
        page = await kv.list(prefix, limit=1, keys_only=True, count=True)
        sizes[group] = max(sizes[group], page.count or 0)
        first += [JobPlace.of_key(entry.key, queue_keys.places) for entry in page]
    first += (await queue_keys.read_free(kv)).free
    oldest = {place.group: place for place in sorted(first, key=_due, reverse=True)}

    def describe(group: str) -> GroupStatistics:
        seconds = _oldest_seconds(queue_keys, [oldest[group]] if group in oldest else [], now)
        return GroupStatistics(keys.unescape(group), sizes[group], group in paused, seconds)

    names = sorted(sizes.keys() | paused, key=lambda group: (-sizes[group], group))
    seconds = _oldest_seconds(queue_keys, first, now)
    return replace(
        plain,
        # Jobs can have moved between two counts.
        waiting=plain.waiting + waiting + max(behind - held, 0),
        delayed=plain.delayed + delayed + held,
        running=plain.running + running,
        oldest_seconds=max(plain.oldest_seconds, seconds),
        largest_groups=tuple(describe(name) for name in names[:_LARGEST_GROUPS] if sizes[name]),
        paused_groups=tuple(describe(name) for name in names if name in paused),
        is_oldest_paused=seconds > plain.oldest_seconds and min(first, key=_due).group in paused,
        has_more_groups=not is_complete,
    )


async def _read_groups(kv: KV, queue_keys: QueueKeys) -> tuple[Counter[str], list[JobPlace], bool]:
    """Return the size of each group, and the oldest of its places that are ready or behind.

    The last result says whether all groups were read.
    """
    sizes, oldest = Counter[str](), dict[str, JobPlace]()
    prefix = start = queue_keys.places
    effort = 0
    while effort < _MAX_GROUPS:
        page = await kv.list(start=start, end=f"{prefix[:-1]};", limit=_PAGE_PLACES, keys_only=True)
        places = [JobPlace.of_key(entry.key, prefix) for entry in page]
        for place in places:
            sizes[place.group] += 1
            if place.area in ("behind", "ready"):
                oldest[place.group] = min(oldest.get(place.group, place), place, key=_due)
        if page.complete:
            return sizes, list(oldest.values()), True
        effort += max(len({place.group for place in places}), _MAX_GROUPS // 20)
        start = f"{page.entries[-1].key}\0"
        if (last := places[-1]).area == "behind":
            end = f"{prefix}behind:{last.group};"  # The store counts the rest of a large group.
            rest = await kv.list(start=start, end=end, limit=1, keys_only=True, count=True)
            sizes[last.group] += rest.count or 0
            start = end
    return sizes, list(oldest.values()), False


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
