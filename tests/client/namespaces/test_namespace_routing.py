"""How the client reaches the groups of a cluster: connections, moves, failures and old nodes."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from unittest.mock import patch

import pytest

import kvorum
from kvorum import KV, Closed, NamespaceInfo, NamespaceNotFound
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._transport import resolver
from kvorum._transport.cluster import blocking_sessions, leader_search
from kvorum_node.raft.types import GroupId
from kvorumpb.v1.kv_pb2 import Call, GetRequest, Reply
from kvorumpb.v1.namespace_pb2 import GroupInfo
from tests.support.client.backends import (
    backend_of,
    blocking_streams,
    groups_of,
    has_blocking_session,
    sessions_of,
)
from tests.support.client.fake_server import Nodes, not_leader, silent, succeed, target_of
from tests.support.eventually import eventually
from tests.support.node.moves import join
from tests.support.node.node_group import NEWEST, Member, NodeGroup
from tools.support.port_forwards import forwarding, unreachable

pytestmark = pytest.mark.slow


@pytest.fixture
async def cluster() -> AsyncIterator[NodeGroup]:
    async with NodeGroup(5, report=NEWEST) as group:
        await group.leader()
        yield group


def target(*members: Member) -> str:
    return "kvorum://" + ",".join(member.address for member in members)


def holders(cluster: NodeGroup, info: NamespaceInfo) -> list[Member]:
    """The running nodes that serve the first group of the namespace. Its leader is the first."""
    group = GroupId(info.id)
    found = [one for one in cluster.members.values() if one.is_up and one.node.router.serves(group)]
    return sorted(found, key=lambda one: not one.node.replicas[group].group.leads)


class Sockets:
    """Counts the connections that each node has accepted since this object was created."""

    def __init__(self, cluster: NodeGroup) -> None:
        self._links = [member.link for member in cluster.members.values()]
        self._before = {one for link in self._links for one in link._connections}

    @property
    def by_node(self) -> list[int]:
        return [len(link._connections - self._before) for link in self._links]


async def connected(cluster: NodeGroup) -> Sockets:
    await eventually(lambda: not any(one.node.missing_members for one in cluster.members.values()))
    return Sockets(cluster)


@pytest.mark.slow
async def test_all_groups_share_one_connection_of_each_kind_to_a_node(
    cluster: NodeGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocking_sessions, "START_SECONDS", 0.0)
    monkeypatch.setattr(blocking_sessions, "IDLE_SECONDS", 3600.0)
    await cluster.create("cache", partitions=15)
    sockets = await connected(cluster)
    with kvorum.open_sync(target(*cluster.members.values())) as blocking:
        stores = [blocking.namespace(f"cache/{number}") for number in range(15)]

        async def use_all(kv: KV) -> None:
            await asyncio.gather(*(kv.namespace(f"cache/{n}").put("k", n) for n in range(15)))

        await asyncio.wrap_future(blocking.submit(use_all))
        assert sockets.by_node == [1] * 5

        def use_until_all_block() -> None:
            while not all(map(has_blocking_session, groups_of(blocking))):
                for store in stores:
                    store.add("n")
            for number, store in enumerate(stores):
                assert (entry := store.get("k")) is not None
                assert entry.value == number

        await asyncio.to_thread(use_until_all_block)
        await eventually(lambda: sockets.by_node == [2] * 5)
        threads = threading.active_count()
        watches = [store.watch("k") for store in stores]
        for watch in watches:
            await asyncio.to_thread(watch.begin)
        assert max(sockets.by_node) == 3
        assert threading.active_count() <= threads + 1  # `to_thread` can start one
    await eventually(lambda: not any(sockets.by_node))


@pytest.mark.slow
async def test_a_hanging_blocking_call_keeps_no_other_session_open(
    cluster: NodeGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocking_sessions, "START_SECONDS", 0.0)
    monkeypatch.setattr(blocking_sessions, "IDLE_SECONDS", 3600.0)
    leader = await cluster.leader()
    with kvorum.open_sync(target(leader), timeout=50) as blocking:
        await cluster.create("cache", partitions=5)  # Each node leads one of them.

        def use_until_two_share() -> None:
            while 2 not in blocking_streams(blocking):
                for store in (blocking, *blocking.namespace("cache").partitions()):
                    store.add("n")
            blocking.add("n")  # The new session registers its client.

        await asyncio.to_thread(use_until_two_share)
        with patch.object(leader.node.replica.dispatcher, "dispatch") as silent:
            hanging = asyncio.create_task(asyncio.to_thread(blocking.add, "n"))
            await eventually(lambda: silent.called)
            await asyncio.to_thread(blocking.namespaces.drop, "cache")
            assert blocking_streams(blocking) == [1]
            await asyncio.to_thread(blocking.close)
        with pytest.raises(Closed):
            await hanging
        assert blocking_streams(blocking) == []


async def test_a_store_of_one_namespace_needs_only_its_leader(cluster: NodeGroup) -> None:
    await cluster.create("shop", replicas=1)
    sockets = await connected(cluster)
    default = (await cluster.leader()).node.replica.group.machine
    async with kvorum.open(f"{target(*cluster.members.values())}/shop") as kv:
        await kv.put("k", 1)
        await eventually(lambda: sum(sockets.by_node) == 1)
        assert default.client_count == 0
        async with kv.namespace("default").watch("k") as watch:
            await kv.namespace("default").put("k", 2)
            await anext(watch)
        await eventually(lambda: default.client_count)


@pytest.mark.slow
async def test_a_namespace_works_without_a_leader_of_default(cluster: NodeGroup) -> None:
    async with kvorum.open(target(cluster[1])) as kv:
        info = await kv.namespaces.create("shop", replicas=1)
    [holder] = holders(cluster, info)
    other, *rest = (one for one in cluster.members.values() if one is not holder)
    await eventually(lambda: "shop" in other.node.namespace_map.current.namespaces)
    for member in rest:
        await member.stop()
    await eventually(lambda: not any(one.node.replica.group.raft.leader for one in (holder, other)))
    async with kvorum.open(f"{target(other, *rest)}/shop") as kv, kv.watch("k") as watch:
        assert await kv.put("k", 1) == (await anext(watch)).revision


async def test_stale_reads_find_the_last_replica(cluster: NodeGroup) -> None:
    everyone = target(*cluster.members.values())
    async with kvorum.open(everyone, namespace="shop", consistency="stale") as kv:
        info = await kv.namespaces.create("shop", replicas=2)
        await kv.put("k", 1)
        leader, follower = holders(cluster, info)
        await eventually(lambda: follower.node.replicas[GroupId(info.id)].group.machine.revision)
        await leader.stop()
        for _ in range(5):
            assert await kv.get("k", max_staleness=600) is not None


@pytest.mark.slow
async def test_calls_and_watches_follow_moves_and_a_new_leader(cluster: NodeGroup) -> None:
    async with kvorum.open(f"{target(cluster[1])}/shop", timeout=50) as kv:
        info = await kv.namespaces.create("shop", replicas=5)
        sums, ending = list[int](), asyncio.Event()

        async def write() -> None:
            while not ending.is_set():
                sums.append(await kv.add("n"))

        async def move_to(replicas: int) -> None:
            await kv.namespaces.set("shop", replicas=replicas)
            await eventually(lambda: len(holders(cluster, info)) == replicas)

        async def after_more_writes() -> None:
            count = len(sums)
            await eventually(lambda: len(sums) > count + 10)

        async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
            watches = [await stack.enter_async_context(kv.watch("n")) for _ in range(6)]
            for _ in range(3):
                tasks.create_task(write())
            for replicas in (1, 3):
                await move_to(replicas)
                await after_more_writes()
            await holders(cluster, info)[0].stop()
            await after_more_writes()
            ending.set()
            last = await kv.add("n")
            for watch in watches:
                assert [(await anext(watch)).revision for _ in range(last)] == [*range(1, last + 1)]
        assert sorted([*sums, last]) == [*range(1, len(sums) + 2)]


@pytest.mark.slow
@pytest.mark.cluster
async def test_namespaces_work_through_a_port_forward(three_nodes: LocalCluster) -> None:
    """Most groups have no replica on the only node that the client can reach."""
    addresses = [node.address for node in three_nodes.nodes]
    async with forwarding(addresses[0]) as entrance:
        with unreachable(addresses):
            async with kvorum.open(f"kvorum://{entrance}", timeout=30) as kv:
                await kv.namespaces.create("forwarded", replicas=1, partitions=6)
                for store in await kv.namespace("forwarded").partitions():
                    async with store.watch("k") as watch:
                        assert await store.put("k", 1) == (await anext(watch)).revision
                    assert await store.get("k", consistency="stale") is not None
                streams = [one for group in groups_of(kv) for one in sessions_of(group)]
                assert {one.member for one in streams} >= {"n2", "n3"}
                await kv.namespaces.drop("forwarded")


async def test_a_drop_ends_calls_that_wait_for_a_leader(cluster: NodeGroup) -> None:
    async with kvorum.open(target(*cluster.members.values()), timeout=50) as kv:
        info = await kv.namespaces.create("shop", replicas=1)
        shop = kv.namespace("shop")
        await shop.put("k", 1)
        [holder] = holders(cluster, info)
        if holder.leads:
            await holder.node.replica.transfer_leadership(None)
        await holder.stop()
        waiting = asyncio.create_task(shop.get("k"))
        call = Call()
        call.change_namespaces.drop.name = "shop"
        await cluster.call(call)
        with pytest.raises(NamespaceNotFound, match="was dropped"):
            await waiting
        assert groups_of(kv) == []


async def test_outdated_redirects_do_not_hide_the_leader(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_search, "RENEW_SECONDS", 0.1)
    n1, n2, _ = nodes
    for node in nodes:
        node._leadership.group = 2
    redirect = not_leader(n2)  # A slow client can return to n1 before it has reached n2.
    n1.script = lambda call: succeed(call) if n2.calls else redirect(call)
    n2.script = not_leader()
    async with kvorum.open(target_of(*nodes)) as kv:
        shop = await backend_of(kv).group(GroupInfo(id=2))
        await shop.call(Call(get=GetRequest(key=b"k")), timeout_seconds=30)
        assert n2.calls


def describe(call: Call) -> Reply:
    """Answer that every namespace has the group 2."""
    reply = Reply()
    reply.get_namespaces.namespaces.add(name=call.get_namespaces.name, id=2).groups.add(id=2)
    return reply


async def test_only_one_of_many_waiting_calls_asks_again_for_their_namespace(
    kv: KV, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resolver, "_SHARING_SECONDS", 0.05)
    monkeypatch.setattr(leader_search, "PATIENCE_SECONDS", 3600.0)  # Otherwise, n2 would answer.
    n1, _, _ = nodes
    await kv.get("connected")
    n1.script, shop = silent, kv.namespace("shop")
    began = time.monotonic()
    calls = [asyncio.create_task(shop.get("k", timeout=60)) for _ in range(200)]
    await eventually(lambda: len(n1.calls) >= 10)
    intervals = (time.monotonic() - began) / 0.05  # A slow machine only raises this limit.
    assert len(n1.calls) <= intervals + 3
    for call in calls:
        call.cancel()
    await asyncio.wait(calls)


@pytest.mark.slow
async def test_clients_follow_the_cluster_to_other_machines() -> None:
    """`kv` has a stream for only one partition, and `idle` has only asked for the namespaces."""
    async with NodeGroup(1, report=NEWEST) as nodes, AsyncExitStack() as stack:
        await nodes.create("cache", partitions=3)
        old = target(nodes[1])
        kv = await stack.enter_async_context(kvorum.open(f"{old}/cache", timeout=20))
        idle = await stack.enter_async_context(kvorum.open(old, timeout=20))
        admin = await stack.enter_async_context(ClusterAdmin([nodes[1].address]))
        used, unused, watched = await kv.partitions()
        await used.put("k", 1)
        await idle.namespaces.list()

        new = await join(nodes, 2)
        await eventually(lambda: 2 in new.node.replica.group.raft.configuration.voters)
        await admin.remove_member("n1")
        await nodes[1].stop()

        await unused.put("k", 1)
        async with watched.watch("k") as watch:
            assert await watched.put("k", 1) == (await anext(watch)).revision
        await idle.put("k", 1)
        assert await admin.find_leader(timeout=20) == new.address


@pytest.mark.slow
async def test_a_learner_without_a_leader_still_gives_its_overview(cluster: NodeGroup) -> None:
    await cluster.create("shop")
    voters = [*cluster.members.values()]
    learner = await cluster.make(len(voters) + 1)
    changes = (await cluster.leader()).node.replica.member_changes
    await changes.add(learner.address, learner.id, learner=True)
    await learner.start(None)
    group = learner.node.replica.group
    await eventually(
        lambda: learner.id in group.members.configuration_at(group.machine.applied).members
    )
    for member in voters:
        await member.stop()
    await eventually(lambda: not learner.node.replica.hears_leader())
    async with kvorum.open(target(learner), timeout=3) as kv:
        assert [one.name for one in (await kv.namespaces.overview()).namespaces][-1] == "shop"


@pytest.mark.slow
async def test_a_node_without_a_leader_gives_no_incomplete_list(cluster: NodeGroup) -> None:
    await cluster.create("shop")
    old, *others = cluster.members.values()
    await eventually(lambda: "shop" in old.node.namespace_map.current.namespaces)
    for member in others:
        await member.stop()
    await eventually(lambda: not old.node.replica.group.raft.leader)
    new = await cluster.make(len(cluster.members) + 1)
    await new.start(None)
    async with kvorum.open(target(new), timeout=0.5) as kv:
        with pytest.raises((kvorum.Unavailable, kvorum.DeadlineExceeded)):
            await kv.namespaces.overview()
    async with kvorum.open(target(old)) as kv:
        assert [one.name for one in (await kv.namespaces.overview()).namespaces][-1] == "shop"
        with pytest.raises(kvorum.Unavailable):  # the others may have created a namespace
            await kv.namespaces.list(timeout=0.5)
