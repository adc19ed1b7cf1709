"""Compares imported records with those that have the same key, in the store or in the file.

Rule of this module: two records are equal if writing one in place of the other could change only
the time of its expiry. An import can therefore be repeated, also with TTLs that start again.
"""

from collections.abc import AsyncIterator, Iterable, Sequence
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from kvorum import codecs
from kvorum._programs.importer import claims
from kvorum._programs.json_lines.records import Record
from kvorum.entry import Entry, IndexEntry
from kvorum.errors import InvalidArgument, ResultTooLarge

if TYPE_CHECKING:
    from kvorum import KV

ADVICE: Final = (
    "give --replace to overwrite such records, or --keep-existing to write only the absent keys"
)


class Existing(Enum):
    """What an import does if the key of a record already has another record."""

    REFUSE = auto()
    REPLACE = auto()
    KEEP = auto()


def difference(record: Record, stored: Entry[bytes]) -> str | None:
    """Describe how the stored record differs, or return None if it is equal."""
    expires = stored.expires_at is not None or stored.lease is not None
    if stored.value != record.value:
        what = "another value"
    elif stored.metadata != record.metadata:
        what = "other metadata"
    elif not _encoded(record.index_entries) <= _encoded(stored.index_entries):
        what = "other index entries"
    elif expires != (record.ttl is not None):
        what = "an expiry" if expires else "no expiry"
    else:
        return None
    return f"{record.key!r} exists with {what}"


def _encoded(entries: Iterable[IndexEntry]) -> set[tuple[str, bytes, bool]]:
    return {(one.index, codecs.encode_bound(one.value), one.unique) for one in entries}


async def read_stored(
    kv: KV, records: Sequence[Record], timeout: float | None = None
) -> AsyncIterator[tuple[Record, Entry[bytes]]]:
    """Yield the records of a chunk whose keys exist, with the stored entries."""
    reads = kv.atomic()
    for record in records:
        reads.get(record.key, type="bytes")
    try:
        answer = await reads.commit(timeout=timeout)
    except ResultTooLarge:
        middle = len(records) // 2
        for half in records[:middle], records[middle:]:
            async for pair in read_stored(kv, half, timeout):
                yield pair
    else:
        for record, stored in zip(records, answer.results, strict=True):
            if stored is not None:
                yield record, stored


def count_repeated(placed: Iterable[tuple[object, Record]], existing: Existing) -> int:
    """Return how many records repeat an earlier key. `placed` has each with its partition.

    Raises:
        InvalidArgument: two such records differ, and no option says which one to store.
    """
    rows = ((str(place), codecs.encode_key(one.key), _digest(one)) for place, one in placed)
    with claims.collect(rows) as keys:
        repeated = keys.count_repetitions()
        if repeated and existing is Existing.REFUSE and (dispute := keys.dispute()):
            raise InvalidArgument(
                f"the file has different records with the key {codecs.decode_key(dispute.name)!r}"
                f" (repeated keys: {repeated:,}), so nothing was written: choose keys that are"
                " unique, or give --replace to store the last record of each key, or"
                " --keep-existing to store the first"
            )
    return repeated


def _digest(record: Record) -> bytes:
    content = record.value, record.metadata, frozenset(record.index_entries), record.ttl is None
    return hash(content).to_bytes(8, signed=True)
