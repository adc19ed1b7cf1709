"""Watches that start in the past, compaction of history, and snapshots, which skip revisions."""

import pytest

from kvorum import limits
from kvorum_node.machine import Machine
from kvorum_node.storage.engine import Engine
from kvorum_node.storage.layout import MIN_APART_BYTES
from kvorum_node.storage.memory import MemoryEngine
from kvorum_node.watches import WatchHub
from kvorumpb.v1.watch_pb2 import Change
from tests.support.node.snapshots import snapshot_of, stage
from tests.support.node.watch_client import Client, shown
from tests.support.node.watched_machine import GROUP, Vouching, compact, write
from tools.support.commands import put, run_one

# History.


async def test_a_watch_that_begins_before_the_oldest_revision_ends(
    machine: Machine, hub: WatchHub
) -> None:
    for key in (b"a", b"b", b"c", b"d"):
        write(machine, put(key))
    compact(machine, 3)
    client = Client(hub)
    await client.begin(1, after_revision=2)
    await client.begin(2, after_revision=3)
    heard = await client.read_until(4, 2)
    assert [one.revision for one in heard.revisions] == [4]
    assert client.heard[1].ended == "COMPACTED"
    assert client.heard[1].begun is None


async def test_a_slow_watch_ends_when_its_revisions_are_compacted(
    machine: Machine, hub: WatchHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = Client(hub)
    await client.begin()
    monkeypatch.setattr(limits, "MAX_WATCH_PENDING_REVISIONS", 128)
    count = limits.MAX_WATCH_PENDING_REVISIONS + 10
    for _ in range(count):
        write(machine, put(b"a"))
    hub._cache.clear()
    compact(machine, 5)
    while client.heard[1].ended is None:
        await client.read()
    assert client.heard[1].ended == "COMPACTED"
    assert client.heard[1].revisions == []


async def test_a_watch_that_is_up_to_date_survives_a_compaction(
    machine: Machine, hub: WatchHub
) -> None:
    client = Client(hub)
    await client.begin()
    for _ in range(5):
        write(machine, put(b"a"))
    await client.read_until(5)
    compact(machine, 5)
    write(machine, put(b"a"))
    assert len((await client.read_until(6)).revisions) == 6


async def test_after_a_compaction_a_watch_gets_the_cached_changes_and_ends(
    machine: Machine, hub: WatchHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The watch first receives the changes that are in the cache, and then the error."""
    client = Client(hub)
    await client.begin()
    monkeypatch.setattr(limits, "MAX_WATCH_PENDING_REVISIONS", 128)
    count = limits.MAX_WATCH_PENDING_REVISIONS + 10
    for _ in range(count):
        write(machine, put(b"a"))
    compact(machine, count)
    while client.heard[1].ended is None:
        await client.read()
    assert [one.revision for one in client.heard[1].revisions] == [
        *range(1, limits.MAX_WATCH_PENDING_REVISIONS + 1)
    ]
    assert client.heard[1].ended == "COMPACTED"


async def test_a_compacted_large_value_ends_the_watch(machine: Machine, hub: WatchHub) -> None:
    """A large value is deleted with its history. No part of its revision is sent."""
    client = Client(hub)
    await client.begin()
    write(machine, put(b"a"))
    large = write(machine, put(b"b"), put(b"a", bytes(MIN_APART_BYTES)))
    write(machine, put(b"a"))
    compact(machine, 3)
    assert hub._cache.get(large) is not None
    while client.heard[1].ended is None:
        await client.read()
    assert [one.revision for one in client.heard[1].revisions] == [1]
    assert client.heard[1].partial == []
    assert client.heard[1].ended == "COMPACTED"


async def test_a_snapshot_skips_nothing(engine: Engine, hub: WatchHub, machine: Machine) -> None:
    """The skipped revisions are in the history of the snapshot."""
    source = Machine(MemoryEngine(), GROUP)
    client = Client(hub)
    await client.begin(1, previous=True)
    await client.begin(2, after_revision=7)
    for number in range(3):
        write(source, put(b"a", b"%d" % number))
        write(machine, put(b"a", b"%d" % number))
    for number in range(3, 10):
        write(source, put(b"a", b"%d" % number))
    stage(machine, snapshot_of(source), source.applied)
    machine.install(source.applied)
    write(machine, put(b"a", b"10"))
    heard = await client.read_until(11)
    assert [shown(one) for one in heard.revisions] == [
        [("PUT", b"a", b"%d" % number, b"%d" % (number - 1) if number else None)]
        for number in range(11)
    ]
    early = await client.read_until(11, 2)
    assert [one.revision for one in early.revisions] == [8, 9, 10, 11]


async def test_a_snapshot_without_the_needed_history_ends_the_watches(
    engine: Engine, hub: WatchHub, machine: Machine
) -> None:
    source = Machine(MemoryEngine(), GROUP)
    for number in range(10):
        write(source, put(b"a", b"%d" % number))
    compact(source, 8)
    client = Client(hub)
    await client.begin(1)
    await client.begin(2, after_revision=7)
    await client.begin(3, after_revision=8)
    write(machine, put(b"a", b"0"))
    stage(machine, snapshot_of(source), source.applied)
    machine.install(source.applied)
    while client.heard[1].ended is None or client.heard[2].ended is None:
        await client.read()
    assert [one.revision for one in client.heard[1].revisions] == [1]
    assert client.heard[1].ended == client.heard[2].ended == "COMPACTED"
    assert [one.revision for one in (await client.read_until(10, 3)).revisions] == [9, 10]


async def test_the_failure_of_the_disk_fails_the_node(
    machine: Machine, hub: WatchHub, node: Vouching, engine: Engine
) -> None:
    client = Client(hub)
    await client.begin(1)
    write(machine, put(b"a"))
    hub._cache.clear()
    engine.close()
    while client.heard[1].ended is None:
        await client.read()
    assert client.heard[1].ended == "STORAGE"
    assert [type(one).__name__ for one in node.failures] == ["StorageError"]


def test_every_kind_of_event_has_a_kind_of_change(machine: Machine) -> None:
    assert run_one(machine, put(b"a")).succeeded
    assert {Change.PUT, Change.DELETE, Change.EXPIRE} == set(Change.Kind.values()) - {0}


async def test_a_hub_that_is_slower_than_the_writes_leaves_the_changes_in_history(
    machine: Machine, hub: WatchHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, the changes that wait for it would take more and more memory."""
    monkeypatch.setattr(limits, "MAX_WATCH_CACHE_BYTES", 10_000)
    monkeypatch.setattr("kvorum_node.pacing.SLICE_SECONDS", 0.0)
    client = Client(hub)
    await client.begin()
    for newest in (100, 200):
        while machine.revision < newest:
            write(machine, put(b"a", bytes(1_000)))
        assert len(hub._noting._waiting) <= 10
        heard = await client.read_until(newest)
        assert [one.revision for one in heard.revisions] == [*range(1, newest + 1)]
