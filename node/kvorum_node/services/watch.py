"""The Watch service: one stream carries many watches, which the client begins and ends.

A message is built only when flow control has accepted the previous one. Therefore, a client that
does not read uses the memory of one message. The package `watches` decides what the messages
contain.

A watch belongs to the group of its stream, unless it names a namespace. The stream then has one
part for each group. Watches are not forwarded: a node without a replica names the leader.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Coroutine, Sequence
from typing import Any

import grpc
import grpc.aio

from kvorum import limits
from kvorum._base.network.relaying import ACCEPTS_REDIRECTS
from kvorum._base.protocol import namespaces
from kvorum._base.protocol.partitions import partition_of_watch
from kvorum._base.protocol.status import to_status
from kvorum.errors import InvalidArgument, KvorumError, PermissionDenied, Unavailable
from kvorum_node.access.audit import Audit
from kvorum_node.access.authorizer import Authorizer, Caller
from kvorum_node.access.calls import require_watch
from kvorum_node.access.permissions import EVERYTHING
from kvorum_node.node import Node
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId
from kvorum_node.services.authentication import current_caller
from kvorum_node.services.errors import Context, set_error
from kvorum_node.services.routing import group_of_stream
from kvorum_node.watches import WatchStream
from kvorumpb.v1 import watch_pb2

SERVICE = "kvorumpb.v1.Watch"
_METHOD = "Watch/Watch"

type Requests = AsyncIterator[watch_pb2.WatchRequest]

logger = logging.getLogger("kvorum.node")


def accepts_redirects(context: Context) -> bool:
    """Return whether the client can continue its watches on another node."""
    return any(pair == ACCEPTS_REDIRECTS for pair in context.invocation_metadata() or ())


class WatchService:
    def __init__(self, node: Node, audit: Audit | None = None) -> None:
        self._node = node
        self._audit = audit

    def handler(self) -> grpc.GenericRpcHandler:
        watch: grpc.RpcMethodHandler[Any, Any] = grpc.stream_stream_rpc_method_handler(
            self._watch,
            request_deserializer=watch_pb2.WatchRequest.FromString,
            response_serializer=watch_pb2.WatchResponse.SerializeToString,
        )
        return grpc.method_handlers_generic_handler(SERVICE, {"Watch": watch})

    async def _watch(self, requests: Requests, context: Context) -> None:
        group = await group_of_stream(self._node, _METHOD, context)
        try:
            with self._node.admission.watches.stream():
                await _Rpc(self._node, self._audit, context, group).serve(requests)
        except KvorumError as error:
            # The stream may be frozen, so a cycle would keep its memory (process/garbage.py).
            error.__traceback__ = None
            set_error(context, to_status(error))
        except grpc.aio.InternalError:
            # grpc.aio raises InternalError if the client has closed the stream.
            logger.debug("a client of %s has disconnected without ending its watches", self._node)


class _Rpc:
    """One stream of a client. It ends with the part of its own group, or with any error."""

    def __init__(self, node: Node, audit: Audit | None, context: Context, group: GroupId) -> None:
        self._node = node
        self._audit = audit
        self._context = context
        self._group = group
        self._caller = current_caller()
        self._parts: dict[GroupId, WatchStream] = {}
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._error: BaseException | None = None
        self._writing = asyncio.Lock()
        self._has_read = self._has_written = False

    async def serve(self, requests: Requests) -> None:
        """Serve the watches until the stream ends. Raise the `KvorumError` that has ended it."""
        self._own, access = self._open(self._group)
        self._start(self._read(requests))
        try:
            await self._write(self._group, self._own, access)
        finally:
            self._own.close()
            for part in self._parts.values():
                part.close()
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._error is not None:
            raise self._error
        if not self._node.router.serves(self._group):
            raise self._node.router.redirect(self._group)

    def _open(self, group: GroupId) -> tuple[WatchStream, _Access]:
        node = self._node
        if not node.router.serves(group):
            raise node.router.redirect(group)
        caller = self._caller and self._caller.within(
            node.namespace_map.current.namespace_of(group).name
        )
        access = _Access(caller, node.replica.authorizer, self._audit)
        hub = node.replicas[group].watches
        part = hub.open_stream(access.authorize, access.report, node.admission.events)
        part.accepts_redirects = accepts_redirects(self._context)
        self._parts[group] = part
        return part, access

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work, name="kvorum watch stream")
        self._tasks[task] = None
        task.add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        del self._tasks[task]
        if not task.cancelled() and (error := task.exception()) is not None:
            self._error = self._error or error
            self._own.close()

    async def _read(self, requests: Requests) -> None:
        """Process the requests of the client. The watches continue after the last request."""
        async for request in requests:
            if request.shared and not self._has_read:
                self._own.is_shared = True
            self._has_read = True
            batch = request.batch.requests if request.HasField("batch") else (request,)
            if len(batch) > limits.MAX_WATCH_UPDATES:
                raise InvalidArgument(
                    f"a batch has {len(batch):,} requests: send up to {limits.MAX_WATCH_UPDATES}"
                )
            for one in batch:
                await self._handle(one)

    async def _handle(self, request: watch_pb2.WatchRequest) -> None:
        begin = request.begin
        watch_id = begin.watch_id or request.end.watch_id or request.progress.watch_id
        part = next((part for part in self._parts.values() if watch_id in part), None)
        if part is None and begin.namespace:
            try:
                part = await self._part_for(begin)
            except KvorumError as error:
                ended = watch_pb2.WatchUpdate(watch_id=watch_id, ended=to_status(error))
                await self._send(watch_pb2.WatchResponse(updates=[ended]))
                return
        await (self._own if part is None else part).handle(request)
        if part is not None and part.is_closed and part is not self._own:
            raise Unavailable("a replica has moved while a watch began: begin it again")

    async def _part_for(self, begin: watch_pb2.BeginWatch) -> WatchStream:
        """Find the group of a watch that names a namespace, and remove the name."""
        if self._own.is_shared:
            raise InvalidArgument(
                "a watch on a shared stream cannot name a namespace: name it in the metadata"
                f" {namespaces.METADATA} of the stream"
            )
        groups: Sequence[GroupId] = (DEFAULT_GROUP,)
        if begin.namespace != namespaces.DEFAULT:
            groups = await self._node.gate.resolve(begin.namespace, self._caller, [_METHOD])
        group = groups[partition_of_watch(begin, len(groups))]
        begin.namespace = ""
        part = self._parts.get(group)
        if part is None or (part.is_closed and part is not self._own):
            part, access = self._open(group)
            self._start(self._write(group, part, access))
        return part

    async def _write(self, group: GroupId, part: WatchStream, access: _Access) -> None:
        """Send the messages of a group as soon as flow control accepts them.

        Raises Unavailable if the permissions have changed. The client then begins its watches
        again, and their permissions are checked again.
        """
        with part.memory:
            while (response := await part.next()) is not None:
                if group != DEFAULT_GROUP and self._caller is not None:
                    await self._node.gate.wait_until_current()
                access.require_unchanged()
                await self._send(response)
                del response  # An idle stream must not keep its last message in memory.

    async def _send(self, response: watch_pb2.WatchResponse) -> None:
        async with self._writing:  # gRPC allows one write at a time
            if not self._has_written:
                self._has_written = True
                response.cluster_id = self._node.cluster_id
                response.group = self._group
                response.shared = self._own.is_shared
                response.directories.update(self._node.announcer.directories())
                response.member_count = len(self._node.replica.group.addresses)
            await self._context.write(response)


class _Access:
    """The permissions of the caller."""

    def __init__(self, caller: Caller | None, authorizer: Authorizer, audit: Audit | None) -> None:
        self._caller = caller
        self._authorizer = authorizer
        self._audit = audit
        self._allowed = EVERYTHING if caller is None else caller.allowed

    async def authorize(self, begin: watch_pb2.BeginWatch) -> None:
        """Raise `PermissionDenied` or `Unauthenticated` unless the caller may begin the watch."""
        if self._caller is None:
            return
        try:
            require_watch(self._caller.allowed, begin)
        except PermissionDenied:
            # The user may have new permissions that have not reached this node yet.
            await self._authorizer.catch_up()
            require_watch(self._caller.allowed, begin)

    def report(self, begin: watch_pb2.BeginWatch, error: KvorumError | None) -> None:
        if self._audit is not None and self._caller is not None:
            self._audit.watch(self._caller, begin, error)

    def require_unchanged(self) -> None:
        """Raise `Unavailable` if the permissions of the caller have changed.

        Raises `Unauthenticated` if its credentials are no longer valid.
        """
        if self._caller is not None and self._caller.allowed != self._allowed:
            raise Unavailable("the permissions have changed: begin the watch again")
