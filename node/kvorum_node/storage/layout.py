"""The meaning of every key on disk. Only this module builds and parses keys.

A key is `tag | group | rest`, or in the families of the state `tag | group | space | rest`. The tag
(one byte) distinguishes the families of one engine. The group (u32) is the Raft group in the log.
In a state it is always 1, because each group has its own database. The files of a state therefore
fit any group. Numbers are big-endian, so that keys are sorted by number.

    engine  family   tag  key after the group            value
    ------  -------  ---  -----------------------------  -------------------------------
    log     LOG      L    'c'                            configuration at the log's start:
                                                         index u64, GroupConfiguration
                          'd'                            number of the state database: u64
                          'e' | index u64                entry: term u64, kind u8, data
                          'h'                            hard state: term, vote, commit
                          'm'                            member ID of this node, except in group 1
                          's'                            start: index u64, term u64
    state   CLIENT   C    space | client id u64 | index  results of the client's writes in the
                                                         entry at the index: machine/clients.py
            DATA     D    space | user key               kvorumpb.v1.Record without its key
            HISTORY  H    space | revision | ordinal u32 event: kind u8, log time, user key
            INDEX    I    space | 'n' | index | value    empty: the key is the index entry
                              | user key
                          space | 'u' | index | value    unique index entry: user key
            KEYS     K    space | user key | revision    record of the key before the revision, as
                                                         in DATA; empty if there was none
            META     M    space | 'access'               kvorumpb.v1.AccessRules
                          space | 'applied'              index of the last applied entry
                          space | 'catalogue'            kvorumpb.v1.Catalogue
                          space | 'feature_level'        feature level, from 3 on
                          space | 'kept_revision'        its events outlive its compaction
                          space | 'log_time_ms'          log time
                          space | 'oldest_revision'      oldest readable revision
                          space | 'revision'             newest revision
                          space | 'trimmed_revision'     history up to this revision is deleted
                          'clock'                        the node's clocks at one moment: log time
                                                         i64, wall clock i64, and if known, steady
                                                         clock i64 and boot
                          'space'                        the space with the current state: u8
                          'staged'                       last applied index of a complete snapshot
                                                         in the other space
                          'usage'                        only in a namespace that evicts: applied
                                                         index, bytes of the records and of the
                                                         history u64; 1 u8 if all records are
                                                         counted, else 0 and the next user key
                          'verified'                     CRC32, log time: see group/verifier.py
            LIMIT    R    space | user key               rate limit: expire time, state
            LEASE    T    space | 'k' | id | user key    empty: the key is attached to the lease
                          space | 'l' | id               lease: TTL, expire time, weight of its keys
                          space | 'n'                    number of leases, from the first one on
                          space | 'x' | expire time | id empty: a lease that expires
            VALUE    V    space | user key | revision    large value that the revision has written
            EXPIRY   X    space | expire time | 'D' | key  empty: a record that expires
                          space | expire time | 'R' | key  empty: a rate limit that expires

The ID of a lease is an i64. Revisions, times and indexes are u64.

If another part follows a user key or the name or value of an
index, the string is escaped: each zero byte is followed by 0xff, and the end is 0x00 0x01. No
escaped string is therefore a prefix of another one, and the sort order is preserved.

A space (u8, 0 or 1) has room for the whole state of a group. One of the two spaces has the current
state. A snapshot is received in the other one, and 'space' is changed to install it. A missing
'space' is 0. All families except LOG belong to the state. Their rows are in a space, and are part
of every snapshot. The exceptions are 'clock', 'space', 'staged', 'usage' and 'verified': they
belong to the node.

The start of a log is the position `index@term` of the entry before its first one. It is 0@0, and
may be missing, until the first log compaction. A missing hard state is that of a new node, and the
vote 0 means no vote. The configuration at the start has the index of the entry with that
configuration, which is not after the start. A missing configuration has no members. A missing
number of the state database (state_database.py) is 0.

Every value in LOG begins with a CRC32 (u32) of its key and the rest of the value. A record that was
altered, or is stored under the wrong key, is refused with StorageError.
"""

import math
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import Enum, IntEnum
from typing import Final, NamedTuple
from zlib import crc32

from google.protobuf.message import DecodeError

from kvorum.errors import StorageError
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.types import (
    Entry,
    EntryKind,
    GroupId,
    HardState,
    Index,
    NodeId,
    Position,
    Term,
)
from kvorum_node.storage.engine import REPLACE_NODE, Family, damage_error

