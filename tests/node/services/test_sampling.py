"""Samples name the busiest keys and their clients, count each call once, and stay small."""

import asyncio
import random
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

import kvorum
from kvorum._base.network.endpoint import Endpoint
from kvorum._base.network.relaying import WANTS_FORWARDING, addressed_to
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.processes import free_ports
from kvorum._programs.monitoring.busiest import find_busiest
from kvorum.errors import Overloaded, PermissionDenied
from kvorum_node.requests.spreading import Client, Spreader
from kvorum_node.services import sampling
from kvorumpb.v1.cluster_pb2 import SampleCallsResponse
from kvorumpb.v1.kv_pb2 import Call, GetRequest, PutRequest
from tests.support.eventually import DEADLINE_SECONDS, cancel, eventually
from tests.support.node.calls import get
from tests.support.node.secured import secured_node
from tests.support.node.served import config_at, serving, until_serving
from tests.support.node.wire_calls import Session, in_namespace, unary
from tools.support.port_forwards import Link, Streams
from tools.support.wire_client import WireClient


class Window:
    """Lets samples run until the test ends them."""

    def __init__(self) -> None:
        self.running, self.end = 0, asyncio.Event()

    async def sleep(self, _: float) -> None:
        self.running += 1
        try:
            await self.end.wait()
        finally:
            self.running -= 1


@pytest.fixture
def window(monkeypatch: pytest.MonkeyPatch) -> Window:
    monkeypatch.setattr(sampling, "asyncio", window := Window())
    return window


class Detour(Link):
    """Gives its clients the address 127.0.0.7."""

    def __init__(self, address: str) -> None:
        self.target_port = int(address.rpartition(":")[2])
        super().__init__(0, self.target_port)

    async def connect(self) -> Streams:
        return await asyncio.open_connection(
            "127.0.0.1", self.target_port, local_addr=("127.0.0.7", 0)
        )


async def start_nodes(stack: AsyncExitStack, directory: Path) -> ClusterAdmin:
    ports = dict(zip(("n1", "n2", "n3"), free_ports(3), strict=True))
    cluster, clients = {name: f"127.0.0.1:{port}" for name, port in ports.items()}, []
    for name, port in ports.items():
        config = config_at(directory / name, port, name=name, cluster=cluster, fsync=False)
        clients.append((await stack.enter_async_context(serving(config)))[0])
    await asyncio.gather(*map(until_serving, clients))
    return await stack.enter_async_context(ClusterAdmin(cluster.values()))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["library", "unary"])
