"""The JSON API of the gateway."""

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing, suppress

import httpx
import pytest
import pytest_asyncio
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from kvorum import limits
from kvorum._programs.etcd.methods import METHODS
from kvorum._programs.etcd.server import json_api
from kvorum._programs.etcd.server.addresses import Address
from kvorum._programs.etcd.server.http_port import HttpPort, Receive, Scope, Send, respond
from kvorumpb.etcd import etcd_pb2 as pb
from tests.support.etcd.gateways import ANY_PORT, b64, channel_to, gateway
from tools.support.plain_http import until

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def web() -> AsyncIterator[httpx.AsyncClient]:
    async with (
        gateway(allowed_hosts=["Etcd.Example"]) as urls,
        httpx.AsyncClient(base_url=urls.http, trust_env=False, timeout=60) as client,
    ):
        yield client


async def post_and_keep_open(
    web: httpx.AsyncClient, path: str, *requests: object
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    body = "\n".join(map(json.dumps, requests))
    reader, writer = await asyncio.open_connection(web.base_url.host, web.base_url.port)
    head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}"
    writer.write(f"{head}\r\n\r\n{body}".encode())
    return reader, writer


async def until_streams(web: httpx.AsyncClient, method: str, count: int) -> None:
    line = f'kvorum_etcd_streams{{method="{method}"}} {count}'
    await until(web.base_url.netloc.decode(), "/metrics", 200, line)


async def test_messages_have_the_format_of_etcd(web: httpx.AsyncClient) -> None:
    value = b64("v" * 100_000)
    put = await web.post("/v3beta/kv/put", json={"key": b64("a"), "value": value, "colour": 1})
    revision = put.json()["header"]["revision"]
    request = {"key": b64("a"), "rangeEnd": b64("b"), "sort_order": "DESCEND", "limit": 5}
    found = (await web.post("/v3/kv/range", json=request)).json()
    times = {"create_revision": revision, "mod_revision": revision, "version": "1"}
    assert found.pop("kvs") == [{"key": b64("a"), "value": value, **times}]
    assert found.keys() == {"header", "count"}
    lease = {"ID": (await web.post("/v3/lease/grant", json={"TTL": 60})).json()["ID"]}
    assert (await web.post("/v3/lease/keepalive", json=lease)).json()["result"]["TTL"] == "60"
    assert (await web.post("/v3/kv/lease/revoke", json=lease)).status_code == 200
    again = await web.post("/v3/lease/revoke", json=lease)
    text = "etcdserver: requested lease not found"
    assert (again.status_code, again.json()) == (404, {"error": text, "code": 5, "message": text})
    assert (await web.get("/version")).json()["etcdcluster"] == "3.6.0"


async def test_every_method_has_a_route() -> None:
    spelled = ["cluster/member/list", "maintenance/status", "maintenance/alarm"]
    spelled += ["lock/lock", "lock/unlock"]
    spelled += [
        f"election/{name}" for name in ("campaign", "proclaim", "leader", "observe", "resign")
    ]
    assert METHODS.keys() <= set(map(json_api._path_of, [*json_api._PATHS, *spelled]))


async def test_each_chunk_of_a_stream_is_one_line(web: httpx.AsyncClient) -> None:
    creates = [{"create_request": {"key": b64(key)}} for key in ("w1", "w2")]
    reader, writer = await post_and_keep_open(web, "/v3/watch", *creates)

    async def chunk() -> dict[str, object]:
        data = await reader.readexactly(int(await reader.readline(), 16) + 2)
        assert data.endswith(b"}\n\r\n")
        return dict(json.loads(data)["result"])

    assert b"transfer-encoding: chunked" in (await reader.readuntil(b"\r\n\r\n")).lower()
    assert [(await chunk())["created"] for _ in creates] == [True, True]
    await web.post("/v3/kv/put", json={"key": b64("w2"), "value": b64("v" * 300_000)})
    assert (await chunk())["watch_id"] == "1"
    await until_streams(web, "Watch", 1)
    writer.close()
    await until_streams(web, "Watch", 0)