STATE_FAMILIES: Final = tuple(sorted(family for family in Family if family is not Family.LOG))
"""The families of the state, in the order of their tags."""

STATE_GROUP: Final = GroupId(1)
"""The group in the keys of every state."""

MIN_APART_BYTES: Final = 4 * 1024
"""Values of at least this size are stored in VALUE instead of DATA. A record that is replaced or
deleted moves from DATA to KEYS, and its value should not be copied each time: one entry can delete
any number of large values."""

META_ACCESS: Final = b"access"
META_APPLIED: Final = b"applied"
META_CATALOGUE: Final = b"catalogue"
META_FEATURE_LEVEL: Final = b"feature_level"
META_KEPT_REVISION: Final = b"kept_revision"
META_LOG_TIME_MS: Final = b"log_time_ms"
META_OLDEST_REVISION: Final = b"oldest_revision"
META_REVISION: Final = b"revision"
META_TRIMMED_REVISION: Final = b"trimmed_revision"

_GROUP: Final = struct.Struct(">I")
_STATE_PREFIX: Final = struct.Struct(">IB")
_NUMBER: Final = struct.Struct(">Q")
_EVENT_KEY: Final = struct.Struct(">QI")
_EVENT: Final = struct.Struct(">BQ")
_CLIENT_KEY: Final = struct.Struct(">QQ")
_LEASE_ID: Final = struct.Struct(">q")
_LEASE: Final = struct.Struct(">QQQ")
_LEASE_EXPIRY: Final = struct.Struct(">cQq")
_END: Final = b"\0\1"
_CLOCK: Final = struct.Struct(">qq")
_STEADY_CLOCK: Final = struct.Struct(">q")
_USAGE: Final = struct.Struct(">QQQ?")
_ENTRY_KEY: Final = struct.Struct(">IcQ")
_ENTRY: Final = struct.Struct(">QB")
_HARD_STATE: Final = struct.Struct(">QQQ")
_START: Final = struct.Struct(">QQ")
_SEAL: Final = struct.Struct(">I")


def prefix_end(prefix: bytes) -> bytes | None:
    """The smallest key above all keys with the prefix; None if there is none.

    It is the end of the prefix's range: `[prefix, prefix_end(prefix))`.
    """
    trimmed = prefix.rstrip(b"\xff")
    return trimmed[:-1] + bytes([trimmed[-1] + 1]) if trimmed else None


# The state


@dataclass(frozen=True, slots=True)
class Space:
    """One of the two key ranges that can contain the state of a group."""

    group: GroupId
    number: int

    @property
    def prefix(self) -> bytes:
        """The prefix of all keys in the space, in every family of the state."""
        return _STATE_PREFIX.pack(self.group, self.number)

    @property
    def range(self) -> tuple[bytes, bytes]:
        """The range of all keys in the space, in every family of the state."""
        return self.prefix, _STATE_PREFIX.pack(self.group, self.number + 1)

    @property
    def other(self) -> Space:
        return Space(self.group, 1 - self.number)


def without_prefix(key: bytes) -> bytes:
    """A key of the state without group and space. In DATA, this is the user's key."""
    return key[_STATE_PREFIX.size :]


# The following keys are relative to a space: machine/tables.py adds the prefix.


class EventKind(IntEnum):
    """The effect of an event on its key."""

    PUT = 1
    DELETE = 2
    EXPIRE = 3
    PUT_AFTER_EXPIRE = 4
    """A put that replaces an expired record. The expiry has its own event before this one."""


class ExpiryKind(bytes, Enum):
    """What expires."""

    RECORD = b"D"
    LIMIT = b"R"


def escape(part: bytes) -> bytes:
    """Escape a part of a key that is followed by another part."""
    return part.replace(b"\0", b"\0\xff") + _END


def history_key(revision: int, ordinal: int = 0) -> bytes:
    """With ordinal 0, this is also the start of the revision's events."""
    return _EVENT_KEY.pack(revision, ordinal)


def history_revision(history_key: bytes) -> int:
    return int(_EVENT_KEY.unpack(history_key)[0])


def split_history_key(history_key: bytes) -> tuple[int, int]:
    """Revision and ordinal."""
    revision, ordinal = _EVENT_KEY.unpack(history_key)
    return int(revision), int(ordinal)


def encode_event(kind: EventKind, log_time_ms: int, key: bytes) -> bytes:
    return _EVENT.pack(kind, log_time_ms) + key


