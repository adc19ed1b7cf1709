"""Page tokens: the position at which the next page of a list starts.

    version u8 | flags u8 | group u32 | selection 8 bytes | read point | position | checksum 8 bytes

    flags       1 reverse, 2 snapshot
    read point  only in a snapshot: the revision u64 and the log time u64 of all its pages
    position    the last returned key; in a list by index: value length u16 | value | key

The token is encoded in URL-safe base64 without padding. Integers are big-endian. `selection` is a
digest of the selected range, and the checksum covers everything before it. Both use BLAKE2b. In
every version, the first byte is the version and the last eight bytes are the checksum, so that a
token of another version is not reported as damaged.

A token is valid on every node, because it does not refer to any state of a node. The checksum
detects mistakes. It is not a secret: a token gives no access that the request itself would not
give.
"""

import binascii
import struct
from base64 import urlsafe_b64decode, urlsafe_b64encode
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final

from kvorum import limits
from kvorum.errors import InvalidCursor
from kvorum_node.raft.types import GroupId

VERSION: Final = 2

_REVERSE: Final = 1
_SNAPSHOT: Final = 2

_HEAD: Final = struct.Struct(">BBI8s")
_READ_POINT: Final = struct.Struct(">QQ")
_VALUE_LENGTH: Final = struct.Struct(">H")
_LENGTH: Final = struct.Struct(">Q")
_DIGEST_BYTES: Final = 8
_SMALLEST: Final = _HEAD.size + _DIGEST_BYTES
_LONGEST: Final = (
    _SMALLEST
    + _READ_POINT.size
    + _VALUE_LENGTH.size
    + limits.MAX_INDEX_VALUE_BYTES
    + limits.MAX_KEY_BYTES
)
_LONGEST_TEXT: Final = _LONGEST * 4 // 3 + 1

_CURSOR: Final = "the cursor (page_token)"
"""The client library and the protocol use different names, so messages contain both."""
_REMEDY: Final = "pass the one of the previous page unchanged, or start again without it"


@dataclass(slots=True)  # Not frozen, which would make every list slower.
class Selection:
    """The selected range and the mode of a list. A token is only valid for the same selection.

    The range is from `start` to `end` (excluded; None means no end), of keys or of index values. A
    prefix and the equivalent range are the same selection.
    """

    group: GroupId
    start: bytes
    end: bytes | None
    index: str = ""
    """The name of the index. Empty in a list by key."""
    reverse: bool = False
    snapshot: bool = False

    def digest(self) -> bytes:
        hasher = blake2b(digest_size=_DIGEST_BYTES, person=b"kvorum.selection")
        for part in (self.index.encode(), self.start, self.end or b""):
            hasher.update(_LENGTH.pack(len(part)))
            hasher.update(part)
        return hasher.digest()

    def contains(self, position: Position) -> bool:
        sort_key = position.value if self.index else position.key
        return self.start <= sort_key and (self.end is None or sort_key < self.end)


@dataclass(slots=True)  # Not frozen: see Selection.
class Position:
    """The position of a record in a list."""

    key: bytes
    value: bytes = b""
    """The index value of the record. Empty in a list by key."""


@dataclass(frozen=True, slots=True)
class ReadPoint:
    """The revision and the log time that all pages of a snapshot use."""

    revision: int
    log_time_ms: int
    """Determines which records have expired. 0: all records at the revision are visible."""


@dataclass(frozen=True, slots=True)
class Cursor:
    """The contents of a token."""

    last: Position
    """The position of the last record of the previous page."""
    read_point: ReadPoint | None = None
    """Only set in a snapshot."""


def encode(cursor: Cursor, selection: Selection) -> str:
    """Create the token for the page after this position."""
    flags = _REVERSE * selection.reverse | _SNAPSHOT * selection.snapshot
    content = _HEAD.pack(VERSION, flags, selection.group, selection.digest())
    if cursor.read_point is not None:
        content += _READ_POINT.pack(cursor.read_point.revision, cursor.read_point.log_time_ms)
    if selection.index:
        content += _VALUE_LENGTH.pack(len(cursor.last.value)) + cursor.last.value
    content += cursor.last.key
    return urlsafe_b64encode(content + _checksum(content)).rstrip(b"=").decode("ascii")


def decode(token: str, selection: Selection) -> Cursor:
    """Parse a token. Raises InvalidCursor unless it was created for this selection."""
    raw = _from_base64(token)
    content = raw[:-_DIGEST_BYTES]
    if not content:
        raise _cut_short()
    if raw[-_DIGEST_BYTES:] != _checksum(content):
        raise InvalidCursor(f"{_CURSOR} was altered or cut short: {_REMEDY}")
    if content[0] != VERSION:
        raise InvalidCursor(
            f"{_CURSOR} has version {content[0]}, and this node reads {VERSION}: another "
            "version of kvorum made it; start again without it"
        )
    try:
        _, flags, group, digest = _HEAD.unpack_from(content)
        if group != selection.group:
            raise _wrong_list("namespace")
        if digest != selection.digest():
            raise _wrong_list("prefix, range or index")
        cursor = _decode_rest(content[_HEAD.size :], flags, selection)
    except struct.error:
        raise _cut_short() from None
    if not selection.contains(cursor.last):
        raise _wrong_list("prefix, range or index")
    return cursor


def _decode_rest(rest: bytes, flags: int, selection: Selection) -> Cursor:
    """Parse the read point and the position. Raises struct.error if the data is too short."""
    if flags & _REVERSE != _REVERSE * selection.reverse:
        raise _wrong_list("direction")
    if flags & _SNAPSHOT != _SNAPSHOT * selection.snapshot:
        raise _wrong_list("mode: either all pages of a list request a snapshot, or none")
    read_point: ReadPoint | None = None
    if selection.snapshot:
        read_point = ReadPoint(*_READ_POINT.unpack_from(rest))
        # The fields of the response are int64.
        if max(read_point.revision, read_point.log_time_ms) > limits.MAX_INTEGER:
            raise InvalidCursor(f"{_CURSOR} was altered: {_REMEDY}")
        rest = rest[_READ_POINT.size :]
    value = b""
    if selection.index:
        (length,) = _VALUE_LENGTH.unpack_from(rest)
        value = rest[_VALUE_LENGTH.size : _VALUE_LENGTH.size + length]
        rest = rest[_VALUE_LENGTH.size + length :]
    return Cursor(Position(rest, value), read_point)


def _wrong_list(what: str) -> InvalidCursor:
    return InvalidCursor(f"{_CURSOR} belongs to a list of another {what}: {_REMEDY}")


def _cut_short() -> InvalidCursor:
    return InvalidCursor(f"{_CURSOR} is cut short: {_REMEDY}")


def _from_base64(token: str) -> bytes:
    if len(token) > _LONGEST_TEXT:
        raise InvalidCursor(f"{_CURSOR} is longer than any valid one: {_REMEDY}")
    try:
        raw = urlsafe_b64decode(token + "=" * (-len(token) % 4))
    except (binascii.Error, ValueError) as error:
        raise InvalidCursor(f"{_CURSOR} is not valid: {_REMEDY}") from error
    # The decoder ignores characters outside the alphabet, and unused bits of the last character.
    if urlsafe_b64encode(raw).rstrip(b"=") != token.encode():
        raise InvalidCursor(f"{_CURSOR} was altered: {_REMEDY}")
    return raw


def _checksum(content: bytes) -> bytes:
    return blake2b(content, digest_size=_DIGEST_BYTES, person=b"kvorum.pagetoken").digest()
