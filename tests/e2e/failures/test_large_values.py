"""Tests values of the maximum size: they do not block small calls or cause elections."""

import asyncio
import random
from collections.abc import AsyncIterator, Coroutine, Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import islice
from typing import Self

import grpc.aio
import psutil
import pytest
import pytest_asyncio

import kvorum
from kvorum import KV, limits
from kvorum._base.protocol.status import from_status
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.errors import LimitExceeded
from kvorum.limits import MIB
from kvorumpb.v1 import kv_pb2
from tests.support.cluster.peak import Peak
from tests.support.cluster.workload import Workload, assert_nothing_lost, followers
from tools.support.wire_client import WireClient, details, replies_of

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]


LARGEST = limits.MAX_VALUE_BYTES


def value(seed: int) -> bytes:
    """A value of the maximum size, which cannot be compressed."""
    return random.Random(seed).randbytes(LARGEST)


CROWD = 60
"""The number of concurrent calls. The leader can only process a part of them at a time."""
SERVED = 12
"""The number of calls whose results the test awaits. The leader needs most memory for the first
calls."""
CROWD_CLIENTS = 5
CROWD_SECONDS = 600.0
"""A long timeout, because each byte is written eight times, twice to the disk of each node."""

MAX_LEADER_BYTES = 1536 * MIB
"""0.8 to 1.1 GiB were measured. This includes the budgets for requests and replies, several copies
of each byte, and the memory of RocksDB."""


@pytest_asyncio.fixture(loop_scope="session")
async def three_nodes(empty_cluster: LocalCluster) -> LocalCluster:
    """Nodes with a long election timeout. They share a disk and two cores with other tests, so a
    write to the log can take several seconds."""
    await empty_cluster.up(nodes=3, base_port=0, flags=["--election-timeout-ms", "10000"])
    return empty_cluster


@pytest_asyncio.fixture(loop_scope="session")
async def kv(three_nodes: LocalCluster) -> AsyncIterator[KV]:
    """A store with a long timeout, because a large value is written six times to the same disk."""
    async with kvorum.open(three_nodes.target, timeout=100) as kv:
        yield kv


class SmallCalls:
    """Puts and gets small values, one after the other, while the block runs."""

    def __init__(self, kv: KV) -> None:
        self.latencies: list[float] = []
        self._kv = kv
        self._stopping = False
        self._task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        self._task = asyncio.create_task(self._run())
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._task is not None
        self._stopping = True
        await self._task
        latencies = sorted(self.latencies)
        print(
            f"\n{len(latencies)} small calls meanwhile, p50 {latencies[len(latencies) // 2]:.3f} s,"
            f" longest {latencies[-1]:.3f} s"
        )

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        number = 0
        while not self._stopping:
            number += 1
            for call in (self._kv.put("small", number), self._kv.get("small")):
                began = loop.time()
                await call
                self.latencies.append(loop.time() - began)
            await asyncio.sleep(0.01)


async def terms(cluster: LocalCluster) -> set[int]:
    return {report.status.term for report in await cluster.status() if report.status is not None}


async def test_the_largest_values_are_written_and_read_while_small_ones_go_on(
    three_nodes: LocalCluster, kv: KV
) -> None:
    before = await terms(three_nodes)
    values = {f"large {seed}": value(seed) for seed in range(4)}
    async with Workload(kv, writers=8) as work:
        for key, written in values.items():
            await kv.put(key, written, type="bytes")
        await asyncio.gather(*(kv.put(key, large, type="bytes") for key, large in values.items()))
        for key, written in values.items():
            entry = await kv.get(key, type="bytes")
            assert entry is not None
            assert entry.value == written
            assert entry.version == 2
    assert await terms(three_nodes) == before
    assert work.kinds_of_failure == {}
    await assert_nothing_lost(three_nodes, work)


async def first_served[T](crowd: Sequence[Coroutine[None, None, T]]) -> list[T]:
    """Start all calls, return the first SERVED results, and cancel the other calls."""
    tasks = []
    for one in crowd:  # serializing a value takes long, so let other calls run after each
        tasks.append(asyncio.create_task(one))
        await asyncio.sleep(0)
    try:
        return [await served for served in islice(asyncio.as_completed(tasks), SERVED)]
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@pytest.mark.timeout(CROWD_SECONDS + 100)
async def test_a_crowd_of_large_values_is_served_within_bounds(
    three_nodes: LocalCluster,
) -> None:
    before = await terms(three_nodes)
    leader = three_nodes.node(await three_nodes.leader())
    assert leader.process is not None
    written = value(1)
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(kvorum.open(three_nodes.target, timeout=CROWD_SECONDS))
            for _ in range(CROWD_CLIENTS + 1)
        ]
        other = clients.pop()

        async def put(number: int) -> str:
            key = f"{number:03}"
            await clients[number % CROWD_CLIENTS].put(key, written, type="bytes")
            return key

        async def get(number: int, key: str) -> bool:
            entry = await clients[number % CROWD_CLIENTS].get(key, type="bytes")
            return entry is not None and entry.value == written

        async with Peak(psutil.Process(leader.process.pid)) as peak, SmallCalls(other) as small:
            keys = await first_served([put(number) for number in range(CROWD)])
            reads = [get(number, keys[number % SERVED]) for number in range(CROWD)]
            assert await first_served(reads) == [True] * SERVED
            page = await other.list("0", limit=3, type="bytes")
        assert [entry.value == written for entry in page.entries] == [True] * 3
        assert len(small.latencies) > 10
    print(f"the leader had {peak.rss_bytes / MIB:.0f} MiB")
    assert peak.rss_bytes < MAX_LEADER_BYTES
    assert await terms(three_nodes) == before