def decode_event(value: bytes) -> tuple[EventKind, int, bytes]:
    """Kind, log time and user key."""
    try:
        kind, log_time_ms = _EVENT.unpack_from(value)
        return EventKind(kind), log_time_ms, value[_EVENT.size :]
    except (struct.error, ValueError) as error:
        raise _damaged("an event of the history") from error


def version_key(key: bytes, revision: int) -> bytes:
    """A key in KEYS and VALUE."""
    return escape(key) + _NUMBER.pack(revision)


def split_version_key(stored: bytes) -> tuple[bytes, int]:
    """The user key and the revision of a key in KEYS."""
    key = stored[: -_NUMBER.size - len(_END)].replace(b"\0\xff", b"\0")
    return key, int(_NUMBER.unpack(stored[-_NUMBER.size :])[0])


def index_prefix(index: str) -> bytes:
    """The prefix of all entries of the index. An escaped value and the user key follow."""
    return b"n" + escape(index.encode())


def index_key(index: str, value: bytes, key: bytes) -> bytes:
    return index_prefix(index) + escape(value) + key


def index_range(index: str, start: bytes, end: bytes | None) -> tuple[bytes, bytes | None]:
    """The range of the entries with values from start (included) to end (excluded)."""
    prefix = index_prefix(index)
    return (
        prefix + escape(start),
        prefix_end(prefix) if end is None else prefix + escape(end),
    )


def split_index_keys(
    rows: Iterable[tuple[bytes, bytes]], index: str
) -> Iterator[tuple[bytes, bytes]]:
    """The value and the user key of each entry of an index."""
    start = len(index_prefix(index))
    for stored, _ in rows:
        value, _, key = stored[start:].partition(_END)  # a zero byte of a value is followed by 0xff
        yield value.replace(b"\0\xff", b"\0"), key


def unique_key(index: str, value: bytes) -> bytes:
    return b"u" + escape(index.encode()) + value


def expiry_key(expire_time_ms: int, kind: ExpiryKind, key: bytes) -> bytes:
    return _NUMBER.pack(expire_time_ms) + kind + key


def expiry_bound(expire_time_ms: int) -> bytes:
    """The start of the rows that expire at this time or later."""
    return _NUMBER.pack(max(expire_time_ms, 0))


def split_expiry_key(stored: bytes) -> tuple[int, ExpiryKind, bytes]:
    """Expire time, what expires, and user key."""
    try:
        (expire_time_ms,) = _NUMBER.unpack_from(stored)
        kind = ExpiryKind(stored[_NUMBER.size : _NUMBER.size + 1])
    except (struct.error, ValueError) as error:
        raise _damaged("a time of expiry") from error
    return expire_time_ms, kind, stored[_NUMBER.size + 1 :]


def encode_limit(expire_time_ms: int, state: bytes) -> bytes:
    return _NUMBER.pack(expire_time_ms) + state


def decode_limit(value: bytes) -> tuple[int, bytes]:
    """Expire time and state of a rate limit."""
    try:
        return int(_NUMBER.unpack_from(value)[0]), value[_NUMBER.size :]
    except struct.error as error:
        raise _damaged("a rate limit") from error


class StoredLease(NamedTuple):
    ttl_ms: int
    expire_time_ms: int
    weight: int
    """What its keys count towards limits.MAX_LEASE_KEYS."""

    def encode(self) -> bytes:
        return _LEASE.pack(*self)


LEASE_COUNT: Final = b"n"
LEASES_END: Final = b"m"
LEASE_EXPIRIES_END: Final = b"y"


def lease_key(lease: int) -> bytes:
    return b"l" + _LEASE_ID.pack(lease)


def lease_id(lease_key: bytes) -> int:
    return int(_LEASE_ID.unpack_from(lease_key, 1)[0])


def decode_lease(value: bytes) -> StoredLease:
    try:
        return StoredLease(*_LEASE.unpack(value))
    except struct.error as error:
        raise _damaged("a lease") from error


def attached_prefix(lease: int) -> bytes:
    """The prefix of the rows with the keys of a lease. The user key follows."""
    return b"k" + _LEASE_ID.pack(lease)


def lease_expiry_key(expire_time_ms: int, lease: int = 0) -> bytes:
    """With the ID 0, this is also the start of the rows that expire at this time or later."""
    return _LEASE_EXPIRY.pack(b"x", expire_time_ms, lease)


