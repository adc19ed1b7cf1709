"""Tests the pure parts of the placement. The groups carry out each step at once."""

from collections import Counter
from collections.abc import Iterable
from copy import deepcopy
from random import Random

import pytest

from kvorum import limits
from kvorum.errors import LimitExceeded, QuotaExceeded
from kvorum_node.namespaces import changes
from kvorum_node.namespaces.balancer import abandon_failed, advance
from kvorum_node.namespaces.leaders import choose_leaders
from kvorum_node.namespaces.placement import MAX_MOVES, Layout, Move, NodeState, Plan, nodes_of
from kvorum_node.namespaces.room import Room
from kvorum_node.raft.types import GroupId, NodeId, member_id
from kvorumpb.v1.namespace_pb2 import (
    Catalogue,
    CatalogueGroup,
    CreateNamespace,
    GroupReport,
    NamespaceSettings,
    SetNamespace,
)

UP, DOWN, LOST = NodeState(), NodeState(up=False), NodeState(up=False, lost=True)
FULL = NodeState(room=Room(alarm="the disk is full"))


class Cluster:
    def __init__(self, nodes: Iterable[NodeState]) -> None:
        self.nodes = {NodeId(number): state for number, state in enumerate(nodes, 1)}
        self.namespace_map = Catalogue()
        self.sizes: dict[GroupId, int] = {}

    def __setitem__(self, node: int, state: NodeState) -> None:
        self.nodes[NodeId(node)] = state

    def create(self, name: str, partitions: int = 0, replicas: int = 3) -> None:
        settings = NamespaceSettings(replicas=replicas)
        request = CreateNamespace(name=name, partitions=partitions, settings=settings)
        changes.create(self.namespace_map, request, self.nodes)

    def set(self, name: str, replicas: int) -> None:
        request = SetNamespace(name=name, settings=NamespaceSettings(replicas=replicas))
        changes.set_settings(self.namespace_map, request, self.nodes)

    def groups(self, name: str = "") -> list[CatalogueGroup]:
        namespaces = [one for one in self.namespace_map.namespaces if name in ("", one.name)]
        return [entry for namespace in namespaces for entry in namespace.groups]

    def step(self) -> list[Move]:
        """Report that all groups have followed the namespace map, and let the balancer continue."""
        reports: dict[GroupId, GroupReport] = {}
        for entry in self.groups():
            voters = [*entry.active, *entry.joining]
            reports[GroupId(entry.id)] = GroupReport(
                members=voters, voters=voters, last_member=max(*voters, *entry.leaving, 0)
            )
        return advance(self.namespace_map, self.nodes, reports, self.sizes).moves

    def plan(self) -> Plan:
        """Let the balancer continue, although no group has followed the namespace map."""
        reports = {GroupId(entry.id): GroupReport() for entry in self.groups()}
        return advance(self.namespace_map, self.nodes, reports, self.sizes)

    def fill(self, name: str, size_bytes: int) -> None:
        self.sizes |= {GroupId(entry.id): size_bytes for entry in self.groups(name)}

    def measure(self, node: int, spare_bytes: int) -> None:
        """The node reports its room, which includes the replicas that are active now."""
        measured = {entry.id for entry in self.groups() if node in nodes_of(entry.active)}
        self[node] = NodeState(room=Room(spare_bytes, measured))

    def settle(self) -> list[Move]:
        moves: list[Move] = []
        for _ in range(500):
            before = deepcopy(self.namespace_map)
            moves += self.step()
            assert sum(len(entry.joining) for entry in self.groups()) <= MAX_MOVES
            if self.namespace_map == before:
                return moves
        raise AssertionError(f"the moves do not end: {moves[-10:]}")

    def placed(self, name: str = "") -> list[list[NodeId]]:
        return [sorted(nodes_of(entry.active)) for entry in self.groups(name)]

    def replicas(self, name: str = "") -> list[int]:
        counts = Counter(node for nodes in self.placed(name) for node in nodes)
        return [counts[node] for node in self.nodes]

    def leaders(self, name: str = "") -> list[int]:
        counts = Counter(entry.preferred_leader for entry in self.groups(name))
        return [counts[node] for node in self.nodes]