async def test_one_byte_more_is_refused_by_every_way_in(three_nodes: LocalCluster, kv: KV) -> None:
    await kv.put("k", bytes(LARGEST), type="bytes")
    with pytest.raises(LimitExceeded) as caught:
        await kv.put("k", bytes(LARGEST + 1), type="bytes")
    assert caught.value.metadata["limit"] == "MAX_VALUE_BYTES"
    entry = await kv.get("k", type="bytes")
    assert entry is not None
    assert len(entry.value) == LARGEST
    for node in three_nodes.nodes:  # the leader, and the followers that forward the call
        async with WireClient(node.address) as client:
            request = kv_pb2.PutRequest(key=b"k", value=bytes(LARGEST))
            assert (await client.kv(request, seconds=30)).revision > entry.revision
            request.value += b"1"
            with pytest.raises(grpc.aio.AioRpcError) as refused:
                await client.kv(request, seconds=30)
            assert details(refused.value)[0].reason == "LIMIT_EXCEEDED"


async def test_medium_values_of_many_clients_stay_within_the_memory_limit(
    empty_cluster: LocalCluster,
) -> None:
    """Together, the events and the replies are larger than the memory of the node."""
    await empty_cluster.up(nodes=1, base_port=0, flags=["--memory-bytes", "384MiB"])
    [node] = empty_cluster.nodes
    assert node.process is not None
    process, peak = psutil.Process(node.process.pid), 0

    async def receive(kv: kvorum.KV, watch: AsyncIterator[object]) -> None:
        nonlocal peak
        await anext(watch)
        await kv.get("page", type="bytes")
        peak = max(peak, process.memory_info().rss)

    async with AsyncExitStack() as stack:
        receivers = []
        for _ in range(200):
            kv = await stack.enter_async_context(kvorum.open(empty_cluster.target, timeout=100))
            watch = await stack.enter_async_context(kv.watch("document", type="bytes"))
            receivers.append(partial(receive, kv, watch))
        await kv.put("page", bytes(MIB - 1000), type="bytes")
        await kv.put("document", bytes(2 * MIB), type="bytes")
        await asyncio.gather(*(receiver() for receiver in receivers))
    assert peak < 384 * MIB


async def test_a_paused_majority_costs_a_bounded_amount_of_memory(
    empty_cluster: LocalCluster,
) -> None:
    """The leader refuses writes that it cannot commit after a limit, instead of storing them."""
    # The leader steps down after this timeout. Before, it must receive more than the limit.
    await empty_cluster.up(nodes=3, base_port=0, flags=["--election-timeout-ms", "4000"])
    leader = empty_cluster.node(await empty_cluster.leader())
    paused = [node.name for node in await followers(empty_cluster)]
    assert leader.process is not None
    process = psutil.Process(leader.process.pid)
    before = peak = process.memory_info().rss
    for name in paused:
        empty_cluster.pause(name)
    payload = value(0)[: 5 * MIB]
    async with WireClient(leader.address) as client:
        session = client.session()
        await session.read()
        for number in range(100):  # 500 MiB
            put = kv_pb2.PutRequest(key=b"large %03d" % number, value=payload)
            await session.write(kv_pb2.SessionRequest(calls=[kv_pb2.Call(id=number, put=put)]))
            peak = max(peak, process.memory_info().rss)
        await session.done_writing()
        replies = [reply async for reply in replies_of(session)]
    for name in paused:
        empty_cluster.resume(name)
    assert peak - before < 4 * limits.MAX_UNCOMMITTED_BYTES
    assert sorted(reply.id for reply in replies) == list(range(100))
    outcomes = {reply.id: from_status(reply.error, write=True) for reply in replies}
    refused = {number for number, error in outcomes.items() if error.retryable}
    in_doubt = {number for number, error in outcomes.items() if error.maybe_applied}
    assert refused | in_doubt == set(range(100))
    # There is one limit for queued writes, and one for proposed entries.
    assert len(in_doubt) * len(payload) <= 2 * limits.MAX_UNCOMMITTED_BYTES
    async with kvorum.open(empty_cluster.target, timeout=100) as kv:
        await kv.put("again", 1)
        found = {entry.key async for entry in kv.scan("large", type="bytes", page_size=1)}
    assert found <= {f"large {number:03}" for number in in_doubt}
