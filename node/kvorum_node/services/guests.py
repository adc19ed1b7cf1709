"""The gRPC server of a shared directory (kvorum_node/sharing), on a Unix socket.

The permissions of the socket's folder decide who can connect, so callers are not authenticated.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from functools import partial
from typing import Any, Final, Self

import grpc
import grpc.aio

from kvorum._base.network.channels import connect
from kvorum._base.platform import forks, uninstrumented
from kvorum._base.platform.poller import prepare_poller
from kvorum._base.protocol.status import from_rpc_error, is_from_node, to_status
from kvorum.errors import DeadlineExceeded, KvorumError, Unavailable
from kvorum_node.group.snapshots.export import STALLED_SECONDS
from kvorum_node.node import Node
from kvorum_node.services.errors import abort
from kvorum_node.services.kv import KvService
from kvorum_node.services.options import SERVER_OPTIONS
from kvorum_node.services.watch import WatchService
from kvorumpb.v1.cluster_pb2 import SaveSnapshotRequest, SaveSnapshotResponse

type Export = Callable[[int, str], AsyncGenerator[SaveSnapshotResponse]]
"""Exports a namespace in at most the given format."""

_SNAPSHOT_SERVICE: Final = "kvorumpb.v1.Cluster"
_GRACE_SECONDS: Final = 0.1
"""How long streams may take to end. Usually their guests have disconnected already."""


class GuestServer:
    """Serves calls, watches and snapshots, but no administration."""

    def __init__(self, server: grpc.aio.Server) -> None:
        self._server = server

    @classmethod
    async def start(cls, node: Node, export: Export, path: str) -> Self:
        """Start a server on the Unix socket at `path`. Raise `RuntimeError` if that fails."""
        save: grpc.RpcMethodHandler[Any, Any] = grpc.unary_stream_rpc_method_handler(
            partial(_save_snapshot, export),
            request_deserializer=SaveSnapshotRequest.FromString,
            response_serializer=SaveSnapshotResponse.SerializeToString,
        )
        handlers = [
            KvService(node).handler(),
            WatchService(node).handler(),
            grpc.method_handlers_generic_handler(_SNAPSHOT_SERVICE, {"SaveSnapshot": save}),
        ]
        prepare_poller()
        server = uninstrumented.server(handlers=handlers, options=SERVER_OPTIONS)
        forks.add_channel(server, connect_seconds=0)
        server.add_insecure_port(f"unix:{path}")
        await server.start()
        return cls(server)

    async def stop(self) -> None:
        await self._server.stop(_GRACE_SECONDS)


async def _save_snapshot(
    export: Export, request: SaveSnapshotRequest, context: grpc.aio.ServicerContext[Any, Any]
) -> None:
    try:
        async with aclosing(export(request.max_format, request.namespace)) as parts:
            async for part in parts:
                async with asyncio.timeout(STALLED_SECONDS):  # the export occupies disk space
                    await context.write(part)
    except TimeoutError:
        stalled = DeadlineExceeded(f"the guest has read nothing for {STALLED_SECONDS:g} s")
        await abort(context, to_status(stalled))
    except grpc.aio.InternalError:
        return  # the guest has closed the stream
    except KvorumError as error:
        await abort(context, to_status(error))


async def fetch_snapshot(
    address: str, max_format: int, namespace: str
) -> AsyncGenerator[SaveSnapshotResponse]:
    """Yield the parts of a snapshot that the server at this address sends. Raises KvorumError."""
    async with connect(address) as channel:
        call = channel.unary_stream(
            f"/{_SNAPSHOT_SERVICE}/SaveSnapshot",
            request_serializer=SaveSnapshotRequest.SerializeToString,
            response_deserializer=SaveSnapshotResponse.FromString,
        )(SaveSnapshotRequest(max_format=max_format, namespace=namespace))
        try:
            async for part in call:
                yield part
        except grpc.aio.AioRpcError as error:
            if is_from_node(error):
                raise from_rpc_error(error) from error
            raise Unavailable(
                "the owner of the directory has ended or forked: try again"
            ) from error
