"""The unary methods of the KV service. Every node accepts them, for every namespace.

Rules:

- A follower forwards writes to the leader (forwarder.py). It answers reads itself if it can.
- Only the node that the client has called forwards, so there are no loops.
- For `default`, it forwards once. For another namespace, it repeats a call that was *not applied*:
  its knowledge of the leader is only a hint, and replicas move while all nodes are healthy.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, NamedTuple, cast

from google.protobuf.message import DecodeError, Message
from google.rpc.status_pb2 import Status

from kvorum import limits
from kvorum._base.network.cluster_view import Route
from kvorum._base.network.relaying import WANTS_SIGNS_OF_LIFE
from kvorum._base.protocol import namespaces
from kvorum._base.protocol.merged_list import MergedList
from kvorum._base.protocol.namespaces import MAP_REQUESTS
from kvorum._base.protocol.operations import is_renewal
from kvorum._base.protocol.partitions import partition_of_call
from kvorum._base.protocol.status import from_status, to_status
from kvorum._base.task_groups import gather_or_cancel
from kvorum._transport.session.outbox import timeout_ms
from kvorum.errors import InvalidArgument, KvorumError, OutcomeUnknown, Overloaded, ShuttingDown
from kvorum_node.budget import RETRY_DELAY_MS, SMALL_BYTES, Reservation
from kvorum_node.node import Node
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId
from kvorum_node.requests.translation import only_reads
from kvorum_node.services.authentication import FORWARDED, current_caller
from kvorum_node.services.errors import Context, abort
from kvorum_node.services.forwarder import Forwarder
from kvorum_node.services.running_calls import RunningCalls
from kvorum_node.services.sampling import AddBytes, Sample
from kvorum_node.unknown_fields import is_all_known
from kvorum_node.validation import validate_fields_are_set
from kvorumpb.v1 import kv_pb2
from kvorumpb.v1.kv_pb2 import Call, Reply


class Method(NamedTuple):
    """A unary method: its name, and the field of Call and Reply that contains its messages."""

    name: str
    field: str
    writes: bool = True


METHODS: Final = (
    Method("Get", "get", writes=False),
    Method("List", "list", writes=False),
    Method("Put", "put"),
    Method("Delete", "delete"),
    Method("Txn", "txn"),
    Method("RegisterClient", "register_client"),
    Method("GetNamespaces", "get_namespaces", writes=False),
    Method("ChangeNamespaces", "change_namespaces"),
)

_CALL_BYTES: Final = 16 * limits.KIB
"""The memory of a unary call besides its request, in gRPC and in Python."""

_PATIENCE_SECONDS: Final = 5.0
"""How long a call waits for a leader of its namespace."""
_PAUSE_SECONDS: Final = 0.1
"""The longest pause between two attempts."""
_PARALLEL_PARTITIONS: Final = 8
"""How many partitions a call asks at a time. This limits the memory of a merged list."""


class _Request:
    """The request of a unary call. Raises InvalidArgument."""

    __slots__ = (
        "_call",
        "context",
        "data",
        "is_known",
        "may_forward",
        "method",
        "reference",
        "shows_life",
        "writes",
    )

    def __init__(self, method: Method, data: bytes, context: Context) -> None:
        self.method, self.data, self.context = method, data, context
        call = self._parse()
        message = getattr(call, method.field)
        is_small = len(data) <= limits.MAX_BATCH_BYTES
        self.is_known = is_small and is_all_known(message, data)
        """Whether this version knows all fields. False means "not sure": for a large value, the
        check would cost another serialization."""
        self._call = call if self.is_known or not is_small else None
        self.writes = method.writes and not only_reads(call, method.field)
        metadata = dict(context.invocation_metadata() or ())
        self.may_forward = FORWARDED not in metadata
        self.shows_life = WANTS_SIGNS_OF_LIFE in metadata.items()
        if method.field == "txn" and self.writes and self.may_forward:
            validate_fields_are_set(call.txn, metadata)
        self.reference = ""
        """The namespace that the call selects."""
        if method.field not in MAP_REQUESTS:
            self.reference = message.namespace or str(metadata.get(namespaces.METADATA, ""))

    @property
    def call(self) -> Call:
        self._call = self._call or self._parse()
        return self._call

    def take_call(self, group: GroupId) -> Call:
        """Return a call for one attempt. This object does not keep it, because it may be large."""
        call, self._call = self.call, None
        call.timeout_ms = _remaining_ms(self.context)
        if self.method.field not in MAP_REQUESTS:
            reference = "" if group == DEFAULT_GROUP else namespaces.group_reference(group)
            getattr(call, self.method.field).namespace = reference
        return call

    def _parse(self) -> Call:
        call = Call()
        message: Message = getattr(call, self.method.field)
        message.SetInParent()
        try:
            message.MergeFromString(self.data)
        except DecodeError:
            raise InvalidArgument(f"the request is not a {self.method.name}Request") from None
        return call


class UnaryCalls:
    def __init__(
        self,
        node: Node,
        forwarder: Forwarder,
        running: RunningCalls,
        samples: Sequence[Sample] = (),
    ) -> None:
        self._samples = samples
        self._node = node
        self._forwarder = forwarder
        self._running = running

    def handler(self, method: Method) -> Callable[[bytes, Context], Awaitable[bytes]]:
        async def serve(data: bytes, context: Context) -> bytes:
            try:
                with self._reserve_for_request(method, data, context):
                    outcome = await self._execute(_Request(method, data, context))
            except KvorumError as refusal:
                outcome = to_status(refusal, retry_delay_ms=RETRY_DELAY_MS)
            if isinstance(outcome, bytes):
                return outcome
            # The exception that ends a call stays in memory until the next garbage collection, and
            # so do the local variables of its frames. None of them may be a large value.
            del data
            await abort(context, outcome)

        return serve

    async def _execute(self, request: _Request) -> bytes | Status:
        """Return the response or the error, before the ports close. Raises KvorumError."""
        self._running.is_called_by_peers |= not request.may_forward
        sampled = self._sample(request) if self._samples and request.may_forward else ()
        task = asyncio.current_task()
        assert task is not None  # noqa: S101 - every handler runs in a task
        self._running.tasks.add(task)
        try:
            if request.shows_life:
                await request.context.send_initial_metadata(())
            if request.reference in ("", namespaces.DEFAULT):
                outcome = await self._call_group(DEFAULT_GROUP, request)
            else:
                outcome = await self._call_namespace(request)
        except asyncio.CancelledError:
            if task in self._running.tasks or task.uncancel():  # The client has ended the call.
                raise
            kind = OutcomeUnknown if request.writes else ShuttingDown
            return to_status(kind(f"{self._node} stops before it knows the outcome of the call"))
        finally:
            self._running.tasks.discard(task)
        if isinstance(outcome, bytes) and len(outcome) > SMALL_BYTES:
            self._reserve_for_response(
                len(outcome), request.context, may_be_refused=not request.writes
            )
        for add_bytes in sampled:
            add_bytes(len(outcome) if isinstance(outcome, bytes) else outcome.ByteSize())
        return outcome

    def _sample(self, request: _Request) -> list[AddBytes]:
        asked = [request.call], request.reference, current_caller()
        return [one for sample in self._samples for one in sample.count(*asked).values()]

    async def _call_namespace(self, request: _Request) -> bytes | Status:
        groups = await self._node.gate.resolve(request.reference, current_caller(), [request.call])
        if (partition := partition_of_call(request.call, len(groups))) is not None:
            return await self._call_group(groups[partition], request)
        if request.call.HasField("register_client"):
            each = dict.fromkeys(range(len(groups)), request.call.register_client)
            await self._call_partitions(groups, request, each, lambda *_: None)
            return kv_pb2.RegisterClientResponse().SerializeToString()
        merged = MergedList(request.call.list, len(groups))

        def add(partition: int, page: bytes) -> None:
            merged.add(partition, kv_pb2.ListResponse.FromString(page))

        while parts := merged.requests():
            await self._call_partitions(groups, request, parts, add)
        return merged.response().SerializeToString()

    async def _call_partitions(
        self,
        groups: Sequence[GroupId],
        whole: _Request,
        parts: Mapping[int, kv_pb2.ListRequest | kv_pb2.RegisterClientRequest],
        take: Callable[[int, bytes], None],
    ) -> None:
        """Send each partition its request, and pass its response to `take`. Raises KvorumError."""
        waiting, errors = iter(parts.items()), list[KvorumError]()

        async def work() -> None:
            for partition, part in waiting:
                request = _Request(whole.method, part.SerializeToString(), whole.context)
                outcome = await self._call_group(groups[partition], request)
                if isinstance(outcome, bytes):
                    take(partition, outcome)
                else:
                    errors.append(from_status(outcome, write=whole.writes))
                if errors:
                    return

        await gather_or_cancel(work() for _ in range(_PARALLEL_PARTITIONS))
        if errors:  # "not applied" would invite a retry while another request may be under way
            raise min(errors, key=lambda error: error.retryable)

    async def _call_group(self, group: GroupId, request: _Request) -> bytes | Status:
        """Execute a call on this node or on the leader of the group."""
        forwarder, attempts, until = self._forwarder, 0, math.inf
        is_forwardable = request.writes and request.is_known and request.may_forward
        route = forwarder.route_of_write(group) if is_forwardable else None
        while (reply := await self._attempt(group, request, route)).HasField("error"):
            error, attempts, was_here = from_status(reply.error), attempts + 1, route is None
            if not (request.may_forward and forwarder.may_pass_on(error)):
                return reply.error
            route = forwarder.route_after(error, group, attempts, was_here=was_here)
            now = asyncio.get_running_loop().time()
            remaining = _remaining_ms(request.context) / 1000 - 2 * _PAUSE_SECONDS
            until = min(until, now + min(_PATIENCE_SECONDS, remaining))
            if (attempts > 1 or not was_here or route is None) and (
                group == DEFAULT_GROUP or now >= until
            ):
                return reply.error
            if attempts > 2 or route is None:
                await asyncio.sleep(min(_PAUSE_SECONDS, attempts * _PAUSE_SECONDS / 10))
        response: bytes = getattr(reply, request.method.field).SerializeToString()
        return response

    def _attempt(
        self, group: GroupId, request: _Request, route: Route | None
    ) -> asyncio.Future[Reply]:
        """Make one attempt: forward the call along the route, or execute it here without one."""
        call, size, caller = request.take_call(group), len(request.data), current_caller()
        if route is not None:
            return self._forwarder.forward(
                call, size, writes=request.writes, group=group, route=route, caller=caller
            )
        return self._forwarder.execute_here(call, known=request.is_known, caller=caller)

    def _reserve_for_request(self, method: Method, data: bytes, context: Context) -> Reservation:
        """Reserve memory for a call. Raises Overloaded, but not for the renewal of a lease."""
        calls, size_bytes = self._node.admission.calls, len(data) + _CALL_BYTES
        try:
            return calls.reserve(size_bytes)
        except Overloaded:
            if len(data) > SMALL_BYTES or not is_renewal(_Request(method, data, context).call):
                raise
        return calls.take(size_bytes)

    def _reserve_for_response(
        self, size_bytes: int, context: Context, *, may_be_refused: bool
    ) -> None:
        """Reserve memory for a response until it is sent. Raises Overloaded."""
        replies = self._node.admission.replies
        reservation = (replies.reserve if may_be_refused else replies.take)(size_bytes)
        context.add_done_callback(lambda _: reservation.release())  # type: ignore[arg-type]  # the stub expects a class


def _remaining_ms(context: Context) -> int:
    """Return the time until the deadline of the call, but at most MAX_CALL_TIMEOUT_MS."""
    remaining = cast("float | None", context.time_remaining())  # None without a deadline
    return limits.MAX_CALL_TIMEOUT_MS if remaining is None else timeout_ms(remaining)
