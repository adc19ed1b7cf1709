"""Any node accepts any namespace, also from clients that know nothing about placement."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Any
from unittest.mock import Mock

import pytest
import pytest_asyncio

from kvorum._base.protocol.namespaces import partition_of
from kvorum._base.protocol.status import from_status
from kvorum.errors import (
    CrossPartition,
    InvalidCursor,
    NamespaceNotFound,
    NoLeader,
    NotLeader,
    ShuttingDown,
    Unavailable,
)
from kvorum_node.namespaces.reports import Leading
from kvorum_node.raft.types import GroupId, NodeId, node_of
from kvorum_node.requests import spreading
from kvorum_node.requests.message import Answer
from kvorumpb.v1.kv_pb2 import (
    STALE,
    Call,
    GetRequest,
    ListRequest,
    PutRequest,
    RegisterClientRequest,
    TxnRequest,
)
from kvorumpb.v1.namespace_pb2 import ChangeNamespacesRequest, GetNamespacesRequest, GroupReport
from tests.support.eventually import eventually
from tests.support.node.calls import create_replies, error_of
from tests.support.node.node_group import NEWEST, Member, NodeGroup
from tests.support.node.wire_calls import Session, Watches, in_namespace, isolate, refusal, unary
from tools.support.wire_client import WireClient

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


@dataclass
class Cluster:
    nodes: NodeGroup
    clients: dict[Member, WireClient]

    async def change(self, **change: Any) -> None:
        await unary(self.clients[self.nodes[1]], ChangeNamespacesRequest(**change))

    async def create(self, name: str, replicas: int) -> GroupId:
        """Returns when all replicas serve and all nodes know the namespace and its leader."""
        group = GroupId((await self.nodes.create(name, replicas=replicas)).id)
        await eventually(lambda: len(self.serving(group)) == replicas)
        await eventually(lambda: all(one.node.router.leader_of(group)[1] for one in self.clients))
        namespace_maps = [one.node.namespace_map for one in self.clients]
        await eventually(lambda: all(name in one.current.namespaces for one in namespace_maps))
        return group

    def serving(self, group: GroupId) -> list[Member]:
        return [one for one in self.clients if one.node.router.serves(group)]

    def leader(self, group: GroupId) -> Member:
        return next(one for one in self.serving(group) if one.node.replicas[group].group.leads)

    def others(self, group: GroupId) -> list[Member]:
        return [one for one in self.clients if group not in one.node.replicas]


async def start(stack: AsyncExitStack) -> Cluster:
    nodes = await stack.enter_async_context(NodeGroup(3, report=NEWEST))
    await nodes.leader()
    members = nodes.members.values()
    return Cluster(
        nodes, {one: await stack.enter_async_context(WireClient(one.address)) for one in members}
    )


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster() -> AsyncIterator[Cluster]:
    async with AsyncExitStack() as stack:
        cluster = await start(stack)
        await cluster.change(pause_moves=True)  # leaders stay where they are
        yield cluster


def add(namespace: str, key: bytes = b"n", **more: Any) -> TxnRequest:
    request = TxnRequest(namespace=namespace, **more)
    request.transaction.operations.add(add={"key": key, "amount": 1})
    return request


async def test_every_node_takes_unary_calls_as_soon_as_the_namespace_exists(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum_node.namespaces.calls._LEADERS_SECONDS", 0.0)
    await cluster.change(create={"name": "new", "settings": {"replicas": 2}})
    await asyncio.gather(*(unary(client, add("new")) for client in cluster.clients.values()))
    for client in cluster.clients.values():
        assert (await unary(client, GetRequest(namespace="new", key=b"n"))).revision == 3
        assert (await unary(client, GetRequest(key=b"n"), in_namespace("new"))).revision == 3
        assert not (await unary(client, GetRequest(key=b"n"))).HasField("record")
        for missing in ("missing", "new/0", "@999", "@0", "\0" * 10_000):
            error = await refusal(unary(client, GetRequest(namespace=missing, key=b"n")))
            assert type(error) is NamespaceNotFound


async def test_outdated_hints_cause_a_detour_but_no_loop(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = await cluster.create("hints", 1)
    first, second = cluster.others(group)

    def mislead(member: Member, to: Member | None) -> None:
        hint = to and Leading(NodeId(to.id), GroupReport(id=group, term=1))
        monkeypatch.setattr(member.node.reports, "leader_of", lambda _group: hint)

    for hint in (second, None):
        mislead(first, hint)
        await unary(cluster.clients[first], add("hints"))
    mislead(first, second)
    mislead(second, first)
    monkeypatch.setattr("kvorum_node.services.unary._PATIENCE_SECONDS", 0.05)
    assert type(await refusal(unary(cluster.clients[first], add("hints")))) is NotLeader
    assert cluster.leader(group).node.replicas[group].group.machine.revision == 2


async def test_a_forwarded_call_stays_with_the_namespace_that_was_resolved(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node that the client calls has not heard of the drop, and the next one has."""
    old = await cluster.create("again", 1)
    views = {one: one.node.namespace_map.current for one in cluster.others(old)}
    await cluster.change(drop={"name": "again"})
    leader = cluster.leader(await cluster.create("again", 1))
    unaware = next(one for one in views if one is not leader)
    hint = Leading(NodeId(leader.id), GroupReport(id=old, term=1))
    monkeypatch.setattr(unaware.node.router, "_map", Mock(current=views[unaware]))
    monkeypatch.setattr(unaware.node.gate, "_map", Mock(current=views[unaware]))
    monkeypatch.setattr(unaware.node.reports, "leader_of", lambda _group: hint)
    for request, metadata in ((add("again"), ()), (add(""), in_namespace("again"))):
        error = await refusal(unary(cluster.clients[unaware], request, metadata))
        assert type(error) is NamespaceNotFound