@pytest.mark.parametrize("first", [9, 3, 1], ids=["at creation", "from 3 nodes", "from 1 node"])
@pytest.mark.parametrize("hosts", [1, 3, 9])
def test_each_namespace_is_spread_evenly(first: int, hosts: int) -> None:
    nodes = [NodeState(host=f"h{number % hosts}") for number in range(9)]
    cluster = Cluster(nodes[:first])
    cluster.create("shop")
    cluster.create("logs", partitions=5)
    cluster.create("cache", partitions=12)
    for number, state in enumerate(nodes, 1):
        cluster[number] = state
    if first < 9:
        cluster.settle()

    assert cluster.replicas("cache") == [4] * 9
    assert {*cluster.leaders("cache")} == {1, 2}
    cluster.settle()
    assert cluster.replicas() == [6] * 9
    assert max(cluster.leaders()) - min(cluster.leaders()) <= 2


def test_the_leader_of_default_is_the_last_to_get_a_further_group() -> None:
    cluster = Cluster([NodeState(leads_default=True), UP, UP])
    cluster.create("cache", partitions=5)
    assert cluster.leaders() == [1, 2, 2]


def test_leadership_reaches_a_node_that_shares_no_group_with_the_busiest_one() -> None:
    cluster = Cluster([UP] * 3)
    groups = cluster.namespace_map.namespaces.add(name="cache").groups
    for active in ([1, 2], [1, 2], [2, 3]):
        groups.add(active=active, preferred_leader=active[0])
    choose_leaders(cluster.namespace_map, cluster.nodes)
    assert cluster.leaders() == [1, 1, 1]


def test_replicas_share_hosts_and_zones_only_if_they_must() -> None:
    cluster = Cluster([NodeState("h1", "a"), NodeState("h1", "a"), NodeState("h2", "a")])
    cluster.create("cache", partitions=6)
    cluster[4] = NodeState("h3", "a")
    cluster.settle()
    assert cluster.replicas() == [3, 3, 6, 6]
    cluster[5], cluster[6] = NodeState("h4", "b"), NodeState("h5", "c")
    cluster.settle()
    assert cluster.replicas()[4:] == [6, 6]


def test_new_groups_avoid_nodes_that_are_down_or_draining_and_grow_later() -> None:
    cluster = Cluster([DOWN, NodeState(draining=True), UP, UP, DOWN])
    cluster.create("two", replicas=2)
    cluster.create("five", replicas=5)
    assert cluster.placed() == [[3, 4], [1, 3, 4]]  # a majority is up
    for number in cluster.nodes:
        cluster[number] = UP
    cluster.settle()
    assert cluster.placed("five") == [[1, 2, 3, 4, 5]]


def test_the_replicas_of_a_node_are_rebuilt_only_when_it_is_lost_and_others_have_room() -> None:
    cluster = Cluster([UP] * 4)
    cluster.create("cache", partitions=8)
    before = cluster.leaders()
    cluster[4] = DOWN
    assert (cluster.settle(), cluster.leaders()) == ([], before)
    cluster[4] = LOST
    assert len(cluster.settle()) == 6
    assert (cluster.replicas(), cluster.leaders()[3]) == ([8, 8, 8, 0], 0)
    cluster[3] = LOST
    assert cluster.settle() == []
    del cluster.nodes[NodeId(3)], cluster.nodes[NodeId(4)]
    cluster.settle()
    assert cluster.placed() == [[1, 2]] * 8


def test_fewer_replicas_keep_a_node_that_is_up() -> None:
    cluster = Cluster([UP] * 3)
    cluster.create("cache", partitions=3)
    cluster[1] = DOWN
    cluster.set("cache", 1)
    cluster.settle()
    assert sorted(cluster.replicas()) == [0, 1, 2]
    assert cluster.replicas()[0] == 0


def test_a_move_continues_only_on_committed_facts_and_also_during_a_pause() -> None:
    cluster = Cluster([UP] * 3)
    cluster.create("shop")
    [entry], new = cluster.groups(), member_id(NodeId(4), 1)
    cluster[3], cluster[4] = NodeState(draining=True), UP

    def report(members: list[int], voters: list[int], last: int) -> list[list[int]]:
        led = GroupReport(members=members, voters=voters, last_member=last)
        advance(cluster.namespace_map, cluster.nodes, {GroupId(entry.id): led}, {})
        return [list(entry.joining), list(entry.active), list(entry.leaving)]

    assert advance(cluster.namespace_map, cluster.nodes, {}, {}).moves == []  # it has no leader
    cluster.namespace_map.moves_paused = True
    assert cluster.step() == []
    cluster.namespace_map.moves_paused = False
    assert cluster.step() == [Move(GroupId(entry.id), NodeId(3), NodeId(4))]
    cluster.namespace_map.moves_paused = True
    assert report([1, 2, 3, new], [1, 2, 3], new) == [[new], [1, 2, 3], []]
    assert report([1, 2, 3, new], [1, 2, 3, new], new) == [[], [1, 2, new], [3]]
    assert report([1, 2, 3, new], [1, 2, new], new) == [[], [1, 2, new], [3]]  # joint
    assert report([1, 2, new], [1, 2, new], new) == [[], [1, 2, new], []]


