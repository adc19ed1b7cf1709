"""Restores a namespace into running nodes: completely, or without a trace."""

import asyncio
import json
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kvorum._base.protocol.snapshot_file import FILES, ROWS
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum.errors import (
    InvalidArgument,
    KvorumError,
    LimitExceeded,
    NamespaceExists,
    NamespaceNotFound,
    PermissionDenied,
    QuotaExceeded,
)
from kvorum_node.machine import Machine, levels
from kvorum_node.machine.commands import FORMAT
from kvorum_node.namespaces.recovery import name_heir, take_over
from kvorum_node.namespaces.store import SKIPPED_GROUPS
from kvorum_node.namespaces.view import View
from kvorum_node.node import Node
from kvorum_node.raft.types import GroupId
from kvorum_node.requests.space import Bounds
from kvorum_node.storage.data_directory import successor
from kvorum_node.storage.raft_log import stored_members
from kvorumpb.v1.access_pb2 import AccessRules
from kvorumpb.v1.cluster_pb2 import SaveSnapshotResponse
from kvorumpb.v1.command_pb2 import Command, CommandBatch, SetAccess
from kvorumpb.v1.kv_pb2 import Call, GetRequest, PutRequest, RegisterClientRequest
from kvorumpb.v1.namespace_pb2 import Catalogue, CatalogueGroup, CreateNamespace
from tests.support.eventually import DEADLINE_SECONDS, cancel, eventually
from tests.support.node.node_group import NEWEST, Member, NodeGroup
from tests.support.node.secured import secured_node
from tests.support.node.state_files import databases_in

pytestmark = pytest.mark.slow

type Parts = Sequence[SaveSnapshotResponse]
SECRET = "a-user-of-the-source"


async def saved(nodes: NodeGroup, max_format: int = FILES) -> Parts:
    """A backup of `default`, after a write."""
    await nodes.call(Call(put=PutRequest(key=b"key", value=b"value")))
    return [part async for part in (await nodes.leader()).node.replica.backups.save(max_format)]


async def restore(
    nodes: NodeGroup,
    parts: Parts,
    *,
    partitions: int = 0,
    before_last: Callable[[], Awaitable[object]] | None = None,
) -> int:
    async def stream() -> AsyncGenerator[SaveSnapshotResponse]:
        for part in parts[:-1]:
            yield part
        if before_last is not None:
            await before_last()
        yield parts[-1]

    addresses = [one.address for one in nodes.members.values() if one.is_up]
    async with ClusterAdmin(addresses) as admin:
        create = CreateNamespace(name="shop", partitions=partitions)
        return await admin.restore_namespace(create, stream())


async def value_in(nodes: NodeGroup, namespace: str) -> bytes:
    reply = await nodes.call(Call(get=GetRequest(namespace=namespace, key=b"key")))
    return reply.get.record.value


async def nothing_remains(member: Member, directory: Path) -> None:
    node = member.node
    await eventually(lambda: not node.namespace_map.current.message.restores)
    await eventually(lambda: not stored_members(node.storage.log))
    assert not node.namespace_map.current.groups
    assert databases_in(directory / f"n{member.id}") == ["state"]


@pytest.mark.parametrize("max_format", [ROWS, FILES])
async def test_default_becomes_a_namespace_without_what_it_knew_of_its_cluster(
    tmp_path: Path, max_format: int
) -> None:
    async with NodeGroup(1, tmp_path, report=NEWEST) as nodes:
        await nodes.create("other")
        await nodes.call(Call(register_client=RegisterClientRequest(client_id=7)))
        rules = AccessRules(version=1, users=[{"name": SECRET}]).SerializeToString()
        commands = [Command(set_access=SetAccess(rules=rules))]
        batch = CommandBatch(format=FORMAT, commands=commands).SerializeToString()
        deadline = asyncio.get_running_loop().time() + DEADLINE_SECONDS
        await nodes[1].node.replica.group.submit(batch, 1, deadline=deadline)
        parts = await saved(nodes, max_format)
        assert SECRET.encode() in b"".join(part.chunk for part in parts)

        async def is_only_reserved() -> None:
            with pytest.raises(NamespaceNotFound):
                await value_in(nodes, "shop")
            with pytest.raises(NamespaceExists, match="is being restored"):
                await nodes.create("shop")

        began = time.time_ns() // 1000
        group = GroupId(await restore(nodes, parts, before_last=is_only_reserved))

        assert await value_in(nodes, "shop") == b"value"
        machine = nodes[1].node.replicas[group].group.machine
        assert (machine.rules, machine.namespace_map, machine.client_count) == (b"", b"", 0)
        assert machine.feature_level == levels.BASIC
        assert machine.oldest_revision > began
        for file in (tmp_path / f"n1/states/{group}/0").glob("*.sst"):
            with suppress(FileNotFoundError):  # A compaction has replaced it.
                assert SECRET.encode() not in file.read_bytes()
        with pytest.raises(NamespaceExists):
            await restore(nodes, parts)
        await check_that_an_empty_heir_repeats_no_revision(nodes[1].node, group)


