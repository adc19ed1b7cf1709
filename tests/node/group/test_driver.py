"""Tests the driver: order of effects, group commit, failing disks, and limits of the log."""

import asyncio
import time
from collections.abc import Iterable
from pathlib import Path

import pytest

from kvorum.errors import OutcomeUnknown, ShuttingDown, StorageError
from kvorum_node.machine.commands import UNDERSTOOD
from kvorum_node.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    Message,
    RequestVote,
    RequestVoteReply,
)
from kvorum_node.raft.types import GroupId, NodeId, Settings
from kvorum_node.storage.data_directory import Storage
from kvorumpb.v1.command_pb2 import CommandBatch
from tests.support.eventually import eventually
from tests.support.node.driven_node import DrivenNode, may_fail
from tests.support.node.scripted_disk import ScriptedDisk
from tests.support.raft.raft_messages import (
    accepted,
    append,
    entries,
    heartbeat,
    heartbeat_reply,
    request_vote,
)
from tools.support.commands import add, put

FULL = StorageError("cannot write: No space left on device")
BROKEN = StorageError("cannot sync: Input/output error")


def entries_written(disk: ScriptedDisk) -> int:
    """The number of writes with log entries."""
    return sum(any(key[4:5] == b"e" for _, key, _ in batch.puts) for batch in disk.batches)


async def lead_into_a_sync(n1: DrivenNode, disk: ScriptedDisk) -> None:
    """Make n1 the leader, and start a sync that lasts until `release`."""
    await n1.lead()
    disk.hold()
    n1.submit(put(b"k"))
    begun = disk.syncs_begun
    await eventually(lambda: disk.syncs_begun > begun)


# The order of effects.


async def test_a_vote_is_sent_only_after_the_sync() -> None:
    disk = ScriptedDisk()
    async with DrivenNode(log=disk) as n1:
        disk.hold()
        n1.hear(request_vote(1))
        await eventually(lambda: disk.syncs_begun == 1)
        await n1.settle()
        assert len(disk.batches) == 1
        assert not n1.has_said(RequestVoteReply)
        disk.release()
        assert (await n1.said(RequestVoteReply)).granted


async def test_an_acknowledgement_is_sent_only_after_the_sync() -> None:
    disk = ScriptedDisk()
    async with DrivenNode(log=disk) as n1:
        disk.hold()
        n1.hear(append(1, log="1@1 2@1"))
        await eventually(lambda: disk.syncs_begun == 1)
        await n1.settle()
        assert n1.group.log.last_index() == 2  # written
        assert not n1.has_said(AppendEntriesReply)
        disk.release()
        assert (await n1.said(AppendEntriesReply)).index == 2


async def test_a_leader_whose_disk_hangs_is_silent_after_an_election_timeout() -> None:
    disk = ScriptedDisk()
    settings = Settings(election_ticks=20, heartbeat_ticks=2)
    async with DrivenNode(log=disk, settings=settings) as n1:
        await lead_into_a_sync(n1, disk)
        n1.sent.clear()
        for _ in range(3 * settings.election_ticks):
            n1.hear(heartbeat_reply(1))
            await n1.tick()
        disk.release()
        assert len([one for one in n1.sent if isinstance(one, Heartbeat)]) == 2 * 9


async def test_a_leader_answers_reads_and_earlier_writes_during_a_sync() -> None:
    disk = ScriptedDisk()
    async with DrivenNode(log=disk) as n1:
        await n1.lead()
        earlier = n1.submit(put(b"a"))
        await n1.settle()
        disk.hold()
        later, read = n1.submit(put(b"b")), n1.read()
        await n1.settle()
        n1.hear(accepted(1, 3), accepted(1, 3, sender=3), heartbeat_reply(1, read_round=1))
        await n1.settle()
        disk.release()
        assert (earlier.done(), read.done(), later.done()) == (True, True, False)
        await later


async def test_a_follower_answers_heartbeats_and_applies_earlier_entries_during_a_sync() -> None:
    disk = ScriptedDisk()
    async with DrivenNode(log=disk) as n1:
        n1.hear(append(1, log="1@1"))
        await n1.settle()
        n1.sent.clear()
        disk.hold()
        n1.hear(append(1, "1@1", "2@1"))
        await n1.settle()
        n1.hear(append(1, "2@1", "3@1", commit=3), heartbeat(1, read_round=1))
        await n1.settle()
        disk.release()
        assert [type(one) for one in n1.sent] == [HeartbeatReply]
        assert n1.group.machine.applied == 1
        await eventually(lambda: n1.group.machine.applied == 3)
        assert [one.index for one in n1.sent[1:]] == [2, 3]


