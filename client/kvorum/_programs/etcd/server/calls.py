"""What both protocols do with each call: they find its user, apply the limits, and count it."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from functools import cache
from time import perf_counter
from typing import Final

from google.protobuf.message import Message

from kvorum import limits
from kvorum._programs.etcd.caller import Caller
from kvorum._programs.etcd.errors import EtcdError, Known, translate
from kvorum._programs.etcd.memory import Budget
from kvorum._programs.etcd.methods import METHODS, Stream, Unary
from kvorum._programs.etcd.records import header
from kvorum._programs.etcd.server.metrics import Metrics
from kvorum._programs.etcd.server.users import Users
from kvorum.errors import Code, KvorumError, Unauthenticated
from kvorumpb.etcd import etcd_pb2 as pb

_WAITING: Final = frozenset({"/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"})
"""Unary methods that wait without a limit. They are ended like streams."""

logger = logging.getLogger("kvorum.etcd")


@dataclass(slots=True)
class Call:
    """What a transport knows about a call besides its requests."""

    path: str
    """A key of `Calls.methods`."""
    protocol: str
    client_urls: Sequence[str]
    token: str | None = ""
    """None if the method needs none."""
    needs_leader: bool = False
    """The client has sent `hasleader`: it prefers an error to waiting for a leader."""


class Calls:
    """Runs the calls of both protocols. Its methods raise only `EtcdError`."""

    def __init__(
        self,
        users: Users,
        metrics: Metrics,
        max_request_bytes: int,
        progress_seconds: float,
        memory_bytes: int,
    ) -> None:
        self.methods: Final[dict[str, Unary | Stream]] = METHODS | {
            "/etcdserverpb.Auth/Authenticate": Unary(
                pb.AuthenticateRequest, self._authenticate, uses_store=False
            ),
            "/etcdserverpb.Auth/AuthStatus": Unary(
                pb.AuthStatusRequest, self._auth_status, uses_store=False
            ),
        }
        self.max_request_bytes: Final = max_request_bytes
        self.memory: Final = Budget(memory_bytes)
        """A transport counts the response of a unary call here until it is sent."""
        self._progress_seconds = progress_seconds
        self._users = users
        self._metrics = metrics
        self._count_of = cache(metrics.calls.labels)  # `labels` is slow
        self._seconds_of = cache(metrics.call_seconds.labels)
        self._is_started = self._is_stopping = self._has_leader = False
        self._lasting: dict[asyncio.Timeout, Call] = {}
        """Streams and waiting calls, with the means to end them."""
        metrics.memory_bytes.set_function(lambda: self.memory.used_bytes)
        metrics.request_bytes.set_function(lambda: self.memory.requests.size_bytes)
        metrics.response_bytes.set_function(
            lambda: self.memory.responses.size_bytes + self.memory.events.size_bytes
        )
        metrics.tokens.set_function(users.__len__)
        metrics.has_leader.set_function(lambda: self._has_leader)

    @property
    def problem(self) -> str:
        """Why calls cannot succeed now. Empty if they can."""
        return "" if self._has_leader and not self._is_stopping else self._reason().message

    def start(self) -> None:
        """Accept calls from now on."""
        self._is_started = self._has_leader = True

    def set_leader(self, has_leader: bool) -> None:
        self._has_leader = has_leader
        if not has_leader:
            self._end_lasting(lambda call: call.needs_leader)

    async def stop(self, grace_seconds: float) -> None:
        """End the streams and the waiting calls, also later ones, and wait for the others."""
        self._is_stopping = True
        self._end_lasting(lambda _: True)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + grace_seconds
        running = self.memory.requests
        while running.size_bytes and loop.time() < deadline:  # noqa: ASYNC110 - costs calls nothing
            await asyncio.sleep(0.01)

    async def unary(self, call: Call, method: Unary, request: Message) -> Message:
        size = request.ByteSize()
        if not method.uses_store:
            call.token = None  # a client sends its old token also when it asks for a new one

        async def work(caller: Caller) -> Message:
            self._check_size(size)
            return await method(request, caller)

        if call.path in _WAITING:
            return await self._run(call, size, lambda caller: self._last(call, work(caller)))
        started = perf_counter()
        try:
            return await self._run(call, size, work)
        finally:
            self._seconds_of(_name(call)).observe(perf_counter() - started)

    async def stream(
        self,
        call: Call,
        method: Stream,
        requests: AsyncIterator[Message],
        send: Callable[[Message], Awaitable[None]],
    ) -> None:
        """Run a streaming method, and pass each response to `send`.

        The next response is only produced when `send` has returned.
        """

        async def checked() -> AsyncIterator[Message]:
            async for request in requests:
                self._check_size(request.ByteSize())
                yield request

        async def work(caller: Caller) -> None:
            async with aclosing(method(checked(), caller)) as responses:
                async for response in responses:
                    await send(response)
                    del response  # An idle stream must not keep it.

        await self._run(call, 0, lambda caller: self._last(call, work(caller)))

    async def _run[T](self, call: Call, size: int, work: Callable[[Caller], Awaitable[T]]) -> T:
        code = Code.CANCELLED.name
        try:
            with self.memory.requests.reserve(max(size, limits.MIN_ETCD_CALL_BYTES)):
                result = await self._as_user(call, work)
        except EtcdError as error:
            code = error.code.name
            raise
        except Exception:
            code = Code.INTERNAL.name
            logger.exception("%s has failed", call.path)
            raise EtcdError(Code.INTERNAL, "kvorum: see the log of the gateway") from None
        else:
            code = "OK"
            return result
        finally:
            self._count_of(call.protocol, _name(call), code).inc()

    async def _as_user[T](self, call: Call, work: Callable[[Caller], Awaitable[T]]) -> T:
        if not self._is_started or (call.needs_leader and not self._has_leader):
            raise Known.NO_LEADER.error()
        user, is_refused = None, False
        try:
            user = await self._users.acquire(call.token)
            caller = Caller(user.kv, call.client_urls, self._progress_seconds, self.memory)
            return await work(caller)
        except (KvorumError, EtcdError) as cause:
            error = translate(cause) if isinstance(cause, KvorumError) else cause
            is_refused = error.code is Code.UNAUTHENTICATED
            raise (Known.USER_EMPTY.error() if is_refused and not call.token else error) from None
        finally:
            if user is not None:
                self._users.release(user, is_refused=is_refused)

    async def _last[T](self, call: Call, work: Awaitable[T]) -> T:
        """Wait for work that `_end_lasting` can end."""
        try:
            async with asyncio.timeout(None) as scope:
                self._lasting[scope] = call
                if self._is_stopping or (call.needs_leader and not self._has_leader):
                    scope.reschedule(0)  # since the call was admitted
                with self._metrics.streams.labels(_name(call)).track_inprogress():
                    try:
                        return await work
                    finally:
                        del self._lasting[scope]
        except TimeoutError:
            raise self._reason() from None

    def _end_lasting(self, is_affected: Callable[[Call], bool]) -> None:
        for scope, call in self._lasting.items():
            if is_affected(call) and scope.when() is None:
                scope.reschedule(0)

    def _reason(self) -> EtcdError:
        return (Known.STOPPED if self._is_stopping else Known.NO_LEADER).error()

    def _check_size(self, size: int) -> None:
        if size > self.max_request_bytes:
            raise Known.REQUEST_TOO_LARGE.error()

    async def _authenticate(
        self, request: pb.AuthenticateRequest, _: Caller
    ) -> pb.AuthenticateResponse:
        try:
            name = await self._users.name_of(request.password)
        except Unauthenticated:
            raise Known.AUTHENTICATION_FAILED.error() from None
        if name is None:
            raise Known.AUTHENTICATION_NOT_ENABLED.error()
        if name != request.name:
            raise Known.AUTHENTICATION_FAILED.error()
        return pb.AuthenticateResponse(header=header(0), token=request.password)

    async def _auth_status(self, _: pb.AuthStatusRequest, __: Caller) -> pb.AuthStatusResponse:
        return pb.AuthStatusResponse(header=header(0), enabled=await self._users.is_enabled())


def _name(call: Call) -> str:
    return call.path.rpartition("/")[2]
