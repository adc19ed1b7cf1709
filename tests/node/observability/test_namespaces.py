"""Metrics, readiness and log lines of nodes with several groups."""

import logging
import math
from unittest import mock

import pytest

from kvorum_node.group.housekeeping import compact
from kvorum_node.group.timing import Timing
from kvorum_node.namespaces.placement import Plan, nodes_of
from kvorum_node.observability.metrics import render
from kvorum_node.observability.readiness import Readiness, why_not_stoppable
from kvorum_node.observability.security_status import NO_WARNINGS
from kvorum_node.process.logs import _render_text
from kvorum_node.raft.freshness import Freshness
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId
from kvorum_node.services.status import status_of
from kvorumpb.v1.kv_pb2 import Call
from kvorumpb.v1.namespace_pb2 import WaitingMoves
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.metrics import Reading
from tests.support.node.moves import holders
from tests.support.node.node_group import NEWEST, NodeGroup, until_accepted

# grpc.aio has one poller per process, which does not work with a second event loop.
pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

FAST = Timing(tick_seconds=0.02, election_timeout_seconds=0.5)
HAS_LEADER = "kvorum_namespace_has_leader"
HISTORY = "kvorum_namespace_history_seconds"


async def test_only_a_namespace_that_evicts_counts_evictions() -> None:
    """An alert about quotas leaves out the namespaces that have this series."""
    async with NodeGroup(1, report=NEWEST, timing=FAST) as group:
        await group.create("shop", quota_bytes=1000)
        await group.create("pages", quota_bytes=1000, evict=True)
        await group.call(Call(put={"namespace": "pages", "key": b"k", "value": bytes(1000)}))
        series = "kvorum_namespace_evicted_records_total"
        await eventually(lambda: Reading(render(group[1].node))[series] == 1)
        assert render(group[1].node).decode().count(series + "{") == 1


async def test_the_metric_and_the_status_show_how_far_back_the_history_goes() -> None:
    async with NodeGroup(1, report=NEWEST, timing=FAST) as group:
        await group.create("shop")
        node = group[1].node
        replica = node.replicas[GroupId(2)]

        async def put(later_ms: int) -> int:
            await group.call(Call(put={"namespace": "shop", "key": b"k"}))
            written_ms = replica.group.machine.log_time_ms
            replica.group.clock.observe(written_ms + later_ms)
            return written_ms

        def shown_at(now_ms: int) -> tuple[float, int]:
            with mock.patch.object(replica.group, "now_ms", return_value=now_ms):
                seconds = Reading(render(node)).of(HISTORY, kvorum_namespace="shop")
                return seconds, status_of(node, GroupId(2), NO_WARNINGS, None).history_ms

        assert shown_at(replica.group.now_ms()) == (0, 0)
        first_ms, second_ms = await put(20_000), await put(0)
        assert second_ms - first_ms >= 20_000
        assert shown_at(first_ms + 90_500) == (90.5, 90_500)
        await compact(replica.group, 1, deadline=math.inf)
        assert shown_at(second_ms + 7_000) == (7, 7_000)


async def test_each_group_has_series_until_it_is_dropped(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "kvorum.node")
    async with NodeGroup(1, report=NEWEST, timing=FAST) as group:
        await group.create("cache", partitions=2, quota_bytes=2_000_000)
        node, put, drop = group[1].node, Call(), Call()
        put.put.namespace, put.put.key = "cache/1", b"k"
        await group.call(put)

        reading = Reading(render(node))
        expected = {
            "has_leader": 1,
            "is_leader": 1,
            "revision": node.replicas[GroupId(3)].group.machine.revision,
            "quota_bytes": 1_000_000,
            "calls_total": 1,
            "replicas_wanted": 1,
            "replicas_active": 1,
        }
        assert expected == {
            name: reading.of(f"kvorum_namespace_{name}", kvorum_namespace="cache", partition="1")
            for name in expected
        }
        assert reading["kvorum_namespace_calls_total"] == 1
        assert reading["kvorum_server_leader_changes_seen_total"] == 1, "only those of default"

        drop.change_namespaces.drop.name = "cache"
        await group.call(drop)
        assert 'kvorum_namespace="cache"' not in render(node).decode()
        await eventually(lambda: node.stats.groups.keys() == {DEFAULT_GROUP})
        assert Reading(render(node)).of("kvorum_server_calls_total", kind="write") == 1

    leads = [vars(record) for record in caplog.records if record.message == "leads"]
    assert [line.get("namespace") for line in leads] == [None, "cache/0", "cache/1"]
    event = {"timestamp": "T", "level": "info", "event": "leads", "role": "leader"}
    line = _render_text(None, "", {**event, "namespace": "cache/0", "node": "n1"})
    assert line == "T info    n1 [cache/0] leader leads"


