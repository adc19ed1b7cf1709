"""The client in TypeScript with three nodes that fail, or that it cannot reach."""

import asyncio
import json
import random
import socket
import subprocess
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import pytest

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support.cluster import lasting_nodes as shared
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.seeds import seeds
from tests.support.typescript import Thrown, connected
from tests.support.typescript_calls import ADD, COUNTING, run, until_streaming
from tools.linearizability.histories import CallOutcome, Record, from_line, operations
from tools.linearizability.kvorum_model import Kvorum, revisions_out_of_order
from tools.linearizability.search import Outcome, check
from tools.support.port_forwards import forwarding

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(900)]

lasting_nodes = shared.lasting_nodes
three_nodes = shared.three_nodes


def addresses_of(cluster: LocalCluster) -> list[str]:
    return [node.address for node in cluster.nodes]


async def leader_and_followers(cluster: LocalCluster) -> tuple[str, list[str]]:
    leader = cluster.node(await cluster.leader()).address
    return leader, [address for address in addresses_of(cluster) if address != leader]


@asynccontextmanager
async def generated_calls(example: Path, **options: object) -> AsyncIterator[list[Record]]:
    """The list grows while the block runs, and is complete after it."""
    records: list[Record] = []
    process = await asyncio.create_subprocess_exec(
        *("node", example / "dist/tests/history.js", json.dumps(options)),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert process.stdin is not None

    async def read() -> None:
        assert process.stdout is not None
        while line := await process.stdout.readline():
            records.append(from_line(line.decode()))

    reading = asyncio.create_task(read())
    try:
        yield records
        process.stdin.close()
        await asyncio.wait_for(reading, 2 * DEADLINE_SECONDS)
        assert await process.wait() == 0
    finally:
        if process.returncode is None:
            process.kill()
        await asyncio.gather(reading, process.wait(), return_exceptions=True)


@seeds(2)
async def test_generated_calls_are_linearizable_while_nodes_fail(
    example: Path, three_nodes: LocalCluster, seed: int
) -> None:
    chance, cluster = random.Random(seed), three_nodes
    faults = [(fault, True) for fault in ("kill", "freeze", "restart")]
    faults += [(fault, False) for fault in chance.sample(("kill", "freeze", "restart"), 2)]
    chance.shuffle(faults)

    async def until_each_client_is_served() -> None:
        first = len(records)

        def is_served() -> bool:
            done = [one for one in records[first:] if one.outcome is CallOutcome.RETURNED]
            clients = [record.operation.client[:2] for record in done]
            return all(clients.count(client) >= 40 for client in ("c0", "c1", "c2"))

        await eventually(is_served, pause_seconds=0.05)

    async with (
        forwarding(*addresses_of(cluster)) as service,
        generated_calls(example, seed=seed, targets=[*[cluster.target] * 2, service]) as records,
    ):
        for fault, strikes_leader in faults:
            await until_each_client_is_served()
            leader = await cluster.leader()
            followers = [node.name for node in cluster.nodes if node.name != leader]
            name = leader if strikes_leader else chance.choice(followers)
            if fault != "restart":
                (cluster.kill if fault == "kill" else cluster.pause)(name)
                await until_each_client_is_served()
            if fault == "freeze":
                cluster.resume(name)
            else:
                await cluster.restart(name)
        await until_each_client_is_served()

    history = operations(records)
    verdict = check(history, Kvorum())
    assert verdict.outcome is Outcome.LINEARIZABLE, verdict.explanation
    assert not revisions_out_of_order(history)
    assert [one.error for one in records if one.error and one.operation.client < "c1"] == []


@pytest.mark.parametrize("before", ["busy", "idle"])
@pytest.mark.parametrize("entrance", ["all nodes", "service"])
async def test_calls_leave_a_frozen_leader_because_of_the_election(
    example: Path, three_nodes: LocalCluster, entrance: str, before: str
) -> None:
    """Without the reports of the other nodes, only the time limit of an attempt would end it."""
    async with forwarding(*addresses_of(three_nodes)) as service:
        addresses = [service] if entrance == "service" else addresses_of(three_nodes)
        async with connected(example, addresses=addresses) as ts:
            await ts(COUNTING)
            leader = await until_streaming(ts, three_nodes)
            while before == "idle" and await ts("openStreams"):  # noqa: ASYNC110 - no event
                await asyncio.sleep(0.1)
            first = await ts(ADD)
            three_nodes.pause(leader)
            await ts("void (attempts.length = 0)")
            assert await ts(ADD) == first + 1
            attempts = await ts("attempts")
    frozen = three_nodes.node(leader).address
    [only] = [attempt for attempt in attempts if attempt["address"] == frozen]
    assert "another node is the leader" in only["failure"]


async def test_ping_fails_while_a_majority_is_lost(
    example: Path, three_nodes: LocalCluster
) -> None:
    async with connected(example, opening="open", target=three_nodes.target, timeoutMs=1500) as ts:

        async def until_healthy() -> None:
            async with asyncio.timeout(DEADLINE_SECONDS):
                while await ts("kv.ping().catch((error) => error.reason)"):  # noqa: ASYNC110 - no event
                    await asyncio.sleep(0.1)

        await until_healthy()
        leader = await three_nodes.leader()
        followers = [node.name for node in three_nodes.nodes if node.name != leader]
        for name in followers:
            three_nodes.kill(name)
        with pytest.raises(Thrown, match=r"mayBeApplied: (true|false)"):
            await ts("kv.ping()")
        for name in followers:
            await three_nodes.restart(name)
        await until_healthy()


async def test_a_client_finds_the_leader_from_a_follower(
    example: Path, three_nodes: LocalCluster
) -> None:
    _, [follower, _] = await leader_and_followers(three_nodes)
    async with connected(example, addresses=[follower]) as ts:
        await ts(COUNTING)
        await until_streaming(ts, three_nodes)


@pytest.mark.parametrize("members", ["refuse", "are silent", "are another cluster"])
async def test_one_address_is_enough_and_the_program_ends(
    example: Path, three_nodes: LocalCluster, empty_cluster: LocalCluster, members: str
) -> None:
    """The program reaches another port whenever it connects to the port of a member."""
    _, [follower, _] = await leader_and_followers(three_nodes)
    with ExitStack() as stack:
        elsewhere = stack.enter_context(socket.socket())
        elsewhere.bind(("127.0.0.1", 0))
        port = elsewhere.getsockname()[1]
        if members == "are silent":  # With a full queue, a port ignores requests like a firewall.
            elsewhere.listen(0)
            stack.enter_context(socket.create_connection(elsewhere.getsockname()))
        elif members == "are another cluster":
            await empty_cluster.up(nodes=1, base_port=0)
            port = empty_cluster.nodes[0].port
        async with forwarding(follower) as service:
            program = f"""
                const net = (await import("node:net")).default, connect = net.connect;
                const members = {[node.port for node in three_nodes.nodes]};
                let detours = 0;
                net.connect = (to, ...rest) => connect(
                    members.includes(to.port) ? (detours++, {{...to, port: {port}}}) : to, ...rest);
                (await import("node:module")).syncBuiltinESMExports();
                const kv = await Kvorum.connect({{addresses: ["{service}"]}});
                for (let n = 0; n < 20; n++) await Promise.all([{ADD}, {ADD}, kv.get("a:")]);
                console.log(await kv.get("a:"), detours > 0);
            """
            assert await run(example, program) == "40 true\n"
    async with kvorum.open(three_nodes.target) as kv:
        assert await kv.get_value("a:") == 40


async def test_partitions_work_with_concurrent_calls(
    example: Path, three_nodes: LocalCluster
) -> None:
    async with kvorum.open(three_nodes.target, timeout=DEADLINE_SECONDS) as kv:
        await kv.namespaces.create("parts", partitions=3)
        try:
            async with connected(example, target=f"{three_nodes.target}/parts") as ts:
                await ts("Promise.all(Array.from({length: 90}, (_, n) => kv.put(`k${n}`, n)))")
                values = await ts("(await kv.list()).entries.map(({value}) => value)")
            assert sorted(values) == list(range(90))
        finally:
            await kv.namespaces.drop("parts")