async def test_sessions_are_redirected_and_end_with_their_namespace(cluster: Cluster) -> None:
    group = await cluster.create("short", 1)
    leader, other = cluster.leader(group), cluster.others(group)[0]
    near, far = (Session(cluster.clients[one], in_namespace("short")) for one in (leader, other))
    redirect = error_of(await far.ask(get={"key": b"k", "consistency": STALE}))
    assert (type(redirect), redirect.metadata["address"]) == (NotLeader, leader.address)
    assert (far.leadership.group, far.leadership.address) == (group, leader.address)
    assert (await near.ask(put={"key": b"k"})).put.revision == 1
    own = Watches(cluster.clients[leader], in_namespace("short"))
    named = Watches(cluster.clients[leader])
    assert (await own.begin(1)).begun.revision == 1
    assert (await named.begin(1, namespace="short")).begun.revision == 1
    late: list[Answer] = []
    read = Call(get=GetRequest(key=b"k"))
    leader.node.router.dispatch(group, [read], lambda answers: late.append(next(iter(answers))))
    await eventually(lambda: late)

    await cluster.change(drop={"name": "short"})
    await cluster.create("short", 3)
    for watches in (own, named):
        assert type(from_status((await watches.next()).ended)) is NamespaceNotFound
    for ending in (near.read, far.read, own.next):

        async def until_the_end(read: Any = ending) -> None:
            while True:
                await read()

        assert type(await refusal(until_the_end())) is NamespaceNotFound
    assert (await named.begin(1, namespace="short")).begun.revision == 0
    # A client that was slow to take its reply must not make the node read a deleted database.
    assert not create_replies(late[:1])
    assert type(error_of(create_replies(late[1:])[0])) is ShuttingDown


async def test_one_stream_watches_several_namespaces(cluster: Cluster) -> None:
    group = await cluster.create("watched", 1)
    leader, other = cluster.leader(group), cluster.others(group)[0]
    client = cluster.clients[leader]
    watches = Watches(client)
    assert (await watches.begin(1, key=b"w")).HasField("begun")
    assert (await watches.begin(2, key=b"w", namespace="watched")).HasField("begun")
    for watch_id, namespace in ((2, "watched"), (1, "")):
        await unary(client, PutRequest(namespace=namespace, key=b"w"))
        assert (await watches.next()).watch_id == watch_id
    await watches.send(end={"watch_id": 2})
    assert (await watches.next()).HasField("ended")
    missing = await watches.begin(3, namespace="missing")
    assert type(from_status(missing.ended)) is NamespaceNotFound
    assert "already" in str(await refusal(watches.begin(1, namespace="watched")))

    elsewhere = await Watches(cluster.clients[other]).begin(1, namespace="watched")
    assert from_status(elsewhere.ended).metadata["address"] == leader.address


async def test_nodes_route_the_calls_of_a_partitioned_namespace(cluster: Cluster) -> None:
    await cluster.nodes.create("cache", partitions=3, replicas=1)
    client = cluster.clients[cluster.nodes[2]]
    await unary(client, RegisterClientRequest(namespace="cache", client_id=7))
    keys = [b"k%02d" % number for number in range(12)]
    for sequence, key in enumerate(keys, 1):
        origin = {"client_id": 7, "sequence": sequence, "acknowledged": sequence - 1}
        for node in (1, 3):  # the second one is a retry
            await unary(cluster.clients[cluster.nodes[node]], add("cache", key, origin=origin))
        alone = GetRequest(namespace=f"cache/{partition_of(key, 3)}", key=key)
        assert (await unary(client, alone)).record.version == 1

    listed, request = list[Any](), ListRequest(namespace="cache", page_size=5, count=True)
    while True:
        page = await unary(client, request)
        listed += page.records
        request.page_token = page.next_page_token
        if not page.next_page_token:
            break
    assert ([record.key for record in listed], page.count) == (keys, 12)

    of_one = (await unary(client, ListRequest(namespace="cache/0", page_size=1))).next_page_token
    for namespace in ("cache/1", "cache", ""):
        foreign = ListRequest(namespace=namespace, page_token=of_one)
        assert type(await refusal(unary(client, foreign))) is InvalidCursor
    both = TxnRequest(namespace="cache")
    for key in keys:
        both.transaction.operations.add(get={"key": key})
    assert type(await refusal(unary(client, both))) is CrossPartition

    found = 0
    for one in cluster.clients.values():
        session = Session(one)
        found += (await session.ask(get={"namespace": "cache", "key": keys[0]})).HasField("get")
        assert type(error_of(await session.ask(list={"namespace": "cache"}))) is CrossPartition
        everything = await Watches(one).begin(1, namespace="cache")
        assert type(from_status(everything.ended)) is CrossPartition
    assert found == 1


