"""Tests the export of snapshots."""

import asyncio
import io
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from kvorum import limits
from kvorum._base.protocol.snapshot_file import FILES, ROWS, format_of
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.cli.nodes import snapshot_download as client
from kvorum.errors import (
    DeadlineExceeded,
    KvorumError,
    NoLeader,
    Overloaded,
    ShuttingDown,
    StateCorrupt,
    StorageError,
)
from kvorum_node import services
from kvorum_node.group.snapshots.check import verify
from kvorum_node.group.snapshots.export import Backups
from kvorum_node.group.verifier import state_corrupt
from kvorum_node.machine import Machine
from kvorum_node.raft.log import Compacted
from kvorum_node.raft.types import DEFAULT_GROUP, Index
from kvorum_node.storage.engine import Batch, Family
from kvorum_node.storage.memory import MemoryEngine
from kvorumpb.v1.cluster_pb2 import SaveSnapshotRequest, SaveSnapshotResponse
from tests.support.eventually import eventually
from tests.support.node.node_group import Member, NodeGroup
from tests.support.node.snapshot_files import opened
from tests.support.node.snapshots import hash_of

pytestmark = [pytest.mark.slow, pytest.mark.disk]

MORE = 500
"""Records of 10 kB, in total more than gRPC buffers when nobody reads."""


@pytest.fixture
async def group() -> AsyncIterator[NodeGroup]:
    async with NodeGroup(3) as group:
        leader = await group.leader()
        await leader.fill(100)
        await group.same()
        yield group


@pytest.fixture
async def leader() -> AsyncIterator[Member]:
    """A single node."""
    async with NodeGroup(1) as group:
        leader = await group.leader()
        await leader.fill(100)
        yield leader


def save(member: Member) -> Any:
    return aclosing(member.node.replica.backups.save())


async def written(parts: client.Parts) -> tuple[client.SavedSnapshot, bytes]:
    """The header from the node, and the file."""
    sink = io.BytesIO()
    saved = await client.write(lambda _: asyncio.sleep(0, parts), sink, lambda *_: None)
    return saved, sink.getvalue()


async def taken(member: Member) -> tuple[client.SavedSnapshot, bytes]:
    return await written(member.node.replica.backups.save())


def under_way(member: Member) -> int:
    return len(member.node.replica.backups._under_way)


async def test_every_node_exports_its_own_state(group: NodeGroup) -> None:
    for member in group.members.values():
        saved, data = await taken(member)
        machine = member.node.replica.group.machine
        held = hash_of(machine)
        assert saved.header.node == str(member.node)
        assert saved.header.cluster_id == "test"
        assert saved.header.index == machine.applied
        assert saved.header.term == member.node.replica.group.raft.term
        assert saved.header.revision == machine.revision == 100
        assert saved.header.log_time_ms == machine.log_time_ms
        assert saved.trailer.content_hash == held.digest
        assert saved.trailer.record_count == held.record_count == 100
        assert saved.file_bytes == len(data)
        verify(opened(data), lambda _: None)


async def test_a_snapshot_contains_the_state_at_its_start(leader: Member) -> None:
    machine = leader.node.replica.group.machine
    held = hash_of(machine)
    async with save(leader) as parts:
        header = (await anext(parts)).header
        await leader.fill(100)  # writes the same keys again
        trailer = [part async for part in parts][-1].trailer
    assert header.index == held.applied < machine.applied
    assert trailer.content_hash == held.digest != hash_of(machine).digest


async def test_a_node_without_a_quorum_exports_its_state(group: NodeGroup) -> None:
    leader = await group.leader()
    for member in group.members.values():
        if member is not leader:
            await member.stop()
    await eventually(lambda: not leader.leads)
    saved, _ = await taken(leader)
    assert saved.header.revision == 100


async def test_the_event_loop_does_other_work_between_chunks(leader: Member) -> None:
    await leader.fill(MORE, 10_000)
    turns = 0

    async def others() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    task = asyncio.create_task(others())
    try:
        saved, _ = await taken(leader)
    finally:
        task.cancel()
    assert saved.trailer.content_bytes > 4 * limits.MIB
    assert turns > 4


async def test_the_number_of_concurrent_exports_is_limited(leader: Member) -> None:
    async with ClusterAdmin() as admin, save(leader) as first, save(leader) as second:
        for parts in (first, second):
            await anext(parts)
        assert under_way(leader) == limits.MAX_SNAPSHOTS_BEING_SAVED == 2
        async with aclosing(admin.snapshot(leader.address)) as third:
            with pytest.raises(Overloaded, match="already exporting 2 snapshots") as raised:
                await anext(third)
        assert raised.value.metadata == {"limit": "MAX_SNAPSHOTS_BEING_SAVED", "maximum": "2"}
        await first.aclose()
        assert under_way(leader) == 1
        await taken(leader)
    assert under_way(leader) == 0


async def test_an_export_ends_when_the_client_disconnects(leader: Member) -> None:
    await leader.fill(MORE, 10_000)
    async with ClusterAdmin() as admin:
        async with aclosing(admin.snapshot(leader.address)) as parts:
            assert (await anext(parts)).header.revision == 100 + MORE
            assert under_way(leader) == 1
        await eventually(lambda: under_way(leader) == 0)


