"""The data of the model (store.py): cells, events, leases, limits and failures."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvorum import limits
from kvorumpb.v1.command_pb2 import (
    IndexEntry,
    KeyRange,
    OperationError,
    Record,
)

MIN, MAX = -(2**63), 2**63 - 1

PUT: Final = "put"
DELETE: Final = "delete"
EXPIRE: Final = "expire"

type Entries = tuple[tuple[str, bytes, bool], ...]


@dataclass(frozen=True, slots=True)
class Cell:
    """The contents of a key."""

    value: bytes
    revision: int
    created_revision: int
    version: int
    expire_time_ms: int
    update_time_ms: int
    metadata: bytes
    entries: Entries
    lease: int = 0

    def record(self, key: bytes, *, keys_only: bool = False) -> Record:
        return Record(
            key=key,
            value=b"" if keys_only else self.value,
            revision=self.revision,
            created_revision=self.created_revision,
            version=self.version,
            expire_time_ms=self.expire_time_ms,
            update_time_ms=self.update_time_ms,
            metadata=b"" if keys_only else self.metadata,
            lease=self.lease,
            index_entries=[
                IndexEntry(index=index, value=value, unique=unique)
                for index, value, unique in self.entries
            ],
        )


type Cells = dict[bytes, Cell]


@dataclass(frozen=True, slots=True)
class Happened:
    """The change of one key at a revision."""

    kind: str
    key: bytes
    cell: Cell | None
    previous: Cell | None


class Lease(NamedTuple):
    ttl_ms: int
    expire_time_ms: int


class Failed(Exception):
    def __init__(
        self, reason: OperationError.Reason.ValueType, value: int = 0, *, has_ttl: bool = False
    ) -> None:
        super().__init__(reason)
        self.error = OperationError(reason=reason, value=value, has_ttl=has_ttl)


class Violated(Failed):
    """The operation needs a unique index entry that belongs to another record."""

    def __init__(self, entry: tuple[str, bytes, bool], owner: bytes) -> None:
        super().__init__(OperationError.UNIQUE_VIOLATION)
        index, value, unique = entry
        self.error.entry.CopyFrom(IndexEntry(index=index, value=value, unique=unique))
        self.error.owner = owner


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of a single command. The defaults are those of kvorum/limits.py."""

    range_records: int = limits.MAX_RANGE_RECORDS
    unchanged_events: int = limits.MAX_UNCHANGED_EVENTS
    looks: int = limits.MAX_TRANSACTION_RECORDS
    look_bytes: int = limits.RANGE_LOOK_BYTES
    result_bytes: int = limits.MAX_RESULT_BYTES
    replaced_bytes: int = limits.MAX_REPLACED_BYTES
    entry_replaced_bytes: int = limits.MAX_ENTRY_REPLACED_BYTES
    sweep_bytes: int = limits.MAX_SWEEP_BYTES
    leases: int = limits.MAX_LEASES
    lease_keys: int = limits.MAX_LEASE_KEYS
    expiring_lease_keys: int = limits.MAX_EXPIRING_LEASE_KEYS
    extra_trimmed_entries: int = limits.MAX_EXTRA_TRIMMED_ENTRIES
    apart_bytes: int = 4 * limits.KIB
    """Values of at least this size are stored separately, and do not move with their record."""


def within(selected: KeyRange) -> Callable[[bytes], bool]:
    return lambda key: selected.start <= key and (not selected.end or key < selected.end)
