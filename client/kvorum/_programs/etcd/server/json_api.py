"""Serves etcd's API in JSON: a POST to /v3/kv/range is a call of KV/Range.

Any web page can make a browser send a POST to a port of its machine, and clients of etcd do not set
a content type by which they could be told apart. Two checks refuse such requests:

    Origin  browsers send it with every POST, and other clients do not
    Host    a page whose own name resolves to this machine (DNS rebinding) could read the answers.
            With TLS, the browser would reject the certificate, so every name is accepted

Browsers always send Host. The health checks of load balancers may not, so probes do not need it.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import suppress
from typing import Final

from google.protobuf.message import Message

from kvorum import limits
from kvorum._programs.etcd.errors import EtcdError, Known, drop_tracebacks
from kvorum._programs.etcd.memory import Reservation
from kvorum._programs.etcd.methods import Stream, Unary, unimplemented
from kvorum._programs.etcd.server.addresses import host_of, ip_of
from kvorum._programs.etcd.server.calls import Call, Calls
from kvorum._programs.etcd.server.http_port import JSON, App, Receive, Scope, Send, begin, respond
from kvorum._programs.etcd.server.json_messages import decode, dump, encode
from kvorum.errors import Code

_ROUTE: Final = re.compile(r"/v3(?:alpha|beta)?/(.*)")
"""Older clients have the paths of the time before the API was final."""

_PATHS: Final = {
    "kv/range": "/etcdserverpb.KV/Range",
    "kv/put": "/etcdserverpb.KV/Put",
    "kv/deleterange": "/etcdserverpb.KV/DeleteRange",
    "kv/txn": "/etcdserverpb.KV/Txn",
    "kv/compaction": "/etcdserverpb.KV/Compact",
    "watch": "/etcdserverpb.Watch/Watch",
    "lease/grant": "/etcdserverpb.Lease/LeaseGrant",
    "lease/keepalive": "/etcdserverpb.Lease/LeaseKeepAlive",
    "lease/revoke": "/etcdserverpb.Lease/LeaseRevoke",
    "lease/timetolive": "/etcdserverpb.Lease/LeaseTimeToLive",
    "lease/leases": "/etcdserverpb.Lease/LeaseLeases",
    "kv/lease/revoke": "/etcdserverpb.Lease/LeaseRevoke",
    "kv/lease/timetolive": "/etcdserverpb.Lease/LeaseTimeToLive",
    "kv/lease/leases": "/etcdserverpb.Lease/LeaseLeases",
    "maintenance/hashkv": "/etcdserverpb.Maintenance/HashKV",
    "maintenance/transfer-leadership": "/etcdserverpb.Maintenance/MoveLeader",
    "auth/status": "/etcdserverpb.Auth/AuthStatus",
    "auth/enable": "/etcdserverpb.Auth/AuthEnable",
    "auth/disable": "/etcdserverpb.Auth/AuthDisable",
}
_SERVICES: Final = {
    "auth": "etcdserverpb.Auth",
    "cluster": "etcdserverpb.Cluster",
    "maintenance": "etcdserverpb.Maintenance",
    "lock": "v3lockpb.Lock",
    "election": "v3electionpb.Election",
}
"""The other routes spell their methods: cluster/member/list is MemberList."""

_STATUSES: Final = {
    Code.INVALID_ARGUMENT: 400,
    Code.FAILED_PRECONDITION: 400,
    Code.OUT_OF_RANGE: 400,
    Code.UNAUTHENTICATED: 401,
    Code.PERMISSION_DENIED: 403,
    Code.NOT_FOUND: 404,
    Code.ALREADY_EXISTS: 409,
    Code.ABORTED: 409,
    Code.RESOURCE_EXHAUSTED: 429,
    Code.UNIMPLEMENTED: 501,
    Code.UNAVAILABLE: 503,
    Code.DEADLINE_EXCEEDED: 504,
}

_BODY_SECONDS: Final = 60
"""A client that stops in the middle of a request must not keep its memory."""
_QUICK_BYTES: Final = 64 * limits.KIB
"""Larger messages are converted in a thread, so that they do not delay other calls."""


class JsonApi:
    """An ASGI application. It passes other paths than those of the API to `others`."""

    def __init__(
        self, calls: Calls, others: App, *, names: Collection[str], client_urls: Sequence[str]
    ) -> None:
        """`names` may be in the Host header. Without `client_urls`, this header is the member."""
        self._calls = calls
        self._others = others
        self._names = {"localhost", *names}
        self._client_urls = client_urls

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers = {name.decode(): value.decode("latin-1") for name, value in scope["headers"]}
        try:
            route = _ROUTE.fullmatch(scope["path"])
            has_tls = scope["scheme"] == "https"
            self._refuse_browsers(headers, has_tls=has_tls, needs_host=route is not None)
            if route is None:
                await self._others(scope, receive, send)
                return
            call = Call(
                _path_of(route[1]),
                "json",
                self._client_urls or [f"{scope['scheme']}://{headers['host']}"],
                headers.get("authorization", "").removeprefix("Bearer "),
                headers.get("grpc-metadata-hasleader") == "true",
            )
            method = self._calls.methods.get(call.path)
            if method is None:
                raise unimplemented(call.path)
            if scope["method"] != "POST":
                await respond(send, 405, _error(EtcdError(Code.UNIMPLEMENTED, "kvorum: use POST")))
                return
            with Reservation(self._calls.memory.requests) as reserved:
                body = await self._read(receive, reserved)
                if body is not None:
                    await self._answer(call, method, body, receive, send)
        except EtcdError as error:
            drop_tracebacks(error)
            await respond(send, _STATUSES.get(error.code, 500), _error(error))

    def _refuse_browsers(self, headers: dict[str, str], *, has_tls: bool, needs_host: bool) -> None:
        if "origin" in headers:
            raise EtcdError(Code.PERMISSION_DENIED, "kvorum: web pages may not call the gateway")
        if "host" not in headers and not needs_host:
            return
        host = host_of(headers.get("host", ""))
        if host is None or not (has_tls or host in self._names or ip_of(host)):
            raise EtcdError(
                Code.PERMISSION_DENIED,
                "kvorum: the gateway does not answer under this host name: use its IP address, or"
                " start it with --allow-host NAME",
            )

    async def _read(self, receive: Receive, reserved: Reservation) -> bytes | None:
        """Return the body, or None if the client has gone."""
        body = bytearray()
        try:
            async with asyncio.timeout(_BODY_SECONDS):
                while (part := await receive())["type"] == "http.request":
                    body += part["body"]
                    if len(body) > 2 * self._calls.max_request_bytes + _QUICK_BYTES:
                        raise Known.REQUEST_TOO_LARGE.error()
                    reserved.resize(len(body))
                    if not part["more_body"]:
                        return bytes(body)
        except TimeoutError:
            raise EtcdError(Code.DEADLINE_EXCEEDED, "kvorum: the request is incomplete") from None
        return None

    async def _answer(
        self, call: Call, method: Unary | Stream, body: bytes, receive: Receive, send: Send
    ) -> None:
        """Run the call, and cancel it if the client closes the connection."""
        most = 1 if isinstance(method, Unary) else limits.MAX_ETCD_JSON_REQUESTS
        if len(body) <= _QUICK_BYTES:
            requests = decode(body, method.request, most=most)
        else:
            requests = await asyncio.to_thread(decode, body, method.request, most=most)

        async def cancel_when_closed() -> None:
            await receive()
            scope.reschedule(0)

        with suppress(TimeoutError):
            async with asyncio.timeout(None) as scope:
                closed = asyncio.create_task(cancel_when_closed())
                try:
                    if isinstance(method, Stream):
                        await self._stream(call, method, requests, send)
                    else:
                        request = requests[0] if requests else method.request()
                        response = await self._calls.unary(call, method, request)
                        with Reservation(self._calls.memory.responses, response.ByteSize()):
                            await respond(send, 200, await _encode(response))
                finally:
                    closed.cancel()

    async def _stream(
        self, call: Call, method: Stream, requests: list[Message], send: Send
    ) -> None:
        """Run a streaming method, and send each response as one HTTP chunk.

        Clients parse each chunk alone, so each one has one object and a newline.
        """
        has_begun = False

        async def send_chunk(chunk: bytes, status: int = 200) -> None:
            nonlocal has_begun
            if not has_begun:
                has_begun = True
                await begin(send, status, JSON)
            await send({"type": "http.response.body", "body": chunk, "more_body": bool(chunk)})

        async def send_result(response: Message) -> None:
            await send_chunk(b'{"result":%s}\n' % await _encode(response))

        async def given() -> AsyncIterator[Message]:
            for request in requests:
                yield request

        try:
            await self._calls.stream(call, method, given(), send_result)
        except EtcdError as error:
            # Clients for etcd 3.6 read `code`, and older ones `grpc_code` and `http_code`.
            status = _STATUSES.get(error.code, 500)
            codes = {"code": error.code, "grpc_code": error.code, "http_code": status}
            await send_chunk(dump({"error": {**codes, "message": error.message}}) + b"\n", status)
        await send_chunk(b"")


def _path_of(route: str) -> str:
    """Return the path in gRPC for a route such as kv/range."""
    if route in _PATHS:
        return _PATHS[route]
    service, *words = route.split("/")
    if service not in _SERVICES or not words:
        raise EtcdError(Code.NOT_FOUND, "Not Found")
    return f"/{_SERVICES[service]}/{''.join(word.capitalize() for word in words)}"


async def _encode(response: Message) -> bytes:
    if response.ByteSize() <= _QUICK_BYTES:
        return encode(response)
    return await asyncio.to_thread(encode, response)


def _error(error: EtcdError) -> bytes:
    """Encode an error as JSON. Clients for etcd 3.6 read `message`, and older ones `error`."""
    return dump({"error": error.message, "code": error.code, "message": error.message})