def test_a_move_to_a_node_that_goes_down_is_abandoned() -> None:
    cluster = Cluster([UP] * 3)
    cluster.create("shop")
    [entry], new = cluster.groups(), member_id(NodeId(4), 1)
    cluster[3], cluster[4] = NodeState(draining=True), UP
    cluster.step()
    cluster[4] = DOWN
    not_added = {GroupId(entry.id): GroupReport(members=[1, 2, 3], voters=[1, 2, 3], last_member=3)}
    for _ in range(2):  # a leader with an older namespace map could still add it
        advance(cluster.namespace_map, cluster.nodes, not_added, {})
        assert ([*entry.joining], [*entry.active], [*entry.leaving]) == ([], [1, 2, 3], [new])
    cluster[4] = UP
    cluster.settle()
    assert entry.active == [1, 2, member_id(NodeId(4), 2)]


@pytest.mark.parametrize("gone", [LOST, NodeState(draining=True)], ids=["lost", "draining"])
def test_repairs_wait_for_room_and_count_the_copies_that_are_not_measured(gone: NodeState) -> None:
    cluster = Cluster([UP] * 3)
    cluster.create("large")
    cluster.create("files", partitions=3)
    cluster.fill("large", 300)
    cluster.fill("files", 100)
    large, *_, last = (entry.id for entry in cluster.groups())
    cluster[3] = gone
    cluster.measure(4, spare_bytes=250)

    assert len(cluster.plan().moves) == 2
    waiting = Plan([], {"n4 has room for only 50 more bytes": [large, last]})
    assert cluster.plan() == waiting  # the copies are under way
    assert cluster.settle() == []
    assert cluster.plan() == waiting  # they are complete, but the report is older
    cluster.measure(4, spare_bytes=100)
    assert [move.group for move in cluster.settle()] == [last]
    cluster[5] = UP  # an older version, which reports no room
    cluster.settle()
    assert cluster.placed("large") == [[1, 2, 5]]


def test_balancing_leaves_a_small_node_room_to_grow_unless_the_others_have_less() -> None:
    cluster = Cluster([UP] * 3)
    cluster.create("files", partitions=8)
    cluster.fill("files", 100)
    cluster.measure(4, spare_bytes=500)
    cluster.settle()
    assert cluster.replicas() == [7, 7, 7, 3]
    assert [*cluster.plan().waiting] == ["n4 keeps its last 200 bytes for writes and repairs"]
    cluster.measure(1, spare_bytes=50)
    cluster.settle()
    assert cluster.replicas() == [6, 7, 7, 4]


def test_a_node_with_an_alarm_gets_no_replicas_and_one_close_to_it_only_new_ones() -> None:
    cluster = Cluster([FULL, NodeState(room=Room(spare_bytes=-1)), UP, UP])
    cluster.create("cache", partitions=4, replicas=2)
    cluster.create("all", replicas=4)
    cluster.fill("", 1)
    assert cluster.settle() == []
    assert cluster.placed() == [*[[3, 4]] * 4, [2, 3, 4]]
    assert cluster.groups("all")[0].id in cluster.plan().waiting["the disk is full"]
    with pytest.raises(QuotaExceeded, match="the disk is full"):
        Cluster([FULL, DOWN]).create("shop")


def test_repairs_do_not_wait_for_other_moves() -> None:
    cluster = Cluster([UP] * 3)
    cluster.create("files", partitions=8)
    cluster[4] = UP
    assert len(cluster.plan().moves) == MAX_MOVES
    moving = [entry for entry in cluster.groups() if entry.joining]
    assert {entry.replaced for entry in moving} == {1, 2, 3}

    cluster.create("shop", replicas=1)
    cluster.set("shop", 2)
    assert [move.group for move in cluster.plan().moves] == [cluster.groups("shop")[0].id]
    cluster[3] = LOST
    cluster.plan()
    assert {entry.replaced for entry in moving} == {3}  # these moves have become repairs


