"""Entries and read-only transactions can pause at any step, without any effect on their results."""

import random

import pytest

from kvorum import limits
from kvorum.errors import Overloaded
from kvorum_node.machine import Machine
from kvorum_node.machine import machine as machine_module
from kvorum_node.machine.steps import advance, always, complete
from kvorum_node.machine.tables import Table
from kvorum_node.storage import layout
from kvorum_node.storage.memory import MemoryEngine
from kvorumpb.v1.command_pb2 import (
    Check,
    DeleteRangeOperation,
    KeyRange,
    ListOperation,
    Operation,
    RateLimit,
    RateLimitOperation,
)
from tests.support.node.machine_disks import GROUP
from tools.support.commands import (
    compact,
    delete,
    entry,
    get,
    put,
    random_entries,
    run_one,
    sweep,
    touch,
    transaction,
)

LIST = Operation(list=ListOperation())
DELETE_ALL = Operation(delete_range=DeleteRangeOperation())


def _install_copy(source: Machine, machine: Machine) -> None:
    reader, staging = source.read_snapshot(), machine.stage_snapshot()
    while chunk := reader.chunk():
        staging.write(chunk)
    staging.finish(source.applied)
    machine.install(source.applied)


def test_pauses_change_no_result_and_reads_see_only_complete_runs(machine: Machine) -> None:
    source = random.Random(1)
    log = [*random_entries(source, 60), entry(61, transaction(LIST, DELETE_ALL, LIST))]
    expected, pauses = Machine(MemoryEngine(), GROUP), 0
    while machine.applied < len(log):
        applied = machine.apply_run(log[machine.applied :], None, lambda: source.random() < 0.3)
        pauses += not applied
        for one, results in applied.results if applied else ():
            assert [results] == expected.apply([one])
        assert machine.read(transaction(LIST)) == expected.read(transaction(LIST))
    assert pauses > 50
    assert machine.content_hash().step() == expected.content_hash().step()


def test_a_read_during_a_run_does_not_hide_its_expiry_times(machine: Machine) -> None:
    log = [entry(1, transaction(put(b"a", ttl_ms=5), put(b"b", ttl_ms=9)), log_time_ms=10)]
    while not machine.apply_run(log, None, always):
        assert not machine.has_expiring(100)
        assert machine.next_expiry_ms() > 100
    assert machine.has_expiring(15)
    assert machine.next_expiry_ms() == 15


def test_a_snapshot_replaces_a_run_and_ends_readers_that_have_paused(machine: Machine) -> None:
    log = [entry(index, transaction(put(b"a"), put(b"k%d" % index))) for index in (1, 2, 3)]
    leader = Machine(MemoryEngine(), GROUP)
    leader.apply(log[:2])
    reading = machine.read_in_steps(transaction(get(b"a"), get(b"b")))
    assert advance(reading, always) is None
    assert not machine.apply_run(log, None, always)
    _install_copy(leader, machine)
    assert machine.apply(log[2:]) == leader.apply(log[2:])
    assert machine.content_hash().step() == leader.content_hash().step()
    with pytest.raises(Overloaded):
        complete(reading)


@pytest.mark.parametrize("start", range(0, 16, 3))
def test_a_reader_that_pauses_sees_the_state_at_its_start(machine: Machine, start: int) -> None:
    """`start` is the number of steps that the first change has run when the reader begins."""
    large = bytes(layout.MIN_APART_BYTES)
    run_one(machine, put(b"a"), put(b"b", large), put(b"c", ttl_ms=50), put(b"x", ttl_ms=1))
    run_one(machine, put(b"d"))
    run_one(machine, log_time_ms=10)
    checks = [
        Check(key=b"d", unchanged_since=1),
        Check(range=KeyRange(start=b"x"), unchanged_since=2),
    ]
    asked = [
        transaction(
            get(b"a"), LIST, checks=[Check(key=b"z", exists=False), *some], otherwise=[LIST]
        )
        for some in ((), checks[:1], checks[1:])
    ]
    asked.append(transaction(get(b"a"), Operation(list=ListOperation(revision=1, count=True))))
    change = [entry(4, transaction(delete(b"a"), put(b"b"), touch(b"c", 7), put(b"new")))]
    for _ in range(start):
        if machine.applied < 4:
            machine.apply_run(change, None, always)
    expected = [machine.read(one) for one in asked]
    assert [one.succeeded for one in expected] == [True, False, False, True]
    readers = [machine.read_in_steps(one) for one in asked]
    assert [advance(one, always) for one in readers] == [None] * 4
    machine.apply(change[machine.applied - 3 :])
    sweep(machine, log_time_ms=100)
    run_one(machine, DELETE_ALL)
    compact(machine, machine.revision)
    assert [complete(one) for one in readers] == expected
    assert not machine.read(transaction(LIST)).results[0].list.records


def test_the_data_that_is_kept_for_a_reader_is_limited(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MAX_REPLACED_BYTES", 10_000)
    reading = machine.read_in_steps(transaction(get(b"a"), get(b"b")))
    assert advance(reading, always) is None
    for _ in range(10):
        run_one(machine, put(b"b", bytes(2_000)))
    with pytest.raises(Overloaded):
        complete(reading)


def test_a_read_does_not_look_at_all_rate_limits_that_have_expired(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It waits for an entry with a newer log time instead."""
    monkeypatch.setattr(machine_module, "_MAX_EXPIRING_ROWS", 3)
    taken = [
        RateLimit(key=b"%d" % key, algorithm=RateLimit.SLIDING_LOG, limit=1, window_ms=5, cost=1)
        for key in range(5)
    ]
    run_one(machine, Operation(rate_limit=RateLimitOperation(limits=taken)), log_time_ms=1)
    assert machine.has_expiring(100)
    run_one(machine, log_time_ms=100)
    assert not machine.has_expiring(100)


def test_a_compaction_does_not_load_more_values_than_a_reader_may_keep(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    large = bytes(layout.MIN_APART_BYTES)
    for _ in range(20):
        run_one(machine, put(b"a", large))
    reading = machine.read_in_steps(transaction(get(b"a"), get(b"b")))
    assert advance(reading, always) is None
    monkeypatch.setattr(limits, "MAX_REPLACED_BYTES", 5 * len(large))
    load, loaded = Table.get, list[bytes]()

    def counted(table: Table, key: bytes) -> bytes | None:
        value = load(table, key)
        loaded.append(value or b"")
        return value

    monkeypatch.setattr(Table, "get", counted)
    compact(machine, machine.revision)
    assert sum(map(len, loaded)) < 2 * limits.MAX_REPLACED_BYTES
    with pytest.raises(Overloaded):
        complete(reading)
