"""When a group may continue from one replica, and how that replica takes over."""

from pathlib import Path

import pytest

from kvorum.errors import InvalidArgument, MembershipChangeRefused
from kvorum_node.group.snapshots.revisions import SKIPPED_REVISIONS
from kvorum_node.machine import Machine
from kvorum_node.namespaces.placement import NodeState
from kvorum_node.namespaces.recovery import count_skips, name_heir, recover, take_over
from kvorum_node.namespaces.reports import DOWN_SECONDS, Leading, Reports
from kvorum_node.raft.types import GroupId, NodeId, member_id
from kvorum_node.storage.engine import Batch
from kvorum_node.storage.raft_log import RaftLogStore, stored_members
from kvorumpb.v1.kv_pb2 import Call, GetRequest, PutRequest
from kvorumpb.v1.namespace_pb2 import (
    Catalogue,
    CatalogueGroup,
    GroupReport,
    NodeReport,
    RecoverGroup,
)
from tests.support.eventually import eventually
from tests.support.node.node_group import NEWEST, NodeGroup

SHOP = GroupId(2)


def recovered(
    up: list[int], down: list[int], *, led: bool = False, **request: str | bool
) -> CatalogueGroup:
    """The entry of a group on n1 to n3, after its recovery. Other nodes were removed."""
    entry = CatalogueGroup(id=SHOP, founders=[1, 2, 3], active=[1, 2, 3])
    namespace_map = Catalogue(namespaces=[{"name": "shop", "groups": [entry]}])
    nodes = {NodeId(node): NodeState(up=node in up) for node in (*up, *down)}
    recover(namespace_map, RecoverGroup(group=SHOP, **request), nodes, [SHOP] if led else [])
    return namespace_map.namespaces[0].groups[0]


def test_only_a_group_that_can_never_elect_a_leader_is_recovered() -> None:
    with pytest.raises(MembershipChangeRefused, match="shop has a leader"):
        recovered([1, 4], [], led=True, node="n1")
    with pytest.raises(MembershipChangeRefused, match="a majority of shop is running"):
        recovered([1, 2], [], node="n1")
    with pytest.raises(MembershipChangeRefused, match="on n2, n3, which could return"):
        recovered([1, 4], [2, 3], node="n1")
    for node in ("", "n2", "n4"):
        with pytest.raises(InvalidArgument, match="name a running node that has a replica"):
            recovered([1, 4], [], node=node)
    assert recovered([1, 4], [], node="n1").active == [member_id(NodeId(1), 1)]
    assert recovered([4], [3], empty=True).active == [member_id(NodeId(4), 1)]


async def test_an_interrupted_takeover_is_repeated_and_needs_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with NodeGroup(1, tmp_path, report=NEWEST) as nodes:
        await nodes.create("shop")
        await nodes.call(Call(put=PutRequest(namespace="shop", key=b"key", value=b"value")))
        node, written = nodes[1].node, list[Batch]()
        empty = CatalogueGroup(id=99)
        name_heir(empty, node.id)
        assert not await take_over(node.storage, node.driver, empty)

        async def fail_at_the_end(batch: Batch) -> None:
            if written:
                raise OSError("the process ends here")
            written.append(batch)
            node.storage.log.write(batch)

        monkeypatch.setattr(node.driver, "write_outside_turns", fail_at_the_end)
        await node.namespace_map.update(
            lambda namespace_map: name_heir(namespace_map.namespaces[0].groups[0], node.id),
            deadline=float("inf"),
        )
        with pytest.raises(Exception, match="the process ends here"):
            await node.wait_failed()
        await nodes[1].stop()
        await nodes[1].start(None)

        found = (await nodes.call(Call(get=GetRequest(namespace="shop", key=b"key")))).get
        assert found.record.value == b"value"
        assert found.revision > SKIPPED_REVISIONS
        assert stored_members(nodes[1].node.storage.log) == {SHOP: member_id(node.id, 1)}


async def test_a_second_heir_without_data_begins_after_the_first_one() -> None:
    async with NodeGroup(1, report=NEWEST) as nodes:
        node, entry, begun = nodes[1].node, CatalogueGroup(), list[tuple[int, int]]()
        for group in map(GroupId, (98, 99)):  # another ID stands for another node
            name_heir(entry, node.id)
            entry.id, entry.heir_may_be_empty = group, True
            assert await take_over(node.storage, node.driver, entry)
            machine = Machine(node.storage.state_of(group).engine, group)
            begun.append(
                (RaftLogStore(node.storage.log, group).hard_state().term, machine.revision)
            )
        terms, revisions = zip(*begun, strict=True)
        assert terms == (10**6, 2 * 10**6)
        assert 10**15 < revisions[0] < revisions[1]
        restored = GroupReport(term=5_000 * 10**6, revision=revisions[1])
        assert count_skips(restored) == 5_000


async def test_a_replaced_leader_does_not_add_its_heir_to_the_old_group() -> None:
    async with NodeGroup(1, report=NEWEST) as nodes:
        await nodes.create("shop")
        await nodes.call(Call(put=PutRequest(namespace="shop", key=b"key")))
        node = nodes[1].node
        old = node.replicas[SHOP].group
        await node.namespace_map.update(
            lambda namespace_map: name_heir(namespace_map.namespaces[0].groups[0], NodeId(2)),
            deadline=float("inf"),
        )
        await eventually(lambda: old.is_closed)
        assert old.raft.configuration.members == {node.id}


async def test_the_higher_term_of_a_lost_node_does_not_hide_the_heir() -> None:
    reports, lost, heir = Reports(NodeId(1), {}, lambda _: None), NodeId(2), NodeId(3)
    old, new = (NodeReport(groups=[GroupReport(id=SHOP, term=term)]) for term in (9, 5))
    reports.receive(lost, old)
    reports.receive(heir, new)
    assert reports.leader_of(SHOP) == Leading(lost, old.groups[0])

    reports.heard[lost] = reports.heard[lost]._replace(at=reports.heard[lost].at - DOWN_SECONDS)
    reports.receive(heir, new)
    assert reports.leader_of(SHOP) == Leading(heir, new.groups[0])
