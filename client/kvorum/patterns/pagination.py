"""Pages of a list, with a token for the next page, for web pages and APIs.

It writes no keys. It lists existing ones by prefix or by index.

Rule of this file: the cursor contains the position of the next page. The store creates it and
checks it. A page is read with one call, and without additional entries.
"""

from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any, Final, Literal, overload

from kvorum import keys
from kvorum.codecs import Codec, Typed, ValueType, codec_of
from kvorum.entry import Page
from kvorum.errors import DecodeError, InvalidArgument, PermissionDenied
from kvorum.kv import KV
from kvorum.patterns.collection import catalog, listing, query
from kvorum.toolkit import Deadline, check_limit, check_store

DEFAULT_PAGE_SIZE: Final = 20
DEFAULT_MAX_PAGE_SIZE: Final = 100


class Paginator[T]:
    """The keys with a prefix, or the records of an index, page by page.

    With `index`, records are in the order of their index values. `prefix` or `value` then select
    index values. The index `city` of the collection `user` has the name "user:city". A page raises
    `InvalidArgument` for "city" alone, and `IndexIncomplete` if the index is not complete. An index
    that the catalog lacks raises it too, if it has records of the collection.

    Guarantee: an entry that exists all the time is in exactly one page, even if other entries are
    written or deleted in the meantime. By index, its index value must stay the same too.

    With `snapshot`, all pages show the revision of the first page. They raise `Compacted` when it
    leaves the history, after an hour by default. Indexes have no history, and therefore no
    snapshots. `complete` is true for the last page, even if it is full. A cursor is URL-safe and
    valid on all nodes. A cursor that was changed, or that belongs to another list, direction or
    mode, raises `InvalidCursor`.

    Cost: one round trip for each 4 MiB of a page. All pages of a list are equally fast.
    Limits: 10,000 entries and `limits.MAX_LIST_BYTES` per page. Only the last page is shorter.
    """

    @overload
    def __init__(
        self: Paginator[str],
        kv: KV,
        prefix: str = "",
        *,
        index: str | None = None,
        value: str | None = None,
        page_size: int | None = None,
        max_page_size: int = DEFAULT_MAX_PAGE_SIZE,
        snapshot: bool = False,
        reverse: bool = False,
        type: Literal["text"],
    ) -> None: ...

    @overload
    def __init__(
        self: Paginator[bytes],
        kv: KV,
        prefix: str = "",
        *,
        index: str | None = None,
        value: str | None = None,
        page_size: int | None = None,
        max_page_size: int = DEFAULT_MAX_PAGE_SIZE,
        snapshot: bool = False,
        reverse: bool = False,
        type: Literal["bytes"],
    ) -> None: ...

    @overload
    def __init__(
        self: Paginator[T],
        kv: KV,
        prefix: str = "",
        *,
        index: str | None = None,
        value: str | None = None,
        page_size: int | None = None,
        max_page_size: int = DEFAULT_MAX_PAGE_SIZE,
        snapshot: bool = False,
        reverse: bool = False,
        type: Typed[T],
    ) -> None: ...

    @overload
    def __init__(
        self: Paginator[Any],
        kv: KV,
        prefix: str = "",
        *,
        index: str | None = None,
        value: str | None = None,
        page_size: int | None = None,
        max_page_size: int = DEFAULT_MAX_PAGE_SIZE,
        snapshot: bool = False,
        reverse: bool = False,
        type: ValueType | None = None,
    ) -> None: ...

    def __init__(
        self,
        kv: KV,
        prefix: str = "",
        *,
        index: str | None = None,
        value: str | None = None,
        page_size: int | None = None,
        max_page_size: int = DEFAULT_MAX_PAGE_SIZE,
        snapshot: bool = False,
        reverse: bool = False,
        type: ValueType | None = None,
    ) -> None:
        self._kv = check_store(kv)
        if value is not None and index is None:
            raise InvalidArgument("value needs an index")
        if snapshot and index is not None:
            raise InvalidArgument("a list by index cannot be a snapshot: indexes have no history")
        self._prefix, self._index, self._value = prefix, index, value
        self._max_page_size = check_limit(max_page_size)
        self._page_size = min(DEFAULT_PAGE_SIZE, max_page_size)
        if page_size is not None:
            self._page_size = check_limit(page_size)
        if self._page_size > max_page_size:
            raise InvalidArgument(f"page_size is {page_size}, but max_page_size is {max_page_size}")
        self._snapshot, self._reverse = snapshot, reverse
        self._catalog: catalog.Catalog | None = None
        self._has_catalog = True
        """False once it is known that the user cannot read a catalog for the index."""
        self._codec: Codec[T] = codec_of(kv.value_type if type is None else type)

    async def page(
        self,
        cursor: str | None = None,
        size: int | None = None,
        *,
        count: bool = False,
        timeout: float | None = None,
    ) -> Page[T]:
        """Read the first page, or the page that follows the one with this cursor.

        A web client can send both arguments. If `cursor` is None or empty, this is the first page.
        `size` is limited to the range from 1 to `max_page_size`. With `count`, `Page.count` is the
        number of all entries. The store reads each of them for this.
        """
        deadline = Deadline.of(self._kv, timeout)
        bounds: dict[str, Any] = {"prefix": self._prefix, "value": self._value}
        options: dict[str, Any] = {
            "index": self._index,
            "distinct": True,
            "limit": self._clamp(size),
            "cursor": cursor,
            "reverse": self._reverse,
            "count": count,
            "snapshot": self._snapshot,
            "type": self._codec,
        }
        name, _, index = str(self._index).partition(keys.SEPARATOR)
        if index and self._has_catalog:
            self._catalog = self._catalog or await catalog.catalog_named(self._kv, name, deadline)
            if self._catalog is not None:
                with suppress(DecodeError, PermissionDenied):  # The list raises its own again.
                    return await query.list_index(self._catalog, index, bounds, deadline, options)
        page: Page[T] = await self._kv.list(**bounds, **options, timeout=deadline.left())
        if self._has_catalog and self._index and not (page.entries or cursor):
            await self._refuse_short_name(self._index, deadline)
        self._has_catalog = False
        return page

    async def pages(
        self, cursor: str | None = None, size: int | None = None, *, timeout: float | None = None
    ) -> AsyncIterator[Page[T]]:
        """Iterate over all pages, or over those after the cursor. `timeout` applies to each."""
        complete = False
        while not complete:
            page = await self.page(cursor, size, timeout=timeout)
            yield page
            cursor, complete = page.cursor, page.complete

    def __repr__(self) -> str:
        selected = f"index {self._index}" if self._index else f"prefix {self._prefix!r}"
        return f"<Paginator of {selected}, {self._page_size} a page>"

    async def _refuse_short_name(self, index: str, deadline: Deadline) -> None:
        """The name of an index without any entries can mean an index of a collection."""
        used = await self._kv.list(index=index, limit=1, keys_only=True, timeout=deadline.left())
        if not used.entries and (names := await listing.stored_names(self._kv, index)):
            raise InvalidArgument(
                f"the store has no index {index!r}: the index of a collection begins with its name,"
                f" so pass index={' or '.join(map(repr, names))}"
            )

    def _clamp(self, size: object) -> int:
        if size is None:
            return self._page_size
        if isinstance(size, bool) or not isinstance(size, int):
            raise InvalidArgument(f"the size of a page must be an int, not {size!r}")
        return min(max(size, 1), self._max_page_size)
