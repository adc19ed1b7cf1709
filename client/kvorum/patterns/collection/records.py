"""Reads the records of a collection by their keys, and leaves out other keys with its prefix.

A list has both `user:1` and `user:1:profile`, whose value can have any type (`Schema.is_record`).
"""

from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from kvorum import limits
from kvorum.entry import Entry, Page, UpTo
from kvorum.errors import Conflict, InvalidArgument, PermissionDenied
from kvorum.kv import KV
from kvorum.patterns.collection.indexes import Schema
from kvorum.patterns.collection.names import OWNERS
from kvorum.toolkit import Deadline
from kvorum.toolkit._rows import scan_rows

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
        if self._schema.is_reserved:
            options["keys_only"] = False
        while True:
            options["timeout"] = left()
            page = await self._kv.list(
                self._schema.prefix, limit=size, cursor=cursor, type="bytes", **options
            )
            positions = [at for at, entry in enumerate(page) if self._schema.is_record(entry)]
            missing = limit - len(found)
            if len(positions) > missing:  # The cursor of this page would skip records.
                size = UpTo(positions[missing])
                continue
            found += (page.entries[at] for at in positions)
            ends_with_message = isinstance(limit, UpTo) and len(page) < size
            if page.complete or len(found) == limit or (found and ends_with_message):
                return replace(page, entries=tuple(found))
            cursor, size = page.cursor, UpTo(min(size * _GROWTH, limits.MAX_PAGE_RECORDS))

    async def pages(self, timeout: float | None, **options: Any) -> AsyncIterator[Page[bytes]]:
        cursor, is_complete, size = None, False, UpTo(limits.DEFAULT_PAGE_RECORDS)
        while not is_complete:
            page = await self.page(size, cursor, lambda: timeout, **options)
            yield page
            cursor, is_complete = page.cursor, page.complete

    async def first_page(self, deadline: Deadline) -> Page[bytes]:
        """As many records as a call can afford to look at, at one revision."""
        size = UpTo(limits.DEFAULT_PAGE_RECORDS)
        return await self.page(size, None, deadline.left, snapshot=True)

    def scan(self, size: int, **options: Any) -> AsyncIterator[Entry[bytes]]:
        entries = self._kv.scan(self._schema.prefix, page_size=size, type="bytes", **options)
        return (entry async for entry in entries if self._schema.is_record(entry))

    async def count(self, timeout: float | None) -> int:
        """The number of records at one revision. `timeout` applies to each page of keys."""
        if self._schema.is_reserved:
            return sum([len(page) async for page in self.pages(timeout, snapshot=True)])
        options = {"limit": limits.MAX_PAGE_RECORDS, "snapshot": True, "count_collection": True}
        pages = scan_rows(self._kv, timeout, prefix=self._schema.prefix, **options)
        return sum([rows.count async for rows in pages])

    async def first(self, deadline: Deadline) -> tuple[str | None, int]:
        """Return the key of the first record, if there is one, and the revision of this read."""
        page = await self.page(1, None, deadline.left, keys_only=True, snapshot=True)
        return (page.entries[0].key if page.entries else None), page.revision

    async def require_existing(self, timeout: float | None) -> None:
        """Refuse a reserved name, unless the collection has a catalog or a record."""
        kv, key = self._kv, self._schema.catalog_key
        if not await kv.exists(key, timeout=timeout):
            if not await self.page(1, None, lambda: timeout):
                raise self._reserved("choose another name")
            with suppress(Conflict, PermissionDenied):  # It must still exist when it is empty.
                await kv.put(key, {}, type="json", exists=False, timeout=timeout)

    async def require_own(self, key: str, timeout: float | None) -> None:
        """With a reserved name, refuse to change a key of the other pattern."""
        if self._schema.is_reserved:
            entry = await self._kv.get(key, type="bytes", timeout=timeout)
            if entry and not self._schema.is_record(entry):
                raise self._reserved(f"{key!r} belongs to that, so rename the collection")

    def _reserved(self, advice: str) -> InvalidArgument:
        name = self._schema.name
        return InvalidArgument(
            f"the collection {name!r} has the same keys as {OWNERS[name][0]}: {advice}"
        )
