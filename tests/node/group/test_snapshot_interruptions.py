"""Tests that a transfer of files continues after an interruption, or ends without leftovers."""

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest import mock

import pytest

from kvorum import limits
from kvorum.errors import StorageError
from kvorum_node.group import log_limits
from kvorum_node.group.catch_up import Phase
from kvorum_node.group.snapshots import received_files, transfer
from kvorum_node.group.snapshots.stream import Chunk, Header, Incomplete, Interrupted
from kvorum_node.observability.transfers import transfers_of
from kvorum_node.raft.types import Index, NodeId
from kvorum_node.storage.checkpoint import CheckpointWriter
from kvorum_node.storage.rocks import RocksEngine
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.node_group import Member, NodeGroup
from tests.support.node.state_files import databases_in

# grpc.aio has one poller per process, which is not reliable after its event loop was closed.
pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


@pytest.fixture(autouse=True)
def _small_chunks_and_short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_SNAPSHOT_CHUNK_BYTES", 4096)
    monkeypatch.setattr(transfer, "RETRY_SECONDS", 0.05)


class Transfer:
    """The streams of a leader to a follower. They pause after five chunks, until `interrupt`."""

    def __init__(self, group: NodeGroup, leader: Member, follower: Member) -> None:
        self.group, self.leader, self.follower = group, leader, follower
        self.pauses = True
        self.sent: list[Chunk] = []
        self.change_answer: Callable[[Index | Incomplete], Index | Incomplete] = lambda one: one
        self._paused: asyncio.Event | None = None
        self._stream = leader.node.driver.snapshots._stream
        leader.node.driver.snapshots._stream = self._send

    async def interrupt(self) -> None:
        """Cut the link when the follower has everything before the next pause."""
        snapshots = self.follower.node.driver.snapshots

        def has_arrived() -> bool:
            offsets = [one.streams.offset for one in snapshots._receiving.values() if one.streams]
            return offsets == [sum(len(chunk.data) for chunk in self.sent)]

        await eventually(lambda: self._paused and has_arrived())
        await self.follower.link.cut()
        assert self._paused is not None
        self._paused.set()
        self._paused = None

    async def finish(self) -> int:
        """Let the follower catch up. Returns the number of transfers that have failed."""
        self.pauses = False
        self.follower.link.heal()
        await eventually(lambda: self.leader.node.stats.snapshots_sent)
        await self.group.same()
        # The follower counts the snapshot after a flush, which can end later.
        await eventually(lambda: self.follower.node.stats.snapshots_received)
        assert self.follower.node.stats.snapshots_received == 1
        return self.leader.node.stats.snapshots_send_failures

    async def _send(
        self, peer: NodeId, header: Header, chunks: AsyncIterator[Chunk]
    ) -> Index | Incomplete:
        return self.change_answer(await self._stream(peer, header, self._pausing(chunks)))

    async def _pausing(self, chunks: AsyncIterator[Chunk]) -> AsyncIterator[Chunk]:
        async for chunk in chunks:
            self.sent.append(chunk)
            yield chunk
            if self.pauses and len(self.sent) % 5 == 0:
                self._paused = asyncio.Event()
                await self._paused.wait()
                return


async def write_until_the_log_is_cut(leader: Member) -> None:
    applied = leader.applied
    while leader.first_index <= applied + 1:
        await leader.put(os.urandom(8).hex().encode(), os.urandom(30_000))


@asynccontextmanager
async def interrupted(directory: Path) -> AsyncIterator[Transfer]:
    async with NodeGroup(3, directory, log_max_bytes=1 << 16) as group:
        leader, [follower, _] = await group.leader(), await group.followers()
        await follower.stop()
        await write_until_the_log_is_cut(leader)
        sending = Transfer(group, leader, follower)
        await follower.start(None)
        await sending.interrupt()
        yield sending
        await eventually(lambda: not list(directory.glob("*/checkpoints/*")))
        await eventually(lambda: len(databases_in(directory / f"n{follower.id}")) == 1)


