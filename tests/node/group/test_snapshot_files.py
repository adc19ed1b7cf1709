"""Tests snapshots that consist of files: they replace the whole database, or have no effect."""

import asyncio
import errno
import json
import os
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from random import Random
from subprocess import PIPE
from types import SimpleNamespace
from typing import Any, NoReturn

import pytest

from kvorum_node.background import cancel_tasks
from kvorum_node.group.snapshots import transfer
from kvorum_node.group.snapshots.reconciliation import reconcile
from kvorum_node.group.snapshots.stream import CannotStore, FilesRefused, SnapshotFailed
from kvorum_node.machine import ContentHash, Machine
from kvorum_node.raft.types import GroupId
from kvorum_node.storage import checkpoint
from kvorum_node.storage.data_directory import Storage
from kvorum_node.storage.engine import Batch, Family
from kvorum_node.storage.layout import ClockReading, Space
from kvorum_node.storage.memory import MemoryEngine
from kvorum_node.storage.raft_log import RaftLogStore
from kvorum_node.storage.rocks import RocksEngine
from kvorum_node.storage.state_database import MAY_FIT_LATER, DatabaseId
from tests.support.eventually import eventually
from tests.support.node.driven_node import GROUP, DrivenNode
from tests.support.node.node_group import Member, NodeGroup
from tests.support.node.snapshots import contents, hash_of, snapshot_of, stage
from tests.support.node.state_files import databases_in, files_at, fill, open_storage, receive
from tests.support.raft.raft_messages import heartbeat

# grpc.aio has one poller per process, which is not reliable after its event loop was closed.
pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

OLD, NEW = 20, 300


def state_at(last: int) -> ContentHash:
    return hash_of(fill(Machine(MemoryEngine(), GROUP), last))


def format_of(directory: Path) -> int:
    return json.loads((directory / "kvorum.json").read_text())["format"]


@asynccontextmanager
async def running(directory: Path) -> AsyncIterator[DrivenNode]:
    with closing(open_storage(directory)) as storage:
        async with DrivenNode(storage=storage) as n1:
            yield n1


@asynccontextmanager
async def with_old_state(tmp_path: Path) -> AsyncIterator[DrivenNode]:
    """A node in the folder n1 that has installed the files at OLD."""
    async with running(tmp_path / "n1") as n1:
        await receive(n1, OLD, await files_at(OLD, tmp_path / "old"))
        await eventually(lambda: databases_in(tmp_path / "n1") == [f"states/1/{OLD}"])
        yield n1


async def test_files_become_the_state_without_the_rows_of_their_sender(tmp_path: Path) -> None:
    def add_own_rows(storage: Storage) -> None:
        sender = Machine(storage.state, GROUP)
        sender.store_clock(ClockReading(7, 7))
        stage(sender, snapshot_of(sender), sender.applied)

    stream = await files_at(NEW, tmp_path / "n2", add_own_rows)
    async with running(tmp_path / "n1") as n1:
        n1.group.machine.store_clock(ClockReading(1, 1))
        assert format_of(tmp_path / "n1") == 1
        await receive(n1, NEW, stream)
        assert hash_of(n1.group.machine) == state_at(NEW)
        await eventually(lambda: databases_in(tmp_path / "n1") == [f"states/1/{NEW}"])
    async with running(tmp_path / "n1") as n1:
        machine = n1.group.machine
        assert hash_of(machine) == state_at(NEW)
        assert (machine.clock, machine.staged) == (ClockReading(1, 1), None)
        assert contents(n1.storage.state, machine._space.other) == []
        n1.storage.known_peers.add(2, "directory")
        assert format_of(tmp_path / "n1") == 2
        n1.storage.replace_identity(n1.storage.identity.in_new_cluster())
        assert format_of(tmp_path / "n1") == 2


