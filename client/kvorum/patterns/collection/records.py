"""Reads the records of a collection by their keys, and leaves out other keys with its prefix.

The store cannot tell `user:1` from `user:1:profile`, so the client reads both (`Schema.is_record`).
The caller decodes the values, because the other keys can have values of any type.
"""

from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import Any, Final

from kvorum import limits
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

    def scan(self, size: int, *, reverse: bool = False) -> AsyncIterator[Entry[bytes]]:
        entries = self._kv.scan(self._schema.prefix, page_size=size, reverse=reverse, type="bytes")
        return (entry async for entry in entries if self._schema.is_record(entry))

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