async def check_that_an_empty_heir_repeats_no_revision(node: Node, group: GroupId) -> None:
    await eventually(lambda: node.namespace_map.current.groups[group].entry.generation)
    heir = CatalogueGroup()
    heir.CopyFrom(node.namespace_map.current.groups[group].entry)
    name_heir(heir, node.id)
    heir.id, heir.heir_may_be_empty = 99, True  # another ID stands for another node
    assert await take_over(node.storage, node.driver, heir)
    begun = Machine(node.storage.state_of(GroupId(99)).engine, GroupId(99)).revision
    assert node.replicas[group].group.machine.revision < begun < time.time_ns() // 1000


@pytest.mark.slow
async def test_a_backup_keeps_its_leases(tmp_path: Path) -> None:
    def on_lease(namespace: str, **operation: Any) -> Call:
        return Call(txn={"namespace": namespace, "transaction": {"operations": [operation]}})

    async with NodeGroup(1, tmp_path / "new", report=NEWEST) as nodes:
        await nodes.call(on_lease("", grant_lease={"id": 1, "ttl_ms": 3_600_000}))
        parts = await saved(nodes)
        group = GroupId(await restore(nodes, parts))
        assert (await nodes.call(on_lease("shop", get_lease={"id": 1}))).txn.result.results[
            0
        ].get_lease.lease.id == 1
        assert nodes[1].node.replicas[group].group.machine.feature_level >= levels.KEY_LEASES


async def test_a_restore_needs_files_for_all_its_partitions_on_one_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum._base.platform.system.highest_open_files_limit", lambda: 256)
    async with NodeGroup(2, tmp_path, report=NEWEST) as nodes:
        parts = await saved(nodes)
        create = CreateNamespace(name="shop", partitions=6, settings={"replicas": 1})

        async def stream() -> AsyncGenerator[SaveSnapshotResponse]:
            for part in [*parts] * create.partitions:
                yield part

        async with ClusterAdmin([one.address for one in nodes.members.values()]) as admin:
            with pytest.raises(LimitExceeded, match=r"enough for 4 replicas .* not for 6"):
                await admin.restore_namespace(create, stream())
        assert not (await nodes.leader()).node.namespace_map.current.message.restores


