"""Tests sending a snapshot: its content, cancellation, reports to the core, and the log."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from zlib import crc32

import pytest

from kvorum.errors import StorageError
from kvorum_node.group import log_limits
from kvorum_node.group.catch_up import Cause, Phase
from kvorum_node.group.log_limits import LogSize
from kvorum_node.group.snapshots import transfer
from kvorum_node.group.snapshots.stream import Chunk, Header, SnapshotFailed
from kvorum_node.machine import SnapshotReader
from kvorum_node.raft.configuration import Configuration, Remove
from kvorum_node.raft.leader import Leader
from kvorum_node.raft.messages import AppendEntries
from kvorum_node.raft.types import Index, NodeId, Position, Term
from tests.support.eventually import eventually
from tests.support.node.driven_node import DrivenNode
from tests.support.node.scripted_disk import ScriptedDisk
from tests.support.node.snapshots import snapshot_of
from tests.support.raft.raft_messages import accepted, heartbeat, heartbeat_reply, rejected
from tools.support.commands import put

pytestmark = pytest.mark.slow

N1, N2, N3 = NodeId(1), NodeId(2), NodeId(3)
MEMBERS = Configuration.of({node: f"host{node}:7100" for node in (N1, N2, N3)})


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer, "RETRY_SECONDS", 0.0)


class Follower:
    """The follower n3, which needs a snapshot. The test controls how fast it receives."""

    def __init__(self) -> None:
        self.headers: list[Header] = []
        self.chunks: list[Chunk] = []
        self.reports: list[tuple[NodeId, Index | None]] = []
        self.takes = asyncio.Event()
        self.takes.set()
        self.leaves = asyncio.Event()
        """Set when a cancelled stream may end."""
        self.leaves.set()
        self.seconds = 0.0
        """How long each chunk takes."""
        self.under_way = 0
        self.most_under_way = 0
        self.fails_with: Exception | None = None

    async def stream(self, peer: NodeId, about: Header, chunks: AsyncIterator[Chunk]) -> Index:
        assert peer == N3
        self.headers.append(about)
        self.chunks = []
        self.under_way += 1
        self.most_under_way = max(self.under_way, self.most_under_way)
        try:
            async for chunk in chunks:
                await self.takes.wait()
                await asyncio.sleep(self.seconds)
                self.chunks.append(chunk)
                if self.fails_with is not None:
                    raise self.fails_with
        finally:
            await self.leaves.wait()
            self.under_way -= 1
        return about.last.index

    def watch(self, n1: DrivenNode) -> None:
        """Record the reports to the core."""
        report = n1.raft.report_snapshot

        def noted(node: NodeId, index: Index | None) -> None:
            self.reports.append((node, index))
            report(node, index)

        n1.raft.report_snapshot = noted  # type: ignore[method-assign]  # a spy


def leading_node(follower: Follower, *, log_max_entries: int = 10) -> DrivenNode:
    n1 = DrivenNode(stream=follower.stream, log_max_entries=log_max_entries)
    follower.watch(n1)
    return n1


async def write(n1: DrivenNode, count: int) -> None:
    """Write on the leader n1, and let n2 accept the entries."""
    for _ in range(count):
        last = n1.raft.log.last_index
        written = n1.submit(put(b"%05d" % last, bytes(100)))
        await eventually(lambda: n1.raft.log.last_index > last)  # noqa: B023 - awaited
        await n1.accept()
        await written
        await n1.finish_truncation()


async def write_with_ticks(n1: DrivenNode, count: int) -> None:
    """The leader observes its followers, and the size of its state, at each tick."""
    for _ in range(count // 5):
        await write(n1, 5)
        await n1.tick()


async def fall_behind(n1: DrivenNode, follower: Follower) -> None:
    """Make n1 delete log entries that n3 needs, and start to send it a snapshot.

    The log is not truncated before, because a new leader assumes at first that n3 is active.
    """
    await n1.lead()
    await write(n1, 45)
    await eventually(lambda: n1.group.log.first_index() > 1)
    sign_of_life(n1)
    await eventually(lambda: follower.headers)


def sign_of_life(n1: DrivenNode) -> None:
    """Let n3 answer a heartbeat, and a probe if there was one, with an empty log."""
    assert isinstance(n1.raft.role, Leader)
    probed = n1.raft.role.progress[N3].next - 1
    n1.hear(heartbeat_reply(n1.raft.term, sender=3))
    n1.hear(rejected(n1.raft.term, probed, "0@0", sender=3))


async def test_a_follower_behind_the_log_gets_a_snapshot() -> None:
    n3 = Follower()
    async with leading_node(n3) as n1:
        await fall_behind(n1, n3)
        await eventually(lambda: n3.reports)
        for _ in range(3):
            n1.hear(heartbeat_reply(1, sender=3))
            await n1.settle()
        [about] = n3.headers
        assert (about.sender, about.recipient, about.term) == (N1, N3, 1)
        assert about.last == Position(n1.group.machine.applied, Term(1))
        assert about.configuration == MEMBERS
        assert n3.reports == [(N3, about.last.index)]
        data = b"".join(chunk.data for chunk in n3.chunks)
        assert data == snapshot_of(n1.group.machine)
        assert [chunk.last for chunk in n3.chunks[-2:]] == [False, True]
        assert n3.chunks[-1].checksum == crc32(data)


async def test_a_snapshot_does_not_contain_later_writes() -> None:
    n3 = Follower()
    n3.takes.clear()
    async with leading_node(n3) as n1:
        await fall_behind(n1, n3)
        before = snapshot_of(n1.group.machine)
        await write(n1, 5)
        n3.takes.set()
        await eventually(lambda: n3.reports)
        assert b"".join(chunk.data for chunk in n3.chunks) == before
        assert n3.headers[0].last.index == n1.group.machine.applied - 5


async def test_a_failure_is_reported_after_a_pause_and_followed_by_a_new_stream(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    pause = asyncio.Event()
    pauses: list[float] = []
    sleep = asyncio.sleep

    async def controlled(seconds: float) -> None:
        if seconds == 7.0:
            pauses.append(seconds)
            await pause.wait()
        else:
            await sleep(seconds)

    monkeypatch.setattr(transfer, "RETRY_SECONDS", 7.0)
    monkeypatch.setattr("kvorum_node.group.snapshots.transfer.asyncio.sleep", controlled)
    n3 = Follower()
    n3.fails_with = SnapshotFailed("broken")
    async with leading_node(n3) as n1:
        await fall_behind(n1, n3)
        await eventually(lambda: pauses)
        sign_of_life(n1)
        await n1.settle()
        assert (n3.reports, len(n3.headers)) == ([], 1)
        pause.set()
        await eventually(lambda: n3.reports)
        assert n3.reports == [(N3, None)]
        n3.fails_with = None
        sign_of_life(n1)
        await eventually(lambda: len(n3.reports) == 2)
        assert n3.reports[1] == (N3, n3.headers[1].last.index)
        assert n3.most_under_way == 1
    assert any("could not send n3 the snapshot at 46@1: broken" in one for one in caplog.messages)


async def test_a_transfer_to_a_stalled_follower_is_cancelled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(transfer, "STALLED_SECONDS", 0.05)
    n3 = Follower()
    n3.takes.clear()
    async with leading_node(n3) as n1:
        await fall_behind(n1, n3)
        await eventually(lambda: n3.reports)
        assert n3.reports == [(N3, None)]
        assert n3.under_way == 0


@pytest.mark.slow
async def test_a_transfer_to_a_slow_follower_is_not_cancelled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(transfer, "STALLED_SECONDS", 2.0)
    chunk = SnapshotReader.chunk
    monkeypatch.setattr(SnapshotReader, "chunk", lambda self: chunk(self, 200))
    n3 = Follower()
    n3.seconds = 0.1
    async with leading_node(n3) as n1:
        await fall_behind(n1, n3)
        await eventually(lambda: n3.reports)
        assert n3.reports == [(N3, n3.headers[0].last.index)]
        assert len(n3.chunks) * n3.seconds > 2 * transfer.STALLED_SECONDS


async def test_a_loss_of_leadership_cancels_the_transfer() -> None:
    n3 = Follower()
    n3.takes.clear()
    async with leading_node(n3) as n1:
        await fall_behind(n1, n3)
        n3.leaves.clear()
        n1.hear(heartbeat(2))
        await eventually(lambda: not n1.leads)
        await n1.lead()
        sign_of_life(n1)
        await n1.settle()
        assert len(n3.headers) == 1
        n3.leaves.set()
        n3.takes.set()
        await eventually(lambda: n3.reports)
        # The result of the first stream is not reported.
        assert n3.reports == [(N3, n3.headers[1].last.index)]
        assert n3.headers[1].term == 3
        assert n3.most_under_way == 1


async def test_a_waiting_transfer_does_not_start_after_a_loss_of_leadership() -> None:
    """A header with the new leader's term would make n3 accept n1 as that leader."""
    n3, disk = Follower(), ScriptedDisk()
    n3.takes.clear()
    async with DrivenNode(stream=n3.stream, log=disk, log_max_entries=10) as n1:
        await fall_behind(n1, n3)
        n3.leaves.clear()
        n1.hear(heartbeat(2))
        await eventually(lambda: not n1.leads)
        await n1.lead()
        sign_of_life(n1)
        await eventually(lambda: n1.driver.snapshots._sending[n1.group.id, N3].term == 3)
        disk.hold()
        n1.hear(heartbeat(9))
        await eventually(lambda: n1.raft.term == 9)
        # The turn of the driver is not finished, so the waiting transfer is not cancelled yet.
        n3.takes.set()
        n3.leaves.set()
        await eventually(lambda: n3.under_way == 0)
        await n1.settle()
        assert [about.term for about in n3.headers] == [1]
        disk.release()
        await eventually(lambda: not n1.driver.snapshots._sending)
        assert [about.term for about in n3.headers] == [1]


