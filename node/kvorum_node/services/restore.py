"""Cluster/RestoreNamespace: passes the stream of a client to namespaces/restores.py."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial
from typing import Any

import grpc
import grpc.aio

from kvorum._base.protocol.status import to_status
from kvorum.errors import DeadlineExceeded, InvalidArgument, KvorumError
from kvorum_node import validation
from kvorum_node.access.audit_fields import namespace_fields
from kvorum_node.group.snapshots.export import STALLED_SECONDS
from kvorum_node.node import Node
from kvorum_node.services.authentication import current_caller, require_administrator
from kvorum_node.services.errors import Context, abort
from kvorumpb.v1.cluster_pb2 import (
    RestoreNamespaceRequest,
    RestoreNamespaceResponse,
    SaveSnapshotResponse,
)
from kvorumpb.v1.namespace_pb2 import ChangeNamespacesRequest


def restore_handler(node: Node) -> grpc.RpcMethodHandler[Any, Any]:
    return grpc.stream_stream_rpc_method_handler(
        partial(_restore, node),
        request_deserializer=RestoreNamespaceRequest.FromString,
        response_serializer=RestoreNamespaceResponse.SerializeToString,
    )


async def _restore(node: Node, requests: object, context: Context) -> None:
    del requests  # this iterator would keep the last message in memory
    try:
        first = await _read(context)
        if (caller := current_caller()) is not None:
            caller.details = namespace_fields(ChangeNamespacesRequest(create=first.create))
            _ = caller.origin  # a relayed connection may be closed when the call ends
        if not first.HasField("create"):
            raise InvalidArgument("the first message of a restore must describe the namespace")
        validation.validate_known(first.create, "the namespace")
        accepted = partial(context.write, RestoreNamespaceResponse())
        async with aclosing(_parts(context)) as parts:
            created = await node.restores.restore(first.create, parts, accepted)
        await context.write(RestoreNamespaceResponse(id=created))
    except grpc.aio.InternalError:
        return  # the client has closed the stream
    except KvorumError as error:
        await abort(context, to_status(error))


async def _parts(context: Context) -> AsyncGenerator[SaveSnapshotResponse]:
    while (request := await _read(context)).HasField("part"):
        require_administrator(current_caller())
        yield request.part


async def _read(context: Context) -> RestoreNamespaceRequest:
    """The next message. It is empty at the end of the stream."""
    try:
        async with asyncio.timeout(STALLED_SECONDS):
            request = await context.read()
    except TimeoutError:
        raise DeadlineExceeded(f"the client has sent nothing for {STALLED_SECONDS:g} s") from None
    return request if isinstance(request, RestoreNamespaceRequest) else RestoreNamespaceRequest()