async def test_readiness_during_a_restart_and_without_leaders(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with NodeGroup(3, report=NEWEST, timing=FAST) as group:
        pause = Call()
        pause.change_namespaces.pause_moves = True  # a node that gets the leadership is not behind
        await group.call(pause)
        shop = GroupId((await group.create("shop")).id)
        await eventually(lambda: all(shop in one.node.replicas for one in group.members.values()))
        solo = await group.create("solo", replicas=1)
        holder = group[int(solo.groups[0].replicas[0].node[1:])]
        preferred = holder.node.namespace_map.current.groups[shop].entry.preferred_leader
        restarted, other = sorted(
            (one for one in group.members.values() if one is not holder),
            key=lambda one: one.id == preferred,
        )
        await eventually(lambda: not why_not_stoppable(holder.node))

        await restarted.stop()
        needed = [
            f"{name} needs n{holder.id} for its majority, without n{restarted.id}"
            for name in ("default", "shop")
        ]
        await eventually(lambda: why_not_stoppable(holder.node) == needed)

        await eventually(
            lambda: any(one.node.replicas[shop].group.leads for one in (holder, other))
        )
        await restarted.start(None)
        node, readiness = restarted.node, Readiness(5.0)
        with mock.patch.object(
            node.replicas[shop].group.raft, "freshness", mock.Mock(Freshness)
        ) as stale:
            stale.as_of = None
            late = [f"n{restarted.id} has not caught up since its start in shop"]
            await eventually(lambda: readiness.why_not(node) == late)
        await eventually(lambda: not readiness.why_not(node))

        await holder.stop()
        monkeypatch.setattr("kvorum_node.namespaces.reports.DOWN_SECONDS", 1.0)
        await eventually(
            lambda: "solo" in Reading(render(node)).labels(HAS_LEADER, "kvorum_namespace"),
            pause_seconds=0.1,  # Rendering is expensive.
        )
        assert Reading(render(node)).of(HAS_LEADER, kvorum_namespace="solo") == 0

        await restarted.stop()
        await other.stop()
        await holder.start(None)
        readiness = Readiness(0.2)
        await eventually(lambda: not readiness.why_not(holder.node))
        assert not holder.node.replica.hears_leader(), "only `solo` has a leader"


async def test_a_node_that_replaces_a_lost_disk_is_ready_when_the_replicas_are_rebuilt() -> None:
    async with NodeGroup(3, report=NEWEST) as group:
        shop = GroupId((await group.create("shop")).id)
        await eventually(lambda: all(shop in one.node.replicas for one in group.members.values()))
        pause = Call()
        pause.change_namespaces.pause_moves = True
        await group.call(pause)
        leader = await group.leader()
        lost = next(
            one for one in await group.followers() if not one.node.replicas[shop].group.leads
        )
        await lost.stop()
        new, changes = await group.make(4), leader.node.replica.member_changes
        await until_accepted(lambda: changes.remove(lost.id, force=True))
        await until_accepted(lambda: changes.add(new.address, None, learner=False))
        await new.start(None)

        readiness, impatient = Readiness(2 * DEADLINE_SECONDS), Readiness(0.5)
        waiting = ["the replicas of a removed node are not rebuilt in shop"]
        # Without a report, the node cannot tell a late leader from a missing one.
        with mock.patch.object(new.node.reports, "leader_of", return_value=None):
            assert "n4 does not know yet that it is a member" in impatient.why_not(new.node)
            await eventually(lambda: readiness.why_not(new.node) == waiting)
            await eventually(lambda: waiting[0] not in impatient.why_not(new.node))
        await eventually(lambda: new.node.reports.leader_of(shop))
        assert waiting[0] in readiness.why_not(new.node)
        await eventually(lambda: not Readiness(5.0).why_not(leader.node))
        pause.change_namespaces.pause_moves = False
        await group.call(pause)
        await eventually(lambda: not readiness.why_not(new.node))
        await eventually(lambda: not why_not_stoppable(leader.node))


async def test_a_late_replacement_is_ready_when_it_has_its_replicas() -> None:
    """The group has already forgotten the removed node when the new one joins."""
    async with NodeGroup(3, report=NEWEST) as group:
        shop = GroupId((await group.create("shop")).id)
        await eventually(lambda: holders(group, shop))
        changes = (await group.leader()).node.replica.member_changes
        lost = (await group.followers())[0]
        await lost.stop()
        await until_accepted(lambda: changes.remove(lost.id, force=True))
        await eventually(lambda: len(holders(group, shop)) == 2)
        new, readiness = await group.make(4), Readiness(2 * DEADLINE_SECONDS)
        await until_accepted(lambda: changes.add(new.address, None, learner=False))
        with mock.patch("kvorum_node.namespaces.balancer.next_moves", return_value=Plan([], {})):
            await new.start(None)
            waiting = ["the replicas of a removed node are not rebuilt in shop"]
            await eventually(lambda: readiness.why_not(new.node) == waiting)
            full = [WaitingMoves(groups=[shop], reason="n4 has no room")]
            with mock.patch.object(new.node.reports, "waiting_moves", return_value=full):
                assert not Readiness(DEADLINE_SECONDS)._rebuilding(new.node)
        # The balancer keeps the empty plan until something changes.
        (await group.leader()).node.reports.changes.notify()
        await eventually(lambda: not readiness.why_not(new.node))
        assert 4 in nodes_of(new.node.namespace_map.current.groups[shop].entry.active)


async def test_a_new_learner_is_ready_although_a_group_lacks_a_replica() -> None:
    async with NodeGroup(3, report=NEWEST) as group:
        shop = GroupId((await group.create("shop")).id)
        await eventually(lambda: holders(group, shop))
        changes = (await group.leader()).node.replica.member_changes
        lost = (await group.followers())[0]
        await lost.stop()
        await until_accepted(lambda: changes.remove(lost.id, force=True))
        await eventually(lambda: len(holders(group, shop)) == 2)
        new, readiness = await group.make(4), Readiness(2 * DEADLINE_SECONDS)
        await until_accepted(lambda: changes.add(new.address, None, learner=True))
        await new.start(None)
        assert "n4 does not know yet that it is a member" in readiness.why_not(new.node)
        await eventually(lambda: not readiness.why_not(new.node))


async def test_new_nodes_do_not_wait_for_a_second_copy_that_has_no_room() -> None:
    """Otherwise, no client could connect to delete data after the restore of a full store."""
    async with NodeGroup(1, report=NEWEST) as group:
        shop = GroupId((await group.create("shop")).id)
        new, readiness = await group.make(2), Readiness(5.0, expects_peers=True)
        changes = group[1].node.replica.member_changes
        with mock.patch("kvorum_node.namespaces.balancer.next_moves", return_value=Plan([], {})):
            await until_accepted(lambda: changes.add(new.address, None, learner=False))
            await new.start(None)
            waiting = ["only one node has a copy of shop"]
            await eventually(lambda: readiness.why_not(new.node) == waiting)
            full = [WaitingMoves(groups=[shop], reason="n2 has no room")]
            with mock.patch.object(new.node.reports, "waiting_moves", return_value=full):
                await eventually(lambda: not readiness.why_not(new.node))
