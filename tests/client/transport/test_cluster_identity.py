"""A store only uses the cluster that it has reached first."""

import asyncio

import pytest

import kvorum
from kvorum import Compacted, DeadlineExceeded
from kvorum._base.network.cluster_identity import ClusterIdentity
from kvorum.errors import Unavailable
from tests.support.client.fake_server import FakeNode, target_of
from tests.support.client.fake_watches import WatchingNode, changes
from tests.support.eventually import DEADLINE_SECONDS, eventually


async def in_cluster(node: FakeNode, cluster_id: str, *, term: int = 1) -> None:
    await node.start()
    node.cluster_id = cluster_id
    node.lead(term=term)


@pytest.mark.usefixtures("clock_without_stalls")
async def test_calls_do_not_go_to_a_node_of_another_cluster() -> None:
    """This also applies if the target contains the node and the right cluster is down."""
    ours, theirs = FakeNode("n1"), FakeNode("n1")
    try:
        await in_cluster(ours, "a")
        async with kvorum.open(target_of(ours)) as kv:
            await kv.put("k", 1)
        await in_cluster(theirs, "b", term=9)
        async with kvorum.open(target_of(ours, theirs)) as kv:
            await kv.put("k", 1)
            used, other = (ours, theirs) if len(ours.calls) == 2 else (theirs, ours)
            before = len(other.calls)
            await used.stop()
            errors = DeadlineExceeded, kvorum.NoNodeReachable  # if the stop is noticed first
            with pytest.raises(errors, match="belongs to the cluster") as caught:
                await kv.put("k", 2, timeout=1)
            assert other.address in str(caught.value)
            assert len(other.calls) == before
            await used.start()
            await kv.put("k", 3)
            assert len(other.calls) == before
    finally:
        await ours.stop()
        await theirs.stop()


async def test_a_store_accepts_its_cluster_after_a_restore() -> None:
    async with FakeNode("n1") as node:
        node.cluster_id = "a"
        node.lead(term=1)
        async with kvorum.open(target_of(node)) as kv:
            await kv.put("k", 1)
            await node.stop()
            node.cluster_id = "a.0123"
            node.lead(term=2)
            await node.start()
            await kv.put("k", 2)
        assert len(node.calls) == 2


async def test_a_watch_does_not_continue_in_another_cluster() -> None:
    async with WatchingNode("n1") as ours, WatchingNode("n1") as theirs:
        ours.cluster_id, theirs.cluster_id = "a", "b"
        ours.lead(term=1, members=[theirs])
        theirs.lead(term=1)
        async with kvorum.open(target_of(ours)) as kv:
            await kv.put("k", 1)
            async with kv.watch(since=0) as watch:
                await eventually(lambda: ours.open_watches == 1)
                ours.tell(changes(1, b"mine"))
                assert (await anext(watch)).key == "mine"
                tried = len(theirs.begins)
                ours.break_watches()
                await eventually(lambda: len(theirs.begins) > tried)
                theirs.tell(changes(2, b"theirs"))
                await eventually(lambda: ours.open_watches == 1)
                ours.tell(changes(2, b"mine too"))
                assert (await anext(watch)).key == "mine too"


def test_the_first_cluster_counts() -> None:
    identity = ClusterIdentity()
    identity.check("h1:1", "")
    identity.check("h1:1", "a")
    identity.check("h2:1", "a")
    identity.check("h2:1", "a.1")
    identity.check("h2:1", "a.2")
    identity.check("h3:1", "")
    with pytest.raises(Unavailable, match=r"h3:1 belongs to the cluster ab, .* cluster a\.2"):
        identity.check("h3:1", "ab")


async def test_a_watch_ends_after_a_restore_even_if_its_revision_exists() -> None:
    async with WatchingNode("n1") as node:
        node.cluster_id = "a.1"
        node.lead(term=1)
        async with kvorum.open(target_of(node)) as kv, kv.watch() as watch:
            node.cluster_id = "a.2"
            node.break_watches()
            with pytest.raises(Compacted, match="restored"):
                await asyncio.wait_for(anext(watch), DEADLINE_SECONDS)


@pytest.mark.parametrize(
    ("known_id", "known", "founders"),
    [
        pytest.param("a", "n1 n3 n4", 3, id="a member was replaced"),
        pytest.param("a", "n1 n2 n3", 2, id="a member was added"),
        pytest.param("a.1", "n1", 3, id="the cluster was recovered"),
    ],
)
def test_empty_nodes_replace_a_changed_cluster_only_if_none_is_missing(
    known_id: str, known: str, founders: int
) -> None:
    identity = ClusterIdentity()
    identity.check("h1:1", known_id, dict.fromkeys(known.split(), 1), len(known.split()))
    with pytest.raises(Unavailable, match="Only n1, n2 of 3 nodes"):
        identity.check("h2:1", "a", {"n1": 2, "n2": 2}, founders)
    assert identity.history == 0
    identity.check("h2:1", "a", {"n1": 2, "n2": 2, "n3": 2}, 3)
    assert (identity.history, identity.refusal) == (1, None)
