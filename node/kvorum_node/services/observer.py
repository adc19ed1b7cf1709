"""The interceptor of all RPCs: it authenticates the caller, reads the request and counts the call.

Rules: calls of unknown methods are not counted. Otherwise, callers could create any number of
metric labels. A stream counts as one call. requests/dispatch.py counts the calls on session
streams. An RPC for another member (relay.py) is authenticated and counted like any other, but only
the member writes its result to the audit log.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from inspect import isasyncgenfunction
from typing import Any, Final

import grpc
import grpc.aio

from kvorum._base.network.relaying import IS_OPTIONAL, WANTS_FORWARDING
from kvorum._base.protocol.status import to_status
from kvorum.errors import KvorumError
from kvorum_node.budget import RETRY_DELAY_MS, Budget
from kvorum_node.services.arrival import Arrivals
from kvorum_node.services.authentication import FORWARDED, METHODS, Authenticator, Level
from kvorum_node.services.connections import (
    BLOCKING_SHARE,
    FOLLOWER_SHARE,
    LIMITED_METHODS,
    ClientConnections,
)
from kvorum_node.services.errors import Context, abort
from kvorum_node.services.relay import Relay
from kvorum_node.stats import Rpc, Stats, clock

ANONYMOUS_SECONDS: Final = 10.0
"""The timeout for the request of a call that needs no credentials."""

type Handler = grpc.RpcMethodHandler[Any, Any]
type Continuation[RequestT, ResponseT] = Callable[
    [grpc.HandlerCallDetails], Awaitable[grpc.RpcMethodHandler[RequestT, ResponseT] | None]
]


class Observer(grpc.aio.ServerInterceptor):
    def __init__(
        self,
        stats: Stats,
        authenticator: Authenticator | None = None,
        arrivals: Arrivals | None = None,
        relay: Relay | None = None,
        connections: ClientConnections | None = None,
    ) -> None:
        """Without an authenticator, everybody may call every method.

        Several servers can share an observer if they serve the same methods.

        Args:
            arrivals: reads the requests of unary calls, and limits their memory.
            relay: serves the RPCs for other members. Without it, this node answers them.
            connections: refuses the calls for data of clients that have no room.
        """
        self._stats = stats
        self._authenticator = authenticator
        self._arrivals = arrivals or Arrivals(Budget().arrivals)
        # Health checks need no credentials. They have limits of their own: clients that connect but
        # never send a request must not block authenticated calls.
        self._anonymous_arrivals = Arrivals(
            Budget(budget_bytes=0).arrivals, timeout_seconds=ANONYMOUS_SECONDS
        )
        self._relay = relay
        self._connections = connections
        self._observed: dict[tuple[str, Relay | None], Handler] = {}
        """Wrapped handlers, by method path and the relay that they use."""

    async def intercept_service[RequestT, ResponseT](
        self,
        continuation: Continuation[RequestT, ResponseT],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> grpc.RpcMethodHandler[RequestT, ResponseT] | None:
        path = handler_call_details.method
        relay = self._relay
        if relay is not None and not relay.is_for_another_member(handler_call_details):
            relay = None
        observed = self._observed.get((path, relay))
        if observed is None:
            handler = await continuation(handler_call_details)
            if handler is None:
                return None
            _, service, method = path.split("/")
            is_anonymous = METHODS.get(path) is Level.ANYONE
            observed = self._observed[path, relay] = _observe(
                handler if relay is None else relay.handler(path, handler),
                self._stats.rpc(service, method),
                path,
                self._authenticator,
                self._anonymous_arrivals if is_anonymous else self._arrivals,
                connections=self._connections if path in LIMITED_METHODS else None,
                is_audited=relay is None,
            )
        return observed


def _observe(
    handler: Handler,
    rpc: Rpc,
    path: str,
    authenticator: Authenticator | None,
    arrivals: Arrivals,
    *,
    connections: ClientConnections | None,
    is_audited: bool,
) -> Handler:
    """Wrap a handler so that it authenticates the caller, reads the request and counts the call.

    A unary request is read only after its caller was authenticated, and only a few requests are
    read at a time. gRPC itself would read any number of large requests from anybody.
    """
    kinds = {
        (False, False): (handler.unary_unary, grpc.stream_unary_rpc_method_handler),
        (False, True): (handler.unary_stream, grpc.stream_stream_rpc_method_handler),
        (True, False): (handler.stream_unary, grpc.stream_unary_rpc_method_handler),
        (True, True): (handler.stream_stream, grpc.stream_stream_rpc_method_handler),
    }
    behavior: Any
    make: Any
    behavior, make = kinds[bool(handler.request_streaming), bool(handler.response_streaming)]
    auditor = authenticator if is_audited else None

    async def begin(requests: Any, context: Context) -> Any:
        peer = context.peer()  # After a wait, the RPC may have ended, and gRPC would crash.
        if authenticator is not None:
            await authenticator.admit(path, context)
        try:
            if connections and peer not in connections.admitted:
                await _admit_connection(connections, peer, context)
            if handler.request_streaming:
                return requests
            request = await arrivals.receive(context)
        except KvorumError as error:
            await abort(context, to_status(error, retry_delay_ms=RETRY_DELAY_MS))
        if auditor is not None:
            auditor.describe(path, request)
        return request

    async def serve(requests: Any, context: Context) -> Any:
        with _Observation(rpc, path, context, auditor):
            return await behavior(await begin(requests, context), context)

    async def serve_generator(requests: Any, context: Context) -> AsyncIterator[Any]:
        with _Observation(rpc, path, context, auditor):
            async for response in behavior(await begin(requests, context), context):
                yield response

    observed: Handler = make(
        serve_generator if isasyncgenfunction(behavior) else serve,
        request_deserializer=handler.request_deserializer,
        response_serializer=handler.response_serializer,
    )
    return observed


async def _admit_connection(connections: ClientConnections, peer: str, context: Context) -> None:
    metadata = dict(context.invocation_metadata() or ())
    if IS_OPTIONAL in metadata.items():
        connections.admit_optional(peer, BLOCKING_SHARE)
    elif WANTS_FORWARDING in metadata.items():
        connections.admit_optional(peer, FOLLOWER_SHARE)
    elif FORWARDED not in metadata:
        await connections.admit(peer)


class _Observation:
    """A context manager that counts one call."""

    __slots__ = ("_authenticator", "_began", "_context", "_path", "_rpc")

    def __init__(
        self, rpc: Rpc, path: str, context: Context, authenticator: Authenticator | None
    ) -> None:
        self._rpc = rpc
        self._path = path
        self._context = context
        self._authenticator = authenticator

    def __enter__(self) -> None:
        self._rpc.started += 1
        self._began = clock()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None or issubclass(kind, grpc.aio.AbortError):
            code = _code(self._context)
        elif issubclass(kind, asyncio.CancelledError):
            code = "CANCELLED"  # by the client, by the deadline, or because the server stops
        else:
            code = "UNKNOWN"  # gRPC reports UNKNOWN for any other exception
        self._rpc.handled[code] += 1
        self._rpc.seconds.observe(clock() - self._began)
        if self._authenticator is not None:
            self._authenticator.ended(self._path, code)


def _code(context: Context) -> str:
    code: grpc.StatusCode | None = context.code()  # None: no code was set
    return "OK" if code is None else code.name
