"""Answers a RangeRequest from the pages of a list.

A store lists in the order of the keys, up or down. For other orders and for the bounds of
revisions, the gateway reads the whole range, as etcd does.
"""

from collections.abc import Iterable
from operator import attrgetter
from typing import Any, Final

from kvorum import limits
from kvorum._programs.etcd.errors import Known
from kvorum._programs.etcd.memory import Reservation
from kvorum._programs.etcd.records import Span, key_value, span_of
from kvorum.codecs import encode_bound
from kvorum.entry import Entry, Page, UpTo
from kvorum.kv import KV
from kvorumpb.etcd import etcd_pb2 as pb

_Request = pb.RangeRequest

_SORT_FIELDS: Final = {
    _Request.KEY: "key",
    _Request.VERSION: "version",
    _Request.CREATE: "create_revision",
    _Request.MOD: "mod_revision",
    _Request.VALUE: "value",
}
_SORT_ORDERS: Final = (_Request.NONE, _Request.ASCEND, _Request.DESCEND)
_RECORD_OVERHEAD_BYTES: Final = 200
"""The memory for a record, besides its key and value."""


def check_range(request: pb.RangeRequest) -> None:
    if not request.key:
        raise Known.EMPTY_KEY.error()
    if request.sort_order not in _SORT_ORDERS or request.sort_target not in _SORT_FIELDS:
        raise Known.INVALID_SORT.error()


class Selection:
    """What to list for a request, and the records that were selected from the list so far."""

    def __init__(self, request: pb.RangeRequest) -> None:
        self._request = request
        self._limit = max(request.limit, 0)
        self._is_filtered = bool(
            request.min_mod_revision
            or request.max_mod_revision
            or request.min_create_revision
            or request.max_create_revision
        )
        self._by_key = request.sort_target == _Request.KEY
        self._records: list[pb.KeyValue] = []
        self._listed = 0
        self.size_bytes = 0
        """The memory for the selected records."""

        span = span_of(request.key, request.range_end)
        self.is_empty: Final = span is None
        self.span: Final = span or _probe(request.key)
        """The keys to list. For an empty range it is one key, because the list still has to check
        the revision and the permission."""
        self.revision: Final = request.revision if request.revision > 0 else None
        self.reverse: Final = self._by_key and request.sort_order == _Request.DESCEND
        self.keys_only: Final = request.count_only or (
            request.keys_only and request.sort_target != _Request.VALUE
        )
        self.wanted: Final = self._wanted()
        """How many records to list. None lists all. Otherwise the store has to count the range."""

    def _wanted(self) -> int | None:
        if self._request.count_only or self.is_empty:
            return 1
        if not self._limit or self._is_filtered:
            return None
        if self._by_key:
            return self._limit
        # If there is a target but no order, etcd sorts only the first keys of the range.
        return self._limit + 1 if self._request.sort_order == _Request.NONE else None

    def add(self, entries: Iterable[Entry[Any]]) -> None:
        """Take the next entries of the list, and keep only those that can be in the response."""
        records = list(map(key_value, entries))
        self._listed += len(records)
        if self._is_filtered:
            records = list(filter(self._is_within_bounds, records))
        self._records += records
        self.size_bytes += _size_bytes(records)
        if self._limit and len(self._records) > 2 * self._limit:
            self._sort()
            self.size_bytes -= _size_bytes(self._records[self._limit + 1 :])
            del self._records[self._limit + 1 :]

    @property
    def missing(self) -> int:
        """How many records to ask for next. 0 if the rest of the list is not needed."""
        if self.wanted is None:
            return limits.MAX_PAGE_RECORDS
        return min(max(self.wanted - self._listed, 0), limits.MAX_PAGE_RECORDS)

    def finish(self, response: pb.RangeResponse, count: int | None) -> None:
        """Fill in the response. `count` is that of the store, or None if all was listed."""
        if self.is_empty:
            return
        response.count = self._listed if count is None else count
        if self._request.count_only:
            return
        self._sort()
        if self._limit:
            matching = len(self._records) if self._is_filtered else response.count
            response.more = matching > self._limit
            del self._records[self._limit :]
        if self._request.keys_only:
            for record in self._records:
                record.value = b""
        response.kvs.extend(self._records)

    def _sort(self) -> None:
        """Sort the records by the requested field. Ties stay in ascending order of their keys."""
        if not self._by_key:
            self._records.sort(
                key=attrgetter(_SORT_FIELDS[self._request.sort_target]),
                reverse=self._request.sort_order == _Request.DESCEND,
            )

    def _is_within_bounds(self, record: pb.KeyValue) -> bool:
        request, written, created = self._request, record.mod_revision, record.create_revision
        if not request.min_mod_revision <= written <= (request.max_mod_revision or written):
            return False
        return request.min_create_revision <= created <= (request.max_create_revision or created)


async def read_range(
    kv: KV,
    request: pb.RangeRequest,
    response: pb.RangeResponse,
    memory: Reservation,
    *,
    default_revision: int = 0,
) -> int:
    """Fill in the response except for its header, and return the revision of the store.

    `memory` grows by the records. `default_revision` is read instead of the newest one, if the
    request has none.
    """
    selection, earlier_bytes = Selection(request), memory.size_bytes
    span: Span | None = selection.span
    revision = selection.revision or default_revision or None
    count, newest = None, None
    while span is not None and selection.missing:
        page = await kv.list(
            start=span.start,
            end=span.end,
            limit=UpTo(min(selection.missing, limits.DEFAULT_PAGE_RECORDS)),
            reverse=selection.reverse,
            keys_only=selection.keys_only,
            count=newest is None and selection.wanted is not None,
            revision=revision,
            type="bytes",
        )
        if newest is None:
            count, revision = page.count, page.revision
            newest = page.newest_revision or revision
        selection.add(page)
        memory.resize(earlier_bytes + selection.size_bytes)
        span = None if page.complete else _rest(span, page, reverse=selection.reverse)
        del page  # It is not counted, and would stay in memory while the next one is read.
    assert newest is not None  # noqa: S101 - at least one record is wanted
    selection.finish(response, count)
    return newest


def _rest(span: Span, page: Page[Any], *, reverse: bool) -> Span | None:
    last = encode_bound(page.entries[-1].key)
    if reverse:
        return Span(span.start, last) if span.start < last else None
    return span_of(last + b"\0", span.end or b"\0")


def _probe(key: bytes) -> Span:
    span = span_of(key[: limits.MAX_KEY_BYTES])
    assert span is not None  # noqa: S101 - the key is short enough
    return span


def _size_bytes(records: Iterable[pb.KeyValue]) -> int:
    return sum(record.ByteSize() + _RECORD_OVERHEAD_BYTES for record in records)