async def test_nothing_is_sent_twice_after_broken_connections_and_a_lost_answer(
    tmp_path: Path,
) -> None:
    def lose_the_index(answer: Index | Incomplete) -> Incomplete:
        if isinstance(answer, Incomplete):
            return answer
        sending.change_answer = lambda one: one
        raise Interrupted("the answer was lost")

    async with interrupted(tmp_path) as sending:
        sending.change_answer = lose_the_index
        for _ in range(transfer.MAX_STREAMS_WITHOUT_PROGRESS):
            await sending.leader.put(b"meanwhile")
            sending.follower.link.heal()
            await sending.interrupt()
        assert await sending.finish() == 0
        assert len(set(sending.sent)) == len(sending.sent)


async def test_streams_that_do_not_fit_together_are_discarded(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with interrupted(tmp_path) as sending:
        sending.change_answer = lambda one: Incomplete(1) if isinstance(one, Incomplete) else one
        assert await sending.finish() == 1
    assert "damaged during the transfer" in caplog.text


async def test_a_transfer_begins_again_after_a_restart_of_the_follower(tmp_path: Path) -> None:
    async with interrupted(tmp_path) as sending:
        sending.pauses = False
        await sending.follower.stop()
        await sending.follower.start(None)
        assert await sending.finish() == 1


async def test_a_snapshot_that_is_older_than_the_log_is_not_continued(tmp_path: Path) -> None:
    async with interrupted(tmp_path) as sending:
        with mock.patch.object(log_limits, "PATIENCE_SECONDS", 0.0):
            await write_until_the_log_is_cut(sending.leader)
        assert await sending.finish() == 1


async def test_a_transfer_without_progress_fails(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def stuck(header: Header, chunks: AsyncIterator[Chunk]) -> Index | Incomplete:
        return Incomplete(1) if header.continues else await receive(header, chunks)

    async with interrupted(tmp_path) as sending:
        snapshots = sending.follower.node.driver.snapshots
        receive, snapshots.receive = snapshots.receive, stuck
        assert await sending.finish() == 1
    assert "it accepts nothing after 1 bytes" in caplog.text


async def test_both_sides_delete_their_files_after_a_long_interruption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transfer, "RECONNECT_SECONDS", 0.1)
    monkeypatch.setattr(transfer, "STALLED_SECONDS", 3.0)
    async with interrupted(tmp_path) as sending:
        await eventually(lambda: sending.leader.node.stats.snapshots_send_failures)
        await eventually(lambda: sending.follower.node.stats.snapshots_receive_failures)


# Reading the files.


class SlowReading:
    """Makes a follower read its files until `may_end` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.may_end = self.is_damaged = False
        monkeypatch.setattr(transfer, "POLL_SECONDS", 0.02)
        monkeypatch.setattr(RocksEngine, "check_files", self._steps)
        monkeypatch.setattr(received_files, "run_in_slices", self._run)

    async def _run(self, steps: Iterator[None]) -> None:
        """Full slices would slow down all nodes, because they share the event loop."""
        for _ in steps:
            await asyncio.sleep(0.01)

    def _steps(self) -> Iterator[int]:
        while not self.may_end:
            yield 1
        if self.is_damaged:
            raise StorageError("a checksum does not match")

    async def begin(self, sending: Transfer) -> None:
        """Return when the leader knows that the follower is reading the files."""
        sending.pauses = False
        sending.follower.link.heal()
        catch_up = sending.leader.node.replica.group.catch_ups.followers[sending.follower.id]
        await eventually(lambda: catch_up.phase is Phase.READING)
        for _ in range(2):
            await eventually(lambda before=catch_up.advanced_at: catch_up.advanced_at > before)
        [shown] = transfers_of(sending.leader.node.replica.group, "default")
        assert (shown.phase, shown.done_bytes, shown.total_bytes) == ("reading", 0, 0)
        assert not shown.HasField("remaining_seconds")


async def test_the_reading_is_progress_and_outlasts_a_broken_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reading = SlowReading(monkeypatch)
    async with interrupted(tmp_path) as sending:
        await reading.begin(sending)
        await sending.follower.link.cut()
        await reading.begin(sending)
        reading.may_end = True
        assert await sending.finish() == 0


async def test_the_leader_learns_of_damage_that_is_found_between_two_streams(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    reading = SlowReading(monkeypatch)
    async with interrupted(tmp_path) as sending:
        await reading.begin(sending)
        await sending.follower.link.cut()
        reading.may_end = reading.is_damaged = True
        await eventually(lambda: sending.follower.node.stats.snapshots_receive_failures)
        assert await sending.finish() == 1
    assert "rows instead of files: a checksum does not match" in caplog.text


async def test_a_follower_whose_disk_hangs_after_the_last_chunk_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def hang(writer: CheckpointWriter) -> None:
        released.wait(DEADLINE_SECONDS)
        finish(writer)

    released, finish = threading.Event(), CheckpointWriter.finish
    monkeypatch.setattr(CheckpointWriter, "finish", hang)
    monkeypatch.setattr(transfer, "POLL_SECONDS", 0.02)
    monkeypatch.setattr(transfer, "PATIENCE_SECONDS", 0.2)
    async with interrupted(tmp_path) as sending:
        sending.pauses = False
        sending.follower.link.heal()
        await eventually(lambda: "it has read nothing of the files" in caplog.text)
        monkeypatch.setattr(transfer, "PATIENCE_SECONDS", DEADLINE_SECONDS)
        released.set()
        await sending.group.same()


async def test_a_follower_that_restarts_in_each_attempt_is_reported_until_it_comes_further(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum_node.group.catch_up._PROBATION_SECONDS", 0.0)
    reading = SlowReading(monkeypatch)
    async with interrupted(tmp_path) as sending:
        group, causes = sending.leader.node.replica.group, list[bool]()
        catch_up, send = group.catch_ups.followers[sending.follower.id], sending._pausing

        async def observed(chunks: AsyncIterator[Chunk]) -> AsyncIterator[Chunk]:
            async for chunk in send(chunks):
                causes.append(group.stalled.obstacle(sending.follower.id) is not None)
                yield chunk

        monkeypatch.setattr(sending, "_pausing", observed)
        for _ in range(2):
            await reading.begin(sending)
            assert catch_up.obstacle is None
            await sending.follower.stop()
            causes.clear()
            await sending.follower.start(None)
            await eventually(lambda: causes)
        await eventually(lambda: catch_up.phase is Phase.READING)
        assert all(causes)
        await eventually(lambda: catch_up.obstacle is None)
        reading.may_end = True
        await sending.finish()


async def test_a_repeated_attempt_waits_for_the_rewrite_of_its_state(tmp_path: Path) -> None:
    began, may_end = threading.Event(), threading.Event()

    def is_held() -> bool:
        return any(tmp_path.glob("*/checkpoints/*"))

    def reclaim(*_: object) -> bool:
        if is_held():
            return False
        began.set()
        return may_end.wait(DEADLINE_SECONDS)

    async with interrupted(tmp_path) as sending:
        node = sending.leader.node
        group = node.replica.group
        catch_up = group.catch_ups.followers[sending.follower.id]
        with mock.patch.object(group.state.engine, "reclaim", reclaim):
            await node.space_monitor.reclaim(group.state.engine, is_early=True)
            await sending.follower.stop()
            await sending.follower.start(None)
            sending.follower.link.heal()
            try:
                await eventually(lambda: began.is_set() and catch_up.phase is Phase.PREPARING)
                await sending.leader.put(b"writes continue")
                assert not is_held()
            finally:
                may_end.set()
            assert await sending.finish() == 1
