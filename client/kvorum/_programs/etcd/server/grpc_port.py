"""Serves etcd's API in gRPC."""

import asyncio
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final, NoReturn

import grpc
import grpc.aio
from google.protobuf.message import DecodeError, Message

from kvorum import limits
from kvorum._base.network.port_claim import claim_port
from kvorum._base.platform import system, uninstrumented
from kvorum._base.platform.poller import prepare_poller
from kvorum._programs.etcd.errors import EtcdError, drop_tracebacks
from kvorum._programs.etcd.memory import Reservation
from kvorum._programs.etcd.methods import Stream, Unary, unimplemented
from kvorum._programs.etcd.server.addresses import Address
from kvorum._programs.etcd.server.calls import Call, Calls
from kvorum._programs.etcd.server.certificate import Certificate
from kvorum.errors import Code, InvalidArgument

Context = grpc.aio.ServicerContext[bytes, bytes]

_OPTIONS: Final = (
    ("grpc.max_send_message_length", -1),
    ("grpc.http2.bdp_probe", 0),  # each message would cost a ping
    # What gRPC receives for a call that waits to be accepted. The memory limit cannot count it.
    ("grpc.http2.lookahead_bytes", 64 * limits.KIB),
    # After 30 s, gRPC would end such a call as CANCELLED, as if its client had done so.
    ("grpc.server_max_unrequested_time_in_server", 24 * 3600),
    # etcdctl pings every 2 s, and Kubernetes also pings connections without calls. gRPC would
    # close their connections with "too many pings".
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.min_ping_interval_without_data_ms", 1_000),
    # End the watches and the waiting calls of clients that have vanished.
    ("grpc.keepalive_time_ms", 30_000),
    ("grpc.keepalive_timeout_ms", 20_000),
    ("grpc.http2.ping_timeout_ms", 20_000),  # Otherwise gRPC waits a minute for the answer.
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.so_reuseport", int(system.IS_LINUX)),
)

_SERVERS: Final = 8 if system.IS_LINUX else 1
"""A server of grpc.aio accepts one call per iteration of the event loop, so few calls would share a
message to the store. Linux distributes the connections among several servers at one port."""

_MARGIN_BYTES: Final = 512 * limits.KIB
"""A request that is only this much too large gets the error of etcd, and not that of gRPC."""

_WITH_VALUES: Final = frozenset({"/etcdserverpb.KV/Put", "/etcdserverpb.KV/Txn"})
"""The methods whose requests can be large."""
_MAX_ARRIVING: Final = 32
"""How many of these requests are received at a time. The memory limit counts only complete ones."""
_ARRIVING_SECONDS: Final = 1.0
"""A request that takes longer lets the next one begin, so that a slow client blocks no others."""

_FILE_NAME: Final = re.compile(r"\w[\w.:@-]*", re.ASCII)
_STATUS_CODES: Final = {code: grpc.StatusCode[code.name] for code in Code}