def split_lease_expiry_key(stored: bytes) -> tuple[int, int]:
    """Expire time and ID."""
    _, expire_time_ms, lease = _LEASE_EXPIRY.unpack(stored)
    return expire_time_ms, lease


def client_key(client_id: int, index: Index) -> bytes:
    """With index 0, this is also the start of the client's rows."""
    return _CLIENT_KEY.pack(client_id, index)


def split_client_key(stored: bytes) -> tuple[int, Index]:
    client_id, index = _CLIENT_KEY.unpack(stored)
    return client_id, Index(index)


def _damaged(what: str) -> StorageError:
    return damage_error(f"{what} is damaged: the disk has altered it; {REPLACE_NODE}")


# META


@dataclass(frozen=True, slots=True)
class ClockReading:
    """The clocks of a node at one moment, which it stores for its next start."""

    log_time_ms: int
    wall_ms: int
    """The wall clock of the node."""
    steady_ns: int = 0
    """The steady clock of the machine, which starts again with each boot."""
    boot: str = ""
    """Identifies the boot; empty if it is unknown."""

    def differs_ms(self, other: ClockReading) -> float:
        """The difference between the log times that a restart would derive from each reading."""
        if self.boot != other.boot:
            return math.inf
        wall_ms = abs(self.log_time_ms - self.wall_ms - other.log_time_ms + other.wall_ms)
        steady_ms = (self.steady_ns - other.steady_ns) / 1_000_000
        log_time_ms = self.log_time_ms - other.log_time_ms
        return max(wall_ms, abs(log_time_ms - steady_ms) if self.boot else 0)


def meta_key(space: Space, name: bytes) -> bytes:
    """The key of a value of the state in META. `name` is one of the constants META_*."""
    return space.prefix + name


def space_key(group: GroupId) -> bytes:
    """The key in META that stores which space has the current state.

    This key and the next three belong to no space. They cannot collide with a key of a space, which
    has the byte 0 or 1 after the group, where these keys have a letter.
    """
    return _GROUP.pack(group) + b"space"


def staged_key(group: GroupId) -> bytes:
    """The key in META that stores the applied index of a completely received snapshot."""
    return _GROUP.pack(group) + b"staged"


def clock_key(group: GroupId) -> bytes:
    """The key in META that stores the last ClockReading."""
    return _GROUP.pack(group) + b"clock"


def verified_key(group: GroupId) -> bytes:
    """The key in META that stores the log time from which the next verification is awaited."""
    return _GROUP.pack(group) + b"verified"


def usage_key(group: GroupId) -> bytes:
    """The key in META that stores the StoredUsage."""
    return _GROUP.pack(group) + b"usage"


class StoredUsage(NamedTuple):
    """See machine/usage.py."""

    applied: Index
    record_bytes: int
    history_bytes: int
    uncounted: bytes | None


def encode_usage(usage: StoredUsage) -> bytes:
    return _USAGE.pack(*usage[:3], usage.uncounted is None) + (usage.uncounted or b"")


def decode_usage(value: bytes) -> StoredUsage:
    try:
        applied, record_bytes, history_bytes, is_complete = _USAGE.unpack_from(value)
    except struct.error as error:
        raise _damaged("the size of the records") from error
    uncounted = None if is_complete else value[_USAGE.size :]
    return StoredUsage(Index(applied), record_bytes, history_bytes, uncounted)


def encode_clock(reading: ClockReading) -> bytes:
    clock = _CLOCK.pack(reading.log_time_ms, reading.wall_ms)
    if not reading.boot:
        return clock
    return clock + _STEADY_CLOCK.pack(reading.steady_ns) + reading.boot.encode()


def decode_clock(value: bytes) -> ClockReading:
    try:
        log_time_ms, wall_ms = _CLOCK.unpack_from(value)
        if len(value) == _CLOCK.size:
            return ClockReading(log_time_ms, wall_ms)
        (steady_ns,) = _STEADY_CLOCK.unpack_from(value, _CLOCK.size)
        boot = value[_CLOCK.size + _STEADY_CLOCK.size :].decode()
        return ClockReading(log_time_ms, wall_ms, steady_ns, boot)
    except (struct.error, UnicodeDecodeError) as error:
        raise _damaged("the clock of the node") from error


def encode_space(space: Space) -> bytes:
    return bytes([space.number])


def decode_space(group: GroupId, value: bytes) -> Space:
    if value not in (b"\0", b"\1"):
        raise StorageError(
            f"the state of group {group} has the invalid space {value.hex()}: the disk has altered"
            f" it; {REPLACE_NODE}"
        )
    return Space(group, value[0])


