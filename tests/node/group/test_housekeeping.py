"""Tests the deletion of expired records and old history, and the stored clock."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from random import Random

import psutil
import pytest

from kvorum.errors import FutureRevision, InvalidArgument, NotLeader, StorageError
from kvorum_node.group.housekeeping import COMPACTION_EVENTS, SWEEP_RECORDS, Housekeeper, compact
from kvorum_node.raft.messages import AppendEntries
from kvorum_node.raft.types import Index, NodeId
from kvorum_node.storage.data_directory import Identity, Storage
from kvorum_node.storage.engine import Family
from kvorum_node.storage.layout import ClockReading
from kvorum_node.storage.rocks import RocksEngine, Role
from kvorumpb.v1.command_pb2 import CommandBatch, Operation, PutOperation
from tests.support.eventually import eventually
from tests.support.node.driven_node import DrivenNode
from tests.support.raft.raft_messages import append, entries, heartbeat
from tools.support.commands import delete, put

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000


async def no_flush() -> None:
    """Do nothing, because the state is in memory."""


class Watched(Housekeeper):
    """Counts how often it has checked for work."""

    looks = 0

    @property
    def _leads(self) -> bool:
        self.looks += 1
        return super()._leads

    async def look_again(self) -> None:
        """Return after a complete check that started after this call."""
        enough = self.looks + 2
        await eventually(lambda: self.looks >= enough)


@asynccontextmanager
async def kept(
    node: DrivenNode,
    *,
    history_seconds: float = 3600,
    flush: Callable[[], Awaitable[None]] = no_flush,
) -> AsyncIterator[Watched]:
    housekeeper = Watched(node.group, history_seconds=history_seconds, flush=flush)
    running = asyncio.create_task(housekeeper.run())
    try:
        yield housekeeper
        assert not running.done()
    finally:
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running


def put_for(key: bytes, ttl_ms: int) -> Operation:
    return Operation(put=PutOperation(key=key, value=b"value", ttl_ms=ttl_ms))


def rows(node: DrivenNode, family: Family) -> int:
    return sum(1 for _ in node.storage.state.scan(family, b"", None))


def sweeps(node: DrivenNode) -> list[int]:
    """The limit of each sweep in the log."""
    log = node.group.log
    held = log.entries(log.first_index(), Index(log.last_index() + 1), 1 << 30)
    batches = [CommandBatch.FromString(one.data) for one in held]
    return [
        command.sweep.limit
        for batch in batches
        for command in batch.commands
        if command.HasField("sweep")
    ]


async def test_expired_records_are_deleted_in_steps() -> None:
    async with DrivenNode(voters=1) as n1:
        count = 2 * SWEEP_RECORDS + 1
        await n1.submit(*(put_for(b"%d" % n, 100) for n in range(count)), put_for(b"later", 10**6))
        async with kept(n1) as housekeeper:
            n1.clock_ms += 100
            await eventually(lambda: rows(n1, Family.DATA) == 1)
            assert n1.group.machine.revision == count + 1 + 3
            last = n1.group.log.last_index()
            n1.clock_ms += 100
            await housekeeper.look_again()
            assert n1.group.log.last_index() == last
        assert sweeps(n1) == [SWEEP_RECORDS] * 3


async def test_deletions_keep_up_with_writes_that_never_pause(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("kvorum_node.group.housekeeping.MIN_COMPACTION_SECONDS", 0)
    monkeypatch.setattr("kvorum_node.group.housekeeping.PERIOD_SECONDS", 0)
    size = 5 * SWEEP_RECORDS
    async with DrivenNode(voters=1) as n1, kept(n1, history_seconds=0.001):
        for batch in range(25):
            await n1.submit(*(put_for(b"%d:%d" % (batch, n), 1) for n in range(size)))
            n1.clock_ms += 10
        assert rows(n1, Family.DATA) <= 5 * size
        assert rows(n1, Family.HISTORY) <= 15 * size


async def test_the_lag_is_the_age_of_the_oldest_data_that_should_be_deleted() -> None:
    async with DrivenNode(voters=1) as n1:
        idle = Housekeeper(n1.group, history_seconds=60, flush=no_flush)

        def lags() -> tuple[float, float]:
            return idle.expiry_lag_seconds(), idle.compaction_lag_seconds()

        await n1.submit(*(put_for(b"k", 10_000) for _ in range(COMPACTION_EVENTS + 1)))
        assert lags() == (0, 0)
        n1.clock_ms += 100_000
        await compact(n1.group, n1.group.machine.revision, deadline=n1.now + 60)
        assert lags() == (90, 40)
        async with kept(n1):
            await eventually(lambda: lags() == (0, 0))


async def test_only_the_leader_sweeps() -> None:
    async with DrivenNode() as n1:
        batch = CommandBatch(format=2, log_time_ms=1000)
        batch.commands.add().transaction.operations.append(put_for(b"k", 100))
        n1.hear(append(1, log=entries("1@1", data=batch.SerializeToString()), commit=1))
        await eventually(lambda: n1.group.machine.applied == 1)
        async with kept(n1) as housekeeper:
            n1.clock_ms += 1000
            await housekeeper.look_again()
            assert n1.group.log.last_index() == 1
            await n1.lead()
            await n1.said(AppendEntries, lambda one: any(entry.index == 3 for entry in one.entries))
            await n1.accept()
            await eventually(lambda: rows(n1, Family.DATA) == 0)


async def test_sweeps_continue_after_a_second_election() -> None:
    async with DrivenNode() as n1:
        await n1.lead()
        n1.submit(put_for(b"k", 100))
        await n1.settle()
        await n1.accept()
        async with kept(n1):
            n1.clock_ms += 100
            await n1.said(AppendEntries, lambda one: any(entry.index == 3 for entry in one.entries))
            n1.hear(append(2, "2@1", entries("3@2"), commit=3))
            await eventually(lambda: n1.group.machine.applied == 3)
            await n1.lead()
            await eventually(lambda: n1.raft.log.last_index == 5)
            await n1.accept()
            await eventually(lambda: rows(n1, Family.DATA) == 0)


async def test_old_history_is_deleted_in_steps() -> None:
    async with DrivenNode(voters=1) as n1:
        old = COMPACTION_EVENTS + 10
        await n1.submit(*(put(b"k") for _ in range(old)))
        n1.clock_ms += HOUR_MS
        await n1.submit(put(b"new"), put(b"new"))
        machine = n1.group.machine
        async with kept(n1, history_seconds=3600):
            await eventually(lambda: machine.oldest_revision == old and machine.is_trimmed)
        assert rows(n1, Family.HISTORY) == rows(n1, Family.KEYS) == 2
        assert machine.get(b"k", revision=old) is not None


async def test_recent_history_is_kept() -> None:
    async with DrivenNode(voters=1) as n1:
        await n1.submit(put(b"k"))
        n1.clock_ms += HOUR_MS - 1
        async with kept(n1, history_seconds=3600) as housekeeper:
            await housekeeper.look_again()
            assert n1.group.machine.oldest_revision == 0


async def test_compaction_on_request() -> None:
    async with DrivenNode(voters=1) as n1:
        await n1.submit(*(put(b"k") for _ in range(10)))
        deadline = n1.now + 60
        assert await compact(n1.group, 4, deadline=deadline) == 4
        assert await compact(n1.group, 4, deadline=deadline) == 4
        last = n1.group.log.last_index()
        assert await compact(n1.group, 2, deadline=deadline) == 4
        assert n1.group.log.last_index() == last, "there was nothing to do"
        assert await compact(n1.group, 10, deadline=deadline) == 10
        for revision in (0, -1):
            with pytest.raises(InvalidArgument, match="the first one is 1"):
                await compact(n1.group, revision, deadline=deadline)
        with pytest.raises(FutureRevision) as caught:
            await compact(n1.group, 11, deadline=deadline)
        assert caught.value.metadata["newest_revision"] == "10"


async def test_history_is_deleted_in_steps_after_a_requested_compaction() -> None:
    async with DrivenNode(voters=1) as n1:
        count = 2 * COMPACTION_EVENTS + 10
        await n1.submit(*(put(b"k") for _ in range(count)))
        await compact(n1.group, count, deadline=n1.now + 60)
        assert not n1.group.machine.is_trimmed
        async with kept(n1):
            await eventually(lambda: n1.group.machine.is_trimmed)
        assert rows(n1, Family.HISTORY) == 0


@pytest.mark.slow
@pytest.mark.parametrize("value_bytes", [3_000, 100_000])
async def test_disk_writes_follow_the_deleted_history(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, value_bytes: int
) -> None:
    """A few overwrites do not rewrite the state, but a large deletion frees its space."""
    monkeypatch.setattr(Watched, "_pause_seconds", lambda _: 0.0)
    random, keys = Random(1), [b"%d" % number for number in range(2_000_000 // value_bytes)]

    async def write(*operations: Operation) -> None:
        await n1.submit(*operations)
        await compact(n1.group, n1.group.machine.revision, deadline=n1.now + 60)
        await eventually(lambda: n1.group.machine.is_trimmed)

    with closing(RocksEngine.open(tmp_path, Role.STATE)) as state:
        async with DrivenNode(voters=1, state=state) as n1:
            await n1.submit(*(put(key, random.randbytes(value_bytes)) for key in keys))
            state.reclaim()
            async with kept(n1, flush=lambda: n1.driver.flush_state(n1.group)) as housekeeper:
                before = psutil.Process().io_counters().write_chars
                await write(*(put(b"small") for _ in range(600)), put(keys[0], b"new"))
                await housekeeper.look_again()
                assert psutil.Process().io_counters().write_chars - before < 100_000
                await write(*map(delete, keys))
                await eventually(lambda: state.data_bytes() < 500_000)


async def test_a_node_that_does_not_lead_does_not_compact() -> None:
    async with DrivenNode() as n1:
        n1.hear(heartbeat(1))
        await eventually(lambda: n1.raft.leader == 2)
        with pytest.raises(NotLeader):
            await compact(n1.group, 1, deadline=n1.now + 60)


# The clock.


async def test_the_clock_is_stored_and_flushed_when_it_has_changed() -> None:
    flushes = 0

    async def flush() -> None:
        nonlocal flushes
        flushes += 1

    async with DrivenNode(voters=1) as n1:
        machine = n1.group.machine
        async with kept(n1, flush=flush) as housekeeper:
            await housekeeper.look_again()
            assert flushes == 0, "there is no log time yet"
        await n1.submit(put(b"k"))
        async with kept(n1, flush=flush) as housekeeper:
            await eventually(lambda: flushes == 1)
            assert machine.clock == ClockReading(n1.clock_ms, n1.clock_ms)
            n1.clock_ms += HOUR_MS
            assert not housekeeper.store_clock(), "both have moved on"
            n1.group.clock.follow(n1.clock_ms + 100, term=1)
            assert not housekeeper.store_clock(drift_ms=100)
            assert housekeeper.store_clock(), "at a stop, it is exact"
            n1.group.clock.follow(n1.clock_ms + 201, term=1)
            assert housekeeper.store_clock(drift_ms=100)
            assert machine.clock == ClockReading(n1.clock_ms + 201, n1.clock_ms)


async def test_downtime_counts_after_a_restart() -> None:
    storage = Storage.memory(Identity("test", NodeId(1)))
    async with DrivenNode(voters=1, storage=storage) as n1:
        n1.group.clock.follow(50_000, term=2)  # far from the wall clock
        await n1.submit(put_for(b"t", 10_000))
        Housekeeper(n1.group, history_seconds=3600, flush=no_flush).store_clock()
    async with DrivenNode(voters=1, storage=storage, clock_ms=10_999) as n1:
        await n1.group.advance_time(deadline=n1.now + 60)
        assert n1.group.machine.get(b"t") is not None
    async with DrivenNode(voters=1, storage=storage, clock_ms=11_000) as n1:
        await n1.group.advance_time(deadline=n1.now + 60)
        assert n1.group.machine.get(b"t") is None


async def test_a_failing_disk_ends_the_housekeeper() -> None:
    async def fail() -> None:
        raise StorageError("the test's disk is full")

    async with DrivenNode(voters=1) as n1:
        await n1.submit(put(b"k"))
        housekeeper = Housekeeper(n1.group, history_seconds=3600, flush=fail)
        with pytest.raises(StorageError, match="the test's disk is full"):
            await housekeeper.run()