async def test_no_data_is_read_before_the_client_takes_it(
    leader: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    await leader.fill(6 * MORE, 10_000)
    sent = 0
    give = Backups.save

    async def counted(self: Backups, max_format: int) -> AsyncIterator[SaveSnapshotResponse]:
        nonlocal sent
        async with aclosing(give(self, max_format)) as parts:
            async for part in parts:
                sent += len(part.chunk)
                yield part

    monkeypatch.setattr(Backups, "save", counted)
    monkeypatch.setattr(services.cluster, "STALLED_SECONDS", 1.0)
    direct = f"127.0.0.1:{leader._port}"  # a link would also buffer a part of it
    async with ClusterAdmin() as admin, aclosing(admin.snapshot(direct)) as parts:
        await anext(parts)
        await eventually(lambda: under_way(leader) == 0)  # it was given up
        with pytest.raises(DeadlineExceeded, match="the client has read nothing for 1 s"):
            await read(parts)
    print(f"{sent} bytes were sent")
    assert sent < 16 * limits.MIB  # of twice as many: sockets and gRPC buffer some


async def read(parts: AsyncIterator[SaveSnapshotResponse]) -> None:
    """Read the stream to its end."""
    async for _ in parts:
        pass


async def test_an_export_ends_when_the_node_stops(leader: Member) -> None:
    async with save(leader) as parts:
        await anext(parts)
        leader.node.end_streams()
        with pytest.raises(ShuttingDown, match="is shutting down"):
            await anext(parts)
    with pytest.raises(ShuttingDown):
        await taken(leader)
    assert under_way(leader) == 0


async def test_a_corrupt_node_exports_nothing(leader: Member) -> None:
    why = state_corrupt(leader.id, Index(1))
    async with save(leader) as parts:
        await anext(parts)
        leader.node.replica._on_corrupt(why, frozenset({leader.id}))
        with pytest.raises(StateCorrupt):
            await anext(parts)
    async with ClusterAdmin() as admin, aclosing(admin.snapshot(leader.address)) as parts:
        with pytest.raises(StateCorrupt, match="differs from what the majority held"):
            await anext(parts)


async def test_an_unreadable_state_is_an_error(leader: Member) -> None:
    machine = leader.node.replica.group.machine
    batch = Batch()
    batch.put(Family.DATA, machine._space.prefix + b"broken", b"\xff\xff")
    leader.node.storage.state.write(batch)
    with pytest.raises(StorageError):
        await taken(leader)
    assert under_way(leader) == 0


async def test_a_node_without_data_exports_nothing(leader: Member) -> None:
    backups = leader.node.replica.backups
    leader.node.replica.group.machine = Machine(MemoryEngine(), DEFAULT_GROUP)
    with pytest.raises(NoLeader, match="n1 has not received anything from its cluster yet"):
        await anext(backups.save())


async def test_a_node_exports_nothing_while_it_installs_a_snapshot(
    leader: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log already starts after the snapshot, but the state is still the old one."""
    log = leader.node.replica.group.raft.log
    monkeypatch.setattr(type(log), "term", lambda *_: (_ for _ in ()).throw(Compacted()))
    with pytest.raises(Overloaded, match="installing a snapshot from its leader"):
        await taken(leader)


async def test_an_unknown_namespace_is_refused(leader: Member) -> None:
    async with grpc.aio.insecure_channel(leader.address) as channel:
        call: Any = channel.unary_stream(
            "/kvorumpb.v1.Cluster/SaveSnapshot",
            request_serializer=SaveSnapshotRequest.SerializeToString,
            response_deserializer=SaveSnapshotResponse.FromString,
        )(SaveSnapshotRequest(namespace="other"))
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await read(call)
    assert raised.value.code() is grpc.StatusCode.NOT_FOUND


async def test_a_broken_stream_is_an_error_and_not_the_end(leader: Member) -> None:
    await leader.fill(2 * MORE, 10_000)
    async with ClusterAdmin() as admin, aclosing(admin.snapshot(leader.address)) as parts:
        await anext(parts)
        await leader.link.cut()
        with pytest.raises(KvorumError) as raised:
            await read(parts)
    assert raised.value.retryable


async def test_files_are_only_sent_if_the_client_allows_it(
    tmp_path: Path,
) -> None:
    async def formats(member: Member) -> list[int]:
        """For a client that does not know formats, for this version, and for a later one."""
        found = []
        async with ClusterAdmin() as admin:
            for max_format in (0, FILES, FILES + 1):
                _, data = await written(admin.snapshot(member.address, max_format=max_format))
                verify(file := opened(data), lambda _: None)
                assert file.trailer.record_count == 20
                found.append(file.format)
        return found

    async with NodeGroup(1, tmp_path) as group:
        member = await group.leader()
        await member.fill(20)
        assert await formats(member) == [ROWS, FILES, FILES]


async def test_a_state_in_memory_is_sent_as_rows() -> None:
    async with NodeGroup(1) as group:
        member = await group.leader()
        async with aclosing(member.node.replica.backups.save(FILES)) as parts:
            assert format_of((await anext(parts)).header) == ROWS
