"""The Cluster service for a namespace that only some nodes have."""

import pytest

from kvorum._base.security.connection import Security
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum.errors import CrossPartition, MembershipChangeRefused, NamespaceNotFound, NotLeader
from kvorumpb.v1 import cluster_pb2
from kvorumpb.v1.kv_pb2 import Call, PutRequest
from kvorumpb.v1.namespace_pb2 import ChangeNamespacesRequest
from tests.support.eventually import eventually
from tests.support.node.node_group import NEWEST, NodeGroup


async def test_an_administrator_reaches_a_namespace_through_a_node_without_a_replica() -> None:
    async with NodeGroup(3, report=NEWEST) as nodes:
        await nodes.call(Call(change_namespaces=ChangeNamespacesRequest(pause_moves=True)))
        shop = await nodes.create("shop", replicas=2)
        await nodes.create("cache", partitions=2, replicas=1)
        for _ in range(3):
            await nodes.call(Call(put=PutRequest(namespace="shop", key=b"k")))
        holders = {replica.node: replica.address for replica in shop.groups[0].replicas}
        [other] = [one for one in nodes.members.values() if str(one.node) not in holders]
        await eventually(lambda: len(other.node.namespace_map.current.groups) == 3)

        async with ClusterAdmin([other.address], security=Security()) as admin:
            leader = await admin.find_leader(namespace="shop")
            assert (await admin.status(leader, namespace="shop")).revision == 3
            status = await admin.status(other.address, namespace="shop")
            assert (status.name, status.role) == (str(other.node), cluster_pb2.ROLE_UNSPECIFIED)
            assert {member.name: member.address for member in status.members} == holders

            index = await admin.confirmed_index(namespace="shop")
            content = await admin.content_hash(leader, namespace="shop")
            assert (content.revision, content.applied_index >= index) == (3, True)
            assert (await admin.verify(namespace="shop")).revision == 3
            assert await admin.compact(2, namespace="shop") == 2
            parts = [part async for part in admin.snapshot(leader, namespace="shop")]
            assert parts[0].header.revision == 3
            with pytest.raises(NotLeader) as redirect:
                await anext(admin.snapshot(other.address, namespace="shop"))
            assert redirect.value.metadata["address"] == leader

            [follower] = [name for name, address in holders.items() if address != leader]
            assert await admin.transfer_leadership(leader, follower, namespace="shop") == follower

            with pytest.raises(NamespaceNotFound):
                await admin.find_leader(namespace="missing")
            with pytest.raises(CrossPartition, match="cache/0"):
                await admin.verify(namespace="cache")
            with pytest.raises(MembershipChangeRefused, match="places the replicas of 'shop'"):
                await admin._call(  # pyright: ignore[reportPrivateUsage] - no method sends this
                    leader,
                    "RemoveMember",
                    cluster_pb2.RemoveMemberRequest(namespace="shop", name=follower),
                    cluster_pb2.RemoveMemberResponse,
                    timeout=60,
                )
