"""The KV service: unary methods, and the session stream (session.py) with many calls per message.

Rules:

- Every call goes through the router. A follower answers reads itself. If it cannot, or if a unary
  call writes, the node forwards the original bytes to the leader.
- Only the node that the client has called forwards, so there are no loops.
- For `default`, it forwards once. For another namespace, it repeats a call that was *not applied*:
  its knowledge of the leader is only a hint, and replicas move while all nodes are healthy.
- A write that was handed to a connection may have been applied, unless the leader denies it.
- A name is resolved once. The next node may already know a later namespace with the same name.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, Final, NamedTuple, cast

import grpc
import grpc.aio
from google.protobuf.message import DecodeError, Message
from google.rpc.status_pb2 import Status

from kvorum import limits
from kvorum._shared import namespaces
from kvorum._shared.merged_list import MergedList
from kvorum._shared.namespaces import OF_THE_CATALOGUE
from kvorum._shared.network.channels import Channels, is_connected
from kvorum._shared.partitions import partition_of_call
from kvorum._shared.status import from_rpc_error, from_status, to_status
from kvorum.errors import (
    InvalidArgument,
    KvorumError,
    NamespaceNotFound,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    ShuttingDown,
    Unavailable,
)
from kvorum_node.node import Node
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId
from kvorum_node.requests.admission import RETRY_DELAY_MS
from kvorum_node.requests.batches import Batches
from kvorum_node.requests.translation import only_reads
from kvorum_node.services.authentication import (
    FORWARDED,
    current_caller,
    forwarding_metadata,
    namespace_of,
)
from kvorum_node.services.errors import abort
from kvorum_node.services.routing import group_of_stream
from kvorum_node.services.running_calls import RunningCalls
from kvorum_node.services.session import ServerSession
from kvorum_node.unknown_fields import is_all_known
from kvorumpb.v1 import kv_pb2
from kvorumpb.v1.kv_pb2 import Call

SERVICE = "kvorumpb.v1.KV"

Context = grpc.aio.ServicerContext[Any, Any]

logger = logging.getLogger("kvorum.node")


class _Unary(NamedTuple):
    """A unary method: its name, and the field of Call and Reply that contains its messages."""

    name: str
    field: str
    writes: bool = True


_UNARY = (
    _Unary("Get", "get", writes=False),
    _Unary("List", "list", writes=False),
    _Unary("Put", "put"),
    _Unary("Delete", "delete"),
    _Unary("Txn", "txn"),
    _Unary("RegisterClient", "register_client"),
    _Unary("GetNamespaces", "get_namespaces", writes=False),
    _Unary("ChangeNamespaces", "change_namespaces"),
)

_NO_RESERVATION: Final = nullcontext()

_WRONG_NODE: Final = (NotLeader, NoLeader, ShuttingDown, Unavailable)
"""After these errors, the call was not applied, and another node may execute it."""
_PATIENCE_SECONDS: Final = 5.0
"""How long a call waits for a leader of its namespace."""
_PAUSE_SECONDS: Final = 0.1
"""The longest pause between two attempts."""
_PARALLEL_PARTITIONS: Final = 8
"""This limits the memory for the pages of one merged list."""


class KvService:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._batches = Batches(
            partial(node.router.dispatch, DEFAULT_GROUP), node.replica.authorizer
        )
        self._channels = Channels(node.security)
        self.running: Final = RunningCalls()

    def handler(self) -> grpc.GenericRpcHandler:
        """Unary methods take and return bytes, so that forwarded calls are not encoded again."""
        methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
            method.name: grpc.unary_unary_rpc_method_handler(self._unary(method))
            for method in _UNARY
        }
        methods["Session"] = grpc.stream_stream_rpc_method_handler(
            self._session,
            request_deserializer=None,
            response_serializer=kv_pb2.SessionResponse.SerializeToString,
        )
        return grpc.method_handlers_generic_handler(SERVICE, methods)

    async def close(self) -> None:
        await self._channels.close()

    def _unary(self, method: _Unary) -> Callable[[bytes, Context], Awaitable[bytes]]:
        async def serve(data: bytes, context: Context) -> bytes:
            try:
                with self._reserve_for_request(len(data)):
                    outcome = await self._execute_until_shutdown(method, data, context)
            except KvorumError as refusal:
                outcome = to_status(refusal, retry_delay_ms=RETRY_DELAY_MS)
            if isinstance(outcome, bytes):
                return outcome
            # The exception that ends a call stays in memory until the next garbage collection, and
            # so do the local variables of its frames. None of them may be a large value.
            del data
            await abort(context, outcome)

        return serve

    async def _execute_until_shutdown(
        self, method: _Unary, data: bytes, context: Context
    ) -> bytes | Status:
        """Like `_execute`, but give up before the ports close."""
        if self._node.router.is_draining and _was_forwarded(context):
            self.running.is_called_by_peers = True
        timeout = asyncio.timeout(None)
        self.running.timeouts.add(timeout)
        try:
            async with timeout:
                return await self._execute(method, data, context)
        except TimeoutError:
            kind = OutcomeUnknown if _writes(method, data) else ShuttingDown
            return to_status(kind(f"{self._node} stops before it knows the outcome of the call"))
        finally:
            self.running.timeouts.remove(timeout)

    async def _execute(self, method: _Unary, data: bytes, context: Context) -> bytes | Status:
        """Return the response of a unary call, or its error. Raises KvorumError."""
        call, known = _parse(method, data, _remaining_ms(context))
        reads = only_reads(call, method.field)
        if method.field not in OF_THE_CATALOGUE:
            reference = getattr(call, method.field).namespace or namespace_of(context)
            if reference and reference != namespaces.DEFAULT:
                del call
                outcome = await self._execute_in(reference, method, data, context)
                if isinstance(outcome, bytes):
                    self._reserve_for_response(len(outcome), context, may_be_refused=reads)
                return outcome
        replying = self._batches.add(call, len(data), known=known, caller=current_caller())
        del call  # otherwise a large value would stay in memory until the reply
        reply = await replying
        if not reply.HasField("error"):
            answer: bytes = getattr(reply, method.field).SerializeToString()
            self._reserve_for_response(len(answer), context, may_be_refused=reads)
            return answer
        error = from_status(reply.error)
        address = error.metadata.get("address")
        if isinstance(error, NotLeader) and address and not _was_forwarded(context):
            return await self._forward(method, data, address, context)
        return reply.error

    async def _execute_in(
        self, reference: str, method: _Unary, data: bytes, context: Context
    ) -> bytes | Status:
        """Like `_execute`, for a namespace that this node may not have."""
        call, _ = _parse(method, data, 0)
        groups = await self._node.gate.resolve(reference, current_caller(), [call])
        partition = partition_of_call(call, len(groups))
        if partition is not None:
            del call
            return await self._call_group(groups[partition], method, data, context)
        if call.HasField("register_client"):
            requests = dict.fromkeys(range(len(groups)), call.register_client)
            await self._call_partitions(groups, method, requests, context, lambda *_: None)
            return kv_pb2.RegisterClientResponse().SerializeToString()
        merged = MergedList(call.list, len(groups))

        def add(partition: int, page: bytes) -> None:
            merged.add(partition, kv_pb2.ListResponse.FromString(page))

        while parts := merged.requests():
            await self._call_partitions(groups, method, parts, context, add)
        return merged.response().SerializeToString()

    async def _call_partitions(
        self,
        groups: Sequence[GroupId],
        method: _Unary,
        requests: Mapping[int, kv_pb2.ListRequest | kv_pb2.RegisterClientRequest],
        context: Context,
        take: Callable[[int, bytes], None],
    ) -> None:
        """Send each partition its request, and pass its response to `take`. Raises KvorumError."""
        waiting, errors = iter(requests.items()), list[KvorumError]()

        async def work() -> None:
            for partition, request in waiting:
                data = request.SerializeToString()
                outcome = await self._call_group(groups[partition], method, data, context)
                if isinstance(outcome, bytes):
                    take(partition, outcome)
                else:
                    errors.append(from_status(outcome, write=method.writes))
                if errors:
                    return

        await asyncio.gather(*(work() for _ in range(_PARALLEL_PARTITIONS)))
        if errors:  # "not applied" would invite a retry while another request may be under way
            raise min(errors, key=lambda error: error.retryable)

    async def _call_group(
        self, group: GroupId, method: _Unary, data: bytes, context: Context
    ) -> bytes | Status:
        """Execute a call on this node or on the leader of the group. Waits for an election."""
        router, now = self._node.router, asyncio.get_running_loop().time
        until = now() + min(_PATIENCE_SECONDS, _remaining_ms(context) / 1000 - 2 * _PAUSE_SECONDS)
        address, attempts = "", 0
        while True:
            if address:
                outcome = await self._forward(method, _pin(method, data, group), address, context)
            else:
                outcome = await self._call_here(group, method, data, context)
            if isinstance(outcome, bytes) or router.is_draining or _was_forwarded(context):
                return outcome
            error, attempts = from_status(outcome), attempts + 1
            if type(error) not in _WRONG_NODE or (attempts > 1 and now() >= until):
                return outcome
            was_here, address = not address, error.metadata.get("address", "")
            if was_here and not address and not router.serves(group):
                # A replica knows the leader earlier, and answers stale reads without one.
                others = router.other_replicas(group)
                address = others[attempts // 2 % len(others)] if others else ""
            if attempts > 2 or not address:
                await asyncio.sleep(min(_PAUSE_SECONDS, attempts * _PAUSE_SECONDS / 10))

    async def _call_here(
        self, group: GroupId, method: _Unary, data: bytes, context: Context
    ) -> bytes | Status:
        call, known = _parse(method, data, _remaining_ms(context))
        getattr(call, method.field).namespace = namespaces.group_reference(group)
        replying = self._batches.add(call, len(data), known=known, caller=current_caller())
        del call
        reply = await replying
        if reply.HasField("error"):
            return reply.error
        answer: bytes = getattr(reply, method.field).SerializeToString()
        return answer

    def _reserve_for_request(self, size_bytes: int) -> AbstractContextManager[object]:
        """Reserve memory for a large request. Raises Overloaded."""
        if size_bytes <= limits.MAX_BATCH_BYTES:
            return _NO_RESERVATION
        return self._node.admission.calls.reserve(size_bytes)

    def _reserve_for_response(
        self, size_bytes: int, context: Context, *, may_be_refused: bool
    ) -> None:
        """Reserve memory for a large response until it is sent. Raises Overloaded."""
        if size_bytes > limits.MAX_BATCH_BYTES:
            replies = self._node.admission.replies
            reservation = (
                replies.reserve(size_bytes) if may_be_refused else replies.take(size_bytes)
            )

            def on_sent(ctx: Context) -> None:
                del ctx
                reservation.release()

            context.add_done_callback(on_sent)  # type: ignore[arg-type]  # the stub expects a class

    async def _forward(
        self, method: _Unary, data: bytes, address: str, context: Context
    ) -> bytes | Status:
        """Forward the call to the leader, and return its response or its error."""
        channel = self._channels.to(address)
        # The status of a failed call does not say whether gRPC has sent the request.
        if not await is_connected(channel):
            return to_status(Unavailable(f"{self._node} cannot connect to the node at {address}"))
        stub: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]
        stub = channel.unary_unary(f"/{SERVICE}/{method.name}")
        try:
            return await stub(
                data,
                timeout=_remaining_ms(context) / 1000,
                metadata=forwarding_metadata(self._node, context, address),
            )
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.UNAVAILABLE:
                self._channels.doubt(address)
            # gRPC reports a broken connection as UNAVAILABLE. An UNAVAILABLE from this node would
            # tell the client that the write was not applied, so the error is converted.
            return to_status(from_rpc_error(error, write=_writes(method, data)))

    async def _session(self, messages: AsyncIterator[bytes], context: Context) -> None:
        group = await group_of_stream(self._node, "KV/Session", context)
        caller = current_caller()
        session = ServerSession(self._node, context, caller, group)

        def announce() -> None:
            try:
                session.announce(self._node.announcer.leadership(group, caller))
            except NamespaceNotFound as dropped:
                session.end(dropped)

        unsubscribe = self._node.announcer.follow(group, announce)
        announce()
        error: BaseException | None = None
        try:
            async with asyncio.TaskGroup() as tasks:
                writer = tasks.create_task(session.write())
                async for message in messages:
                    try:
                        await session.take(message)
                    except DecodeError:
                        error = InvalidArgument("the message is not a SessionRequest")
                        break  # earlier calls are still answered
                await session.finish()
                await writer
        except* grpc.aio.InternalError:
            # grpc.aio raises InternalError if the client has closed the stream.
            logger.debug(
                "a client of %s has disconnected before it received all replies", self._node
            )
        except* NamespaceNotFound as ended:
            error = ended.exceptions[0]
        finally:
            unsubscribe()
            session.close()
        if isinstance(error, KvorumError):
            await abort(context, to_status(error))


def _parse(method: _Unary, data: bytes, timeout_ms: int) -> tuple[Call, bool]:
    """Return the call, and whether this version knows all of its fields. False means "not sure".

    Raises InvalidArgument.
    """
    call = Call(timeout_ms=timeout_ms)
    request: Message = getattr(call, method.field)
    request.SetInParent()
    try:
        request.MergeFromString(data)
    except DecodeError:
        raise InvalidArgument(f"the request is not a {method.name}Request") from None
    # For a large value, the check would cost another serialization.
    known = len(data) <= limits.MAX_BATCH_BYTES and is_all_known(request, data)
    if not known:
        request.ParseFromString(data)
    return call, known


def _writes(method: _Unary, data: bytes) -> bool:
    """Return whether a request can change anything. Many transactions only read."""
    return method.writes and not only_reads(_parse(method, data, 0)[0], method.field)


def _pin(method: _Unary, data: bytes, group: GroupId) -> bytes:
    """Let a serialized request name its group. The last value of a field counts."""
    request = getattr(Call(), method.field)
    request.namespace = namespaces.group_reference(group)
    suffix: bytes = request.SerializeToString()
    return data + suffix


def _remaining_ms(context: Context) -> int:
    """Return the time until the deadline of the call, but at most MAX_CALL_TIMEOUT_MS."""
    remaining = cast("float | None", context.time_remaining())  # None without a deadline
    if remaining is None:
        return limits.MAX_CALL_TIMEOUT_MS
    return max(1, min(int(remaining * 1000), limits.MAX_CALL_TIMEOUT_MS))


def _was_forwarded(context: Context) -> bool:
    return any(key == FORWARDED for key, _ in context.invocation_metadata() or ())
