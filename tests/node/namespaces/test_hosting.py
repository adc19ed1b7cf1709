"""Tests that nodes open and delete the replicas of namespaces as the namespace map says."""

from pathlib import Path
from unittest import mock

import pytest

from kvorum.errors import NamespaceNotFound
from kvorum_node.namespaces.mover import Mover
from kvorum_node.raft.types import GroupId
from kvorum_node.storage.raft_log import stored_members
from kvorumpb.v1.kv_pb2 import Call, GetRequest, PutRequest
from kvorumpb.v1.namespace_pb2 import (
    CatalogueGroup,
)
from tests.support.eventually import eventually
from tests.support.node.moves import drop
from tests.support.node.node_group import NEWEST, NodeGroup
from tests.support.node.state_files import databases_in

pytestmark = pytest.mark.slow


async def put(nodes: NodeGroup, namespace: str, value: bytes) -> None:
    await nodes.call(Call(put=PutRequest(namespace=namespace, key=b"key", value=value)))


async def get(nodes: NodeGroup, namespace: str) -> tuple[bytes, int]:
    """The value of the key, and the revision of the namespace."""
    reply = await nodes.call(Call(get=GetRequest(namespace=namespace, key=b"key")))
    return reply.get.record.value, reply.get.revision


async def test_namespaces_share_the_nodes_and_keep_their_own_data(tmp_path: Path) -> None:
    async with NodeGroup(4, tmp_path, report=NEWEST) as nodes:
        shop = await nodes.create("shop")
        await put(nodes, "", b"a")
        await put(nodes, "shop", b"b")
        await put(nodes, "shop", b"c")
        for member in nodes.members.values():
            await member.stop()
        for member in nodes.members.values():
            await member.start(None)

        assert (await get(nodes, ""), await get(nodes, "shop")) == ((b"a", 1), (b"c", 2))
        await eventually(
            lambda: sum(shop.id in one.node.replicas for one in nodes.members.values()) == 3
        )
        assert databases_in(tmp_path / "n1") == ["state", "states/2/0"]
        assert databases_in(tmp_path / "n4") == ["state"]
        engines = [replica.group.state.engine for replica in nodes[1].node.replicas.values()]
        cached = {one._database.property_int_value("rocksdb.block-cache-usage") for one in engines}
        assert len(cached) == 1  # they have one cache


async def test_a_dropped_namespace_is_deleted_also_by_a_node_that_was_down(tmp_path: Path) -> None:
    async with NodeGroup(3, tmp_path, report=NEWEST) as nodes:
        old = await nodes.create("shop")
        await put(nodes, "shop", b"old")
        await eventually(lambda: old.id in nodes[3].node.replicas)
        await nodes[3].stop()
        await drop(nodes, "shop")
        new = await nodes.create("shop")
        await nodes[3].start(None)

        with pytest.raises(NamespaceNotFound, match="dropped"):
            await put(nodes, f"@{old.id}", b"late")
        assert await get(nodes, "shop") == (b"", 0)
        for number, member in nodes.members.items():
            await eventually(lambda member=member: new.id in member.node.replicas)
            assert stored_members(member.node.storage.log) == {GroupId(new.id): number}
            assert databases_in(tmp_path / f"n{number}") == ["state", f"states/{new.id}/0"]


async def test_the_next_start_completes_a_deletion_that_has_failed(tmp_path: Path) -> None:
    async with NodeGroup(1, tmp_path, report=NEWEST) as nodes:
        await nodes.create("shop")
        with mock.patch("kvorum_node.storage.state_folders.rmtree", side_effect=OSError(5, "EIO")):
            await drop(nodes, "shop")
            assert "cannot delete" in str(await nodes[1].failure())
        await nodes[1].stop()
        await nodes[1].start(None)
        await eventually(lambda: not (tmp_path / "n1/states/2").exists())


async def test_a_leader_with_an_old_namespace_map_removes_no_member_that_it_lacks() -> None:
    async with NodeGroup(3, report=NEWEST) as nodes:
        shop = GroupId((await nodes.create("shop")).id)
        await put(nodes, "shop", b"a")
        [node] = [
            one.node
            for one in nodes.members.values()
            if one.node.router.leader_of(shop)[1] == one.id
        ]
        group, mover = (
            node.replicas[shop].group,
            Mover(node.id, {}, node.namespace_map, node.reports),
        )
        with mock.patch.object(mover, "_pass_on", return_value=False):
            mover._step(group, group.raft.role, CatalogueGroup(active=[node.id]))
        assert group.raft.configuration.voters == {1, 2, 3}