async def test_a_busy_leader_spreads_the_clients_of_its_group(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = await cluster.create("busy", 2)
    leader = cluster.leader(group)
    monkeypatch.setattr(spreading, "FEW_SESSIONS", 0)
    monkeypatch.setattr(leader.node.reports, "load", lambda member: node_of(member) == leader.id)
    session = Session(cluster.clients[leader], in_namespace("busy"))
    while not session.leadership.read_from:
        await session.ask(get={"key": b"k"})
    assert {leader.address, session.leadership.read_from} == {
        one.address for one in cluster.serving(group)
    }


async def test_sessions_are_only_called_for_changes_of_their_group(cluster: Cluster) -> None:
    quiet, moving = await cluster.create("quiet", 1), await cluster.create("moving", 2)
    [other], leader = cluster.others(moving), cluster.leader(moving)
    called: list[GroupId] = []
    ends = [
        other.node.announcer.follow(group, lambda group=group: called.append(group))  # type: ignore[misc]  # binds the variable
        for group in (quiet, moving)
    ]
    await leader.node.replicas[moving].transfer_leadership(None)
    successor = cluster.leader(moving).address
    await eventually(lambda: other.node.announcer.leadership(moving, None).address == successor)
    for end in ends:
        end()
    assert set(called) == {moving}


@pytest.mark.slow
async def test_only_complete_replicas_serve_while_unary_calls_continue(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = await cluster.create("moved", 2)
    await cluster.change(pause_moves=False)
    [joiner], writes, stop = cluster.others(group), 0, False

    async def write(client: WireClient) -> None:
        nonlocal writes
        while not stop:
            await unary(client, add("moved"))
            writes += 1

    async def is_refused(member: Member) -> bool:
        session = Session(cluster.clients[member], in_namespace("moved"))
        stale = await session.ask(get={"key": b"n", "consistency": STALE})
        watch = await Watches(cluster.clients[member]).begin(1, namespace="moved")
        errors = error_of(stale), from_status(watch.ended)
        return all(isinstance(error, NotLeader | NoLeader) for error in errors)

    async with asyncio.TaskGroup() as tasks:
        for client in cluster.clients.values():
            tasks.create_task(write(client))
        with monkeypatch.context() as patch:
            isolate(joiner.node, group, patch)
            await cluster.change(set={"name": "moved", "settings": {"replicas": 3}})
            await eventually(lambda: group in joiner.node.replicas)
            assert await is_refused(joiner)
        await eventually(lambda: len(cluster.serving(group)) == 3)

        streams = {one: Watches(client) for one, client in cluster.clients.items()}
        for stream in streams.values():
            assert (await stream.begin(1, namespace="moved", key=b"idle")).HasField("begun")
        with monkeypatch.context() as patch:
            # The replicas that leave stay members, and stay open.
            patch.setattr("kvorum_node.namespaces.mover._change", lambda *_: False)
            await cluster.change(set={"name": "moved", "settings": {"replicas": 1}})
            await eventually(lambda: len(cluster.serving(group)) < 3)
            leaving, *_ = set(cluster.clients) - set(cluster.serving(group))
            assert isinstance(from_status((await streams[leaving].next()).ended), Unavailable)
            assert await is_refused(leaving)
            assert group in leaving.node.replicas
        await eventually(lambda: len(cluster.others(group)) == 2)
        stop = True
    await cluster.change(pause_moves=True)
    assert cluster.leader(group).node.replicas[group].group.machine.revision == writes


@pytest.mark.slow
async def test_namespaces_work_without_a_leader_of_default_and_drain(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with AsyncExitStack() as stack:
        cluster = await start(stack)
        group = await cluster.create("alone", 1)
        member = cluster.leader(group)
        for other in cluster.others(group):
            await other.stop()
        await eventually(lambda: member.node.replica.group.raft.leader is None)
        monkeypatch.setattr("kvorum_node.group.newest_state.CATCH_UP_SECONDS", 0.1)
        client = cluster.clients[member]
        assert (await unary(client, GetNamespacesRequest(name="alone"))).namespaces[0].id == group
        assert (await unary(client, PutRequest(namespace="alone", key=b"k"))).revision == 1
        assert (await Watches(client, in_namespace("alone")).begin(1)).HasField("begun")
        unknown = await refusal(unary(client, PutRequest(namespace="unknown", key=b"k")))
        assert (type(unknown), "whether it is new" in str(unknown)) == (NoLeader, True)

        member.node.router.drain()
        for request in (PutRequest(namespace="alone", key=b"k"), GetNamespacesRequest()):
            assert type(await refusal(unary(client, request))) is ShuttingDown
