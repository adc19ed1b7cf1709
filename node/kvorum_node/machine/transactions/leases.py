"""Leases of keys: their operations, and the rows that attach keys to them.

These leases have nothing to do with the read lease of the leader (raft/read_index.py).

Rules:

- All keys of a lease are deleted at one revision, and are present until then. Unlike with the TTL
  of a record, two reads of one revision therefore never differ.
- Each log entry first ends the leases that have expired by its log time (execution.py). If there
  are too many, some are left for the next entries. They cannot be used any more, but their IDs are
  still taken.
- Ending a lease never fails. The weight of its keys is limited such that the deletion stays within
  the limits of a transaction: each unit has less than 1 KiB, and a value of less than 4 KiB.
- An operation on leases is the only one of its branch, so it can read the tables directly.
"""

from collections import Counter
from typing import Final

from kvorum import limits
from kvorum.errors import StorageError
from kvorum_node.machine.steps import Steps
from kvorum_node.machine.transactions.transaction_view import OperationFailed, TransactionView
from kvorum_node.storage import layout
from kvorum_node.storage.engine import REPLACE_NODE
from kvorum_node.storage.layout import StoredLease
from kvorumpb.v1.command_pb2 import (
    GetLeaseOperation,
    GrantLeaseOperation,
    LeaseResult,
    ListLeasesResult,
    OperationError,
    Record,
)

_WEIGHT_BYTES: Final = limits.KIB


def grant(request: GrantLeaseOperation, view: TransactionView, result: LeaseResult) -> None:
    table = view.tables.leases
    if table.load(request.id) is not None:
        raise OperationFailed(
            OperationError.LEASE_EXISTS, f"the lease {request.id} exists already: choose another ID"
        )
    if (count := table.total() + 1) > limits.MAX_LEASES:
        raise OperationFailed(
            OperationError.TOO_MANY_LEASES,
            f"there are {limits.MAX_LEASES:,} leases already: revoke some, or attach several keys"
            " to one lease",
            value=count,
        )
    _begin_period(request.id, StoredLease(request.ttl_ms, 0, 0), view, result)


def renew(lease: int, view: TransactionView, result: LeaseResult) -> None:
    _begin_period(lease, require_usable(lease, view), view, result)


def revoke(lease: int, view: TransactionView, result: LeaseResult) -> Steps[None]:
    require_usable(lease, view)
    result.SetInParent()
    yield from end(lease, view)


def end(lease: int, view: TransactionView) -> Steps[None]:
    """Delete the lease and its keys."""
    view.lease = lease, None
    for key in view.tables.leases.keys(lease):
        yield
        view.remove_with_lease(key)


def get(request: GetLeaseOperation, view: TransactionView, result: LeaseResult) -> Steps[None]:
    result.SetInParent()
    stored = view.tables.leases.load(request.id)
    if stored is None or stored.expire_time_ms <= view.log_time_ms:
        return
    _describe(request.id, stored, view, result)
    for key in view.tables.leases.keys(request.id) if request.keys else ():
        yield
        if view.read(key) is not None:  # The record can also have a TTL of its own.
            result.keys.append(key)


def list_after(after: int, view: TransactionView, result: ListLeasesResult) -> Steps[None]:
    result.SetInParent()
    for key, value in view.tables.leases.scan(layout.lease_key(after) + b"\0", layout.LEASES_END):
        yield
        stored = layout.decode_lease(value)
        if stored.expire_time_ms <= view.log_time_ms:
            continue
        if len(result.leases) == limits.MAX_RANGE_RECORDS:
            result.more = True
            break
        _describe(layout.lease_id(key), stored, view, result.leases.add())


def require_usable(lease: int, view: TransactionView) -> StoredLease:
    """Return a lease that exists, and whose keys the user may write. Raises OperationFailed."""
    stored = view.tables.leases.load(lease)
    if stored is None or stored.expire_time_ms <= view.log_time_ms:
        raise OperationFailed(
            OperationError.LEASE_NOT_FOUND,
            f"the lease {lease} has expired, was revoked or was never granted: grant a new one",
        )
    command = view.command
    if command is None or not command.HasField("writable"):
        return stored
    if not _has_only(lease, command.writable.prefixes[:], view):
        raise OperationFailed(
            OperationError.LEASE_DENIED,
            f"the lease {lease} has a key that no role of the user allows to write: use a lease of"
            " your own",
        )
    return stored


def commit_leases(view: TransactionView) -> Steps[None]:
    """Write the changes of leases to the tables. Raises OperationFailed before the first write."""
    table, weights = view.tables.leases, Counter[int]()
    rows: list[tuple[bytes, bytes | None]] = []
    for key, record in view.written.items():
        before = view.loaded[key][1]
        old, new = 0 if before is None else before.lease, 0 if record is None else record.lease
        if before is not None and old:
            weights[old] -= _weight(key, before)
            if old != new:
                rows.append((layout.attached_prefix(old) + key, None))
            yield
        if record is not None and new:
            weights[new] += _weight(key, record)
            if old != new:
                rows.append((layout.attached_prefix(new) + key, b""))
    changed: dict[int, StoredLease | None] = {
        lease: _with_more_weight(lease, more, view) for lease, more in weights.items() if more
    }
    if view.lease is not None:
        changed[view.lease[0]] = view.lease[1]
    for lease, stored in changed.items():
        table.store(lease, stored)
        yield
    table.changed.update(rows)


def _with_more_weight(lease: int, more: int, view: TransactionView) -> StoredLease:
    stored = view.tables.leases.load(lease)
    if stored is None:
        raise StorageError(
            f"the lease {lease} of a record is not there: the disk has lost it; {REPLACE_NODE}"
        )
    if (weight := stored.weight + more) > limits.MAX_LEASE_KEYS:
        raise OperationFailed(
            OperationError.TOO_MANY_LEASE_KEYS,
            f"the lease {lease} would have more than {limits.MAX_LEASE_KEYS:,} keys, counting"
            " index entries and each KiB of keys and metadata: use several leases",
            value=weight,
        )
    return stored._replace(weight=weight)


def _weight(key: bytes, record: Record) -> int:
    entries = record.index_entries[:]
    size = len(key) + len(record.metadata)
    size += sum(len(entry.index.encode()) + len(entry.value) for entry in entries)
    return 1 + len(entries) + size // _WEIGHT_BYTES


def _has_only(lease: int, prefixes: list[bytes], view: TransactionView) -> bool:
    """Whether all keys of the lease have one of the prefixes. Reads one key for each prefix."""
    start: bytes | None = b""
    while start is not None:
        key = next(view.tables.leases.keys(lease, start), None)
        if key is None:
            break
        prefix = next(filter(key.startswith, prefixes), None)
        if prefix is None:
            return False
        start = layout.prefix_end(prefix)
    return True


def _begin_period(
    lease: int, stored: StoredLease, view: TransactionView, result: LeaseResult
) -> None:
    stored = stored._replace(expire_time_ms=view.expire_after(stored.ttl_ms))
    view.lease = lease, stored
    _describe(lease, stored, view, result)


def _describe(lease: int, stored: StoredLease, view: TransactionView, result: LeaseResult) -> None:
    result.lease.id, result.lease.ttl_ms = lease, stored.ttl_ms
    result.lease.expire_time_ms = stored.expire_time_ms
    result.remaining_ms = stored.expire_time_ms - view.log_time_ms
