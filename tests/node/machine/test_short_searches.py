"""Checks of `unchanged_since` and lists at a revision, beside many keys that do not matter."""

from collections.abc import Callable

import pytest

from kvorum import limits
from kvorum_node.machine import Machine
from kvorumpb.v1.command_pb2 import (
    Check,
    Command,
    KeyRange,
    ListOperation,
    Operation,
)
from kvorumpb.v1.kv_pb2 import ListRequest
from tests.support.node.machine_disks import GROUP, CountingEngine
from tools.support.commands import delete, put, run_command, run_one, transaction

MINE = KeyRange(start=b"m", end=b"n")


def holds(machine: Machine, *checks: Check, log_time_ms: int = 0) -> bool:
    command = Command(transaction=transaction(checks=checks), short_searches=True)
    return run_command(machine, command, log_time_ms=log_time_ms).succeeded


def rows_read(scenario: Callable[[Machine, int], Callable[[], bool]], count: int) -> int:
    """The scenario writes `count` keys, and returns a call that tells whether it has succeeded."""
    engine = CountingEngine()
    call = scenario(Machine(engine, GROUP), count)
    engine.scanned = 0
    assert call()
    return engine.scanned


def checks_beside_new_and_expired_keys(machine: Machine, count: int) -> Callable[[], bool]:
    since = run_one(machine, put(b"m1"), put(b"m2"), log_time_ms=1).revision
    run_one(machine, *(put(b"x%d" % number, ttl_ms=1) for number in range(count)))
    checks = [Check(key=key, unchanged_since=since) for key in (b"m1", b"absent")]
    return lambda: holds(machine, *checks, Check(range=MINE, unchanged_since=since), log_time_ms=9)


def check_of_a_large_range(machine: Machine, count: int) -> Callable[[], bool]:
    since = run_one(machine, *(put(b"m%d" % number) for number in range(count))).revision
    run_one(machine, put(b"x"))
    return lambda: holds(machine, Check(range=MINE, unchanged_since=since))


def delete_all_but_one(machine: Machine, count: int) -> int:
    keys = [b"m%d" % number for number in range(count)]
    run_one(machine, *map(put, keys), put(b"m5-kept"))
    return run_one(machine, *map(delete, keys)).revision


def pages_among_deleted_keys(machine: Machine, count: int) -> Callable[[], bool]:
    revision = delete_all_but_one(machine, count)
    # A single step of a listing cannot read so many events.
    run_one(machine, delete(b"m5-kept"), *(put(b"x%d" % number) for number in range(600)))
    pages = [ListRequest(range=MINE, revision=revision, reverse=back) for back in (False, True)]
    return lambda: all(len(machine.list(page).records) == 1 for page in pages)


def list_among_deleted_keys(
    machine: Machine, count: int, *, short_searches: bool = True
) -> Callable[[], bool]:
    listing = Operation(list=ListOperation(revision=delete_all_but_one(machine, count)))
    command = Command(transaction=transaction(listing), short_searches=short_searches)
    return lambda: run_command(machine, command).succeeded


@pytest.mark.parametrize(
    "scenario",
    [
        checks_beside_new_and_expired_keys,
        check_of_a_large_range,
        pages_among_deleted_keys,
        list_among_deleted_keys,
    ],
)
def test_more_keys_add_no_cost(scenario: Callable[[Machine, int], Callable[[], bool]]) -> None:
    assert rows_read(scenario, 1_000) == rows_read(scenario, 3_000)


def test_only_a_write_passes_deleted_keys_at_a_recent_revision(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The result of a write depends on the keys that it passes, and must never change."""
    machine = Machine(engine := CountingEngine(), GROUP)
    revision = delete_all_but_one(machine, 100)
    run_one(machine, put(b"x"))
    engine.scanned = 0
    assert len(machine.list(ListRequest(range=MINE, revision=revision)).records) == 1
    assert engine.scanned == 2  # the later event and the record
    monkeypatch.setattr(limits, "MAX_ABSENT_KEYS", 10)
    assert not list_among_deleted_keys(machine, 100)()


def test_an_entry_of_an_older_leader_still_counts_deleted_keys(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MAX_ABSENT_KEYS", 99)
    assert not list_among_deleted_keys(machine, 100, short_searches=False)()
    assert list_among_deleted_keys(machine, 100)()


def test_a_record_that_had_expired_before_the_revision_is_no_change(machine: Machine) -> None:
    """Otherwise, the checks would fail until the sweeps have reached the record."""
    run_one(machine, put(b"m1", ttl_ms=10), log_time_ms=1_000)
    before = run_one(machine, put(b"x"), log_time_ms=1_009).revision
    after = run_one(machine, put(b"x"), log_time_ms=1_010).revision
    for since, expected in ((before, False), (after, True)):
        assert holds(machine, Check(key=b"m1", unchanged_since=since)) == expected
        assert holds(machine, Check(range=MINE, unchanged_since=since)) == expected