def test_a_move_is_abandoned_if_its_replica_has_outgrown_the_room() -> None:
    cluster = Cluster([UP] * 3)
    cluster.create("shop")
    [entry], new = cluster.groups(), member_id(NodeId(4), 1)
    cluster[3] = NodeState(draining=True)
    cluster.measure(4, spare_bytes=100)
    cluster.step()
    cluster.fill("shop", 200)
    cluster.step()
    assert entry.joining == [new]  # it votes, but n4 has not measured it
    cluster[4] = FULL
    led = [GroupId(entry.id)]
    assert abandon_failed(cluster.namespace_map, cluster.nodes, led, ()) == [(entry.id, 4)]
    assert ([*entry.joining], [*entry.active], [*entry.leaving]) == ([], [1, 2, 3], [new])


def test_the_moves_end_in_any_cluster() -> None:
    for seed in range(40):
        random = Random(seed)
        cluster = Cluster([UP])
        for change in range(12):
            host, node = random.randrange(6), random.randint(2, 10)
            state = NodeState(f"h{host}", f"z{host % 3}")
            others = [state._replace(draining=True), state._replace(up=False, lost=True)]
            cluster[node] = random.choice([state, state, state, *others])
            if change % 3 == 0:
                cluster.create(f"n{change}", random.randrange(6), random.randint(1, 5))
            cluster.step()
        cluster.settle()
        for entry in cluster.groups():
            assert entry.preferred_leader in nodes_of(entry.active)
            assert len({*nodes_of(entry.active)}) == len(entry.active)
            assert not entry.joining
            assert not entry.leaving


def test_replicas_beyond_the_limit_of_the_nodes_are_refused() -> None:
    cluster = Cluster([UP] * 3)
    for number in range(limits.MAX_NODE_REPLICAS // 32 - 1):
        cluster.create(f"n{number}", partitions=32)
    cluster.create("last", partitions=48, replicas=2)
    assert cluster.replicas() == [limits.MAX_NODE_REPLICAS] * 3
    with pytest.raises(LimitExceeded, match="257 replicas on each node"):
        deepcopy(cluster).create("further", replicas=1)
    with pytest.raises(LimitExceeded, match="272 replicas on each node"):
        cluster.set("last", 3)


def test_replicas_for_which_a_node_has_no_files_are_refused_or_wait() -> None:
    small = NodeState(room=Room(max_open_files=512, max_replicas=8))
    cluster = Cluster([UP, small, UP])
    cluster.create("first", partitions=8)
    with pytest.raises(LimitExceeded, match=r"n2 may open only 512 files.* not for 9\b.*ulimit"):
        deepcopy(cluster).create("further")
    cluster.create("second", partitions=8, replicas=2)
    with pytest.raises(LimitExceeded, match="enough for 8 replicas"):
        deepcopy(cluster).set("second", 3)
    cluster[3] = LOST
    assert cluster.settle() == []
    assert cluster.replicas() == [16, 8, 16]
    assert "n2 has open files for only 8 replicas" in str(cluster.plan())


@pytest.mark.slow
def test_a_thousand_nodes_with_ten_thousand_groups() -> None:
    """`pytest -s` shows the figures."""
    random = Random(1)
    cluster = Cluster(NodeState(f"h{number // 4}", f"z{number // 4 % 5}") for number in range(1000))
    layout, left = Layout(cluster.namespace_map, cluster.nodes, {}), 10_000
    while left:  # `create` would refuse more than MAX_GROUPS
        namespace = cluster.namespace_map.namespaces.add(name=f"n{left}", settings={"replicas": 3})
        for _ in range(min(left, random.choice([1, 1, 1, 12, 64]))):
            namespace.groups.add(id=left, active=layout.place_new(namespace.name, 3))
            left -= 1
    choose_leaders(cluster.namespace_map, cluster.nodes)

    def settle(after: str) -> int:
        leaders = [entry.preferred_leader for entry in cluster.groups()]
        moves = len(cluster.settle())
        pairs = zip(leaders, cluster.groups(), strict=True)
        transfers = sum(before != entry.preferred_leader for before, entry in pairs)
        print(f"\n{after}: {moves} moves, {transfers} transfers", end="")
        for what, counts in (("replicas", cluster.replicas()), ("leaders", cluster.leaders())):
            mean = round(sum(counts) / len(counts))
            print(f", {min(counts)} to {max(counts)} {what}", end="")
            assert 0.9 * mean <= min(counts) <= max(counts) <= 1.1 * mean
        return moves

    assert settle("creation") <= 30
    cluster[1001] = NodeState("new", "z0")
    assert settle("a new node") <= 33
    for nodes in cluster.placed():
        assert len({cluster.nodes[node].zone for node in nodes}) == 3
