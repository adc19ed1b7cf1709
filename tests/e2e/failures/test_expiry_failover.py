"""Tests TTLs on nodes with different clocks while the leader or all nodes are killed.

libfaketime gives each node another wall clock. The monotonic clocks are not changed.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from time import monotonic

import grpc.aio
import pytest
from google.protobuf.message import Message

from kvorum._programs.local_cluster import processes
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.cluster_file import ProcessIdentity
from kvorumpb.v1 import kv_pb2
from kvorumpb.v1.command_pb2 import Operation, PutOperation, Transaction
from tests.support.eventually import DEADLINE_SECONDS
from tools.chaos.faults import find_fake_time
from tools.chaos.nodes import ONLY_THE_WALL_CLOCK
from tools.support.wire_client import WireClient

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]

OFFSET_MINUTES = {"n1": -7, "n2": 0, "n3": 11}
TTL_SECONDS = 10.0
LATE_SECONDS = 3.0
"""The allowed error. A new leader does not know the time since the last heartbeat, which can be
long on a busy machine. The clocks of the nodes differ by a hundred times as much."""


@pytest.fixture
def offset_minutes(monkeypatch: pytest.MonkeyPatch) -> dict[str, int]:
    """The errors of the wall clocks by node. A change applies when the node starts again."""
    offsets = dict(OFFSET_MINUTES)
    library = find_fake_time()
    if library is None:
        pytest.skip("libfaketime is not installed: nodes cannot be given clocks of their own")
    start = processes.start

    def start_skewed(command: Sequence[str], log_file: Path) -> ProcessIdentity:
        name = command[command.index("node") + 1]
        clock = (f"LD_PRELOAD={library}", f"FAKETIME={offsets[name]:+}m", *ONLY_THE_WALL_CLOCK)
        return start(("env", *clock, *command), log_file)

    monkeypatch.setattr(processes, "start", start_skewed)
    return offsets


class Clients:
    """Sends each request to the first node that answers."""

    def __init__(self, clients: Sequence[WireClient]) -> None:
        self._clients = clients

    async def ask(self, request: Message) -> object:
        async with asyncio.timeout(DEADLINE_SECONDS):
            while True:
                for client in self._clients:
                    try:
                        return await client.kv(request, seconds=2)
                    except grpc.aio.AioRpcError:
                        await asyncio.sleep(0.01)

    async def put_for(self, key: bytes, ttl_ms: int) -> int:
        """Write the key, and return the log time of the write."""
        operation = Operation(put=PutOperation(key=key, value=b"value", ttl_ms=ttl_ms))
        request = kv_pb2.TxnRequest(transaction=Transaction(operations=[operation]))
        response = await self.ask(request)
        assert isinstance(response, kv_pb2.TxnResponse)
        assert response.result.succeeded
        return response.result.log_time_ms

    async def has(self, key: bytes) -> bool:
        response = await self.ask(kv_pb2.GetRequest(key=key))
        assert isinstance(response, kv_pb2.GetResponse)
        return response.HasField("record")


@asynccontextmanager
async def clients_of(cluster: LocalCluster) -> AsyncIterator[Clients]:
    async with AsyncExitStack() as stack:
        clients = []
        for node in cluster.nodes:
            client = WireClient(node.address)
            stack.push_async_callback(client.close)
            clients.append(client)
        yield Clients(clients)


@asynccontextmanager
async def log_time_goes_on(clients: Clients) -> AsyncIterator[None]:
    """Check that log time advances by the duration of the block, and that a long TTL lasts."""
    before = monotonic()
    log_time_ms = await clients.put_for(b"lasting", 3_600_000)
    began = monotonic()
    yield
    shortest = monotonic() - began
    passed_ms = await clients.put_for(b"other", 1000) - log_time_ms
    longest = monotonic() - before
    assert shortest - LATE_SECONDS < passed_ms / 1000 < longest + LATE_SECONDS
    assert await clients.has(b"lasting")


async def assert_ttl_survives_failovers(cluster: LocalCluster, clients: Clients) -> None:
    before = monotonic()
    await clients.put_for(b"k", round(TTL_SECONDS * 1000))
    after = monotonic()
    for _ in range(2):
        assert await clients.has(b"k") or monotonic() >= before + TTL_SECONDS
        leader = await cluster.leader()
        cluster.kill(leader)
        await cluster.restart(leader)
    asked = monotonic()
    while await clients.has(b"k"):
        assert asked <= after + TTL_SECONDS + LATE_SECONDS, "it has outlived its time"
        await asyncio.sleep(0.05)
        asked = monotonic()
    assert monotonic() >= before + TTL_SECONDS, "it has gone before its time"


@pytest.mark.timeout(400)
async def test_neither_crashes_nor_wall_clocks_move_log_time(
    empty_cluster: LocalCluster, offset_minutes: dict[str, int]
) -> None:
    cluster = empty_cluster
    await cluster.up(nodes=3, base_port=0)
    async with clients_of(cluster) as clients:
        async with log_time_goes_on(clients):
            await asyncio.sleep(1)  # log time must include this second after the crash
            cluster.kill_all()
            await cluster.up()

        # The clocks are set while all nodes are down. The machine was running all the time, so the
        # nodes use its monotonic clock.
        for hours in (26, -26):
            async with log_time_goes_on(clients):
                if hours > 0:
                    await cluster.down()  # a killed node may not have stored its clock yet
                cluster.kill_all()
                for name, minutes in OFFSET_MINUTES.items():
                    offset_minutes[name] = minutes + 60 * hours
                await cluster.up()

        await assert_ttl_survives_failovers(cluster, clients)
