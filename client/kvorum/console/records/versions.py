"""Reads the history of a key in pages, and writes a record with a revision check."""

import asyncio
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from kvorum import KV, Entry, limits
from kvorum.console.records.differences import Differences, compare
from kvorum.patterns.collection import Catalogs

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
    has_ttl: bool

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
        versions.append(
            Version(
                entry.revision,
                entry.updated_at,
                len(entry.value),
                is_first,
                await asyncio.to_thread(compare, old, entry.value),
                is_oldest=earlier is None,
                has_lease=entry.lease is not None,
                has_ttl=entry.expires_at is not None,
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


async def replace(kv: KV, like: Entry[bytes], value: bytes, *, revision: int) -> str:
    """Write a value with the key, the metadata and the index entries of `like`.

    The entries in the indexes of a collection are computed again. Raises `IndexRequired` if that is
    not possible, unless `like` has them for the same value.

    An existing record keeps its expiry time. An absent one gets the TTL that `like` had, so that a
    restored session does not last forever. Raises `Conflict` if the key has another revision.

    Returns a warning for the user, or "". An absent record is not attached to the lease that `like`
    had: the lease has usually ended, and its ID may have another owner.
    """
    lifetime = None if like.expires_at is None else like.expires_at - like.updated_at
    await Catalogs(kv).put(
        like.key,
        value,
        revision=revision,
        ttl=None if revision else lifetime,
        keep_ttl=True,
        metadata=like.metadata,
        index_entries=like.index_entries,
        trusted={entry.index for entry in like.index_entries if value == like.value},
    )
    if revision or like.lease is None:
        return ""
    end = "does not expire" if lifetime is None else "ends only with its TTL"
    return f" The record no longer has a lease, so it {end}."
