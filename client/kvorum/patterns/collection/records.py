"""Reads the records of a collection by their keys, and leaves out other keys with its prefix.

A list has both `user:1` and `user:1:profile`, whose value can have any type (`Schema.is_record`).
"""

from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import Any, Final

from kvorum import limits
from kvorum._toolkit.rows import scan_rows
from kvorum.entry import Entry, Page
from kvorum.kv import KV
from kvorum.patterns.collection.indexes import Schema
from kvorum.toolkit import Deadline

_GROWTH: Final = 4
"""If other keys have taken the room of records, the next read is so many times larger."""


class Records:
    """The records of one collection. Entries have the keys of the store, and not ids."""

    def __init__(self, kv: KV, schema: Schema) -> None:
        self._kv = kv
        self._schema = schema

    async def page(
        self, limit: int, cursor: str | None, left: Callable[[], float | None], **options: Any
    ) -> Page[Any]:
        """Read a page like `KV.list`. Only the last page can be empty. `left` gives timeouts."""
        found: list[Entry[bytes]] = []
        size = limit
        while True:
            options["timeout"] = left()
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
                return replace(page, entries=tuple(found))
            cursor, size = page.cursor, min(size * _GROWTH, limits.MAX_PAGE_RECORDS)

    async def first_page(self, deadline: Deadline) -> Page[bytes]:
        """As many records as a call can afford to look at, at one revision."""
        return await self.page(limits.DEFAULT_PAGE_RECORDS, None, deadline.left, snapshot=True)

    def scan(self, size: int) -> AsyncIterator[Entry[bytes]]:
        entries = self._kv.scan(self._schema.prefix, page_size=size, type="bytes")
        return (entry async for entry in entries if self._schema.is_record(entry))

    async def count(self, timeout: float | None) -> int:
        """The number of records at one revision. `timeout` applies to each page of keys."""
        options = {"limit": limits.MAX_PAGE_RECORDS, "snapshot": True, "count_collection": True}
        pages = scan_rows(self._kv, timeout, prefix=self._schema.prefix, **options)
        return sum([rows.count async for rows in pages])

    async def first(self, deadline: Deadline) -> tuple[str | None, int]:
        """Return the key of the first record, if there is one, and the revision of this read."""
        page = await self.page(1, None, deadline.left, keys_only=True, snapshot=True)
        return (page.entries[0].key if page.entries else None), page.revision