@pytest.mark.slow
async def test_a_restore_that_fails_or_is_cancelled_leaves_nothing(tmp_path: Path) -> None:
    async with NodeGroup(1, tmp_path, report=NEWEST) as nodes:
        await eventually(lambda: nodes[1].node.replica.group.feature_level == levels.SUPPORTED)
        parts, node = await saved(nodes), nodes[1].node
        miscounted = SaveSnapshotResponse(trailer=parts[-1].trailer)
        miscounted.trailer.record_count += 1
        for wrong, message in (
            (parts, "valid header"),  # the second partition is missing
            ([*parts, *parts[:-1]], "is incomplete"),
            ([*parts, parts[0], SaveSnapshotResponse(chunk=b"\7")], "has format 7"),
            ([*parts, *parts[:-1], miscounted], "1 records instead of 2"),
        ):
            with pytest.raises(InvalidArgument, match=message):
                await restore(nodes, wrong, partitions=2)
            await nothing_remains(nodes[1], tmp_path)

        bounds = node.space_monitor.bounds
        for tight in (replace(bounds, min_free_bytes=1 << 60), replace(bounds, quota_bytes=1)):

            async def shrink(tight: Bounds = tight) -> AsyncGenerator[SaveSnapshotResponse]:
                node.space_monitor.bounds = tight
                yield parts[0]

            async with ClusterAdmin([nodes[1].address]) as admin:
                with pytest.raises(QuotaExceeded, match="does not fit on n1"):
                    await admin.restore_namespace(CreateNamespace(name="shop"), shrink())
            node.space_monitor.bounds = bounds
            await nothing_remains(nodes[1], tmp_path)
            await eventually(
                lambda: (
                    not (node.space_monitor.alarms or node.reports.heard[node.id].report.room.alarm)
                )
            )

        stalled = restore(nodes, [*parts] * 2, partitions=2, before_last=asyncio.Event().wait)
        task = asyncio.create_task(stalled)
        await eventually(lambda: len(databases_in(tmp_path / "n1")) == 3)
        await cancel(task)
        await nothing_remains(nodes[1], tmp_path)

        async def restart() -> None:
            await eventually(lambda: len(databases_in(tmp_path / "n1")) == 3)
            await nodes[1].stop()
            await nodes[1].start(None)

        with pytest.raises(KvorumError):
            await restore(nodes, [*parts] * 2, partitions=2, before_last=restart)
        await nothing_remains(nodes[1], tmp_path)


@pytest.mark.slow
async def test_another_leader_completes_the_restore_of_a_node_that_restarts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node stops after its report, and misses the decision. It must keep the only copy."""
    async with NodeGroup(3, tmp_path, report=NEWEST) as nodes:
        await nodes.create("other")
        parts, receiver = await saved(nodes), await nodes.leader()

        async def hand_over() -> None:
            await receiver.node.replica.transfer_leadership(None)
            monkeypatch.setattr(receiver.node.driver, "receive", lambda *_, **__: None)

        task = asyncio.create_task(restore(nodes, parts, before_last=hand_over))
        other = next(one for one in nodes.members.values() if one is not receiver)
        await eventually(lambda: "shop" in other.node.namespace_map.current.namespaces)
        assert receiver.node.namespace_map.current.message.restores
        await cancel(task)
        await receiver.stop()
        await receiver.start(None)

        assert await value_in(nodes, "shop") == b"value"


async def test_only_an_administrator_restores_and_the_audit_log_has_it(tmp_path: Path) -> None:
    log, create = tmp_path / "audit.log", CreateNamespace(name="shop")

    def entries() -> list[dict[str, object]]:
        lines = log.read_text().splitlines()
        return [json.loads(line) for line in lines if "RestoreNamespace" in line]

    async with secured_node(tmp_path, audit_log=str(log)) as node:
        async with (
            ClusterAdmin([node.address], security=node.security("administrator")) as admin,
            ClusterAdmin([node.address], security=node.security("writer")) as writer,
        ):
            parts = admin.snapshot(node.address, namespace="default")
            with pytest.raises(PermissionDenied):
                await writer.restore_namespace(create, parts)
            await admin.restore_namespace(create, parts)
        await eventually(lambda: len(entries()) == 2)
    refused, done = entries()
    assert "PERMISSION_DENIED" in refused.values()
    assert (done["namespace"], "OK" in done.values()) == ("shop", True)


async def test_a_restored_cluster_skips_group_ids_only_when_it_assigns_one() -> None:
    """A cluster that has had groups hides its status from users without a permission."""
    async with NodeGroup(1, report=NEWEST) as nodes:
        namespace_map = nodes[1].node.namespace_map
        namespace_map._cluster_id = successor("test")
        await nodes.call(Call(change_namespaces={"pause_moves": True}))
        assert not namespace_map.current.has_had_groups
        first = await nodes.create("shop")
        assert first.id > SKIPPED_GROUPS
        assert (await nodes.create("cache")).id == first.id + 1


def test_a_reserved_group_does_not_count_as_dropped() -> None:
    """A client can know the restored namespace before a follower does, which must then wait."""
    namespace_map = Catalogue(last_group=3)
    namespace_map.restores.add(name="shop").groups.add(id=3)
    view = View(namespace_map.SerializeToString())
    assert view.was_dropped("@2")
    assert not view.was_dropped("@3")
