"""Pages with the sizes of keys, from which a client finds out what uses the space.

A page ends where a list would pause, and the node keeps nothing between two pages. A page reads
one table. If it merged several, each page would pass the tombstones of an emptied table again.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from kvorum.errors import InvalidCursor
from kvorum.limits import KIB, MIB
from kvorum_node.machine import records
from kvorum_node.machine.tables import Tables
from kvorum_node.machine.usage import size_of
from kvorum_node.storage import layout
from kvorumpb.v1.kv_pb2 import KeySize, ListRequest, ListResponse

_PAGE_ROWS: Final = 250
_PAGE_READ_BYTES: Final = MIB
_PAGE_KEY_BYTES: Final = 32 * KIB
"""Limits the memory of the client, which holds a page of each table of each partition."""


def list_sizes(
    tables: Tables, request: ListRequest, page: ListResponse, must_pause: Callable[[], bool]
) -> None:
    """Fill the page for a request with `sizes`. Raises InvalidCursor or StorageError."""
    start, end = request.prefix, layout.prefix_end(request.prefix)
    table = tables.limits if request.sizes == KeySize.RATE_LIMITS else tables.data
    if request.sizes == KeySize.HISTORY:
        table, start, end = tables.keys, layout.escape(start), end and layout.escape(end)
    read_bytes = key_bytes = 0
    for row, data in table.scan(_first_row(request.page_token, start, end), end):
        key = layout.split_version_key(row)[0] if table is tables.keys else row
        size = size_of(
            key, data, records.parse(key, b"" if table is tables.limits else data), tables
        )
        page.sizes.add(key=key, size_bytes=size, is_creation=not data)
        read_bytes, key_bytes = read_bytes + size, key_bytes + len(key)
        if (
            len(page.sizes) == _PAGE_ROWS
            or read_bytes > _PAGE_READ_BYTES
            or key_bytes > _PAGE_KEY_BYTES
            or must_pause()
        ):
            page.next_page_token = (row + b"\0").hex()
            return


def _first_row(page_token: str, start: bytes, end: bytes | None) -> bytes:
    """A token must stay within the prefix, because the permissions were checked only for it."""
    with suppress(ValueError):
        row = bytes.fromhex(page_token) or start
        if start <= row and (end is None or row < end):
            return row
    raise InvalidCursor("the page token was altered, or is from another list")
