"""Tests that a new namespace begins with the log time of its cluster."""

import time

import pytest

from kvorum_node.raft.types import GroupId
from kvorum_node.replica import Environment
from kvorumpb.v1.kv_pb2 import Call, PutRequest
from tests.support.node.moves import leader_of, result_of
from tests.support.node.node_group import NEWEST, NodeGroup

# grpc.aio has one poller per process, which is not reliable after its event loop was closed.
pytestmark = pytest.mark.asyncio(loop_scope="session")

HOUR_MS = 3_600_000


@pytest.mark.parametrize("error_ms", [-24 * HOUR_MS, 24 * HOUR_MS])
async def test_a_new_namespace_ignores_the_wall_clock_of_its_first_leader(
    monkeypatch: pytest.MonkeyPatch, error_ms: int
) -> None:
    offset_ms = 0
    environment = Environment(wall_ms=lambda: time.time_ns() // 1_000_000 + offset_ms)
    monkeypatch.setattr("kvorum_node.node.Environment", lambda: environment)
    async with NodeGroup(3, report=NEWEST) as nodes:
        await (await nodes.leader()).put(b"key")
        offset_ms = error_ms
        for name in ("shop", "blog", "mail"):
            group = GroupId((await nodes.create(name)).id)
            await nodes.call(Call(put=PutRequest(namespace=name, key=b"key")))
            node = (await result_of(lambda group=group: leader_of(nodes, group))).node
            stamped_ms = node.replicas[group].group.machine.log_time_ms
            assert abs(stamped_ms - node.replica.group.now_ms()) < HOUR_MS
