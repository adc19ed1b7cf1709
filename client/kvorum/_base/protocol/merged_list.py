"""One page of a list over all partitions of a namespace. This module does no I/O.

    merged = MergedList(request, partitions)
    while requests := merged.requests():
        for partition, part in requests.items():        # in any order, or concurrently
            merged.add(partition, read(partition, part))
    response = merged.response()

Each partition is first asked for a little more than its share of the page. A partition is asked
again if it can have more records before the end of the page. Records beyond the page are discarded,
so nothing is kept between two pages. The page begins again if the companion of a list by index has
changed between two reads of its partition.

The page token has the position of the last record, and nothing about single partitions:

    version u8 | records in the page u16 | value length u16 | index value | key | checksum 8 bytes

The checksum also covers the selection and the direction of the list.
"""

import struct
from base64 import urlsafe_b64decode, urlsafe_b64encode
from hashlib import blake2b
from math import isqrt
from typing import Final, NamedTuple

from kvorum import limits
from kvorum._base.protocol.namespaces import partition_of
from kvorum._base.protocol.partitions import shown
from kvorum.errors import CrossPartition, InvalidCursor
from kvorumpb.v1.command_pb2 import Record
from kvorumpb.v1.kv_pb2 import ListRequest, ListResponse

NO_REVISION: Final = -1
"""The revision of a merged page. Every call that takes a revision refuses it."""

_VERSION: Final = 128
"""The format version of a merged page token. Those of a single group count from 1."""
_HEAD: Final = struct.Struct(">BHH")
_CHECKSUM_BYTES: Final = 8

_RECORD_FRAME_BYTES: Final = 16
_PAGE_FRAME_BYTES: Final = 32 * limits.KIB
"""Room for the tags and lengths of a record, and for the token of a page."""


class _Position(NamedTuple):
    value: bytes
    """The index value. Empty in a list by key."""
    key: bytes


class _Row(NamedTuple):
    position: _Position
    partition: int
    size_bytes: int
    record: Record


