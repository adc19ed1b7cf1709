"""Only the system resolves host names, for connections and for listening sockets.

The names exist only in a replacement of `getaddrinfo`, so the resolver of gRPC could not find them.
"""

import asyncio
import socket
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

import kvorum
from kvorum._base.network.channels import connect, connect_blocking, is_connected
from kvorum._base.network.host_names import own_addresses
from kvorum._base.network.stream_errors import original_error
from kvorum._programs.cli.data.web_console import _listen
from kvorum._programs.etcd.server.addresses import Address
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.errors import InvalidArgument
from tests.support.eventually import eventually
from tests.support.node.secured import secured_node
from tests.support.node.served import config_at, serving
from tests.support.platforms import needs_linux

pytestmark = needs_linux("several loopback addresses")


@dataclass
class Resolver:
    addresses: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    asked: list[str] = field(default_factory=list[str])
    may_answer: threading.Event = field(default_factory=threading.Event)


@pytest.fixture
def resolver(monkeypatch: pytest.MonkeyPatch) -> Iterator[Resolver]:
    resolver, real = Resolver(), socket.getaddrinfo

    def getaddrinfo(host: str, *others: Any, **options: Any) -> list[Any]:
        resolver.asked.append(host)
        resolver.may_answer.wait()
        if host not in resolver.addresses:
            raise socket.gaierror(socket.EAI_NONAME, "no such name")
        return [found for ip in resolver.addresses[host] for found in real(ip, *others, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    resolver.may_answer.set()
    yield resolver
    resolver.may_answer.set()


@pytest.fixture
def port() -> int:
    return free_ports(1)[0]


@asynccontextmanager
async def answering(ip: str, port: int) -> AsyncIterator[None]:
    """Run a server that answers with its IP address, and refuses a stream."""

    async def where(*_: object) -> bytes:
        return ip.encode()

    async def refuse(_: object, context: grpc.aio.ServicerContext[bytes, bytes]) -> None:
        await context.abort(grpc.StatusCode.PERMISSION_DENIED)

    methods: dict[str, Any] = {
        "Where": grpc.unary_unary_rpc_method_handler(where),
        "Refuse": grpc.stream_stream_rpc_method_handler(refuse),
    }
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("test", methods)])
    server.add_insecure_port(f"{ip}:{port}")
    await server.start()
    try:
        yield
    finally:
        await server.stop(None)


async def where(channel: grpc.aio.Channel, seconds: float = 60) -> str:
    rpc: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/test/Where")
    return (await rpc(b"", timeout=seconds)).decode()


async def test_a_name_is_resolved_for_each_connection(resolver: Resolver, port: int) -> None:
    async with connect(f"pod.test:{port}") as channel:
        # The last connection is made while DNS is down.
        for ip, names in (
            ("127.0.0.2", {"pod.test": ["127.0.0.2"]}),
            ("127.0.0.3", {"pod.test": ["::1", "127.0.0.4", "127.0.0.3"]}),
            ("127.0.0.3", {}),
        ):
            resolver.addresses, resolver.asked = names, []
            async with answering(ip, port):
                assert [await where(channel), await where(channel)] == [ip, ip]
            assert resolver.asked == ["pod.test"]
            await eventually(lambda: channel.get_state() is grpc.ChannelConnectivity.IDLE)


async def test_a_slow_resolver_delays_only_its_calls(resolver: Resolver, port: int) -> None:
    resolver.addresses["pod.test"] = ["127.0.0.2"]
    resolver.may_answer.clear()
    address = f"pod.test:{port}"
    async with answering("127.0.0.2", port), connect(address) as channel:
        waiting = asyncio.create_task(where(channel))
        async with connect(address) as other:
            abandoned = asyncio.create_task(where(other))
            with pytest.raises(grpc.aio.AioRpcError, match=r"cannot resolve pod\.test in time"):
                await where(other, 0.01)
        with pytest.raises(asyncio.CancelledError):
            await abandoned
        resolver.may_answer.set()
        assert await waiting == "127.0.0.2"
    assert resolver.asked == ["pod.test"]