# LOG


def configuration_key(group: GroupId) -> bytes:
    return _GROUP.pack(group) + b"c"


def database_key(group: GroupId) -> bytes:
    return _GROUP.pack(group) + b"d"


def entry_key(group: GroupId, index: Index) -> bytes:
    return _ENTRY_KEY.pack(group, b"e", index)


def entry_index(key: bytes) -> Index:
    """The index in the key of an entry."""
    return Index(_ENTRY_KEY.unpack(key)[2])


def entry_range(group: GroupId) -> tuple[bytes, bytes | None]:
    """The range of all entries of the group."""
    prefix = _GROUP.pack(group) + b"e"
    return prefix, prefix_end(prefix)


def hard_state_key(group: GroupId) -> bytes:
    return _GROUP.pack(group) + b"h"


def member_key(group: GroupId) -> bytes:
    return _GROUP.pack(group) + b"m"


def log_range(group: GroupId) -> tuple[bytes, bytes]:
    """The start and the end of all keys of a group in LOG."""
    return _GROUP.pack(group), _GROUP.pack(group + 1)


def group_of(key: bytes) -> GroupId:
    return GroupId(_GROUP.unpack_from(key)[0])


def start_key(group: GroupId) -> bytes:
    return _GROUP.pack(group) + b"s"


def seal(key: bytes, *content: bytes) -> bytes:
    """The value to store for this content: a CRC32 of the key and the content, then the content."""
    checksum = crc32(key)
    for part in content:
        checksum = crc32(part, checksum)
    return b"".join((_SEAL.pack(checksum), *content))


def unseal(key: bytes, value: bytes) -> bytes:
    """The content of a value from `seal`. Raises StorageError if the checksum does not match."""
    return bytes(_unsealed(key, value))


def _unsealed(key: bytes, value: bytes) -> memoryview:
    """Like unseal, but without a copy, because an entry may be large."""
    content = memoryview(value)[_SEAL.size :]
    if len(value) < _SEAL.size or _SEAL.unpack_from(value)[0] != crc32(content, crc32(key)):
        raise StorageError(
            f"the record under {key.hex()} is damaged: its checksum does not match."
            f" The disk has altered it; {REPLACE_NODE}"
        )
    return content


def encode_entry(key: bytes, entry: Entry) -> bytes:
    return seal(key, _ENTRY.pack(entry.term, entry.kind), entry.data)


def decode_entry(key: bytes, value: bytes) -> Entry:
    content = _unsealed(key, value)
    term, kind = _ENTRY.unpack_from(content)
    try:
        known_kind = EntryKind(kind)
    except ValueError:
        raise StorageError(
            f"entry {entry_index(key)}@{term} is of kind {kind}, which this version does not know."
            " A newer version wrote it; run that one"
        ) from None
    return Entry(entry_index(key), Term(term), known_kind, bytes(content[_ENTRY.size :]))


def encode_hard_state(key: bytes, state: HardState) -> bytes:
    return seal(key, _HARD_STATE.pack(state.term, state.vote or 0, state.commit))


def decode_hard_state(key: bytes, value: bytes) -> HardState:
    term, vote, commit = _HARD_STATE.unpack(unseal(key, value))
    return HardState(Term(term), NodeId(vote) if vote else None, Index(commit))


def encode_configuration(key: bytes, index: Index, configuration: Configuration) -> bytes:
    return seal(key, _NUMBER.pack(index) + configuration.encode())


def decode_configuration(key: bytes, value: bytes) -> tuple[Index, Configuration]:
    content = unseal(key, value)
    try:
        (index,) = _NUMBER.unpack_from(content)
        return Index(index), Configuration.decode(content[_NUMBER.size :])
    except (struct.error, DecodeError) as error:
        raise StorageError(
            "the stored configuration of the group cannot be read: another version wrote it, or the"
            f" disk has altered it; {REPLACE_NODE}"
        ) from error


def encode_number(key: bytes, number: int) -> bytes:
    return seal(key, _NUMBER.pack(number))


def decode_number(key: bytes, value: bytes) -> int:
    return int(_NUMBER.unpack(unseal(key, value))[0])


def encode_start(key: bytes, start: Position) -> bytes:
    return seal(key, _START.pack(start.index, start.term))


def decode_start(key: bytes, value: bytes) -> Position:
    index, term = _START.unpack(unseal(key, value))
    return Position(Index(index), Term(term))