class MergedList:
    """Collects the responses of the partitions until the page is complete."""

    def __init__(self, request: ListRequest, partitions: int) -> None:
        """Begin a page at the cursor of the request. Raise `InvalidCursor` if it is not valid."""
        self._request = request
        self._partitions = partitions
        self._limit = max(1, request.page_size or limits.DEFAULT_PAGE_RECORDS)
        start, expected = None, self._limit
        if request.page_token:
            start, previous_records = _decode(request)
            # If the size in bytes has ended the previous page, it will probably end this one.
            expected = min(expected, 2 * previous_records)
        share = -(-expected // partitions)
        self._share = min(self._limit, share + 3 * isqrt(share))
        self._begin(start)

    def _begin(self, start: _Position | None) -> None:
        self._start = start
        self._has_other_companion = False
        self._unfinished: dict[int, _Position | None]
        self._unfinished = dict.fromkeys(range(self._partitions), start)
        """For each partition that may have more records: the position up to which it was read."""
        self._asked = False
        self._rows: list[_Row] = []
        """The first records in the order of the list, as many as fit into the page."""
        self._overflow: _Row | None = None
        """The first record that did not fit."""
        self._response = ListResponse(revision=NO_REVISION)

    def requests(self) -> dict[int, ListRequest]:
        """Return the next request for each partition that has to be asked.

        Pass all responses to `add` before the next call. Empty: the page is complete.
        """
        if self._has_other_companion:
            self._begin(self._start)
        companion = self._request.index.companion_key
        is_first, self._asked = not self._asked, True
        requests: dict[int, ListRequest] = {}
        for partition, position in self._unfinished.items():
            size = self._share if is_first else self._room_after(position)
            if size == 0:
                continue
            requests[partition] = part = ListRequest()
            part.CopyFrom(self._request)
            part.namespace = part.page_token = ""
            if 0 <= part.page_size <= limits.MAX_PAGE_RECORDS:  # Else the partition refuses it.
                part.page_size = size
            part.count = self._request.count and is_first
            if companion and partition != partition_of(companion, self._partitions):
                part.index.companion_key = b""
            if position is not None:
                part.after.index_value, part.after.key = position
        return requests

    def add(self, partition: int, response: ListResponse) -> None:
        """Merge the response of a partition into the page."""
        merged = self._response
        merged.log_time_ms = max(merged.log_time_ms, response.log_time_ms)
        merged.now_ms = max(merged.now_ms, response.now_ms)
        if response.HasField("count"):
            merged.count += response.count
        if response.HasField("companion"):
            if merged.HasField("companion"):
                self._has_other_companion = merged.companion != response.companion
            merged.companion.CopyFrom(response.companion)
        values = response.index_values or [b""] * len(response.records)
        rows = [
            _Row(_Position(value, record.key), partition, record.ByteSize() + len(value), record)
            for value, record in zip(values, response.records, strict=True)
        ]
        if response.next_page_token:
            self._unfinished[partition] = rows[-1].position
        else:
            del self._unfinished[partition]
        if (overflow := self._overflow) is not None:
            rows = [row for row in rows if self._precedes(row.position, overflow.position)]
        self._rows += rows
        self._rows.sort(reverse=self._request.reverse)
        self._trim()

    def response(self) -> ListResponse:
        """Return the page. Raises CrossPartition if a key is not in the partition of its hash."""
        response, rows = self._response, self._rows
        for row in rows:
            self._check_partition(row)
        if self._overflow is not None and self._overflow.position == rows[-1].position:
            self._check_partition(self._overflow)  # The next page would skip it.
        response.records.extend(row.record for row in rows)
        if self._request.HasField("index"):
            response.index_values.extend(row.position.value for row in rows)
        if self._overflow is not None or self._unfinished:
            response.next_page_token = _encode(self._request, rows[-1].position, len(rows))
        return response

    def _precedes(self, first: _Position, second: _Position) -> bool:
        return first > second if self._request.reverse else first < second

    def _room_after(self, position: _Position | None) -> int:
        """Return how many records after the position can still be in the page."""
        if position is None:
            return self._limit
        if self._overflow is not None and not self._precedes(position, self._overflow.position):
            return 0
        return self._limit - sum(not self._precedes(position, row.position) for row in self._rows)

    def _trim(self) -> None:
        size_bytes = _PAGE_FRAME_BYTES + self._response.companion.ByteSize()
        for count, row in enumerate(self._rows):
            size_bytes += row.size_bytes + _RECORD_FRAME_BYTES
            if count and (count == self._limit or size_bytes > limits.MAX_PAGE_BYTES):
                self._overflow = row
                del self._rows[count:]
                return

    def _check_partition(self, row: _Row) -> None:
        key = row.position.key
        if partition_of(key, self._partitions) != row.partition:
            raise CrossPartition(
                f"the key {shown(key)} was written directly to the partition {row.partition}, and"
                " its hash belongs to another one, so calls on the whole namespace do not find it:"
                " list a prefix without such keys, or each partition by itself, with"
                f" kv.partitions() or the namespace 'NAME/{row.partition}'"
            )


def _encode(request: ListRequest, last: _Position, records: int) -> str:
    content = _HEAD.pack(_VERSION, records, len(last.value)) + last.value + last.key
    return urlsafe_b64encode(content + _checksum(request, content)).rstrip(b"=").decode("ascii")


def _decode(request: ListRequest) -> tuple[_Position, int]:
    """Return the last position and the size of the previous page. Raise `InvalidCursor`."""
    token = request.page_token
    try:
        content = urlsafe_b64decode(token + "=" * (-len(token) % 4))[:-_CHECKSUM_BYTES]
        _, records, length = _HEAD.unpack_from(content)
    except ValueError, struct.error:
        pass
    else:
        rest = content[_HEAD.size :]
        last = _Position(rest[:length], rest[length:])
        if records and _encode(request, last, records) == token:
            return last, records
    raise InvalidCursor(
        "the cursor (page_token) was altered, or belongs to another list: pass the one of the"
        " previous page unchanged, or start again without it"
    )


def _checksum(request: ListRequest, content: bytes) -> bytes:
    index = request.index
    parts = (
        (request.reverse, request.prefix, request.range.start, request.range.end),
        (index.index.encode(), index.value, index.prefix, index.range.start, index.range.end),
        content,
    )
    return blake2b(repr(parts).encode(), digest_size=_CHECKSUM_BYTES).digest()
