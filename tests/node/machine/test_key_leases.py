"""Leases of keys in the state machine, with their real limits. test_model.py has random cases."""

import pytest

from kvorum import limits
from kvorum_node.machine import Machine, levels
from kvorum_node.machine.horizon import NEVER_MS
from kvorum_node.machine.steps import advance, always, complete
from kvorum_node.storage.layout import EventKind
from kvorum_node.storage.memory import MemoryEngine
from kvorumpb.v1.command_pb2 import Check, GrantLeaseOperation, Operation, OperationError
from tests.support.node.machine_disks import GROUP
from tests.support.node.snapshots import hash_of, snapshot_of, stage
from tools.support.commands import entry, indexed, put, run, run_one, transaction


@pytest.fixture
def machine() -> Machine:
    """One engine is enough, because the model test uses both."""
    return Machine(MemoryEngine(), GROUP)


def grant(lease: int, ttl_ms: int = 10) -> Operation:
    return Operation(grant_lease=GrantLeaseOperation(id=lease, ttl_ms=ttl_ms))


def attached(operation: Operation, lease: int) -> Operation:
    operation.put.lease = lease
    return operation


def grant_with_key(machine: Machine, lease: int, key: bytes, ttl_ms: int = 10) -> None:
    run(machine, transaction(grant(lease, ttl_ms)), transaction(attached(put(key), lease)))


def test_a_full_lease_expires_at_one_revision(machine: Machine) -> None:
    entries = [indexed("i", b"%d" % number) for number in range(49)]
    count = limits.MAX_LEASE_KEYS // 50
    run_one(machine, grant(1))
    run_one(machine, *(attached(put(b"%d" % n, entries=entries), 1) for n in range(count)))
    refused = run_one(machine, attached(put(b"k" * limits.KIB), 1)).error
    assert refused.reason == OperationError.TOO_MANY_LEASE_KEYS
    assert refused.value == limits.MAX_LEASE_KEYS + 2

    assert (machine.has_expiring(9), machine.has_expiring(10)) == (False, True)
    assert machine.next_expiry_ms() == 10
    applied = machine.apply_run([entry(machine.applied + 1, log_time_ms=10)])

    assert applied is not None
    [transition] = applied.transitions
    assert [event.kind for event in transition.events] == [EventKind.EXPIRE] * count
    assert machine.get(b"0") is None
    assert machine.get(b"0", revision=transition.revision - 1) is not None
    assert machine.next_expiry_ms() == NEVER_MS


def test_the_number_of_leases_is_limited(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_LEASES", 2)
    results = run(machine, *(transaction(grant(lease)) for lease in (1, 2, 3)))
    assert [result.error.reason for result in results] == [0, 0, OperationError.TOO_MANY_LEASES]
    assert run_one(machine, grant(3), log_time_ms=10).succeeded


def test_an_entry_ends_a_limited_number_of_leases(machine: Machine) -> None:
    last = limits.MAX_EXPIRING_LEASE_KEYS // 2 + 1
    for lease in range(1, last + 1):
        grant_with_key(machine, lease, b"%d" % lease)

    late = run_one(machine, Operation(renew_lease={"id": last}), log_time_ms=10)

    assert late.error.reason == OperationError.LEASE_NOT_FOUND
    assert (machine.get(b"%d" % (last - 1)), machine.next_expiry_ms()) == (None, 10)
    assert machine.get(b"%d" % last) is not None, "it is present until its revision"
    run(machine)
    assert (machine.get(b"%d" % last), machine.revision) == (None, 2 * last)


def test_a_snapshot_has_the_leases_and_a_level_that_older_versions_refuse(machine: Machine) -> None:
    grant_with_key(machine, -1, b"a")
    other = Machine(MemoryEngine(), GROUP)
    stage(other, snapshot_of(machine), machine.applied)
    other.install(machine.applied)

    assert other.feature_level == levels.KEY_LEASES
    for each in (machine, other):
        run(each, log_time_ms=10)
    assert other.get(b"a") is None
    assert hash_of(other) == hash_of(machine)


def test_a_paused_read_sees_the_leases_of_its_beginning(machine: Machine) -> None:
    grant_with_key(machine, 1, b"a")
    read = Operation(get_lease={"id": 1, "keys": True})
    steps = machine.read_in_steps(transaction(read, checks=[Check(key=b"a", lease=1)]))
    assert advance(steps, always) is None
    run(machine, log_time_ms=10)
    assert complete(steps).results[0].get_lease.keys == [b"a"]