async def test_a_former_leader_reports_no_transfers() -> None:
    n3 = Follower()
    n3.takes.clear()
    async with leading_node(n3) as n1:
        await fall_behind(n1, n3)
        n1.hear(heartbeat(2))
        await eventually(lambda: n3.under_way == 0)
        await n1.settle()
        assert (n3.reports, n1.driver.snapshots._sending) == ([], {})


async def test_a_transfer_to_a_removed_follower_is_cancelled() -> None:
    n3 = Follower()
    n3.takes.clear()
    async with leading_node(n3) as n1:
        await fall_behind(n1, n3)
        change = n1.group.change_members([Remove(N3)], force=True, deadline=n1.now + 60)
        await eventually(lambda: n1.raft.log.last_index == 47)
        await n1.accept()
        await eventually(lambda: n1.raft.log.last_index == 48)
        await n1.accept()
        assert (await change).members == {N1, N2}
        await eventually(lambda: n3.under_way == 0)


async def test_an_unreadable_state_stops_the_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    broken = StorageError("cannot read: Input/output error")

    def chunk(self: object) -> bytes:
        raise broken

    monkeypatch.setattr("kvorum_node.machine.snapshot.SnapshotReader.chunk", chunk)
    n3 = Follower()
    async with leading_node(n3) as n1:
        await fall_behind(n1, n3)
        assert await n1.ended() is broken


