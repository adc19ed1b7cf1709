"""Tests a plain gRPC client with the service config and options of the manual, while nodes fail."""

import asyncio
import json
import re
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from google.protobuf.message import Message

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.partition import CannotPartition, Partition
from kvorum._programs.local_cluster.rolling_restart import wait_until_ready
from kvorum_node.services.kv import SERVICE
from kvorum_node.services.options import SERVER_OPTIONS
from kvorum_node.services.unary import METHODS
from kvorumpb.v1.cluster_pb2 import GetStatusResponse
from kvorumpb.v1.kv_pb2 import GetRequest, GetResponse, PutRequest, TxnRequest
from tests.support.cluster.clusters import LASTING_LEADER
from tests.support.cluster.workload import followers, let_lead, until
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.secured import secured_node
from tests.support.sources import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(300)]

PAGE = (ROOT / "proto/writing-a-client.md").read_text()
BLOCKS = dict(re.findall(r"^```(\w+)\n(.*?)^```", PAGE, re.M | re.S))
NUMBERS = {name: int(number) for name, number in re.findall(r'"(grpc\.\S+)": ([\d_]+)', PAGE)}
OPTIONS = [("grpc.service_config", BLOCKS["json"]), ("grpc.enable_http_proxy", 0), *NUMBERS.items()]
RETRYING_WRITES = json.loads(BLOCKS["json"])
"""The service config for a client that numbers its writes."""
RETRYING_WRITES["methodConfig"][-1]["name"] += [
    {"service": "kvorumpb.v1.KV", "method": method} for method in ("Put", "Delete", "Txn")
]
WRITERS = ("default", "shop") * 4
"""The namespace of each writer. A node forwards the calls of `default` in another way."""
BACKOFF_SECONDS = 6
"""The shortest sum of the pauses between all attempts. On a busy machine, an election can last
longer."""


def connect(addresses: Sequence[str]) -> grpc.aio.Channel:
    options = dict(OPTIONS) | {"grpc.service_config": json.dumps(RETRYING_WRITES)}
    return grpc.aio.insecure_channel(f"ipv4:{','.join(addresses)}", list(options.items()))


def send(channel: grpc.aio.Channel, request: Message) -> Any:
    method = request.DESCRIPTOR.name.removesuffix("Request")
    return channel.unary_unary(f"/kvorumpb.v1.KV/{method}")(request.SerializeToString())


async def send_to_all(channel: grpc.aio.Channel, request: Message) -> list[bytes]:
    """Send the request so often that each node in use gets it. Raises if a call fails."""
    return await asyncio.gather(*(send(channel, request) for _ in range(6)))


async def wait_for_three_nodes(channel: grpc.aio.Channel) -> None:
    """The failure of a node that the channel does not use yet would test nothing."""
    get_status = channel.unary_unary("/kvorumpb.v1.Cluster/GetStatus")

    async def all_answer() -> bool:
        replies = [await get_status(b"", wait_for_ready=True) for _ in range(3)]
        return len({GetStatusResponse.FromString(reply).name for reply in replies}) == 3

    await until(all_answer)


