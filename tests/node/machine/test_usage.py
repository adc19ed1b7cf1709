"""The sizes and the order of the records that eviction depends on."""

from random import Random

import pytest

from kvorum_node.machine import Machine, victims
from kvorum_node.machine.usage import Usage
from kvorum_node.storage.memory import MemoryEngine
from tests.support.node.machine_disks import GROUP
from tests.support.node.snapshots import hash_of, snapshot_of, stage
from tools.support.commands import compact, delete, put, random_entries, run_one

LARGE = bytes(10_000)


def counted(machine: Machine) -> Usage:
    while machine.usage is None or not machine.usage.is_complete:
        machine.count_usage()
    return machine.usage


def test_a_count_during_changes_and_restarts_equals_one_afterwards(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("kvorum_node.machine.usage._STEP_RECORDS", 1)
    monkeypatch.setattr("kvorum_node.storage.layout.MIN_APART_BYTES", 2)
    entries, engine = random_entries(Random(1), 200), MemoryEngine()
    early, late = Machine(engine, GROUP), Machine(MemoryEngine(), GROUP)
    for first in range(0, len(entries), 4):
        if first >= 40:
            early.count_usage()
        early.apply(entries[first : first + 4])
        early = Machine(engine, GROUP)
    late.apply(entries)

    assert early.usage is not None
    assert early.usage.is_complete
    assert early.usage.record_bytes == counted(late).record_bytes > 0
    assert hash_of(early) == hash_of(late)


def test_a_snapshot_of_rows_is_counted_again() -> None:
    source, target = Machine(MemoryEngine(), GROUP), Machine(MemoryEngine(), GROUP)
    counted(target)
    run_one(target, put(b"old"))
    for key in (b"a", b"b"):
        run_one(source, put(key, LARGE))
    stage(target, snapshot_of(source), source.applied)
    target.install(source.applied)
    assert counted(target).record_bytes == counted(source).record_bytes


def test_a_deleted_value_counts_as_history_until_it_is_compacted(machine: Machine) -> None:
    usage = counted(machine)
    run_one(machine, put(b"a", LARGE))
    assert usage.history_bytes < len(LARGE) < usage.record_bytes
    run_one(machine, delete(b"a"), log_time_ms=5)
    run_one(machine, put(b"b"))
    assert usage.record_bytes < len(LARGE) < usage.history_bytes
    assert usage.revision_leaving(len(LARGE), keep_after_ms=5) == 2
    assert usage.revision_leaving(len(LARGE), keep_after_ms=4) == 1
    compact(machine, 2)
    assert usage.history_bytes < len(LARGE) < usage.freed_bytes


def searched(machine: Machine, start: bytes = b"", quota_bytes: int = 0) -> victims.VictimSearch:
    search = victims.VictimSearch(start, machine.revision, quota_bytes)
    while not search.is_complete:
        search.step(machine.tables)
    return search


def taken(machine: Machine, search: victims.VictimSearch) -> list[bytes]:
    return [victim.key for victim in search.take(machine.tables) if victim is not None]


def test_the_oldest_records_go_first_also_if_not_all_can_be_remembered(machine: Machine) -> None:
    random = Random(1)
    keys = [random.randbytes(random.randrange(8, 4000)) for _ in range(100)]
    for key in keys:
        run_one(machine, put(key, ttl_ms=random.choice((0, 500, 900))))
    search = searched(machine, b"m")
    run_one(machine, put(keys[0]), delete(keys[1]))
    order = taken(machine, search)
    assert 10 < len(order) < 50
    assert order == keys[2 : 2 + len(order)]


def test_the_parts_of_a_large_group_take_turns(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(victims, "STEP_ROWS", 1)
    monkeypatch.setattr(victims, "SEARCH_ROWS", 3)
    for key in (b"e", b"d", b"c", b"b", b"a"):
        run_one(machine, put(key))
    assert taken(machine, first := searched(machine)) == [b"c", b"b", b"a"]
    assert taken(machine, searched(machine, first.next_key)) == [b"e", b"d", b"a"]


def test_markers_are_only_spared_up_to_their_share(machine: Machine) -> None:
    for key, ttl_ms in ((b"a", 500), (b"b", 900), (b"c", 500)):
        run_one(machine, put(key, b"null", ttl_ms=ttl_ms))
    assert taken(machine, searched(machine, quota_bytes=6400)) == [b"a", b"c"]