async def test_a_group_with_a_new_term_pauses_alone_and_is_removed_after_the_sync() -> None:
    disk = ScriptedDisk()
    node = DrivenNode(log=disk)
    second = node.add_group(GroupId(2), [NodeId(1), NodeId(2), NodeId(3)])
    async with node as n1:
        n1.hear(heartbeat(1))
        await n1.settle()
        n1.sent.clear()
        disk.hold()
        n1.driver.receive(second.id, heartbeat(5))
        removal = asyncio.create_task(n1.driver.remove_group(second))
        n1.hear(heartbeat(1))
        await n1.settle()
        disk.release()
        assert [one.term for one in n1.sent] == [1]
        assert not removal.done()
        await removal


async def test_a_follower_applies_entries_only_after_the_sync() -> None:
    disk = ScriptedDisk()
    async with DrivenNode(log=disk) as n1:
        disk.hold()
        n1.hear(append(1, log="1@1", commit=1))
        await eventually(lambda: disk.syncs_begun == 1)
        await n1.settle()
        assert n1.group.machine.applied == 0
        disk.release()
        await eventually(lambda: n1.group.machine.applied == 1)


async def test_an_acknowledgement_can_leave_before_entries_are_applied() -> None:
    applied_when_sent = []

    def send(_: GroupId, messages: Iterable[Message]) -> None:
        applied_when_sent.extend(n1.group.machine.applied for _ in messages)

    async with DrivenNode() as n1:
        n1.driver._send = send
        n1.hear(append(1, log="1@1 2@1", commit=1))
        await eventually(lambda: applied_when_sent and n1.group.machine.applied == 1)
        assert applied_when_sent == [0]


async def test_a_leader_sends_an_entry_before_it_writes_it() -> None:
    stored_when_sent = []

    def send(_: GroupId, messages: Iterable[Message]) -> None:
        stored_when_sent.extend(n1.group.log.last_index() for _ in messages)

    async with DrivenNode() as n1:
        await n1.lead()
        n1.driver._send = send
        may_fail(n1.submit(put(b"k")))
        await eventually(lambda: n1.group.log.last_index() == 2)
        assert stored_when_sent == [1]


async def test_a_leader_sends_entries_during_its_own_sync() -> None:
    disk = ScriptedDisk()
    async with DrivenNode(log=disk) as n1:
        await n1.lead()
        done = disk.syncs_done
        disk.hold()
        write = n1.submit(put(b"k", b"early"))
        appended = await n1.said(AppendEntries, lambda one: one.previous.index == 1)
        assert b"early" in appended.entries[0].data
        assert disk.syncs_done == done
        # Both followers have the entry, which is a majority. The leader still waits for its own
        # disk.
        n1.hear(accepted(1, 2), accepted(1, 2, sender=3))
        await n1.settle()
        assert not write.done()
        disk.release()
        assert (await write)[0].revision == 1


async def test_a_single_voter_answers_only_after_the_sync() -> None:
    disk = ScriptedDisk()
    async with DrivenNode(voters=1, log=disk) as n1:
        await eventually(lambda: n1.group.machine.applied == 1)
        disk.hold()
        begun = disk.syncs_begun
        write = n1.submit(put(b"k"))
        await eventually(lambda: disk.syncs_begun == begun + 1)
        await n1.settle()
        assert not write.done()
        assert n1.group.machine.get(b"k") is None
        disk.release()
        assert (await write)[0].revision == 1


async def test_writes_that_arrive_during_a_sync_share_the_next_one() -> None:
    disk = ScriptedDisk()
    async with DrivenNode(voters=1, log=disk) as n1:
        await eventually(lambda: n1.group.machine.applied == 1)
        disk.hold()
        first = n1.submit(add(b"n"))
        await eventually(lambda: disk.syncs_begun == disk.syncs_done + 1)
        waiting = [n1.submit(add(b"n")) for _ in range(100)]
        await n1.settle()
        syncs, last = disk.syncs_begun, n1.group.log.last_index()
        writes = entries_written(disk)
        disk.release()
        await first
        results = [await one for one in waiting]
        assert [one[0].results[0].add.value for one in results] == list(range(2, 102))
        assert n1.group.log.last_index() == last + 1
        assert disk.syncs_begun == syncs + 1
        assert entries_written(disk) == writes + 1