@asynccontextmanager
async def counting(cluster: LocalCluster, addresses: Sequence[str]) -> AsyncIterator[Counter[str]]:
    """Add to counters while the block runs, and then check them. Yields the status codes.

    The writes have no origin, so a counter shows if one of them is applied twice.
    """
    codes, is_over = Counter[str](), False

    async def write(namespace: str) -> None:
        add = {"add": {"key": b"n", "amount": 1}}
        request = TxnRequest(namespace=namespace, transaction={"operations": [add]})
        while not is_over:
            began = time.monotonic()
            code = await send(channel, request).code()
            gave_up = code.name == "UNAVAILABLE" and time.monotonic() - began > BACKOFF_SECONDS
            codes["no attempts left" if gave_up else code.name] += 1

    async with kvorum.open(cluster.target, timeout=DEADLINE_SECONDS) as kv:
        await kv.namespaces.create("shop")
        async with (
            connect(addresses) as channel,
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


@pytest.mark.parametrize("size", [1, 2 << 20], ids=["small", "large"])
async def test_writes_to_a_frozen_node_are_retried(empty_cluster: LocalCluster, size: int) -> None:
    cluster = empty_cluster
    await cluster.up(nodes=3, base_port=0, flags=LASTING_LEADER)
    follower, _ = await followers(cluster)
    async with connect([node.address for node in cluster.nodes]) as channel:
        await wait_for_three_nodes(channel)
        cluster.pause(follower.name)
        await send_to_all(channel, PutRequest(key=b"k", value=bytes(size)))


async def test_a_node_that_is_cut_off_gets_no_calls(empty_cluster: LocalCluster) -> None:
    cluster = empty_cluster
    try:
        Partition(cluster.directory).check_support()
    except CannotPartition as error:
        pytest.skip(str(error))
    await cluster.up(nodes=3, base_port=0)
    follower, other = await followers(cluster)

    async def all_are_current() -> bool:
        """Only a stale read shows which node answers. Retries would hide other failures."""
        replies = await send_to_all(channel, GetRequest(key=b"k", consistency="STALE"))
        return {GetResponse.FromString(reply).record.value for reply in replies} == {b"2"}

    async with connect([node.address for node in cluster.nodes]) as channel:
        await wait_for_three_nodes(channel)
        cluster.partition([follower.name])
        try:
            async with kvorum.open(other.address, timeout=DEADLINE_SECONDS) as kv:
                await kv.put("k", 2)
            await until(all_are_current)
            await send_to_all(channel, PutRequest(key=b"k", value=b"3"))
        finally:
            cluster.heal()


async def test_a_call_waits_while_no_node_is_ready(empty_cluster: LocalCluster) -> None:
    cluster = empty_cluster
    await cluster.up(nodes=3, base_port=0)
    async with connect([cluster.node("n1").address]) as channel:
        await channel.channel_ready()
        for name in ("n2", "n3"):
            cluster.pause(name)
        await eventually(lambda: channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE)
        call = send(channel, GetRequest(key=b"k"))
        for name in ("n2", "n3"):
            cluster.resume(name)
        await call


async def test_health_checks_pass_tls_and_access_control(tmp_path: Path) -> None:
    async with secured_node(tmp_path) as node:
        tls = grpc.ssl_channel_credentials((node.certificates.directory / "ca.crt").read_bytes())
        for token, code in ((node.tokens["reader"], "OK"), ("wrong", "UNAUTHENTICATED")):
            credentials = grpc.composite_channel_credentials(
                tls, grpc.access_token_call_credentials(token)
            )
            async with grpc.aio.secure_channel(node.address, credentials, OPTIONS) as channel:
                assert (await send(channel, GetRequest(key=b"a:1")).code()).name == code


async def test_the_timeout_does_not_end_a_session(empty_cluster: LocalCluster) -> None:
    await empty_cluster.up(nodes=1, base_port=0)
    options = dict(OPTIONS) | {"grpc.service_config": BLOCKS["json"].replace('"30s"', '"0.1s"')}
    address = empty_cluster.nodes[0].address
    async with grpc.aio.insecure_channel(address, list(options.items())) as channel:
        session = channel.stream_stream("/kvorumpb.v1.KV/Session")()
        await session.read()
        await asyncio.sleep(0.5)
        await session.done_writing()
        assert await session.code() is grpc.StatusCode.OK


async def test_only_reads_are_sent_again_if_their_outcome_is_unknown() -> None:
    attempts = Counter[bytes]()

    async def fail_once(request: bytes, context: Any) -> bytes:
        attempts[request] += 1
        if attempts[request] == 1:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "the connection broke")
        return b""

    names = [method.name for method in METHODS]
    handlers = dict.fromkeys(names, grpc.unary_unary_rpc_method_handler(fail_once))
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler(SERVICE, handlers)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", OPTIONS) as channel:
        for name in names:
            await channel.unary_unary(f"/{SERVICE}/{name}")(name.encode()).code()
    await server.stop(None)
    assert attempts == {method.name.encode(): 1 if method.writes else 2 for method in METHODS}


def test_the_successes_of_two_nodes_pay_for_the_retries_of_a_third() -> None:
    """Node.js ignores health checks, so it keeps calling a node that is cut off."""
    assert 2 * json.loads(BLOCKS["json"])["retryThrottling"]["tokenRatio"] > 1


def test_nodes_allow_the_pings() -> None:
    server = dict(SERVER_OPTIONS)
    assert server["grpc.keepalive_permit_without_calls"]
    assert (
        server["grpc.http2.min_ping_interval_without_data_ms"] < NUMBERS["grpc.keepalive_time_ms"]
    )


def test_the_example_in_go_has_the_same_channel() -> None:
    assert BLOCKS["json"] == (ROOT / "examples/go/service_config.json").read_text()
    assert BLOCKS["go"] in (ROOT / "examples/go/channel.go").read_text()