async def test_a_client_that_leaves_stops_waiting_for_a_lock(web: httpx.AsyncClient) -> None:
    for lease in (1, 2):
        await web.post("/v3/lease/grant", json={"TTL": 600, "ID": lease})
    await web.post("/v3/lock/lock", json={"name": b64("lock"), "lease": 1})
    _, writer = await post_and_keep_open(web, "/v3/lock/lock", {"name": b64("lock"), "lease": 2})
    waiting = {"key": b64("lock/2")}
    while "kvs" not in (await web.post("/v3/kv/range", json=waiting)).json():
        pass
    writer.close()
    await until_streams(web, "Lock", 0)
    assert "kvs" not in (await web.post("/v3/kv/range", json=waiting)).json()


async def test_connections_notice_a_client_that_has_vanished() -> None:
    with ANY_PORT.listen() as listener, socket.create_connection(listener.getsockname()):
        accepted, _ = listener.accept()
        with accepted:
            assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


async def test_silent_connections_are_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Requests are sent while the event loop is blocked, so they arrive before any timeout."""
    monkeypatch.setattr(limits, "MAX_ETCD_SILENT_SECONDS", 0.1)
    may_answer, has_given_up = asyncio.Event(), asyncio.Event()

    async def app(scope: Scope, _: Receive, send: Send) -> None:
        if scope["path"] == "/slow":
            await may_answer.wait()
        await respond(send, 200, bytes(16 * limits.MIB if scope["path"] == "/large" else 1))
        if scope["path"] == "/large":
            has_given_up.set()

    def read_to_the_end(connection: socket.socket) -> bytes:
        with connection.makefile("rb") as file:
            return file.read()

    def head(path: str) -> str:
        return f"POST {path} HTTP/1.1\r\nHost: localhost\r\n"

    listener = ANY_PORT.listen()
    port = HttpPort(app, listener, None)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(port.stop, 0)

        def sent(text: str) -> socket.socket:
            connection = stack.enter_context(socket.create_connection(listener.getsockname(), 30))
            connection.sendall(text.encode())
            return connection

        slow, _ = sent(head("/slow") + "\r\n"), sent(head("/large") + "\r\n")
        for silent in (sent(""), sent(head("/"))):
            assert await asyncio.to_thread(read_to_the_end, silent) == b""
        await has_given_up.wait()
        may_answer.set()
        assert await asyncio.to_thread(slow.recv, 12) == b"HTTP/1.1 200"
        slow.sendall(b"P")
        with suppress(ConnectionResetError):  # if the timer was faster than this byte
            await asyncio.to_thread(read_to_the_end, slow)


async def test_bad_requests_are_refused(web: httpx.AsyncClient) -> None:
    nested = '{"success": [{"request_txn": ' * 2000
    for path, body, status, words in (
        ("kv/deleterange", '{"key": "my key"}', 400, "key must be a string in base64"),
        ("kv/txn", '{"success": [{"requestPut": {"key": "a:bcd"}}]}', 400, "base64"),
        ("kv/put", '{"key": 5}', 400, "base64"),
        ("kv/put", '{"key": ["YQ=="]}', 400, "malformed"),
        ("kv/put", r'{"\ud800": 1}', 400, "malformed"),
        ("kv/txn", '{"compare": [{"key": "YQ==", "result": "!="}]}', 400, "one of EQUAL"),
        ("kv/put", "[]", 400, "must be an object"),
        ("kv/put", b"\xff", 400, "malformed"),
        ("kv/put", "", 400, "key is not provided"),
        ("kv/range", '{"key": "YQ==", "limit": 1e400}', 400, "malformed"),
        ("kv/txn", nested, 400, "malformed"),
        ("kv/put", " " * 3 * limits.DEFAULT_ETCD_REQUEST_BYTES, 400, "request is too large"),
        ("lease/keepalive", "{}" * (limits.MAX_ETCD_JSON_REQUESTS + 1), 400, "more objects"),
        ("cluster/member/add", "{}", 501, "kvorum member add"),
        ("nothing", "{}", 404, "Not Found"),
    ):
        answer = await web.post(f"/v3/{path}", content=body)
        assert (answer.status_code, words in answer.json()["message"]) == (status, True), path
    assert (await web.get("/v3/kv/range")).status_code == 405


async def test_a_body_with_too_many_values_is_refused_before_it_is_parsed(
    web: httpx.AsyncClient,
) -> None:
    """The parser would report that the first two bodies are incomplete."""
    many = limits.MAX_ETCD_JSON_VALUES
    for path, body, words in (
        ("kv/txn", '{"compare": [' + "{}," * many, "too many operations"),
        ("watch", '{"create_request": {"filters": [' + "0," * many, "request is too large"),
    ):
        answer = await web.post(f"/v3/{path}", content=body)
        assert (answer.status_code, words in answer.json()["message"]) == (400, True), path

    def with_all_fields(message: Message) -> dict[str, object]:
        return MessageToDict(message, always_print_fields_with_no_presence=True)

    read = pb.RequestOp(request_range=pb.RangeRequest(key=b"absent"))
    reads, compares = [read] * limits.MAX_ETCD_OPERATIONS, [pb.Compare(key=b"absent", version=0)]
    largest = pb.TxnRequest(compare=compares * len(reads), success=reads, failure=reads)
    assert (await web.post("/v3/kv/txn", json=with_all_fields(largest))).status_code == 200


async def test_web_pages_cannot_call_it(web: httpx.AsyncClient) -> None:
    async def status(**headers: str) -> int:
        return (await web.post("/v3/kv/put", json={"key": b64("b")}, headers=headers)).status_code

    for origin in ("https://shop.example", "null", str(web.base_url)):
        assert await status(origin=origin) == 403
    for host in ("shop.example", "127.0.0.1.shop.example:2381", "a b", ""):
        assert await status(host=host) == 403
    assert "kvs" not in (await web.post("/v3/kv/range", json={"key": b64("b")})).json()
    for host in ("localhost:1", "[::1]:1", "192.0.2.1", "etcd.example:2381"):
        assert await status(host=host) == 200


async def test_only_probes_need_no_host_name(web: httpx.AsyncClient) -> None:
    """The health check of HAProxy is a request in HTTP/1.0 without headers."""

    async def status(request: str) -> int:
        reader, writer = await asyncio.open_connection(web.base_url.host, web.base_url.port)
        with closing(writer):
            writer.write(f"{request}\r\n\r\n".encode())
            return int((await reader.readline()).split()[1])

    assert await status("GET /health HTTP/1.0") == await status("OPTIONS /readyz HTTP/1.0") == 200
    assert await status("POST /v3/maintenance/status HTTP/1.0") == 403
    assert await status("GET /metrics HTTP/1.0\r\nHost: shop.example") == 403
    assert await status("GET /metrics HTTP/1.0\r\nOrigin: null") == 403


async def test_the_members_have_the_protocol_of_the_caller(web: httpx.AsyncClient) -> None:
    async def listed(url: str) -> list[str]:
        answer = await web.post(f"{url}/v3/cluster/member/list")
        return [url for member in answer.json()["members"] for url in member["clientURLs"]]

    assert await listed("") == [str(web.base_url)]
    others = [Address("g1", 2381), Address("::1", 2381)]
    async with gateway(http_advertise=others) as urls, channel_to(urls.grpc) as channel:
        assert await listed(urls.http) == ["http://g1:2381", "http://[::1]:2381"]
        answer = await channel.unary_unary("/etcdserverpb.Cluster/MemberList")(b"")
        [member] = pb.MemberListResponse.FromString(answer).members
        assert member.clientURLs == member.peerURLs == [urls.grpc]
