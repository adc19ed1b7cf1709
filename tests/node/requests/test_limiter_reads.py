"""Checks of rate limits that change nothing are reads."""

import asyncio
import random
from collections.abc import AsyncIterator

import pytest

from kvorum.errors import InvalidArgument, NotLeader, QuotaExceeded
from kvorum_node.requests.dispatch import Dispatcher
from kvorum_node.requests.shortage import Shortage
from kvorumpb.v1.command_pb2 import RateLimitResult
from kvorumpb.v1.kv_pb2 import Call
from tests.support.node.calls import ask_one, error_of
from tests.support.node.driven_node import DrivenNode
from tests.support.node.node_group import Member, NodeGroup
from tests.support.raft.raft_messages import heartbeat

pytestmark = pytest.mark.slow

LIMIT = {
    "key": b"rate_limit:api:ann",
    "algorithm": "SLIDING_LOG",
    "limit": 1,
    "cost": 1,
    "window_ms": 3_600_000,
}


def check(*changes: dict, checks=(), origin=None) -> Call:
    operation = {"rate_limit": {"limits": [LIMIT | change for change in changes or [{}]]}}
    return Call(
        txn={"transaction": {"checks": checks, "operations": [operation]}, "origin": origin}
    )


async def decide(leader: Member, call: Call) -> RateLimitResult:
    return (await leader.call(call)).txn.result.results[0].rate_limit


@pytest.fixture
async def leader() -> AsyncIterator[Member]:
    async with NodeGroup(1) as nodes:
        yield await nodes.leader()


@pytest.mark.parametrize("algorithm", ["SLIDING_LOG", "SLIDING_COUNTER", "GCRA"])
async def test_only_changes_are_logged_and_the_results_are_those_of_the_log(
    algorithm: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    chance, now_ms, refusals = random.Random(1), 2**42, 0
    async with DrivenNode(voters=1) as node, DrivenNode(voters=1) as reference:
        for each in (node, reference):
            monkeypatch.setattr(each.group, "now_ms", lambda: now_ms)
            await each.settle()
        dispatcher, logging = Dispatcher(node.group), Dispatcher(reference.group)
        for _ in range(150):
            now_ms += chance.randrange(20)
            limits = [
                {
                    "algorithm": algorithm,
                    "limit": 4,
                    "window_ms": window_ms,
                    "cost": chance.randrange(3),
                    "reset": chance.random() < 0.05,
                }
                for window_ms in chance.sample([100, 300], chance.choice([1, 2]))
            ]
            before = node.raft.log.last_index
            result = (await ask_one(dispatcher, check(*limits))).txn.result
            logged = check(*limits, checks=[{"key": b"absent", "exists": False}])
            assert result == (await ask_one(logging, logged)).txn.result
            allowed = result.results[0].rate_limit.allowed
            refusals += not allowed
            changes = any(one["reset"] or (one["cost"] and allowed) for one in limits)
            assert node.raft.log.last_index == before + changes
    assert refusals > 20


async def test_the_retry_of_the_last_allowed_check_is_allowed(leader: Member) -> None:
    await leader.call(Call(register_client={"client_id": 7}))
    calls = [check(origin={"client_id": 7, "sequence": number}) for number in (1, 1, 2)]
    assert [(await decide(leader, call)).allowed for call in calls] == [True, True, False]


async def test_a_refusal_respects_checks_and_validation(leader: Member) -> None:
    guarded = check(checks=[{"key": b"reset", "revision": await leader.put(b"reset")}])
    assert (await decide(leader, guarded)).allowed
    before = leader.applied
    for _ in range(20):
        assert not (await decide(leader, guarded)).allowed
    assert leader.applied < before + 20
    await leader.put(b"reset")
    assert not (await leader.call(guarded)).txn.result.succeeded
    for invalid in ({"cost": -1}, {"limit": 0}, {"window_ms": 0}, {"algorithm": 9, "cost": 0}):
        with pytest.raises(InvalidArgument):
            await leader.call(check(invalid))


async def test_a_full_store_answers_only_the_checks_that_change_nothing() -> None:
    async with DrivenNode(voters=1) as node:
        await node.settle()
        await ask_one(Dispatcher(node.group), check())
        shortage = Shortage(QuotaExceeded("full"), has_headroom=False)
        full, before = Dispatcher(node.group, shortage=lambda: shortage), node.raft.log.last_index
        for cost in (0, 1):
            [result] = (await ask_one(full, check({"cost": cost}))).txn.result.results
            assert result.rate_limit.allowed == (cost == 0)
        with_put = check()
        with_put.txn.transaction.operations.add().put.key = b"a"
        for call in (check({"limit": 2}), with_put):
            assert isinstance(error_of(await ask_one(full, call)), QuotaExceeded)
        assert node.raft.log.last_index == before


async def test_a_replaced_leader_does_not_answer() -> None:
    async with DrivenNode() as node:
        await node.lead()
        peeking = asyncio.create_task(ask_one(Dispatcher(node.group), check({"cost": 0})))
        await asyncio.sleep(0)
        await node.settle()
        node.hear(heartbeat(2, commit=node.raft.log.last_index))
        assert isinstance(error_of(await peeking), NotLeader)
