"""A node has missed that a namespace was dropped and created again, and still answers lookups."""

from contextlib import suppress
from dataclasses import replace

import pytest

import kvorum
from kvorum import NamespaceExists, NamespaceNotFound
from kvorum_node.raft.types import DEFAULT_GROUP
from kvorumpb.v1.kv_pb2 import Call
from tests.support.eventually import eventually
from tests.support.node.node_group import NEWEST, NodeGroup
from tests.support.node.wire_calls import isolate

pytestmark = pytest.mark.slow


@pytest.fixture
async def cluster():
    async with NodeGroup(3, report=NEWEST) as group:
        yield group


@pytest.fixture
async def lagging(cluster, monkeypatch):
    """The only node that still knows the dropped namespace `shop`."""
    await cluster.create("shop")
    member, _ = await cluster.followers()
    await eventually(lambda: "shop" in member.node.namespace_map.current.namespaces)
    isolate(member.node, DEFAULT_GROUP, monkeypatch)
    await cluster.call(Call(change_namespaces={"drop": {"name": "shop"}}))
    others = [one.node for one in cluster.members.values() if one is not member]
    await eventually(lambda: all(len(node.replicas) == 1 for node in others))
    await eventually(lambda: member.node.replica.group.raft.leader is None)
    return member


@pytest.fixture
async def kv(cluster, lagging, monkeypatch):
    """A store with bad luck: the lagging node answers every lookup that any node may answer."""
    outdated = lagging.node.router._calls._get
    for member in cluster.members.values():
        calls = member.node.router._calls

        def get(request, caller, own=calls._get, **options):
            return (own if request.linearizable else outdated)(request, caller, **options)

        monkeypatch.setattr(calls, "_get", get)
    async with kvorum.open(f"kvorum://{(await cluster.leader()).address}", timeout=30) as store:
        yield store


@pytest.fixture(autouse=True)
def _do_not_wait_for_leaders(monkeypatch):
    monkeypatch.setattr("kvorum_node.namespaces.calls._LEADERS_SECONDS", 0.0)


@pytest.mark.parametrize("exists", [False, True])
async def test_a_program_sees_its_own_create_and_drop(cluster, kv, exists):
    if exists:
        await cluster.create("shop", partitions=2)
    with suppress(NamespaceExists):
        await kv.namespaces.create("shop", partitions=2)
    assert (await kv.namespaces.get("shop")).partitions == 2
    assert len(await kv.namespace("shop").partitions()) == 2
    await kv.namespaces.drop("shop")
    with pytest.raises(NamespaceNotFound):
        await kv.namespaces.get("shop")


async def test_a_store_finds_the_new_namespace_and_keeps_it(cluster, kv):
    await cluster.create("shop")
    shop = kv.namespace("shop")
    assert await shop.add("n") == 1

    # A forked child has an empty resolver, and only the pin of the store.
    resolver = shop._backend.connection.resolver_here()
    resolver.__init__(resolver.root)
    shop._backend._destination = None
    assert await shop.add("n") == 2


async def test_a_drop_through_the_lagging_node_deletes_the_new_namespace(cluster, lagging):
    await cluster.create("shop")
    async with kvorum.open(f"kvorum://{lagging.address}", timeout=30) as kv:
        await kv.namespaces.drop("shop")
    assert "shop" not in (await cluster.leader()).node.namespace_map.current.namespaces
    with pytest.raises(kvorum.errors.NoLeader):
        await lagging.call(Call(get_namespaces={"name": "shop", "linearizable": True}))


async def test_a_store_of_a_later_namespace_does_not_disturb_a_restored_one():
    """A restore of an old backup brings a lower ID back, and the leader confirms it."""
    async with kvorum.open("memory:", namespace="shop") as restored, restored.watch("k") as watch:
        later = restored.namespace("shop")
        later._backend._pin = replace(restored._backend._pin, id=99)
        with pytest.raises(NamespaceNotFound):
            await later.get("k")
        assert await restored.put("k", 1) == (await anext(watch)).revision