async def test_a_hot_client_of_a_follower_is_named_beside_32_others(
    kind: str, tmp_path: Path, window: Window, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with AsyncExitStack() as stack:
        enter, admin = stack.enter_async_context, await start_nodes(stack, tmp_path)
        leader = await admin.find_leader()
        follower = (await enter(Detour(min(set(admin.addresses) - {leader})))).address
        library, *others = [await enter(kvorum.open(leader)) for _ in range(33)]
        generated = await enter(WireClient(follower))
        await library.put("report:1", "v" * 100_000)
        survey = await admin.survey(timeout=DEADLINE_SECONDS)
        finding = asyncio.create_task(find_busiest(admin, survey, 60, rows=99, full_keys=False))
        await eventually(lambda: window.running == 3)
        for number in range(3):
            await asyncio.gather(*(kv.put(f"user:{id(kv)}:{number}", "v") for kv in others))
        monkeypatch.setattr(Client, "may_get_advice", lambda *_: True)
        monkeypatch.setattr(Spreader, "advise", lambda *_: follower)
        monkeypatch.setattr(Endpoint, "note_failure", lambda *_: None)  # The machine may be busy.
        request = GetRequest(key=b"report:1")
        for _ in range(100):
            await (library.get("report:1") if kind == "library" else generated.kv(request))
        window.end.set()
        keys, prefixes, clients = (await finding).tables.values()
    assert (keys[0].namespace, keys[0].name) == ("default", "report:1")
    assert keys[0].bytes_per_second / keys[0].calls_per_second == pytest.approx(100_000, rel=0.1)
    assert {row.name for row in prefixes} == {"report:*", "user:*"}
    assert keys[0].main_client == clients[0].name
    assert clients[0].name.startswith("127.0.0.7:")
    assert len(clients) >= 33


@pytest.mark.slow
async def test_a_call_counts_once_and_for_its_client_on_every_route(
    tmp_path: Path, window: Window
) -> None:
    async with AsyncExitStack() as stack:
        enter, admin = stack.enter_async_context, await start_nodes(stack, tmp_path)
        leader = await admin.find_leader()
        follower = await enter(Detour(min(set(admin.addresses) - {leader})))
        client = await enter(WireClient(follower.address))
        await (await enter(kvorum.open(leader))).namespaces.create("shop", partitions=2)
        await unary(client, PutRequest(key=b"partitioned"), in_namespace("shop"))
        asking = asyncio.gather(*(admin.sample_calls(one, 60) for one in admin.addresses))
        await eventually(lambda: window.running == 3)
        await unary(client, PutRequest(key=b"unary"))
        await unary(client, PutRequest(key=b"large", value=bytes(1_100_000)))
        await unary(client, PutRequest(key=b"partitioned"), in_namespace("shop"))
        relay = addressed_to((await admin.status(leader)).name)
        for key, metadata in ((b"session", (WANTS_FORWARDING,)), (b"relayed", relay)):
            assert (await Session(client, metadata).ask(put={"key": key})).HasField("put")
        await Session(client, in_namespace("shop/1")).ask(list={"prefix": b"p"})
        window.end.set()
        rows = [row for sample in await asking for row in sample.keys]
    assert sorted((row.namespace, row.name) for row in rows) == [
        *(("default", key) for key in (b"large", b"relayed", b"session", b"unary")),
        *(("shop", key) for key in (b"p*", b"partitioned")),
    ]
    assert {(row.calls, row.main_client.partition(":")[0]) for row in rows} == {(1, "127.0.0.7")}


@pytest.mark.slow
async def test_only_administrators_get_samples_and_only_while_they_wait(
    tmp_path: Path, window: Window, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sampling, "MAX_SAMPLES", 2)
    async with (
        secured_node(tmp_path) as node,
        node.store("writer") as kv,
        AccessAdmin([node.address], security=node.security("node")) as access,
        ClusterAdmin([node.address], security=node.security("administrator")) as admin,
        ClusterAdmin([node.address], security=node.security("reader")) as reader,
    ):

        async def begin(running: int) -> asyncio.Task[SampleCallsResponse]:
            task = asyncio.create_task(admin.sample_calls(node.address, 60))
            await eventually(lambda: window.running == running)
            return task

        first, leaving = await begin(1), await begin(2)
        with pytest.raises(PermissionDenied):
            await reader.sample_calls(node.address, 60)
        with pytest.raises(Overloaded):
            await admin.sample_calls(node.address, 60)
        await cancel(leaving)
        await eventually(lambda: window.running == 1)
        second = await begin(2)
        await kv.put("a:1", "secret")
        window.end.set()
        for sample in (await first, await second):
            assert [(row.name, row.calls) for row in sample.keys] == [(b"a:1", 1)]
            assert sample.keys[0].main_client.endswith(" (writer)")

        window.end.clear()
        demoted = await begin(1)
        await access.put_user("administrator", roles=["reader"])
        window.end.set()
        with pytest.raises(PermissionDenied):
            await demoted


async def test_transactions_and_lists_show_their_keys_but_no_values() -> None:
    operations = [
        {"put": {"key": b"user:1", "value": b"secret"}},
        {"get": {"key": b"user:2"}},
        {"delete_range": {"range": {"start": b"old:", "end": b"old;"}}},
        {"rate_limit": {"limits": [{"key": b"rate_limit:api:7"}]}},
        {"renew_lease": {"id": 1}},
        {},
    ]
    calls = [
        Call(txn={"transaction": {"checks": [{"key": b"user:1"}], "operations": operations}}),
        Call(list={"index": {"index": "token", "value": b"secret"}}),
        Call(get_namespaces={}),
        Call(),
    ]
    (sample := sampling.Sample(str)).count(calls, "", None)
    response = await sample.take([], 1)
    assert {row.name: row.calls for row in response.prefixes} == Counter(
        [b"user:*", b"old:*", b"rate_limit:api:*", b"index token"]
    )
    assert [row.calls for row in (*response.keys, *response.clients)] == [1, 1, 1, 1, 1, 4]
    assert b"secret" not in response.SerializeToString()


async def test_a_sample_of_many_keys_stays_small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sampling, "os", SimpleNamespace(urandom=random.Random(1).randbytes))
    calls = [get(number, b"%d" % number if number % 16 else b"hot") for number in range(32_000)]
    sample = sampling.Sample(str)
    assert len(sample.count(calls, "", None)) < 6_000
    hottest = (await sample.take([], 1)).keys[0]
    assert (hottest.name, hottest.calls) == (b"hot", pytest.approx(2_000, rel=0.2))
