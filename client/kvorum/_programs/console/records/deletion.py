"""Deletes the keys of a prefix that a user has confirmed, in all partitions.

A `Plan` has the revision of each partition. Keys that were written after it are kept, so a prefix
that is in use can be deleted without losing anything that the user has not seen. The keys of
patterns are kept too, except those of sessions.
"""

from collections import Counter
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from kvorum import KV, limits
from kvorum._programs.console.records.pattern_keys import Pattern, protector_of
from kvorum.codecs import encode_key
from kvorum.errors import Conflict

BATCH_RECORDS: Final = 500
"""The keys of one transaction. Calls of other clients run between the batches."""
_EXAMPLES: Final = 5


@dataclass(slots=True)
class Plan:
    revisions: list[int] = field(default_factory=list)
    count: int = 0
    examples: list[bytes] = field(default_factory=list)
    """The first keys."""
    kept: Counter[tuple[int, Pattern]] = field(default_factory=Counter)
    """The number of keys of each pattern, with the position of its partition."""


async def plan(partitions: Sequence[KV], prefix: bytes) -> Plan:
    """Count the keys that `delete` would delete now."""
    found = Plan()
    for number, kv in enumerate(partitions):
        cursor, is_complete = None, False
        while not is_complete:
            limit = limits.MAX_PAGE_RECORDS
            page = await kv.list(prefix, limit=limit, cursor=cursor, keys_only=True)
            if cursor is None:
                found.revisions.append(page.revision)
            deleted = []
            for entry in page:
                if pattern := protector_of(entry):
                    found.kept[number, replace(pattern, job="")] += 1
                elif entry.revision <= found.revisions[number]:
                    deleted.append(entry.key)
            found.count += len(deleted)
            first = map(encode_key, deleted[:_EXAMPLES])
            found.examples = sorted([*found.examples, *first])[:_EXAMPLES]
            cursor, is_complete = page.cursor, page.complete
    return found


async def delete(kv: KV, prefix: bytes, revision: int) -> AsyncIterator[tuple[int, int]]:
    """Delete the keys with the prefix in one partition, unless they are newer than `revision`.

    For each batch, this yields the number of deleted keys and the number of newer keys that were
    kept.
    """
    cursor, is_complete = None, False
    while not is_complete:
        page = await kv.list(prefix, limit=BATCH_RECORDS, cursor=cursor, keys_only=True)
        ordinary = [entry for entry in page if not protector_of(entry)]
        confirmed = [entry for entry in ordinary if entry.revision <= revision]
        atomic = kv.atomic()
        for entry in confirmed:
            atomic.check(entry.key, revision=entry.revision).delete(entry.key)
        try:
            if confirmed:
                await atomic.commit()
        except Conflict:
            continue  # Each conflict takes a key out of the confirmed ones, so this ends.
        yield len(confirmed), len(ordinary) - len(confirmed)
        cursor, is_complete = page.cursor, page.complete
