"""A follower tells the leader whether it has readers, for which entries must not wait."""

import pytest

from kvorum_node.observability.readiness import Readiness
from kvorum_node.raft.leader import Leader
from kvorum_node.raft.types import Demand
from kvorumpb.v1.kv_pb2 import STALE, Call, GetRequest
from tests.support.eventually import eventually
from tests.support.node.calls import execute
from tests.support.node.node_group import NodeGroup
from tests.support.node.watch_client import Client


async def test_reads_and_watches_end_the_batching_but_probes_do_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("kvorum_node.group.group._READER_TICKS", 8)
    async with NodeGroup(3) as group:
        role = (await group.leader()).node.replica.group.raft.role
        assert isinstance(role, Leader)
        read, watched = (follower.node for follower in await group.followers())

        def accepting() -> list[bool]:
            return [role.progress[node.id].accepts_batches for node in (read, watched)]

        await eventually(lambda: accepting() == [True, True])
        Readiness(10.0).why_not(read)
        assert read.replica.group.raft.demand is Demand.NONE

        await Client(watched.replica.watches).begin()
        await execute(read.replica.dispatcher, [Call(get=GetRequest(key=b"a", consistency=STALE))])
        assert read.replica.group.raft.demand is Demand.READS
        await eventually(lambda: read.replica.group.raft.demand is Demand.NONE)
        await eventually(lambda: accepting() == [True, False])
        assert [role.progress[node.id].has_watches for node in (read, watched)] == [False, True]