async def test_groups_share_a_write_and_a_sync() -> None:
    disk = ScriptedDisk()
    node = DrivenNode(voters=1, log=disk)
    second = node.add_group(GroupId(2), [NodeId(1)])
    second.raft.campaign()
    async with node as n1:
        await eventually(lambda: n1.group.machine.applied == second.machine.applied == 1)
        writes, syncs = entries_written(disk), disk.syncs_begun
        await asyncio.gather(n1.submit(put(b"k")), n1.submit(put(b"k"), group=second))
        assert entries_written(disk) == writes + 1
        assert disk.syncs_begun == syncs + 1


async def test_a_commit_index_alone_needs_no_sync() -> None:
    disk = ScriptedDisk()
    async with DrivenNode(log=disk) as n1:
        n1.hear(append(1, log="1@1 2@1"))
        await n1.said(AppendEntriesReply)
        syncs = disk.syncs_begun
        n1.hear(heartbeat(1, commit=2))
        await eventually(lambda: n1.group.machine.applied == 2)
        assert disk.syncs_begun == syncs


async def test_messages_of_unknown_groups_are_ignored() -> None:
    async with DrivenNode() as n1:
        n1.driver.receive(GroupId(7), heartbeat(9))
        n1.hear(append(1, log="1@1"))
        await n1.said(AppendEntriesReply)
        assert n1.raft.term == 1


# The disk fails.


class Panic(BaseException):
    """A panic of RocksDB is raised as a BaseException."""


@pytest.mark.parametrize("kind", ["fail_writes", "fail_syncs"])
async def test_a_panic_of_rocksdb_ends_the_driver(kind: str) -> None:
    disk = ScriptedDisk()
    async with DrivenNode(log=disk) as n1:
        await n1.lead()
        setattr(disk, kind, Panic())
        write = n1.submit(put(b"a"))
        assert isinstance(await n1.ended(), Panic)
        with pytest.raises(OutcomeUnknown):
            await write


@pytest.mark.parametrize("failure", [FULL, BROKEN], ids=["write", "sync"])
async def test_a_failing_log_ends_the_driver_and_answers_all_callers(failure: StorageError) -> None:
    disk = ScriptedDisk()
    async with DrivenNode(log=disk) as n1:
        await n1.lead()
        in_doubt = n1.submit(put(b"a"))
        await n1.said(AppendEntries, lambda one: bool(one.entries) and one.entries[-1].index == 2)
        await n1.settle()
        disk.hold()
        n1.submit(put(b"b"))
        await eventually(lambda: disk.syncs_begun > disk.syncs_done)
        read = n1.read()
        queued = n1.submit(put(b"c"))
        if failure is FULL:
            disk.fail_writes = failure
        else:
            disk.fail_syncs = failure
        disk.release()
        assert await n1.ended() is failure
        with pytest.raises(OutcomeUnknown, match=str(failure)):
            await in_doubt
        if failure is BROKEN:  # later writes never reached the log
            with pytest.raises(ShuttingDown, match="Input/output error"):
                await queued
        else:
            with pytest.raises(OutcomeUnknown):
                await queued
        with pytest.raises(ShuttingDown):
            await read
        with pytest.raises(ShuttingDown, match=str(failure)):
            n1.submit(put(b"d"))
        with pytest.raises(ShuttingDown):
            n1.read()


async def test_nothing_is_acknowledged_after_a_failed_sync() -> None:
    disk = ScriptedDisk()
    async with DrivenNode(log=disk) as n1:
        disk.fail_syncs = BROKEN
        n1.hear(request_vote(1))
        assert await n1.ended() is BROKEN
        assert not n1.has_said(RequestVoteReply)


async def test_a_leader_sends_no_heartbeats_after_its_disk_has_failed() -> None:
    disk = ScriptedDisk()
    async with DrivenNode(log=disk, settings=Settings(heartbeat_ticks=1)) as n1:
        await lead_into_a_sync(n1, disk)
        disk.fail_syncs = BROKEN
        disk.release()
        n1.sent.clear()
        # A busy event loop finds the report of the failure and the next tick at the same time.
        n1.driver._log_disk._thread.submit(int).result()
        n1.driver._on_timer()
        assert await n1.ended() is BROKEN
        assert n1.sent == []


