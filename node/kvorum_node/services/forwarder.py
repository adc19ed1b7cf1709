"""Forwards the calls of this node's clients to the leaders of their groups.

The calls of one user to one node share a stream (forwarding_stream.py), whatever their namespaces
are. The stream has the credentials of this user, so the leader checks permissions as for any other
session. Large calls, calls about namespaces and calls to older versions have their own unary RPCs.

Rules:

- This module makes one attempt, and its error says whether a write may have been applied.
- A call names its group by ID. The next node may already know a later namespace with the same name.
- A call does not wait long for a node that is no longer the leader. That node may be frozen.
- If only a third node has a connection to the leader, that node relays the stream (relay.py).
"""

import asyncio
import math
from collections.abc import Coroutine, Iterable
from functools import partial
from typing import Any, Final

import grpc.aio

from kvorum import limits
from kvorum._shared import namespaces
from kvorum._shared.network.channels import Channels, is_connected
from kvorum._shared.network.cluster_view import Route
from kvorum._shared.network.relaying import addressed_to
from kvorum._shared.operations import is_forwardable_write
from kvorum._shared.status import from_rpc_error
from kvorum.errors import DeadlineExceeded, KvorumError
from kvorum_node.access.authorizer import SEVERAL_SOURCES, Caller, Credentials
from kvorum_node.group.submissions import overloaded
from kvorum_node.node import Node
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId, node_name
from kvorum_node.requests.message import Emit, timeout_seconds
from kvorum_node.requests.spreading import BUSY_LOAD
from kvorum_node.services.authentication import Metadata, forwarded_credentials, forwarding_metadata
from kvorum_node.services.forwarding_stream import Forwarded, ForwardingStream
from kvorumpb.v1.kv_pb2 import Call, Reply, SessionResponse

REPLACED_SECONDS: Final = 2.0
"""How long a replaced leader may still answer. If it works, it needs up to an election timeout."""
IDLE_SECONDS: Final = 10.0
"""A stream is closed if it has carried nothing for this time."""
_CHECK_SECONDS: Final = 0.25

_SERVICE: Final = "/kvorumpb.v1.KV/"