class GrpcPort(grpc.GenericRpcHandler):
    """The gRPC port. It is bound on creation, and answers calls from `start` until `stop`."""

    def __init__(
        self,
        calls: Calls,
        listen: Address,
        certificate: Certificate | None,
        client_tokens: Path | None,
    ) -> None:
        """Create the servers and bind the port. Raise `InvalidArgument` if it cannot be used."""
        self._calls = calls
        self._client_tokens = client_tokens
        self._client_urls: Sequence[str] = ()
        self._arriving = asyncio.Semaphore(_MAX_ARRIVING)
        self._handlers = {path: self._handler(path, one) for path, one in calls.methods.items()}
        largest = ("grpc.max_receive_message_length", calls.max_request_bytes + _MARGIN_BYTES)
        hosts = listen.resolve()
        with listen.listen(hosts) as probe:  # gRPC would not say why it fails
            self.address: Final = Address(listen.host, probe.getsockname()[1])
        prepare_poller()
        self._servers = [
            uninstrumented.server(handlers=[self], options=[*_OPTIONS, largest])
            for _ in range(_SERVERS)
        ]
        with ExitStack() as claim:
            try:
                for host in hosts:
                    if _SERVERS > 1:
                        claim.enter_context(claim_port(host, self.address.port))
                    address = str(Address(host, self.address.port))
                    for server in self._servers:
                        if certificate is None:
                            server.add_insecure_port(address)
                        else:
                            server.add_secure_port(address, certificate.credentials())
            except (OSError, RuntimeError) as error:
                raise InvalidArgument(f"cannot listen on {listen}: is the port in use?") from error
            self._claim = claim.pop_all()

    async def start(self, client_urls: Sequence[str]) -> None:
        self._client_urls = client_urls
        for server in self._servers:
            await server.start()

    async def stop(self, grace_seconds: float) -> None:
        with self._claim:
            await asyncio.gather(*(server.stop(grace_seconds) for server in self._servers))

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any]:
        if handler := self._handlers.get(details.method):
            return handler

        async def refuse(_: object, context: Context) -> None:
            await _abort(context, unimplemented(details.method))

        return grpc.stream_stream_rpc_method_handler(refuse)

    def _handler(self, path: str, method: Unary | Stream) -> grpc.RpcMethodHandler[Any, Any]:
        def parse(data: bytes) -> Message:
            with suppress(DecodeError, TypeError):  # without a request, `data` is grpc.aio.EOF
                return method.request.FromString(data)
            raise EtcdError(Code.INVALID_ARGUMENT, "kvorum: malformed request")

        if isinstance(method, Unary):

            async def answer(_: object, context: Context) -> bytes:
                call = self._call(path, context)
                receiving = self._read_in_turn(context) if path in _WITH_VALUES else context.read()
                try:
                    response = await self._calls.unary(call, method, parse(await receiving))
                except EtcdError as error:
                    await _abort(context, error)
                data = response.SerializeToString()
                if len(data) > limits.MIN_ETCD_CALL_BYTES:
                    unsent = Reservation(self._calls.memory.responses, len(data))
                    context.add_done_callback(lambda _: unsent.release())  # type: ignore[arg-type]  # the stub expects a class
                return data

            # For a unary handler, gRPC would receive the request before the call has its turn.
            return grpc.stream_unary_rpc_method_handler(answer)

        async def converse(requests: AsyncIterator[bytes], context: Context) -> None:
            async def send(response: Message) -> None:
                try:
                    await context.write(response.SerializeToString())
                except grpc.aio.InternalError, asyncio.InvalidStateError:
                    raise EtcdError(Code.CANCELLED, "the client has gone") from None

            parsed = (parse(data) async for data in requests)
            try:
                await self._calls.stream(self._call(path, context), method, parsed, send)
            except EtcdError as error:
                if error.code is not Code.CANCELLED:
                    await _abort(context, error)

        return grpc.stream_stream_rpc_method_handler(converse)

    async def _read_in_turn(self, context: Context) -> bytes:
        """Read a request as soon as fewer than `_MAX_ARRIVING` others are being received.

        Until then, flow control keeps all but the beginning of the request in the client.
        """
        await self._arriving.acquire()
        with ExitStack() as turn:
            turn.callback(self._arriving.release)
            timer = asyncio.get_running_loop().call_later(_ARRIVING_SECONDS, turn.close)
            turn.callback(timer.cancel)
            return await context.read()

    def _call(self, path: str, context: Context) -> Call:
        call = Call(path, "grpc", self._client_urls)
        for key, value in context.invocation_metadata() or ():
            if key in ("token", "authorization"):
                call.token = str(value).removeprefix("Bearer ")
            elif key == "hasleader":
                call.needs_leader = value == "true"
        if self._client_tokens is not None and not call.token:
            call.token = _token_of_certificate(context, self._client_tokens)
        return call


def _token_of_certificate(context: Context, directory: Path) -> str:
    """Return the token in the file that has the common name of the verified client certificate."""
    for common_name in context.auth_context().get("x509_common_name", ()):
        if _FILE_NAME.fullmatch(name := common_name.decode(errors="replace")):
            with suppress(OSError, UnicodeError):
                return (directory / name).read_text("ascii").strip()
    return ""


async def _abort(context: Context, error: EtcdError) -> NoReturn:
    drop_tracebacks(error)  # gRPC keeps the error in a reference cycle
    await context.abort(_STATUS_CODES[error.code], error.message[: limits.KIB])
