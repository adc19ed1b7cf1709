"""The keys that leaders choose for limiters with the same name."""

import asyncio

import pytest

from kvorum_node.group.group import Group
from kvorumpb.v1.command_pb2 import Operation
from kvorumpb.v1.kv_pb2 import Call
from tests.support.eventually import eventually
from tests.support.node.node_group import Member, NodeGroup

HOUR, DAY = 3_600_000, 86_400_000


def taking(window_ms: int) -> Operation:
    limit = {"key": b"rate_limit:api:ann", "algorithm": "SLIDING_LOG", "limit": 10, "cost": 1}
    return Operation(rate_limit={"limits": [limit | {"window_ms": window_ms}]})


async def remaining_after(member: Member, window_ms: int) -> int:
    reply = await member.call(Call(txn={"transaction": {"operations": [taking(window_ms)]}}))
    return reply.txn.result.results[0].rate_limit.states[0].remaining


async def test_a_limit_shares_its_state_with_older_leaders() -> None:
    async with NodeGroup(1) as nodes:
        leader = await nodes.leader()
        assert await remaining_after(leader, DAY) == 9
        await leader.write([taking(DAY)])  # An older leader proposes the key of the client.
        assert await remaining_after(leader, HOUR) == 9
        assert await remaining_after(leader, DAY) == 7


async def test_a_new_leader_first_applies_the_checks_of_the_previous_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with NodeGroup(3) as nodes:
        old, new = await nodes.leader(), (await nodes.followers())[0]
        group: Group = new.node.replica.group
        with monkeypatch.context() as patch:
            patch.setattr(group.machine, "apply_run", lambda *_: None)
            assert await remaining_after(old, DAY) == 9
            old.node.replica.group.raft.transfer_leadership(group.raft.node)
            await eventually(lambda: group.leads)
            hourly = asyncio.create_task(remaining_after(new, HOUR))
            await eventually(group.pending_requests)
        assert await hourly == 9
        assert await remaining_after(new, DAY) == 8
