"""Reads the history of a key in pages, and writes a record with a revision check."""

import asyncio
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from kvorum import KV, Entry, limits
from kvorum._programs.console import text
from kvorum._programs.console.records import indexes
from kvorum._programs.console.records.differences import Differences, compare
from kvorum.codecs import Key, encode_key
from kvorum.errors import IndexRequired, InvalidArgument
from kvorum.patterns.collection import Catalogs, StoredIndex

PAGE_VERSIONS: Final = 10
_PAGE_BYTES: Final = 16 * limits.MIB
"""A page ends after it has read values of this size."""


@dataclass(frozen=True, slots=True)
class Version:
    """A value that a key has had."""

    revision: int
    updated_at: datetime
    size: int
    is_first: bool
    """Whether this write has created the record."""

    differences: Differences
    """The differences from the previous version, or from an empty value."""

    is_oldest: bool
    """Whether the history has no earlier version."""

    has_lease: bool
    expires_at: datetime | None

    secret: str
    """Why the differences may show a secret, or ""."""

    read_at: int | None
    """The revision at which `read_version` finds it. Its own revision may have been compacted."""


async def read_versions(kv: KV, key: bytes, at: int | None) -> list[Version]:
    """Return a page of the history. The next page is at `revision - 1` of the last version."""
    versions: list[Version] = []
    entries = kv.history(key, revision=at, type="bytes")
    entry, size = await anext(entries, None), 0
    while entry is not None and len(versions) < PAGE_VERSIONS and size < _PAGE_BYTES:
        earlier = await anext(entries, None)
        is_first = entry.version == 1
        old = b"" if earlier is None or is_first else earlier.value
        differences = await asyncio.to_thread(compare, old, entry.value)
        shown = "".join(line.text for line in differences.lines)
        versions.append(
            Version(
                entry.revision,
                entry.updated_at,
                len(entry.value),
                is_first,
                differences,
                is_oldest=earlier is None,
                has_lease=entry.lease is not None,
                expires_at=entry.expires_at,
                secret=await asyncio.to_thread(text.secret_in, entry.value, old, shown),
                read_at=at,
            )
        )
        size, at = size + len(entry.value), entry.revision - 1
        entry = earlier
    return versions


async def read_version(kv: KV, key: bytes, at: int | None = None) -> Entry[bytes] | None:
    """Return the last record of the key up to a revision, even if it was deleted."""
    entries = [entry async for entry in kv.history(key, revision=at, type="bytes", limit=1)]
    return entries[0] if entries else None


async def read_head(kv: KV, key: bytes) -> tuple[int, datetime]:
    """Return the revision of a key, which is 0 if it is absent, and the time of the store."""
    page = await kv.partition(key).list(key, limit=1, keys_only=True)
    assert page.at is not None  # noqa: S101 - the list is no part of a transaction
    return next((one.revision for one in page if encode_key(one.key) == key), 0), page.at


async def replace(kv: KV, like: Entry[bytes], value: bytes, *, revision: int) -> None:
    """Write a value to the existing key of `like`, which keeps its expiry time and its lease."""
    await _put_like(kv, like, value, revision=revision, keep_ttl=True)


async def recreate(kv: KV, like: Entry[bytes], value: bytes, *, ttl: float | None) -> str:
    """Write a value to the absent key of `like`. Returns a warning for the user, or "".

    The record is not attached to the lease that `like` had: the lease has usually ended, and its ID
    may have another owner.
    """
    await _put_like(kv, like, value, revision=0, ttl=ttl)
    end = "does not expire" if ttl is None else "ends only with its TTL"
    return "" if like.lease is None else f" The record no longer has a lease, so it {end}."


async def remaining_ttl(kv: KV, like: Entry[bytes]) -> float | None:
    """Return the TTL with which a deleted record expires at its old time.

    Raises `InvalidArgument` if this time is over. The history does not tell which TTL the record
    had, because `touch` changes the expiry time without a trace.
    """
    if like.expires_at is None:
        return None
    _, now = await read_head(kv, encode_key(like.key))
    if like.expires_at <= now:
        raise InvalidArgument("the record would have expired by now, so it needs a new TTL")
    return (like.expires_at - now).total_seconds()


async def put(kv: KV, key: Key, value: bytes, **options: Any) -> None:
    """Like `Catalogs.put`, but a value that does not fit an index gets the expected type."""
    try:
        await Catalogs(kv).put(key, value, **options)
    except IndexRequired as error:
        name = f"{error.metadata['collection']}:{error.metadata['index']}"
        index = (await indexes.indexes_of(kv, encode_key(key))).get(name)
        if index is None or not index.reads_json:
            raise
        raise _wrong_type(index) from None


def _wrong_type(index: StoredIndex) -> InvalidArgument:
    expected = indexes.expectation(index)
    return InvalidArgument(
        f"{expected}. The index {index.name} reads this from the JSON of the value"
    )


async def _require_types(kv: KV, like: Entry[bytes], value: bytes) -> None:
    """Raise `InvalidArgument` if the old value has the types of an index, and the new one does not.

    `Catalogs.put` accepts "7" for an integer if the record has the entry for 7, because a model may
    have stored it so. It cannot tell that an edit has changed the type.
    """
    catalogs = Catalogs(kv, may_write=False)
    known = await catalogs.indexes(like.key)
    # Without its entries, a key with a further colon would not count as a record.
    key = f"{like.key.partition(':')[0]}:id"

    async def fits(index: StoredIndex, data: bytes) -> bool:
        try:
            await catalogs.demand(key, data, trusted={one.name for one in known} - {index.name})
        except IndexRequired:
            return False
        return True

    for index in known:
        has_entry = any(entry.index == index.name for entry in like.index_entries)
        if has_entry and not await fits(index, value) and await fits(index, like.value):
            raise _wrong_type(index)


async def _put_like(kv: KV, like: Entry[bytes], value: bytes, **options: Any) -> None:
    """Write a value with the key, the metadata and the index entries of `like`.

    The entries in the indexes of a collection are computed again. Raises `IndexRequired` if that is
    not possible, unless `like` has them for the same value. Raises `Conflict` if the key has
    another revision.
    """
    if like.index_entries:
        await _require_types(kv, like, value)
    await put(
        kv,
        like.key,
        value,
        metadata=like.metadata,
        index_entries=like.index_entries,
        trusted={entry.index for entry in like.index_entries if value == like.value},
        **options,
    )
