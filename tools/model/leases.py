"""The leases of the model (store.py). The keys of a lease are found by searching all cells."""

from collections import Counter
from typing import TYPE_CHECKING

from kvorumpb.v1.command_pb2 import (
    KeyLease,
    LeaseResult,
    Operation,
    OperationError,
    OperationResult,
)
from tools.model.cells import Cells, Failed, Lease

if TYPE_CHECKING:
    from tools.model.run import Run


def keys_of(lease: int, cells: Cells) -> list[bytes]:
    return sorted(key for key, cell in cells.items() if cell.lease == lease)


def weights(cells: Cells) -> Counter[int]:
    """What the keys of each lease count. Keys and metadata are too short to count."""
    found = Counter[int]()
    for cell in cells.values():
        if cell.lease:
            found[cell.lease] += 1 + len(cell.entries)
    return found


def unsigned(lease: int) -> int:
    return lease % 2**64


def require_usable(run: Run, lease: int) -> None:
    if lease not in _live(run):
        raise Failed(OperationError.LEASE_NOT_FOUND)
    keys = keys_of(lease, run.model.cells)
    if run.writable is not None and not all(key.startswith(run.writable) for key in keys):
        raise Failed(OperationError.LEASE_DENIED)


def operate(run: Run, operation: Operation, result: OperationResult) -> None:
    match operation.WhichOneof("operation"):
        case "grant_lease":
            lease = operation.grant_lease.id
            if lease in run.leases:
                raise Failed(OperationError.LEASE_EXISTS)
            if len(run.leases) == run.model.bounds.leases:
                raise Failed(OperationError.TOO_MANY_LEASES, len(run.leases) + 1)
            result.grant_lease.CopyFrom(_begin(run, lease, operation.grant_lease.ttl_ms))
        case "renew_lease":
            require_usable(run, lease := operation.renew_lease.id)
            result.renew_lease.CopyFrom(_begin(run, lease, run.leases[lease].ttl_ms))
        case "revoke_lease":
            require_usable(run, lease := operation.revoke_lease.id)
            result.revoke_lease.SetInParent()
            del run.leases[lease]
            for key in keys_of(lease, run.cells):
                run.replaced_bytes += run.model.stored_bytes(key)
                run.wrote[key] = 0
                del run.cells[key]
        case "get_lease":
            result.get_lease.SetInParent()
            if (lease := operation.get_lease.id) in _live(run):
                result.get_lease.CopyFrom(_described(run, lease))
                if operation.get_lease.keys:
                    result.get_lease.keys.extend(keys_of(lease, run.model.live()))
        case _:
            after, most = unsigned(operation.list_leases.after), run.model.bounds.range_records
            found = [lease for lease in _live(run) if unsigned(lease) > after]
            result.list_leases.more = len(found) > most
            result.list_leases.leases.extend(_described(run, lease) for lease in found[:most])


def _live(run: Run) -> list[int]:
    now_ms = run.model.log_time_ms
    return sorted((n for n, one in run.leases.items() if one.expire_time_ms > now_ms), key=unsigned)


def _begin(run: Run, lease: int, ttl_ms: int) -> LeaseResult:
    run.leases[lease] = Lease(ttl_ms, run.model.log_time_ms + ttl_ms)
    return _described(run, lease)


def _described(run: Run, lease: int) -> LeaseResult:
    ttl_ms, expire_time_ms = run.leases[lease]
    return LeaseResult(
        lease=KeyLease(id=lease, ttl_ms=ttl_ms, expire_time_ms=expire_time_ms),
        remaining_ms=expire_time_ms - run.model.log_time_ms,
    )
