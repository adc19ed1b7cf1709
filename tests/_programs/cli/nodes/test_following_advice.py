"""Runs the destructive commands that messages recommend, and checks which data is left."""

import asyncio
import json
import re
import shlex
from pathlib import Path

import pytest

from kvorum_node.group.timing import Timing
from kvorum_node.namespaces import reports
from kvorumpb.v1.kv_pb2 import Call, GetRequest, PutRequest
from tests.support.command_line import Ran, kvorum
from tests.support.eventually import eventually
from tests.support.node.moves import holders, leader_of, namespace_map_of, result_of, running
from tests.support.node.node_group import NEWEST, NodeGroup

pytestmark = [pytest.mark.slow, pytest.mark.disk, pytest.mark.asyncio(loop_scope="session")]

TIMING = Timing(tick_seconds=0.025, election_timeout_seconds=0.7)


async def run(*arguments: object, status: int = 0) -> Ran:
    ran = await asyncio.to_thread(kvorum, *map(str, arguments))
    assert ran.status == status, ran.err
    return ran


def recommended(pattern: str, ran: Ran) -> list[str]:
    """The arguments of the only command in the message."""
    [command] = re.findall(pattern, ran.err, re.MULTILINE)
    return shlex.split(command)


async def put(nodes: NodeGroup, namespace: str) -> None:
    await nodes.call(Call(put=PutRequest(namespace=namespace, key=b"key", value=b"kept")))


async def get(nodes: NodeGroup, namespace: str) -> bytes:
    reply = await nodes.call(Call(get=GetRequest(namespace=namespace, key=b"key")))
    return reply.get.record.value


async def test_a_recovery_keeps_writes_that_only_another_survivor_has(tmp_path: Path) -> None:
    async with NodeGroup(3, tmp_path, report=NEWEST, timing=TIMING) as nodes:
        shop = (await nodes.create("shop")).id
        await eventually(lambda: holders(nodes, shop))
        await nodes.same()
        leaders = await nodes.leader(), await result_of(lambda: leader_of(nodes, shop))
        behind = next(one for one in running(nodes) if one not in leaders)
        await behind.stop()
        await put(nodes, "shop")
        ahead = await result_of(lambda: leader_of(nodes, shop))
        await asyncio.gather(*(one.stop() for one in running(nodes)))

        examine = ("recover", "--data-dir", tmp_path / f"n{behind.id}")
        warning = re.search(r"(.*) may have newer writes", (await run(*examine)).err)
        assert warning
        assert f"n{ahead.id}" in warning[1]
        advice = await run(*examine, "--survivor", tmp_path / f"n{ahead.id}")
        made = await run(*recommended(r"^  kvorum (.*)$", advice), "--yes", "--json")

        behind.cluster_id = json.loads(made.out)["cluster_id"]
        await behind.start(None)
        assert await get(nodes, "shop") == b"kept"


async def test_the_advice_of_a_refused_removal_keeps_the_other_partitions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reports, "REPORT_SECONDS", 0.2)
    monkeypatch.setattr(reports, "DOWN_SECONDS", 1.0)
    async with NodeGroup(3, report=NEWEST, timing=TIMING) as nodes:
        await nodes.create("cache", partitions=3, replicas=1)
        groups = list(namespace_map_of(nodes).groups)
        for group in groups:
            await put(nodes, f"@{group}")
        await eventually(lambda: all(holders(nodes, group) for group in groups))
        dead = (await nodes.followers())[0]
        [lost] = [group for group in groups if holders(nodes, group) == [dead.id]]
        await dead.stop()
        await eventually(lambda: not any(one.node.reports.is_up(dead.id) for one in running(nodes)))

        target = ("--target", "kvorum://" + ",".join(one.address for one in running(nodes)))
        refusal = await run("member", "remove", f"n{dead.id}", *target, status=1)
        # The refusal has no proof of the loss, so it leaves the command to the manual.
        assert "--empty" not in refusal.err
        assert "recovering-a-lost-quorum.md#if-no-replica-is-left" in refusal.err
        [partition] = recommended(r"has the only copy of (\S+),", refusal)
        await run("namespace", "recover", partition, "--empty", "--yes", *target)

        assert dead.id not in (await nodes.leader()).members
        found = {group: await get(nodes, f"@{group}") for group in groups}
        assert found == dict.fromkeys(groups, b"kept") | {lost: b""}
