"""Limits, `hasleader`, probes, metrics and the shutdown of a gateway."""

import asyncio
import gc
import time
import weakref
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, closing

import grpc
import httpx
import pytest

from kvorum import limits
from kvorum._programs.etcd.caller import Caller
from kvorum._programs.etcd.methods import METHODS, Unary
from kvorum._programs.etcd.server import grpc_port, monitor
from kvorum._programs.etcd.server.addresses import Address
from kvorum._programs.etcd.server.running import Urls
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.errors import DeadlineExceeded, NoLeader, Unauthenticated
from kvorumpb.etcd import etcd_pb2 as pb
from tests.support.etcd.gateways import channel_to, gateway, outcome
from tests.support.eventually import eventually
from tools.support.plain_http import connect, until

PUT = pb.PutRequest(key=b"k")
ALL = pb.RangeRequest(key=b"\0", range_end=b"\0")
NO_RESPONSES = "kvorum_etcd_response_bytes 0"
WATCH = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k")).SerializeToString()


class SlowPuts:
    """Replaces Put by a method that waits for the test."""

    def __init__(self) -> None:
        self.running = 0
        self.may_end = asyncio.Event()

    async def __call__(self, _: pb.PutRequest, __: Caller) -> pb.PutResponse:
        self.running += 1
        await self.may_end.wait()
        return pb.PutResponse()


@pytest.fixture
def slow_puts(monkeypatch: pytest.MonkeyPatch) -> SlowPuts:
    slow = SlowPuts()
    monkeypatch.setitem(METHODS, "/etcdserverpb.KV/Put", Unary(pb.PutRequest, slow))
    return slow


@pytest.fixture
def failures(monkeypatch: pytest.MonkeyPatch) -> list[Exception]:
    """While the list has an error, the checks of the store fail with it."""
    errors: list[Exception] = []
    check = monitor._check

    async def failing(*arguments: object) -> None:
        if errors:
            raise errors[0]
        await check(*arguments)

    monkeypatch.setattr(monitor, "_check", failing)
    monkeypatch.setattr(monitor, "PAUSE_SECONDS", 0.01)
    return errors


async def watching(channel: grpc.aio.Channel, **metadata: str) -> grpc.aio.StreamStreamCall:
    call = channel.stream_stream("/etcdserverpb.Watch/Watch")(metadata=tuple(metadata.items()))
    await call.write(WATCH)
    assert pb.WatchResponse.FromString(await call.read()).created
    return call


async def test_wrong_calls_are_refused_and_counted() -> None:
    async with gateway(max_request_bytes=1024) as urls, channel_to(urls.grpc) as channel:
        largest = pb.PutRequest(key=b"k", value=bytes(1018))
        assert largest.ByteSize() == 1024
        assert await outcome(channel, "KV/Put", largest) == "OK"
        largest.value += b"x"
        too_large = "INVALID_ARGUMENT etcdserver: request is too large"
        assert await outcome(channel, "KV/Put", largest) == too_large
        huge = await outcome(channel, "KV/Put", pb.PutRequest(value=bytes(limits.MIB)))
        assert huge.startswith("RESOURCE_EXHAUSTED")
        assert "malformed" in await outcome(channel, "KV/Put", b"\xff")
        assert "malformed" in await outcome(channel, "Watch/Watch", b"\xff")
        watch = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=bytes(1024)))
        assert await outcome(channel, "Watch/Watch", watch) == too_large
        missing = await outcome(channel, "Maintenance/Snapshot", b"")
        assert missing.startswith("UNIMPLEMENTED")
        assert "kvorum snapshot save" in missing
        await until(
            urls.http.removeprefix("http://"),
            *("/metrics", 200, "kvorum_etcd_has_leader 1", "kvorum_etcd_request_bytes 0"),
            'kvorum_etcd_calls_total{code="INVALID_ARGUMENT",method="Put",protocol="grpc"} 1',
            'kvorum_etcd_call_duration_seconds_count{method="Put"} 2',
        )