async def test_a_stream_that_waits_for_its_name_keeps_its_error(
    resolver: Resolver, port: int
) -> None:
    resolver.addresses["pod.test"] = ["127.0.0.2"]
    async with answering("127.0.0.2", port), connect(f"pod.test:{port}") as channel:
        call: Any = channel.stream_stream("/test/Refuse")()
        with pytest.raises(grpc.aio.AioRpcError, match="PERMISSION_DENIED"), original_error(call):
            await anext(aiter(call))
        assert call.done()
        assert not call.cancelled()


async def test_a_store_reports_an_unknown_name_and_finds_it_later(
    resolver: Resolver, port: int, tmp_path: Path
) -> None:
    assert not await is_connected(connect(f"pod.test:{port}"))
    async with serving(config_at(tmp_path, port)), kvorum.open(f"kvorum://pod.test:{port}") as kv:
        with pytest.raises(kvorum.Unavailable, match=r"cannot resolve pod\.test: no such name"):
            await kv.get("a", timeout=0.5)
        resolver.addresses["pod.test"] = ["127.0.0.1"]
        assert await kv.put("a", 1, timeout=60) > 0


@pytest.mark.slow
async def test_tls_checks_the_name_and_not_the_address(resolver: Resolver, tmp_path: Path) -> None:
    """The certificate has the name `kvorum`, and the address of both names."""
    resolver.addresses = {"kvorum": ["127.0.0.1"], "other": ["127.0.0.1"]}
    async with secured_node(tmp_path) as node:
        port = node.address.rpartition(":")[2]
        for name in resolver.addresses:
            async with connect(f"{name}:{port}", node.security("reader")) as channel:
                assert await is_connected(channel) == (name == "kvorum")


async def test_a_blocking_channel_uses_the_given_addresses(port: int) -> None:
    async with answering("127.0.0.2", port):
        with connect_blocking(f"pod.test:{port}", ("127.0.0.2",)) as channel:
            rpc: Any = channel.unary_unary("/test/Where")
            assert await asyncio.to_thread(rpc, b"", timeout=60) == b"127.0.0.2"


@pytest.mark.slow
async def test_a_store_with_a_name_has_blocking_sessions_and_can_fork(
    port: int, tmp_path: Path
) -> None:
    program = f"""
import os, kvorum
from kvorum._transport.cluster import blocking_channels as module
used, connect = [], module.connect_blocking
module.connect_blocking = lambda *given: used.append(given[1]) or connect(*given)
with kvorum.open_sync("kvorum://localhost:{port}", timeout=60) as kv:
    while not used:
        kv.put("a", 1)
    assert "127.0.0.1" in used[0]
    child = os.fork()
    assert kv.get_value("a") == 1
    if not child:
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
"""
    config = config_at(tmp_path, port, cluster={"n1": f"localhost:{port}"})
    async with serving(config):
        process = await asyncio.create_subprocess_exec(sys.executable, "-c", program)
        assert await process.wait() == 0


async def test_a_node_binds_the_addresses_of_the_system(
    resolver: Resolver, port: int, tmp_path: Path
) -> None:
    resolver.addresses["localhost"] = ["127.0.0.2", "0.0.0.0", "127.0.0.3"]
    config = config_at(tmp_path, port).model_copy(update={"listen": f"localhost:{port}"})
    async with serving(config):
        for last in (1, 2, 3):
            async with connect(f"127.0.0.{last}:{port}") as channel:
                assert await is_connected(channel) == (last > 1)


def test_localhost_is_only_loopback(resolver: Resolver) -> None:
    resolver.addresses = {"localhost": ["0.0.0.0", "127.0.0.2"], "db": ["192.0.2.1", "127.0.0.2"]}
    assert own_addresses("db") == ("127.0.0.2",)
    with _listen("localhost", 0) as console, Address("localhost", 0).listen() as gateway:
        assert console.getsockname()[0] == gateway.getsockname()[0] == "127.0.0.2"
    resolver.addresses["localhost"] = ["0.0.0.0"]
    with pytest.raises(InvalidArgument, match="cannot listen on localhost"):
        Address("localhost", 0).listen()