# The log during and after a transfer.


async def test_the_log_is_not_truncated_during_a_transfer() -> None:
    n3 = Follower()
    n3.takes.clear()
    async with leading_node(n3) as n1:
        await fall_behind(n1, n3)
        sent = n3.headers[0].last.index
        await write(n1, 2 * 10)
        assert n1.group.log.first_index() <= sent + 1
        n3.takes.set()
        await eventually(lambda: n3.reports)
        n1.hear(accepted(1, sent, sender=3))
        n1.hear(accepted(1, n1.raft.log.last_index, sender=3))
        await eventually(lambda: n1.group.log.first_index() > sent + 1)
        assert len(n3.headers) == 1


async def test_the_log_is_kept_before_the_first_tick_of_a_transfer() -> None:
    n3 = Follower()
    n3.takes.clear()
    async with leading_node(n3) as n1:
        await fall_behind(n1, n3)
        await write(n1, 6 * 10)
        assert n1.group.log.first_index() <= n3.headers[0].last.index + 1
        assert n3.reports == []


async def test_the_log_is_kept_far_beyond_its_limit_until_the_follower_has_caught_up() -> None:
    n3 = Follower()
    n3.takes.clear()
    async with leading_node(n3) as n1:
        await fall_behind(n1, n3)
        sent = n3.headers[0].last.index
        await write_with_ticks(n1, 6 * 10)
        n3.takes.set()
        await eventually(lambda: n3.reports)
        n1.hear(accepted(1, sent + 1, sender=3))
        await write_with_ticks(n1, 6 * 10)
        catch_up = n1.group.catch_ups.followers[N3]
        assert n1.group.log.first_index() <= sent + 2
        assert catch_up.phase is Phase.REPLAYING
        assert catch_up.total_bytes - catch_up.done_bytes == n1.group.log.bytes_after(sent + 1)

        n1.hear(accepted(1, n1.raft.log.last_index, sender=3))
        await n1.tick(2)
        await eventually(lambda: n1.group.log.entry_count() <= 10)
        assert (len(n3.headers), n1.group.catch_ups.followers) == (1, {})