async def test_running_calls_are_limited(
    slow_puts: SlowPuts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MAX_ETCD_RUNNING_BYTES", 2 * limits.MIN_ETCD_CALL_BYTES)
    async with gateway() as urls, channel_to(urls.grpc) as channel:
        watch = await watching(channel)
        running = asyncio.create_task(outcome(channel, "KV/Put", PUT))
        await eventually(lambda: slow_puts.running)
        refused = await outcome(channel, "KV/Put", PUT)
        assert refused == "RESOURCE_EXHAUSTED etcdserver: too many requests"
        slow_puts.may_end.set()
        assert await running == await outcome(channel, "KV/Put", PUT) == "OK"
        watch.cancel()


async def test_writes_are_received_in_turn_and_a_slow_client_blocks_nobody(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(grpc_port, "_MAX_ARRIVING", 1)
    monkeypatch.setattr(grpc_port, "_ARRIVING_SECONDS", 0.2)
    async with gateway() as urls, channel_to(urls.grpc) as channel:
        await outcome(channel, "KV/Put", PUT)
        began = time.monotonic()
        silent = channel.stream_unary("/etcdserverpb.KV/Put")()
        await silent.wait_for_connection()
        assert await outcome(channel, "KV/Range", ALL) == "OK"
        assert await outcome(channel, "KV/Put", PUT) == "OK"
        assert time.monotonic() - began >= 0.19
        await silent.done_writing()
        assert "malformed" in await silent.details()


@pytest.mark.parametrize("protocol", ["grpc", "json"])
async def test_a_failed_request_is_freed_without_the_garbage_collector(
    protocol: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Messages have no weak references, so the test observes another variable of the same frame."""
    variables = weakref.WeakSet[asyncio.Event]()

    async def fail(_: pb.PutRequest, __: Caller) -> pb.PutResponse:
        variables.add(variable := asyncio.Event())
        raise DeadlineExceeded(str(variable))

    monkeypatch.setitem(METHODS, "/etcdserverpb.KV/Put", Unary(pb.PutRequest, fail))
    async with gateway() as urls, channel_to(urls.grpc) as channel, AsyncExitStack() as stack:
        gc.disable()
        stack.callback(gc.enable)
        if protocol == "grpc":
            assert "timed out" in await outcome(channel, "KV/Put", PUT)
        else:
            web = await stack.enter_async_context(httpx.AsyncClient(trust_env=False, timeout=60))
            assert "timed out" in (await web.post(f"{urls.http}/v3/kv/put")).text
        await eventually(lambda: not variables)  # The client can be faster than the handler's end.


@pytest.mark.slow
async def test_an_option_decides_how_long_calls_wait_to_be_accepted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The default of gRPC is too long for a test, so this shows that gRPC obeys the option."""
    options, name = dict(grpc_port._OPTIONS), "grpc.server_max_unrequested_time_in_server"
    assert options[name] >= 3600
    monkeypatch.setattr(grpc_port, "_OPTIONS", tuple((options | {name: 0}).items()))
    async with gateway() as urls:
        address = urls.grpc.removeprefix("http://")
        with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
            put = channel.unary_unary("/etcdserverpb.KV/Put")
            await asyncio.to_thread(put, PUT.SerializeToString())
            calls = [put.future(PUT.SerializeToString(), timeout=20) for _ in range(200)]
            codes = await asyncio.to_thread(lambda: {call.code() for call in calls})
    assert grpc.StatusCode.CANCELLED in codes


async def test_a_client_that_does_not_answer_pings_is_disconnected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Without its own timeout for pings, gRPC would wait for a minute."""
    quick = {"grpc.keepalive_time_ms": 100, "grpc.http2.ping_timeout_ms": 100}
    options = [(name, quick.get(name, value)) for name, value in grpc_port._OPTIONS]
    monkeypatch.setattr(grpc_port, "_OPTIONS", options)
    # The beginning of a connection in HTTP/2 (RFC 9113, 3.4).
    settings, acknowledgement = (bytes([0, 0, 0, 4, flags, 0, 0, 0, 0]) for flags in (0, 1))
    async with gateway() as urls, asyncio.timeout(40):
        host, port = urls.grpc.removeprefix("http://").split(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        with closing(writer):
            writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + settings + acknowledgement)
            assert bytes([0, 0, 8, 6, 0]) in await reader.read()  # a ping, and then the end


@asynccontextmanager
async def unread_json(urls: Urls) -> AsyncIterator[None]:
    """Ask for all keys, and do not read the response."""
    body = b'{"key": "AA==", "range_end": "AA=="}'
    head = b"POST /v3/kv/range HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d" % len(body)
    with connect(urls.http.removeprefix("http://")) as connection:
        connection.sendall(b"%b\r\n\r\n%b" % (head, body))
        await asyncio.to_thread(connection.recv, 1)
        yield


@asynccontextmanager
async def unread_grpc(urls: Urls) -> AsyncIterator[None]:
    """As `unread_json`. Flow control stops the response of a stream that is not read."""
    address = urls.grpc.removeprefix("http://")
    options = [("grpc.enable_http_proxy", 0), ("grpc.http2.bdp_probe", 0)]
    async with grpc.aio.insecure_channel(address, options) as channel:
        call = channel.unary_stream("/etcdserverpb.KV/Range")(ALL.SerializeToString())
        await call.initial_metadata()
        yield


@pytest.mark.slow
async def test_all_responses_share_one_limit_until_they_are_read() -> None:
    """The response is larger than the buffers of the sockets."""
    small, large = pb.RangeRequest(key=b"k"), pb.RangeRequest(key=b"0")
    too_many = "RESOURCE_EXHAUSTED etcdserver: too many requests"
    async with gateway(memory_bytes=196 * limits.MIB) as urls, channel_to(urls.grpc) as channel:
        http = urls.http.removeprefix("http://")
        await outcome(channel, "KV/Put", pb.PutRequest(key=b"k", value=bytes(10_000)))
        for key in range(8):
            put = pb.PutRequest(key=b"%d" % key, value=bytes(limits.MIB - 1_250))
            await outcome(channel, "KV/Put", put)

        async def check_limit(holder: AbstractAsyncContextManager[None]) -> None:
            await until(http, "/metrics", 200, NO_RESPONSES)
            async with holder:
                assert await outcome(channel, "KV/Range", large) == too_many
                txn = pb.TxnRequest(success=[pb.RequestOp(request_range=large)])
                assert await outcome(channel, "KV/Txn", txn) == too_many
                assert await outcome(channel, "KV/Range", small) == "OK"
            await until(http, "/metrics", 200, NO_RESPONSES)
            assert await outcome(channel, "KV/Range", large) == "OK"

        await check_limit(unread_json(urls))
        await check_limit(unread_grpc(urls))


async def test_without_a_leader_only_calls_with_hasleader_end(failures: list[Exception]) -> None:
    async with gateway() as urls, channel_to(urls.grpc) as channel:
        http = urls.http.removeprefix("http://")
        patient, impatient = await watching(channel), await watching(channel, hasleader="true")
        failures.append(DeadlineExceeded("no answer"))
        assert await impatient.details() == "etcdserver: no leader"
        refused = await outcome(channel, "KV/Put", PUT, hasleader="true")
        assert refused == "UNAVAILABLE etcdserver: no leader"
        await until(http, "/readyz", 503, "no leader")
        await until(http, "/health", 503, '"health":"false"')
        await until(http, "/livez", 200)
        assert await outcome(channel, "KV/Put", PUT) == "OK"
        assert pb.WatchResponse.FromString(await patient.read()).events

        failures[0] = Unauthenticated("the token of the gateway has expired")
        await until(http, "/health", 200, '"health":"true"')
        assert await outcome(channel, "KV/Put", PUT, hasleader="true") == "OK"


async def test_a_gateway_is_alive_but_not_ready_until_the_store_answers(
    failures: list[Exception],
) -> None:
    failures.append(NoLeader("no leader"))
    admin = Address("127.0.0.1", *free_ports(1))

    async def serve() -> None:
        async with gateway(admin_listen=admin):
            await until(str(admin), "/readyz", 200)
            await until(str(admin), "/v3/kv/range", 404)

    serving = asyncio.create_task(serve())
    await until(str(admin), "/livez", 200)
    await until(str(admin), "/readyz", 503)
    failures.clear()
    await serving


async def test_a_shutdown_ends_streams_and_finishes_calls(slow_puts: SlowPuts) -> None:
    running = AsyncExitStack()
    urls = await running.enter_async_context(gateway())
    async with running, channel_to(urls.grpc) as channel, httpx.AsyncClient(trust_env=False) as web:
        watch = await watching(channel)
        put = asyncio.create_task(outcome(channel, "KV/Put", PUT))
        post = asyncio.create_task(web.post(f"{urls.http}/v3/kv/put"))
        await eventually(lambda: slow_puts.running == 2)
        stopping = asyncio.create_task(running.aclose())
        assert await watch.details() == "etcdserver: server stopped"
        # A client would not repeat a write that the gateway has refused, so it must not get there.
        assert "failed to connect" in await outcome(channel, "KV/Put", PUT)
        slow_puts.may_end.set()
        assert (await put, (await post).status_code) == ("OK", 200)
        await stopping
