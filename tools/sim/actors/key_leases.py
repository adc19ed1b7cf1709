"""Calls that use leases of keys and the other fields of feature level 6, and mutants for them.

The clients of some groups make these calls in addition to those of calls.py. There are few IDs, so
that an ID is often granted again after its lease has ended.
"""

from random import Random
from typing import Final

from kvorum_node.machine import Machine
from kvorum_node.machine.tables import LeaseTable
from kvorum_node.storage import layout
from kvorum_node.storage.layout import StoredLease
from kvorumpb.v1.command_pb2 import Check, Operation, Transaction
from kvorumpb.v1.kv_pb2 import Call, TxnRequest
from tools.sim.actors import revisions
from tools.sim.actors.calls import KEYS, RANGES, Repertoire, Seen

WITH_LEASES: Final = 0.3
"""The share of the groups whose clients use leases."""
IDS: Final = (1, -2)


class LeaseRepertoire(Repertoire):
    def __init__(self, random: Random, client: int, tick_ms: int) -> None:
        super().__init__(random, client, tick_ms, plain=False)
        self._granted = 0
        """The lease that the next operation attaches a key to. Otherwise few would have keys."""

    def read(self, call: int, seen: Seen) -> Call:
        """Many lists are counts that need more than their page."""
        request = super().read(call, seen)
        if request.HasField("list") and self._random.random() < 0.5:
            request.list.page_size, request.list.count = 1, True
        return request

    def write(self, call: int, seen: Seen) -> tuple[Call, Transaction]:
        if self._random.random() > 0.7:
            return super().write(call, seen)
        value = b"l%d-%d" % (self._client, call)
        if self._random.random() < 0.25:
            transaction = revisions.draw(self._random, value, seen)
        else:
            transaction = Transaction(operations=[self._new_operation(value)])
        if self._random.random() < 0.2:
            transaction.checks.append(self._comparison(seen))
        return Call(id=call, txn=TxnRequest(transaction=transaction)), transaction

    def _new_operation(self, value: bytes) -> Operation:
        random, operation = self._random, Operation()
        lease, key = random.choice(IDS), random.choice(KEYS)
        kind = random.randrange(16)
        if self._granted:
            kind, lease, self._granted = 15, self._granted, 0
        match kind:
            case 0 | 1 | 2:
                operation.grant_lease.id, operation.grant_lease.ttl_ms = lease, self._ttl_ms()
                self._granted = lease
            case 3 | 4 | 5:
                operation.renew_lease.id = lease
            case 6:
                operation.revoke_lease.id = lease
            case 7:
                operation.get_lease.id, operation.get_lease.keys = lease, True
            case 8:
                operation.list_leases.SetInParent()
            case 9:
                operation.put.key, operation.put.lease = key, lease
                operation.put.keep_value = True
            case 10:
                operation.delete_range.range.CopyFrom(RANGES[1])
                operation.delete_range.return_previous = True
            case _:
                operation.put.CopyFrom(self._put(key, value))
                operation.put.keep_lease = kind == 11
                operation.put.lease = 0 if kind == 11 else lease
        return operation

    def _comparison(self, seen: Seen) -> Check:
        random = self._random
        check = Check(key=random.choice(KEYS))
        if random.random() < 0.4:
            check = Check(range=random.choice(RANGES), empty_as_absent=random.random() < 0.5)
        check.comparison = random.choice(Check.Comparison.values())
        if random.random() < 0.5:
            check.lease = random.choice((0, *IDS))
        else:
            check.created_revision = seen.revision - random.randrange(5)
        return check


def _keep_the_old_expiry(table: LeaseTable, lease: int, after: StoredLease | None) -> None:
    before = table.load(lease)
    _store(table, lease, after)
    if before is not None and after is not None:
        table.put(layout.lease_expiry_key(before.expire_time_ms, lease), b"")


_store = LeaseTable.store


def _ignore_leases(machine: Machine, now_ms: int) -> bool:
    first_ms = machine._tables.expiry.horizon.first_record_ms
    return now_ms > machine.log_time_ms and now_ms >= first_ms


MUTANTS: Final = (
    (
        "expire-a-renewed-lease",
        "a lease expires after its last renewal",
        LeaseTable,
        "store",
        _keep_the_old_expiry,
    ),
    (
        "read-before-the-lease-ends",
        "a read waits until the keys of an expired lease are deleted",
        Machine,
        "may_have_expiring",
        _ignore_leases,
    ),
)
