"""Reads the records of a collection by their keys, and leaves out other keys with its prefix.

The store cannot tell `user:1` from `user:1:profile`, so the client reads both (`Schema.is_record`).
Values are decoded afterwards, because the other keys can have values of any type.
"""

from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import Any, Final

from kvorum import limits
from kvorum.codecs import codec_of, decode_value
from kvorum.entry import Entry, Page
from kvorum.kv import KV
from kvorum.patterns.collection.indexes import Schema
from kvorum.toolkit import Deadline

_GROWTH: Final = 4
"""If other keys have taken the room of records, the next read is so many times larger."""


class Records:
    """The records of one collection. Entries have the keys of the store, and not ids."""

    def __init__(self, kv: KV, schema: Schema, type: Any) -> None:
        self._kv = kv
        self._schema = schema
        self._type = kv.value_type if type is None else type

    async def page(
        self, limit: int, cursor: str | None, deadline: Deadline, **options: Any
    ) -> Page[Any]:
        """Read a page like `KV.list`. Only the last page can be empty."""
        found: list[Entry[Any]] = []
        size = limit
        while True:
            options["timeout"] = deadline.left()
            page = await self._kv.list(
                self._schema.prefix, limit=size, cursor=cursor, type="bytes", **options
            )
            positions = [at for at, entry in enumerate(page) if self._schema.is_record(entry)]
            missing = limit - len(found)
            if len(positions) > missing:  # The cursor of this page would skip records.
                size = positions[missing]
                continue
            found += (page.entries[at] for at in positions)
            has_reached_max_bytes = len(page) < size
            if page.complete or len(found) == limit or (found and has_reached_max_bytes):
                return replace(page, entries=tuple(map(self._decode, found)))
            cursor, size = page.cursor, min(size * _GROWTH, limits.MAX_PAGE_RECORDS)

    async def scan(self, *, page_size: int, reverse: bool = False) -> AsyncIterator[Entry[Any]]:
        prefix = self._schema.prefix
        async for entry in self._kv.scan(
            prefix, page_size=page_size, reverse=reverse, type="bytes"
        ):
            if self._schema.is_record(entry):
                yield self._decode(entry)

    async def count(self, timeout: float | None) -> int:
        """The number of records at one revision. `timeout` applies to each page of keys."""
        pages = self._pages_of_keys(limits.MAX_PAGE_RECORDS, lambda: timeout)
        return sum([sum(map(self._schema.is_record, page)) async for page in pages])

    async def first(self, deadline: Deadline) -> tuple[str | None, int]:
        """Return the key of the first record, if there is one, and the revision of this read."""
        async for page in self._pages_of_keys(limits.DEFAULT_PAGE_RECORDS, deadline.left):
            for entry in filter(self._schema.is_record, page):
                return entry.key, page.revision
        return None, page.revision

    async def _pages_of_keys(self, size: int, left: Callable[[], Any]) -> AsyncIterator[Page[None]]:
        cursor, is_complete = None, False
        while not is_complete:
            page = await self._kv.list(
                self._schema.prefix,
                limit=size,
                cursor=cursor,
                keys_only=True,
                snapshot=True,
                timeout=left(),
            )
            yield page
            size = min(size * _GROWTH, limits.MAX_PAGE_RECORDS)
            cursor, is_complete = page.cursor, page.complete

    def _decode(self, entry: Entry[bytes]) -> Entry[Any]:
        return replace(entry, value=decode_value(entry.value, codec_of(self._type), entry.key))