class Forwarder:
    """The forwarded calls of one node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._loop = asyncio.get_running_loop()
        self._channels = Channels(node.security)
        self._streams: dict[tuple[Route, Credentials], ForwardingStream] = {}
        self._tasks: dict[ForwardingStream | Forwarded, asyncio.Task[None]] = {}
        self._pending: dict[asyncio.Future[Reply], Forwarded] = {}
        self._pending_bytes = 0
        self._timer: asyncio.TimerHandle | None = None

    async def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)
        await self._channels.close()

    def route_to_leader(self, group: GroupId) -> Route | None:
        """Return the route to the group's leader. None if this node leads or knows no leader."""
        node, reports = self._node, self._node.reports
        _, leader = node.router.leader_of(group)
        if leader == node.id:
            return None
        addresses = node.replica.group.addresses
        if leader is None or not reports.is_up(leader):
            leading = reports.any_leader_of(group)
            witness = reports.witnesses().get(leading.node) if leading else None
            if leading and witness and witness in addresses:
                return Route(addresses[witness], node_name(leading.node))
        return Route(addresses[leader]) if leader and leader in addresses else None

    def forward(
        self,
        call: Call,
        size_bytes: int,
        *,
        writes: bool,
        group: GroupId,
        route: Route,
        caller: Caller | None,
    ) -> asyncio.Future[Reply]:
        """Forward the call, and modify it for that purpose.

        An error is returned in the reply instead of being raised. The caller may cancel the wait.
        """
        deadline = self._loop.time() + timeout_seconds(call.timeout_ms)
        reply: asyncio.Future[Reply] = self._loop.create_future()
        forwarded = Forwarded(call, size_bytes, writes, group, route, deadline, reply)
        if self._pending_bytes + size_bytes > limits.MAX_UNCOMMITTED_BYTES:
            forwarded.fail(overloaded())
            return reply
        if group != DEFAULT_GROUP:
            request = getattr(call, call.WhichOneof("request") or "")
            request.namespace = namespaces.group_reference(group)
        call.source = "" if caller is None else caller.origin.source
        key = route, forwarded_credentials(self._node, caller)
        try:
            (self._streams.get(key) or self._open(*key)).submit(forwarded)
        except KvorumError as error:  # The files for TLS are unreadable.
            forwarded.abandon(str(error))
        self._pending[reply] = forwarded
        self._pending_bytes += size_bytes
        reply.add_done_callback(self._on_ended)
        return reply

    def forward_writes(
        self, group: GroupId, calls: Iterable[Call], emit: Emit, caller: Caller | None
    ) -> list[Call]:
        """Forward the writes of a session. Returns the calls that this node has to answer."""
        others = []
        for call in calls:
            if (
                is_forwardable_write(call)
                and not self._node.router.is_draining
                and (route := self.route_to_leader(group))
            ):
                answer = partial(_emit_copy, emit, call.id)
                self.forward(
                    call, call.ByteSize(), writes=True, group=group, route=route, caller=caller
                ).add_done_callback(answer)
            else:
                others.append(call)
        return others

    def _on_ended(self, reply: asyncio.Future[Reply]) -> None:
        forwarded = self._pending.pop(reply)
        self._pending_bytes -= forwarded.size_bytes
        if (single := self._tasks.get(forwarded)) is not None:
            single.cancel()

    def _start(self, owner: ForwardingStream | Forwarded, work: Coroutine[Any, Any, None]) -> None:
        task = self._tasks[owner] = asyncio.create_task(work, name=f"{self._node} forwarding")
        task.add_done_callback(lambda _: self._tasks.pop(owner))
        self._timer = self._timer or self._loop.call_later(_CHECK_SECONDS, self._check)

    def _metadata(self, route: Route, credentials: Credentials, source: str) -> Metadata:
        own = forwarding_metadata(self._node, route.address, credentials, source)
        return own + addressed_to(route.member)

    def _open(self, route: Route, credentials: Credentials) -> ForwardingStream:
        channel = self._channels.to(route.address)
        rpc: grpc.aio.StreamStreamMultiCallable[bytes, SessionResponse] = channel.stream_stream(
            f"{_SERVICE}Session",
            response_deserializer=SessionResponse.FromString,
        )
        stream = self._streams[route, credentials] = ForwardingStream(
            rpc(metadata=self._metadata(route, credentials, SEVERAL_SOURCES)),
            f"the connection of {self._node} to the node at {route.address}",
            lambda one: self._start(one, self._send_single(one, channel, credentials)),
            partial(self._is_busy, route.address),
        )

        async def run() -> None:
            try:
                await stream.run()
                self._channels.doubt(route.address)
            finally:
                if self._streams.get((route, credentials)) is stream:
                    del self._streams[route, credentials]

        self._start(stream, run())
        return stream

    def _is_busy(self, address: str) -> bool:
        nodes = self._node.replica.group.addresses.items()
        return any(self._node.load(node) > BUSY_LOAD for node, known in nodes if known == address)

    async def _send_single(
        self, forwarded: Forwarded, channel: grpc.aio.Channel, credentials: Credentials
    ) -> None:
        address, field = forwarded.route.address, forwarded.call.WhichOneof("request") or ""
        # The status of a failed call does not say whether gRPC has sent the request.
        if not await is_connected(channel):
            forwarded.abandon(f"{self._node} cannot connect to the node at {address}")
        if forwarded.reply.done():
            return
        rpc: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]
        rpc = channel.unary_unary(_SERVICE + field.title().replace("_", ""))
        answering = rpc(
            getattr(forwarded.call, field).SerializeToString(),
            timeout=forwarded.deadline - self._loop.time(),
            metadata=self._metadata(forwarded.route, credentials, forwarded.call.source),
        )
        forwarded.is_sent, forwarded.call = True, Call()  # This frees a large value.
        try:
            data, reply = await answering, Reply()
        except grpc.aio.AioRpcError as error:
            forwarded.fail(from_rpc_error(error, write=forwarded.writes))
        else:
            getattr(reply, field).SetInParent()
            getattr(reply, field).MergeFromString(data)
            forwarded.answer(reply)

    def _check(self) -> None:
        """End the calls that wait in vain, and close unused streams."""
        now = self._loop.time()
        for forwarded in self._pending.values():
            if now >= forwarded.deadline:
                forwarded.fail(DeadlineExceeded("the leader has not answered in time"))
            elif not self._is_replaced(forwarded):
                forwarded.abandon_at = math.inf
            elif now >= forwarded.abandon_at or not forwarded.is_sent:
                forwarded.abandon(f"the former leader has not answered {self._node}")
            else:
                forwarded.abandon_at = min(forwarded.abandon_at, now + REPLACED_SECONDS)
        for key, stream in tuple(self._streams.items()):
            stream.drop_ended()
            if stream.is_idle and now > stream.used_at + IDLE_SECONDS:
                self._tasks[self._streams.pop(key)].cancel()
        self._timer = self._loop.call_later(_CHECK_SECONDS, self._check) if self._tasks else None

    def _is_replaced(self, forwarded: Forwarded) -> bool:
        if self._node.router.leader_of(forwarded.group)[1] == self._node.id:
            return True
        return self.route_to_leader(forwarded.group) not in (None, forwarded.route)


def _emit_copy(emit: Emit, call: int, replying: asyncio.Future[Reply]) -> None:
    """Pass on a copy of the reply.

    The original would keep its whole batch in memory until a slow client reads it.
    """
    reply = Reply()
    reply.CopyFrom(replying.result())
    reply.id = call
    emit([reply])