async def test_a_failed_node_sends_nothing_while_its_last_sync_ends() -> None:
    disk = ScriptedDisk()
    async with DrivenNode(log=disk) as n1:
        await lead_into_a_sync(n1, disk)
        n1.sent.clear()
        n1.driver.fail(BROKEN)
        may_fail(n1.read())
        await n1.tick(3)
        disk.release()
        assert n1.sent == []
        assert await n1.ended() is BROKEN


async def test_nothing_is_sent_after_a_failed_write() -> None:
    disk = ScriptedDisk()
    async with DrivenNode(log=disk) as n1:
        await n1.lead()
        n1.sent.clear()
        disk.fail_writes = FULL
        write = n1.submit(put(b"k"))
        assert await n1.ended() is FULL
        assert [type(one) for one in n1.sent] == [AppendEntries]  # from before the write
        with pytest.raises(OutcomeUnknown):
            await write


async def test_a_failing_state_engine_ends_the_driver() -> None:
    state = ScriptedDisk("state")
    async with DrivenNode(voters=1, state=state) as n1:
        await eventually(lambda: n1.group.machine.applied == 1)
        state.fail_writes = FULL
        write = n1.submit(put(b"k"))
        assert await n1.ended() is FULL
        with pytest.raises(OutcomeUnknown, match="No space left"):
            await write


async def test_a_log_entry_of_a_newer_version_ends_the_driver() -> None:
    async with DrivenNode() as n1:
        data = CommandBatch(format=max(UNDERSTOOD) + 1).SerializeToString()
        n1.hear(append(1, log=entries("1@1", data=data), commit=1))
        ended = await n1.ended()
        assert isinstance(ended, StorageError)
        assert "run the version that the other nodes run" in str(ended)


# Time.


async def test_ticks_do_not_accumulate_while_the_process_is_suspended() -> None:
    async with DrivenNode(tick_seconds=0.05) as n1:
        await eventually(lambda: n1.ticks >= 2)
        before = n1.ticks
        time.sleep(1.0)  # noqa: ASYNC251 - stops the whole process, like SIGSTOP
        await n1.settle()
        assert n1.ticks - before <= 2  # although 20 tick intervals have passed


async def test_ticks_continue_without_traffic() -> None:
    async with DrivenNode(tick_seconds=0.005) as n1:
        await n1.said(RequestVote, lambda one: one.pre)
        assert n1.ticks >= n1.raft.settings.election_ticks


# The limits of the log.

LOG_MAX_BYTES = 100_000


async def fill(n1: DrivenNode, writes: int, first: int = 0) -> None:
    for number in range(first, first + writes):
        await n1.submit(put(b"%05d" % number, bytes(10_000)))


async def test_a_long_log_is_truncated_to_half_its_size() -> None:
    async with DrivenNode(voters=1, log_max_bytes=LOG_MAX_BYTES, tick_seconds=0.005) as n1:
        for round_number in range(5):
            await fill(n1, 12, 12 * round_number)
            await eventually(lambda: n1.group.log.log_bytes() <= LOG_MAX_BYTES)
            assert n1.group.log.log_bytes() >= LOG_MAX_BYTES // 4
        assert n1.group.log.first_index() > 40


