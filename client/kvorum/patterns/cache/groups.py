"""Divides many entries or tags among transactions, and runs these concurrently."""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from itertools import batched
from typing import Final

from kvorum.patterns.cache.metadata import Name
from kvorum.toolkit import enter_event_loop
from kvorum.toolkit._inner import gather_to_end

_TRANSACTIONS_AT_ONCE: Final = 8


def groups_of[T](records: Mapping[T, AbstractSet[object]], most: int) -> list[list[T]]:
    """Divide entries into groups that use at most `most` records. Entries can share records."""
    groups: list[list[T]] = []
    used = set[object]()
    for entry, own in records.items():
        if not groups or len(used) + len(own - used) > most:
            groups.append([])
            used.clear()
        groups[-1].append(entry)
        used.update(own)
    return groups


def by_place[N: Name](names: Iterable[N], most: int) -> list[Sequence[N]]:
    """Divide records into parts of at most `most`, so that one transaction can use each part."""
    places: dict[object, list[N]] = {}
    for name in names:
        # In a partitioned namespace, the name of a cache selects the partition.
        where = None if isinstance(name, str) else name.place and (name.place, name.cache)
        places.setdefault(where, []).append(name)
    return [part for own in places.values() for part in batched(own, most, strict=False)]


async def concurrently[T, R](
    work: Callable[[T], Awaitable[R]], items: Sequence[T], at_once: int = _TRANSACTIONS_AT_ONCE
) -> list[R]:
    """Return the result for each item. An error is raised when no work is running anymore."""
    if len(items) <= 1:  # A blocking caller then needs no other thread.
        return [await work(item) for item in items]
    await enter_event_loop()
    results = []
    for start in range(0, len(items), at_once):
        results += await gather_to_end(map(work, items[start : start + at_once]))
    return results
