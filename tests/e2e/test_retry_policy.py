"""Tests a plain gRPC client with the service config of the manual, while nodes stop or crash.

The writes have no origin, so a counter shows if one of them is applied twice.
"""

import asyncio
import re
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import grpc.aio
import pytest

import kvorum
from kvorum.local_cluster.cluster import LocalCluster
from kvorum.local_cluster.rolling_restart import wait_until_ready
from kvorumpb.v1.kv_pb2 import TxnRequest
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.workload import let_lead

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(300)]

PAGE = Path(__file__).parents[2] / "docs/other-languages.md"
WRITERS = ("default", "shop") * 4
"""The namespace of each writer. A node forwards the calls of `default` in another way."""
BACKOFF_SECONDS = 6
"""The shortest sum of the pauses between all attempts. On a busy machine, an election can last
longer."""


@asynccontextmanager
async def counting(cluster: LocalCluster, addresses: Sequence[str]) -> AsyncIterator[Counter[str]]:
    """Add to counters while the block runs, and then check them. Yields the status codes."""
    [config] = re.findall(r"^```json\n(.*?)^```", PAGE.read_text(), re.M | re.S)
    options = [("grpc.service_config", config), ("grpc.enable_http_proxy", 0)]
    codes, is_over = Counter[str](), False

    async def write(namespace: str) -> None:
        add = {"add": {"key": b"n", "amount": 1}}
        request = TxnRequest(namespace=namespace, transaction={"operations": [add]})
        while not is_over:
            began = time.monotonic()
            call = channel.unary_unary("/kvorumpb.v1.KV/Txn")(request.SerializeToString())
            code = await call.code()
            gave_up = code.name == "UNAVAILABLE" and time.monotonic() - began > BACKOFF_SECONDS
            codes["no attempts left" if gave_up else code.name] += 1

    async with kvorum.open(cluster.target, timeout=DEADLINE_SECONDS) as kv:
        await kv.namespaces.create("shop")
        async with (
            grpc.aio.insecure_channel(f"ipv4:{','.join(addresses)}", options) as channel,
            asyncio.TaskGroup() as writers,
        ):
            for namespace in WRITERS:
                writers.create_task(write(namespace))
            await more_writes(codes)
            yield codes
            is_over = True
        counters = [await store.get("n") for store in (kv, kv.namespace("shop"))]
    total = sum(counter.value for counter in counters if counter)
    assert codes["OK"] <= total <= codes["OK"] + codes["ABORTED"], codes


async def more_writes(codes: Counter[str]) -> None:
    before = codes["OK"]
    await eventually(lambda: codes["OK"] > before + 200, pause_seconds=0.05)


async def test_a_rolling_restart_causes_no_error(empty_cluster: LocalCluster) -> None:
    cluster = empty_cluster
    # On a busy machine, the default timeout would cause elections that no restart has caused.
    await cluster.up(nodes=3, base_port=0, flags=["--election-timeout-ms", "4000"])
    async with counting(cluster, [node.address for node in cluster.nodes]) as codes:
        for node in cluster.nodes:
            await cluster.restart(node.name)
            await wait_until_ready(cluster)
            await more_writes(codes)
    assert set(codes) == {"OK"}, codes


async def test_a_crash_of_the_leader_fails_only_the_writes_in_flight(
    empty_cluster: LocalCluster,
) -> None:
    cluster = empty_cluster
    await cluster.up(nodes=3, base_port=0)
    leader = await cluster.leader()
    others = [node.address for node in cluster.nodes if node.name != leader]
    async with counting(cluster, others) as codes:
        await let_lead(cluster, leader)  # On a busy machine, there may have been an election.
        before = codes["ABORTED"]
        cluster.kill(leader)
        await cluster.leader()
        await more_writes(codes)
    assert set(codes) <= {"OK", "ABORTED", "no attempts left"}, codes
    # The next writes of a writer can reach a follower that has not noticed the crash yet.
    assert codes["ABORTED"] - before <= 4 * len(WRITERS), codes
