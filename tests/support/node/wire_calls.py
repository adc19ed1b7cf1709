"""Calls of a client without the library, for tests of routing and of permissions."""

from collections.abc import Awaitable
from typing import Any

import grpc.aio
import pytest
from google.protobuf.message import Message

from kvorum._base.protocol.status import from_rpc_error
from kvorum.errors import KvorumError
from kvorum_node.node import Node
from kvorum_node.raft.types import GroupId
from kvorumpb.v1 import kv_pb2, namespace_pb2, watch_pb2
from tests.support.eventually import DEADLINE_SECONDS
from tools.support.wire_client import WireClient

type Metadata = tuple[tuple[str, str], ...]


def in_namespace(reference: str) -> Metadata:
    return (("kvorum-namespace", reference),)


async def unary(client: WireClient, request: Message, metadata: Metadata = ()) -> Any:
    """Call the method of the KV service that has this type of request."""
    method = type(request).__name__.removesuffix("Request")
    module = namespace_pb2 if "Namespaces" in method else kv_pb2
    call: Any = client.channel.unary_unary(f"/kvorumpb.v1.KV/{method}")
    data = await call(request.SerializeToString(), timeout=DEADLINE_SECONDS, metadata=metadata)
    return getattr(module, f"{method}Response").FromString(data)


async def refusal(call: Awaitable[object]) -> KvorumError:
    """The error with which an RPC ends."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return from_rpc_error(caught.value)


class Session:
    """A session stream with one call at a time."""

    def __init__(self, client: WireClient, metadata: Metadata = ()) -> None:
        self.leadership = kv_pb2.Leadership()
        """The last one that the node has sent."""
        self._stream: Any = client.channel.stream_stream("/kvorumpb.v1.KV/Session")(
            timeout=DEADLINE_SECONDS, metadata=metadata
        )

    async def read(self) -> kv_pb2.SessionResponse:
        response = kv_pb2.SessionResponse.FromString(await self._stream.read())
        if response.HasField("leadership"):
            self.leadership = response.leadership
        return response

    async def ask(self, **request: Any) -> kv_pb2.Reply:
        message = kv_pb2.SessionRequest(calls=[kv_pb2.Call(id=1, **request)])
        await self._stream.write(message.SerializeToString())
        while not (replies := (await self.read()).replies):
            pass
        return replies[0]


class Watches:
    """A watch stream."""

    def __init__(self, client: WireClient, metadata: Metadata = ()) -> None:
        self._updates: list[watch_pb2.WatchUpdate] = []
        self._stream: Any = client.channel.stream_stream("/kvorumpb.v1.Watch/Watch")(
            timeout=DEADLINE_SECONDS, metadata=metadata
        )

    async def send(self, **request: Any) -> None:
        await self._stream.write(watch_pb2.WatchRequest(**request).SerializeToString())

    async def begin(self, watch_id: int, **fields: Any) -> watch_pb2.WatchUpdate:
        """Returns the next update."""
        await self.send(begin={"watch_id": watch_id, "progress_interval_ms": 3_600_000, **fields})
        return await self.next()

    async def next(self) -> watch_pb2.WatchUpdate:
        while not self._updates:
            self._updates += watch_pb2.WatchResponse.FromString(await self._stream.read()).updates
        return self._updates.pop(0)


def isolate(node: Node, group: int, patch: pytest.MonkeyPatch) -> None:
    """Discard the messages of one group to the node."""
    receive = node.driver.receive

    def filtered(to: GroupId, *arguments: Any, **options: Any) -> None:
        receive(GroupId(0) if to == group else to, *arguments, **options)  # no node has the group 0

    patch.setattr(node.driver, "receive", filtered)
