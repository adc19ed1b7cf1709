"""Moves a restored state from a wrong log time to the real time (`--reset-clock`).

In a running group, log time never runs backwards. A restore can move it, because the new group has
one copy, an empty log and no readable history. docs/operations/clocks.md lists the effects.
"""

from collections.abc import Iterator
from time import time_ns
from typing import Final

from kvorum_node.group.snapshots.check import current_space
from kvorum_node.machine import records
from kvorum_node.machine.applied_state import AppliedState
from kvorum_node.storage import layout
from kvorum_node.storage.engine import Batch, Engine, Family
from kvorumpb.v1.cluster_pb2 import BackupHeader

_TOLERANCE_MS: Final = 1_000
"""A group with a smaller error remains unchanged, so that it keeps its rate limits."""

_BATCH_ROWS: Final = 2_000

type _Row = tuple[Family, bytes, bytes]


def reset_clock(engine: Engine, header: BackupHeader) -> Iterator[None]:
    """Rewrite a state that no node uses yet. Yields after each batch, and does not sync."""
    real_ms = min(header.taken_at_ms, time_ns() // 1_000_000)
    # Without `now_ms`, a log time that is behind looks like that of an idle group.
    shift_ms = real_ms - max(header.log_time_ms, header.now_ms or header.taken_at_ms)
    if abs(shift_ms) < _TOLERANCE_MS:
        return
    space, batch = current_space(engine), Batch()
    before, prefix = AppliedState.load(engine, space), space.prefix
    before._replace(log_time_ms=real_ms).save(batch, space, before)
    # The windows of rate limits begin at multiples of their length, so they cannot be moved.
    batch.delete_range(Family.LIMIT, *space.range)
    batch.delete_range(Family.EXPIRY, *space.range)
    batch.delete_range(
        Family.LEASE, prefix + layout.lease_expiry_key(0), prefix + layout.LEASE_EXPIRIES_END
    )
    batch.delete(Family.META, layout.usage_key(space.group))
    engine.write(batch)
    batch = Batch()
    for family, key, value in _moved_rows(engine, space, shift_ms, real_ms):
        batch.put(family, prefix + key, value)
        if len(batch.puts) >= _BATCH_ROWS:
            engine.write(batch)
            batch = Batch()
            yield
    engine.write(batch)


def _moved_rows(engine: Engine, space: layout.Space, shift_ms: int, real_ms: int) -> Iterator[_Row]:
    def moved(time_ms: int) -> int:
        return max(time_ms + shift_ms, 1)  # 0 would mean that there is no such time

    for row, stored in engine.scan(Family.DATA, *space.range):
        key = layout.without_prefix(row)
        record = records.parse(key, stored)
        if record.expire_time_ms:
            # Caches and sessions derive the TTL and the age of a record from both times.
            record.update_time_ms = moved(record.update_time_ms)
            record.expire_time_ms = end_ms = moved(record.expire_time_ms)
            yield Family.EXPIRY, layout.expiry_key(end_ms, layout.ExpiryKind.RECORD, key), b""
        elif record.update_time_ms > real_ms:
            record.update_time_ms = real_ms
        else:
            continue  # It may have been written while the clock was right.
        yield Family.DATA, key, record.SerializeToString()
    start, end = space.prefix + layout.lease_key(0), space.prefix + layout.LEASES_END
    for row, stored in engine.scan(Family.LEASE, start, end):
        key, lease = layout.without_prefix(row), layout.decode_lease(stored)
        end_ms = moved(lease.expire_time_ms)
        yield Family.LEASE, key, lease._replace(expire_time_ms=end_ms).encode()
        yield Family.LEASE, layout.lease_expiry_key(end_ms, layout.lease_id(key)), b""
