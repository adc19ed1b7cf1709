"""Open stores continue when other nodes answer at the addresses that they know.

A link stands for a host name. Like a new DNS answer, a new target only affects new connections.
"""

import asyncio
from collections.abc import AsyncIterator

import pytest

import kvorum
from kvorum import Compacted, NamespaceNotFound
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum.patterns import NearCache
from kvorum_node.peers.first_contacts import FirstContacts
from kvorumpb.v1.kv_pb2 import Leadership, SessionResponse
from tests.support.client.fake_server import FakeNode, first, not_leader, silent, target_of
from tests.support.client.fake_watches import WatchingNode
from tests.support.eventually import DEADLINE_SECONDS, eventually, eventually_fails
from tests.support.node.node_group import NEWEST, NodeGroup
from tools.support.port_forwards import Link, port_of

pytestmark = pytest.mark.slow


@pytest.fixture
async def name() -> AsyncIterator[Link]:
    async with Link(0, 0) as link:
        yield link


@pytest.mark.parametrize("knows_leader", [True, False])
async def test_calls_leave_a_follower_at_the_address_of_the_leader(
    name: Link, knows_leader: bool
) -> None:
    async with FakeNode("n1") as n1, FakeNode("n2") as wrong, FakeNode("n3") as n3:
        for node in (n1, wrong, n3) if knows_leader else (n1, n3):
            node.follow(n1, term=1, address=name.address)
        n3.script = not_leader(n1, address=name.address)
        wrong.script = n3.script if knows_leader else not_leader()
        name.target_port = port_of(wrong.address)
        async with kvorum.open(target_of(n3), timeout=DEADLINE_SECONDS) as kv:
            reading = asyncio.ensure_future(kv.get("k"))
            await eventually(lambda: wrong.calls)
            name.target_port = port_of(n1.address)
            assert await reading is not None


async def test_calls_and_watches_leave_a_node_of_another_cluster(name: Link) -> None:
    async with WatchingNode("n1") as ours, WatchingNode("n1") as theirs:
        ours.cluster_id, theirs.cluster_id = "a", "b"
        ours.lead(term=1, address=name.address)
        theirs.lead(term=1)
        name.target_port = port_of(ours.address)
        async with (
            kvorum.open(f"kvorum://{name.address}", timeout=DEADLINE_SECONDS) as kv,
            kv.watch(),
        ):
            name.target_port = port_of(theirs.address)
            await name.cut()
            name.heal()
            writing = asyncio.ensure_future(kv.put("k", 1))
            await eventually(lambda: theirs.sessions_opened and theirs.begins)
            name.target_port, begun = port_of(ours.address), len(ours.begins)
            await writing
            await eventually(lambda: len(ours.begins) > begun)
        assert not theirs.calls


async def test_a_store_accepts_a_lower_term_if_no_node_has_the_higher_one() -> None:
    async with FakeNode("n1") as node:
        node.lead(term=5)
        async with kvorum.open(target_of(node), timeout=DEADLINE_SECONDS) as kv:
            node.script = first(silent)
            writing = asyncio.create_task(kv.put("k", 1))
            await eventually(lambda: node.calls)
            node.follow(None, term=6)
            again = Leadership(term=1, leader="n1", address=node.address)
            again.members.append(node.address)
            node.say(SessionResponse(leadership=again))
            node.answer(node.calls[0])
            await writing  # The client has received both messages before this answer.
            assert await kv.get("k") is not None


async def test_an_administrator_finds_a_leader_whose_address_has_led_to_a_follower() -> None:
    async with NodeGroup(2) as group:
        leader, [follower] = await group.leader(), await group.followers()
        await group.connected()
        right, leader.link.target_port = leader.link.target_port, follower.link.target_port
        async with ClusterAdmin([leader.address, follower.address]) as admin:
            assert (await admin.status(leader.address, timeout=60)).name == str(follower.node)
            leader.link.target_port = right
            assert await admin.find_leader()


async def test_a_store_continues_with_a_cluster_that_was_created_again() -> None:
    async with NodeGroup(1, report=NEWEST) as group:
        node, old = group[1], await group.create("old")
        async with (
            kvorum.open(f"kvorum://{node.address}", timeout=DEADLINE_SECONDS) as kv,
            NearCache(kv, "k") as near,
        ):
            in_old = kv.namespace("old")
            await in_old.put("k", 1)
            await kv.put("k", 1)
            assert await near.get("k") is not None
            watch = kv.watch()
            await watch.begin()
            await node.link.cut()
            await node.stop()
            node.lose_disk()
            await node.start({node.id: node.address})
            await eventually(lambda: node.node.replica.group.feature_level >= NEWEST.allowed)
            assert (await group.create("new")).id == old.id
            await node.fill(5, 1)  # The revision of the watch exists again.
            node.link.heal()
            with pytest.raises(Compacted, match="created again"):
                await asyncio.wait_for(anext(watch), DEADLINE_SECONDS)
            await kv.put("other", 2)
            with pytest.raises(NamespaceNotFound):
                await in_old.put("k", 2)
            assert await kv.namespace("new").get("k") is None
            assert await near.get("k") is None


async def test_a_store_refuses_empty_nodes_until_all_nodes_are_empty(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The client must not rely on the nodes, so these elect a leader without waiting for n1."""
    add = FirstContacts.add
    monkeypatch.setattr(
        FirstContacts, "add", lambda contacts, *peer: add(contacts, *peer) or contacts.end_wait()
    )
    async with NodeGroup(3) as group:
        await group.leader()
        await group.connected()
        nodes = [group[1], group[2], group[3]]
        members = {node.id: node.address for node in nodes}
        target = f"kvorum://{','.join(members.values())}"
        async with kvorum.open(target, timeout=DEADLINE_SECONDS) as kv, kv.watch("w") as watch:
            await kv.put("k", 1)
            for node in nodes:
                await node.stop()
                node.lose_disk()
            for node in nodes[1:]:
                await node.start(members)
            await group.leader()
            reading = asyncio.ensure_future(kv.get("k"))
            await eventually_fails(lambda: kv.put("k", 2, timeout=1), "Only n2, n3 of 3 nodes")
            assert not reading.done()

            await nodes[0].start(members)
            assert await reading is None
            with pytest.raises(Compacted):
                await asyncio.wait_for(anext(watch), DEADLINE_SECONDS)