async def test_a_log_of_many_small_entries_is_truncated_to_half(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Truncations must be rare, because each one costs a flush of the state."""
    caplog.set_level("INFO", "kvorum.node")
    async with DrivenNode(voters=1, log_max_entries=20) as n1:
        for number in range(100):
            await n1.submit(put(b"%d" % number))
            await n1.finish_truncation()
            assert min(number, 20 // 2) <= n1.group.log.entry_count() <= 20
    assert 5 <= len([one for one in caplog.messages if "has cut the log" in one]) <= 10


async def test_the_log_is_truncated_only_after_a_flush_of_the_state() -> None:
    events: list[str] = []
    log, state = ScriptedDisk("log", events=events), ScriptedDisk("state", events=events)
    async with DrivenNode(
        voters=1, log=log, state=state, log_max_bytes=LOG_MAX_BYTES, tick_seconds=0.005
    ) as n1:
        state.hold()
        await fill(n1, 12)
        await eventually(lambda: state.syncs_begun == 1)
        await fill(n1, 12, 12)  # writes continue during the flush
        assert "log cut" not in events
        assert n1.group.log.log_bytes() > 2 * LOG_MAX_BYTES
        state.release()
        await eventually(lambda: n1.group.log.log_bytes() <= LOG_MAX_BYTES)
    assert events.index("state sync") < events.index("log cut")


async def test_a_truncation_is_synced_on_an_idle_node() -> None:
    """The log engine frees the disk space only after a sync."""
    state, log = ScriptedDisk("state"), ScriptedDisk("log")
    async with DrivenNode(
        voters=1, log=log, state=state, log_max_bytes=LOG_MAX_BYTES, tick_seconds=0.005
    ) as n1:
        state.hold()
        await fill(n1, 12)
        await eventually(lambda: state.syncs_begun == 1)
        state.release()
        await eventually(lambda: log.events[-2:] == ["log cut", "log sync"])


async def test_unapplied_entries_are_not_deleted() -> None:
    async with DrivenNode(log_max_bytes=LOG_MAX_BYTES, tick_seconds=0.005) as n1:
        data = bytes(30_000)
        n1.hear(
            append(1, log=entries("1@1")), append(1, "1@1", entries("2@1 3@1 4@1 5@1", data=data))
        )
        await n1.said(AppendEntriesReply, lambda one: one.index == 5)
        await n1.tick(3)
        assert n1.group.log.first_index() == 1


async def test_a_failed_flush_ends_the_driver() -> None:
    state = ScriptedDisk("state")
    async with DrivenNode(
        voters=1, state=state, log_max_bytes=LOG_MAX_BYTES, tick_seconds=0.005
    ) as n1:
        state.fail_syncs = BROKEN
        with pytest.raises((OutcomeUnknown, ShuttingDown), match="Input/output error"):
            await fill(n1, 1_000)
        assert await n1.ended() is BROKEN
        assert n1.group.log.first_index() == 1


async def test_a_node_restarts_with_a_truncated_log(tmp_path: Path) -> None:
    for round_number in range(4):
        storage = Storage.open(tmp_path, None)
        async with DrivenNode(
            voters=1, storage=storage, log_max_bytes=LOG_MAX_BYTES, tick_seconds=0.005
        ) as n1:
            await fill(n1, 25, 25 * round_number)
            await eventually(lambda: n1.group.log.log_bytes() <= LOG_MAX_BYTES)
            await n1.read()
            for number in range(25 * (round_number + 1)):
                assert n1.group.machine.get(b"%05d" % number) is not None
        # How much was deleted depends on the duration of the flushes: nine entries are within the
        # limit.
        assert n1.group.log.first_index() >= 17 * (round_number + 1)
        storage.close()  # the state was only flushed before truncations: the rest is replayed


async def test_stopping_the_driver_answers_all_callers() -> None:
    async with DrivenNode() as n1:
        await n1.lead()
        write, read = n1.submit(put(b"k")), n1.read()
        await n1.said(AppendEntries, lambda one: one.previous.index == 1)
        n1.driver.stop()
        assert await n1.ended() is None
        with pytest.raises(OutcomeUnknown):
            await write
        with pytest.raises(ShuttingDown):
            await read


# Short turns.


async def test_an_idle_follower_answers_a_read_round_at_once() -> None:
    async with DrivenNode() as n1:
        n1.hear(append(1, log="1@1"))
        await n1.said(AppendEntriesReply)
        await n1.settle()
        n1.hear(heartbeat(1, read_round=1))
        assert n1.has_said(HeartbeatReply, lambda one: one.read_round == 1)
        assert not n1.driver._busy
        n1.hear(heartbeat(1, commit=1))
        await eventually(lambda: n1.group.machine.applied == 1)


async def test_an_idle_leader_answers_a_confirmed_read_at_once() -> None:
    async with DrivenNode() as n1:
        await n1.lead()
        read = n1.read()
        await n1.settle()
        n1.hear(heartbeat_reply(1, read_round=1))
        assert read.done()


async def test_the_reply_to_a_heartbeat_of_a_new_term_waits_for_the_sync() -> None:
    disk = ScriptedDisk()
    async with DrivenNode(log=disk) as n1:
        n1.hear(heartbeat(1))
        await n1.said(HeartbeatReply)
        await n1.settle()
        disk.hold()
        n1.hear(heartbeat(2), heartbeat(2))  # the same leader
        await n1.settle()
        n1.hear(heartbeat(2))
        assert not n1.has_said(HeartbeatReply, lambda one: one.term == 2)
        disk.release()
        await n1.said(HeartbeatReply, lambda one: one.term == 2)