@pytest.mark.parametrize(
    ("cause", "text", "remedy"),
    [
        ("small state", "and a new snapshot only 1,000", "snapshot_rate_bytes"),
        ("no space", "has only 0 bytes left for writes", "quota_bytes"),
        ("many entries", "more than 16 times log_max_entries", "Raise log_max_entries"),
        ("no progress", "has made no progress", "its disk"),
    ],
)
async def test_a_transfer_whose_log_is_given_up_is_stopped_with_one_warning(
    cause: str,
    text: str,
    remedy: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    n3 = Follower()
    n3.takes.clear()
    async with leading_node(n3) as n1:
        await fall_behind(n1, n3)
        if cause == "small state":
            monkeypatch.setattr(n1.group.state.engine, "data_bytes", lambda: 1000)
        elif cause == "no space":
            n1.driver._log_limit = LogSize(1000, 10)
            n1.driver._spare_bytes = lambda: 0
        elif cause == "no progress":
            monkeypatch.setattr(log_limits, "PATIENCE_SECONDS", 0.0)
        for attempt in (1, 2):
            await eventually(lambda: n3.under_way)
            while len(n3.reports) < attempt:
                assert n1.group.log.entry_count() <= 17 * 10
                await write_with_ticks(n1, 5)
            assert (n3.reports[-1], n3.under_way) == ((N3, None), 0)
            sign_of_life(n1)
        obstacle = n1.group.stalled.obstacle(N3)
    assert obstacle is not None
    assert obstacle.cause is Cause.LOG_GIVEN_UP
    warnings = [one.getMessage() for one in caplog.records if one.levelname == "WARNING"]
    # Only in a test does a leader have its state in memory, and so no files to send.
    [warning] = [one for one in warnings if "the state is in memory" not in one]
    assert "n3 cannot catch up" in warning
    assert text in warning
    assert remedy in warning


async def test_a_replay_waits_until_the_follower_has_applied_what_it_has_stored(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise, the whole log that the leader has kept would pile up on the follower's disk."""

    async def is_sent_a_new_entry(*, applied: int) -> bool:
        n1.hear(replace(heartbeat_reply(1, sender=3), applied=Index(applied)))
        await n1.tick(2)
        n1.sent.clear()
        await write(n1, 1)
        await n1.tick()
        return n1.has_said(AppendEntries, lambda one: one.recipient == N3 and bool(one.entries))

    monkeypatch.setattr("kvorum_node.group.catch_up.MAX_UNAPPLIED_BYTES", 1000)
    n3 = Follower()
    async with leading_node(n3) as n1:
        await fall_behind(n1, n3)
        sent = n3.headers[0].last.index
        await eventually(lambda: n3.reports)
        n1.driver._log_limit = LogSize(1 << 30, 1000)
        await write(n1, 25)
        n1.hear(accepted(1, sent + 20, sender=3))
        assert await is_sent_a_new_entry(applied=sent + 19)
        assert not await is_sent_a_new_entry(applied=sent)
        assert await is_sent_a_new_entry(applied=sent + 20)


async def test_the_log_is_not_truncated_while_a_follower_catches_up() -> None:
    """After the end of the stream, until the follower has caught up."""
    n3 = Follower()
    async with leading_node(n3) as n1:
        await fall_behind(n1, n3)
        sent = n3.headers[0].last.index
        await eventually(lambda: n3.reports)
        await write(n1, 15)
        assert n1.group.log.first_index() <= sent + 1
        n1.hear(accepted(1, sent, sender=3))
        await write(n1, 5)
        assert n1.group.log.first_index() <= sent + 1
        assert len(n3.headers) == 1


async def test_truncations_are_rare_while_a_follower_catches_up(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Each truncation costs a flush of the state, so it must not follow every entry of n3."""
    caplog.set_level("INFO", "kvorum.node")
    n3 = Follower()
    async with leading_node(n3) as n1:
        await n1.lead()
        for _ in range(40):
            await write(n1, 1)
            n1.hear(accepted(1, max(1, n1.raft.log.last_index - 12), sender=3))
            await n1.settle()
    assert 2 <= len([one for one in caplog.messages if "has cut the log" in one]) <= 8