def rot(storage: Storage, pattern: str = "*.sst") -> None:
    """Flip a bit in the rows of a file. The checksums of a transfer are computed afterwards."""
    assert isinstance(storage.state, RocksEngine)
    largest = max(storage.state._path.glob(pattern), key=lambda path: path.stat().st_size)
    content = bytearray(largest.read_bytes())
    content[len(content) // 4] ^= 1
    largest.write_bytes(content)


def rot_a_large_value(storage: Storage) -> None:
    batch = Batch()
    batch.put(Family.VALUE, Space(GROUP, 0).prefix, os.urandom(100_000))
    storage.state.write(batch)
    storage.state.sync()
    rot(storage, "*.blob")


async def test_files_that_cannot_be_used_leave_the_old_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stream = await files_at(NEW, tmp_path / "sound")
    async with with_old_state(tmp_path) as n1:

        async def refuses(kind: type[SnapshotFailed], why: str, data: list[bytes]) -> None:
            with pytest.raises(kind, match=why):
                await receive(n1, NEW, data)
            await eventually(lambda: databases_in(tmp_path / "n1") == [f"states/1/{OLD}"])
            assert hash_of(n1.group.machine) == state_at(OLD)

        def fail(_: int) -> None:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

        await refuses(FilesRefused, "incomplete", stream[:-2])
        await refuses(FilesRefused, "checksum", [*stream[:2], stream[2][::-1], *stream[3:]])
        await refuses(FilesRefused, "must not contain", [stream[0], b"\x07../LOCK"])
        await refuses(FilesRefused, "Corruption", await files_at(NEW, tmp_path / "rotten", rot))
        rotten = await files_at(NEW, tmp_path / "large", rot_a_large_value)
        await refuses(FilesRefused, "Corruption", rotten)
        await refuses(FilesRefused, "at 21, not at 300", await files_at(21, tmp_path / "other"))
        with monkeypatch.context() as patch:
            patch.setattr(n1.driver.files, "_min_free_bytes", 1 << 60)
            await refuses(CannotStore, "free bytes, and the snapshot needs", stream)
        with monkeypatch.context() as patch:
            patch.setattr(checkpoint, "sync_data", fail)
            await refuses(CannotStore, "No space left", stream)
        await receive(n1, NEW, stream)
        assert hash_of(n1.group.machine) == state_at(NEW)


async def test_files_are_deleted_if_the_core_refuses_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stream = await files_at(NEW, tmp_path / "n2")
    async with with_old_state(tmp_path) as n1:
        stage_database = n1.group.state.stage

        def stage_in_a_new_term(database: object) -> None:
            stage_database(database)
            n1.hear(heartbeat(4, sender=3))

        monkeypatch.setattr(n1.group.state, "stage", stage_in_a_new_term)
        with pytest.raises(SnapshotFailed, match="too late"):
            await receive(n1, NEW, stream)
        await eventually(lambda: databases_in(tmp_path / "n1") == [f"states/1/{OLD}"])
        assert hash_of(n1.group.machine) == state_at(OLD)


async def test_a_replaced_database_remains_until_its_readers_have_ended(tmp_path: Path) -> None:
    async with with_old_state(tmp_path) as n1:
        hasher = n1.group.machine.content_hash()
        await receive(n1, NEW, await files_at(NEW, tmp_path / "n2"))
        await n1.driver.flush_state(n1.group)
        await n1.driver.files.in_thread(int)  # a deletion would have happened before this
        assert len(databases_in(tmp_path / "n1")) == 2
        with closing(hasher):
            assert hasher.step() == state_at(OLD)
        await eventually(lambda: databases_in(tmp_path / "n1") == [f"states/1/{NEW}"])


async def test_a_deleted_replica_does_not_delete_a_database_of_the_next_one(tmp_path: Path) -> None:
    async with with_old_state(tmp_path) as n1:
        with closing(n1.group.machine.content_hash()):  # delays the deletion of the old database
            await receive(n1, NEW, await files_at(NEW, tmp_path / "n2"))
            await n1.driver.remove_group(n1.group)
            await n1.driver.delete_group(GROUP)
            (next_one := tmp_path / f"n1/states/1/{OLD}").mkdir(parents=True)
        await eventually(lambda: not n1.driver.snapshots._deleting)
        await n1.driver.files.in_thread(int)
        assert next_one.exists()


@pytest.mark.slow
async def test_a_crash_at_any_step_leaves_the_old_state_or_the_new_one(tmp_path: Path) -> None:
    async with with_old_state(tmp_path):
        pass
    (tmp_path / "n1/checkpoints/interrupted").mkdir(parents=True)
    (tmp_path / "n1").rename(tmp_path / "before")
    (tmp_path / "stream").write_bytes(b"".join(await files_at(NEW, tmp_path / "n2")))
    program = (sys.executable, "-m", "tests.node.group.receiving_program", tmp_path, str(NEW))
    process = await asyncio.create_subprocess_exec(*program, stdout=PIPE)
    output, _ = await process.communicate()
    assert process.returncode == 0
    found = []
    for step in range(int(output) + 1):
        with closing(open_storage(tmp_path / str(step))) as storage:
            machine = Machine(storage.state, GROUP)
            reconcile(RaftLogStore(storage.log, GROUP), machine)
            assert hash_of(machine) == state_at(machine.applied)
            assert databases_in(tmp_path / str(step)) == [f"states/1/{machine.applied}"]
            found.append(machine.applied)
    assert found == sorted(found)
    assert found.count(OLD) > 5
    assert found.count(NEW) > 3


async def catch_up(group: NodeGroup, before: Callable[[Member], None]) -> Member:
    """Let a follower fall behind the log and catch up. `before` gets the leader. Returns it."""
    leader, [follower, _] = await group.leader(), await group.followers()
    await follower.stop()
    behind, written = leader.applied, 0
    while leader.first_index <= behind + 1:
        await leader.fill(100, first=written)
        written += 100
    before(leader)
    await follower.start(None)
    await group.same()
    await eventually(lambda: follower.node.stats.snapshots_received == 1)
    return follower


def refuse_files(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(checkpoint.CheckpointWriter, "write", lambda *_: None)


def lack_hard_links(patch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    patch.setattr(Path, "hardlink_to", fail)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("obstacle", "files"),
    [
        (lambda _: None, True),
        (refuse_files, False),
        (lack_hard_links, False),
    ],
    ids=["files", "refused", "no checkpoint"],
)
async def test_a_leader_sends_files_if_it_can_and_otherwise_rows(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    obstacle: Callable[[pytest.MonkeyPatch], None],
    files: bool,
) -> None:
    monkeypatch.setattr(transfer, "RETRY_SECONDS", 3600)  # rows must follow without a retry
    async with NodeGroup(3, tmp_path, log_max_bytes=1 << 16) as group:
        follower = await catch_up(group, lambda _: obstacle(monkeypatch))
        number = follower.node.replica.group.state.id.number
        assert (number > 0) == files
        assert format_of(tmp_path / f"n{follower.id}") == (2 if files else 1)
        expected = [f"states/1/{number}" if files else "state"]
        await eventually(lambda: databases_in(tmp_path / f"n{follower.id}") == expected)
        await eventually(lambda: not list(tmp_path.glob("*/checkpoints/*")))


async def test_damaged_files_of_the_sender_are_no_reason_to_replace_the_receiver(
    tmp_path: Path,
) -> None:
    def tear_manifest(storage: Storage) -> None:
        def torn(path: Path) -> None:
            take(path)
            os.truncate(next(path.glob("MANIFEST-*")), 10)

        assert isinstance(storage.state, RocksEngine)
        take, storage.state.checkpoint = storage.state.checkpoint, torn

    stream = await files_at(NEW, tmp_path / "n2", tear_manifest)
    async with running(tmp_path / "n1") as n1:
        with pytest.raises(FilesRefused, match="MANIFEST") as caught:
            await receive(n1, NEW, stream)
    assert "replace this node" not in str(caught.value)


@pytest.mark.parametrize("seed", range(6))
async def test_snapshots_are_received_together_as_far_as_they_fit_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Each transfer stays open after a part of its data, which the disk has then stored."""
    random, stream = Random(seed), await files_at(NEW, tmp_path / "n2")
    part, disk = stream[:3], SimpleNamespace(free=0)
    # The free space of this disk stays the same, so the stored parts must be less than a unit.
    unit = 10 * sum(map(len, part))
    units = [random.randint(1, 9) for _ in range(6)]
    sizes, most = [unit * count for count in units], 2 * sum(units)
    room = disk.free = unit * (most if seed == 0 else random.randint(max(units), most))
    monkeypatch.setattr("kvorum_node.storage.state_folders.disk_usage", lambda _: disk)
    accepted = set[int]()

    async def data(number: int) -> AsyncIterator[bytes]:
        for chunk in part:
            yield chunk
        accepted.add(number)
        await asyncio.Event().wait()

    def begin(number: int, size: int) -> asyncio.Task[None]:
        group: Any = SimpleNamespace(id=GroupId(2 + number))
        header: Any = SimpleNamespace(last=SimpleNamespace(index=NEW), files_bytes=size)
        return asyncio.create_task(n1.driver.files.stage(group, header, data(number)))

    async with running(tmp_path / "n1") as n1:
        tasks = [begin(number, size) for number, size in enumerate(sizes)]
        await eventually(lambda: len(accepted) + sum(task.done() for task in tasks) == len(sizes))
        used = 0
        for number, size in enumerate(sizes):
            assert (number in accepted) == (not used or 2 * (used + size) <= room)
            if number in accepted:
                used += size
            else:
                with pytest.raises(CannotStore) as refused:
                    await tasks[number]
                assert refused.value.is_temporary
        await cancel_tasks(*(task for task in tasks if not task.done()))
        with pytest.raises(CannotStore) as refused:
            await begin(10, room + 1)
        assert not refused.value.is_temporary
        last = begin(11, room)
        await eventually(lambda: 11 in accepted)
        await cancel_tasks(last)


async def test_a_snapshot_waits_for_the_deletion_of_a_replaced_database(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def is_refusal_temporary() -> bool:
        with pytest.raises(CannotStore) as refused:
            await n1.driver.files._write(DatabaseId(GroupId(2), NEW), 1 << 60, no_data())
        return refused.value.is_temporary

    async def no_data() -> AsyncIterator[bytes]:
        yield b""

    stream = await files_at(NEW, tmp_path / "n2")
    async with with_old_state(tmp_path) as n1:
        with monkeypatch.context() as patch:
            patch.setattr(RocksEngine, "has_scans", lambda _: True)
            await receive(n1, NEW, stream)
            assert await is_refusal_temporary()
        await eventually(lambda: databases_in(tmp_path / "n1") == [f"states/1/{NEW}"])
        assert not await is_refusal_temporary()


async def test_a_snapshot_that_waits_its_turn_is_no_obstacle(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def refuse(*_: object) -> NoReturn:
        refusals.append(reason)
        raise CannotStore(reason)

    monkeypatch.setattr(transfer, "CANNOT_STORE_RETRY_SECONDS", 0.01)
    reason, refusals = f"Running snapshots need 5 more, {MAY_FIT_LATER}", list[str]()
    async with NodeGroup(3, log_max_bytes=1 << 16) as nodes:
        leader, away = await nodes.leader(), (await nodes.followers())[0]
        await away.stop()
        while leader.first_index <= 5:
            await leader.fill(100)
        monkeypatch.setattr(leader.node.driver.snapshots, "_stream", refuse)
        await away.start(None)
        await eventually(lambda: len(refusals) >= 3)
        stalled = leader.node.replica.group.stalled
        assert stalled.obstacle(away.id) is None
        assert leader.node.stats.snapshots_send_failures == 0
        reason = "no room"
        await eventually(lambda: stalled.obstacle(away.id))
