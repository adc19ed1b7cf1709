"""A store knows once which nodes answer, and its watches leave a silent node early."""

import asyncio
from collections import Counter

import pytest

import kvorum
from kvorum import limits
from kvorum._base.network import endpoint
from kvorum._base.network.cluster_view import ClusterView
from kvorum._base.network.endpoint import Endpoint, Health
from kvorum._transport.cluster import patience, watch_stream
from kvorum.patterns.shared.supervision import supervised
from kvorumpb.v1.watch_pb2 import WatchBegun, WatchUpdate
from tests.support.client.backends import backend_of
from tests.support.client.fake_server import silent, target_of
from tests.support.client.fake_watches import WatchingNode
from tests.support.eventually import DEADLINE_SECONDS, eventually


def test_the_states_of_a_node(monkeypatch):
    monkeypatch.setattr(endpoint, "monotonic", lambda: now)
    node, now = Endpoint(), 0
    assert node.health is Health.UNKNOWN
    node.note_answer()
    failures = []
    for now in (*range(1, 30), *range(100, 103)):
        if node.health is not Health.AVOIDED:
            node.note_failure()
            node.note_failure()  # another stream
            failures.append(now)
    assert failures == [1, 2, 4, 8, 16, 26, 100, 101]
    now = 110
    assert node.health is Health.SUSPECT
    now += endpoint.SUSPECT_SECONDS
    assert node.health is Health.ANSWERING


def test_the_patience_follows_the_answers_and_leaves_time_for_a_retry(monkeypatch):
    monkeypatch.setattr(patience, "monotonic", lambda: now)
    measured, now = patience.Patience(), 0
    assert measured.seconds(30) == 3, "the cluster may be far away"
    measured.note_answer(1.0)
    assert (measured.seconds(30), measured.seconds(4), measured.seconds(0.2)) == (4, 2, 0.5)
    for _ in range(20):
        measured.note_answer(0.01)
    assert measured.seconds(30) == 0.5
    measured.note_answer(1.0)
    now += 60
    measured.note_answer(0.01)
    assert measured.seconds(30) == 0.5


def test_new_stores_spread_their_watches_over_the_nodes_that_have_answered():
    chosen = Counter()
    for _ in range(3000):
        view = ClusterView(["leader", "follower", "frozen"])
        first = next(address for address in view.order_for_calls() if address != "frozen")
        for address in (first, "leader"):
            view.endpoints[address].note_answer()
        chosen[view.choose_for_watch(set(), ())] += 1
    assert chosen.keys() == {"leader", "follower"}
    assert min(chosen.values()) > 1200


def test_later_watches_use_all_nodes_that_have_not_failed():
    view = ClusterView(["leader", "unknown", "failed"])
    view.endpoints["leader"].note_answer()
    view.endpoints["failed"].note_failure()
    assert {view.choose_for_watch(set(), ()) for _ in range(100)} == {"leader", "unknown"}


@pytest.fixture
async def nodes(clock_without_stalls, monkeypatch):
    """The nodes begin watches, but never report progress. Only the patience ends a wait."""
    monkeypatch.setattr(watch_stream, "BEGIN_SECONDS", 3600)
    monkeypatch.setattr(limits, "DEFAULT_PROGRESS_INTERVAL_MS", limits.MAX_PROGRESS_INTERVAL_MS)
    async with WatchingNode("n1") as n1, WatchingNode("n2") as n2:
        for node in (n1, n2):
            node.follow(n1, term=1)
            node.watch_script = lambda _: [WatchUpdate(begun=WatchBegun())]
        yield n1, n2


@pytest.fixture
async def kv(nodes):
    """A store that prefers n1 for its first watch."""
    async with kvorum.open(target_of(*nodes), timeout=DEADLINE_SECONDS) as kv:
        await kv.get("k")
        backend_of(kv)._connections.cluster._ranks[nodes[0].address] = -1
        yield kv


async def test_only_one_watch_waits_for_a_silent_node(nodes, kv):
    n1, n2 = nodes
    n1.watch_script = lambda _: []
    for _ in range(10):
        await kv.watch(since=0).begin()
    assert (len(n1.begins), len(n2.begins)) == (1, 10)


async def test_a_waiting_caller_moves_all_watches_away_from_a_frozen_node(nodes, kv):
    idle, awaited = kv.watch("idle", since=0), kv.watch("awaited", since=0)
    async with idle, awaited, supervised(awaited):
        await eventually(lambda: len({begin.prefix for begin in nodes[1].begins}) == 2)


async def test_watches_leave_a_leader_that_calls_have_left(nodes, kv):
    n1, n2 = nodes
    async with kv.watch(since=0):
        n1.script = silent
        n2.lead(term=2)
        await kv.get("k")
        await eventually(lambda: n2.begins)


async def test_a_watch_stays_on_a_node_that_answers_calls(nodes, kv):
    n1, n2 = nodes
    async with kv.watch(since=0) as watch:
        await watch.request_progress(0)
        loop = asyncio.get_running_loop()
        until = loop.time() + 2 * patience.MIN_PATIENCE_SECONDS
        while loop.time() < until:
            await kv.get("k")
        assert (n1.asked, n2.begins) == ([0], [])
