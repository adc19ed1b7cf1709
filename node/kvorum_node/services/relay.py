"""Relays RPCs to other members, for clients that cannot reach them (_base/network/relaying.py).

The relay copies the messages of any method in both directions, without decoding them. The member
therefore handles the RPC as if the client had made it: it checks the permissions, recognizes
retried writes, and writes the audit log.

Rules:

- The client names a member, never an address. A node connects only to members of its cluster.
- Only methods for clients are relayed. This node presents its own certificate to the member, so a
  relayed method for nodes would give every client the rights of a node.
- An RPC is relayed once, because the member does not get the metadata that names it.
- An RPC that a node has sent to the wrong node is refused. The sender then connects again.
- A message of a stream cannot be refused. It counts in the budget, and the node refuses others.
- Errors are passed on unchanged. A broken connection to the member looks like a broken connection
  of the client: the outcome of a write is unknown.
"""

import asyncio
from collections.abc import Mapping
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, Final, NoReturn

import grpc
import grpc.aio

from kvorum._base.network.channels import Channels
from kvorum._base.network.relaying import ACCEPTS_REDIRECTS, MEMBER, WANTS_SIGNS_OF_LIFE
from kvorum._base.network.stream_errors import WRITE_ERRORS, original_error
from kvorum._base.protocol import namespaces
from kvorum._base.protocol.status import DETAILS_KEY, describe, to_status
from kvorum.errors import Overloaded, Unavailable
from kvorum_node.budget import RETRY_DELAY_MS, SMALL_BYTES
from kvorum_node.node import Node
from kvorum_node.raft.types import node_name
from kvorum_node.services.authentication import (
    METHODS,
    RECIPIENT,
    Level,
    Metadata,
    current_caller,
    forwarded_credentials,
    forwarding_metadata,
    namespace_of,
)
from kvorum_node.services.errors import Context, abort

_RETURN_RECORDS: Final = frozenset(f"/kvorumpb.v1.KV/{name}" for name in ("Get", "List", "Txn"))
"""These methods are refused while the budget for replies is exhausted."""


class Relay:
    """The connections of one node for the RPCs that it relays."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._name = str(node)
        self._recipient = f"{node}@{node.cluster_id}"
        self._channels = Channels(node.security)

    def is_for_another_member(self, call: grpc.HandlerCallDetails) -> bool:
        """Return whether this node has to relay the RPC, or to refuse it."""
        metadata = dict(call.invocation_metadata or ())
        if metadata.get(MEMBER, "") in ("", self._name) and not self._is_misdirected(metadata):
            return False
        return METHODS.get(call.method) not in (Level.NODE, Level.ANYONE)

    def handler(
        self, method: str, local: grpc.RpcMethodHandler[Any, Any]
    ) -> grpc.RpcMethodHandler[bytes, bytes]:
        """Return the handler that replaces `local`. A single response looks like a stream."""
        if local.request_streaming:
            return grpc.stream_stream_rpc_method_handler(partial(self._relay_stream, method))
        return grpc.unary_stream_rpc_method_handler(partial(self._relay_request, method))

    async def close(self) -> None:
        await self._channels.close()

    async def _relay_request(self, method: str, request: bytes, context: Context) -> None:
        address = await self._address(context)
        channel, calls = self._channels.to(address), self._node.admission.calls
        try:
            if method in _RETURN_RECORDS:
                self._node.admission.replies.reserve(1).release()
            # The member decides about a small call, which may be the renewal of a lease.
            with (calls.take if len(request) <= SMALL_BYTES else calls.reserve)(len(request)):
                rpc: grpc.aio.UnaryStreamMultiCallable[bytes, bytes] = channel.unary_stream(method)
                upstream = rpc(
                    request,
                    timeout=context.time_remaining(),
                    metadata=self._metadata(context, address),
                )
                del request  # the exception that ends an RPC would keep it in memory
                await self._copy_responses(method, upstream, address, context, has_writer=False)
        except Overloaded as error:
            await abort(context, to_status(error, retry_delay_ms=RETRY_DELAY_MS))

    async def _relay_stream(self, method: str, requests: object, context: Context) -> None:
        del requests  # this iterator would keep the last message in memory
        address = await self._address(context)
        channel = self._channels.to(address)
        given = dict(context.invocation_metadata() or ()).items()
        wishes = (wish for wish in (ACCEPTS_REDIRECTS, WANTS_SIGNS_OF_LIFE) if wish in given)
        metadata = (*self._metadata(context, address), *wishes)
        upstream: grpc.aio.StreamStreamCall[bytes, bytes] = channel.stream_stream(method)(
            timeout=context.time_remaining(), metadata=metadata
        )
        sender = asyncio.create_task(self._copy_requests(context, upstream), name="kvorum relay")
        try:
            await self._copy_responses(method, upstream, address, context, has_writer=True)
        finally:
            sender.cancel()
            await asyncio.wait([sender])

    def _metadata(self, context: Context, address: str) -> Metadata:
        caller, namespace = current_caller(), namespace_of(context)
        source = "" if caller is None else caller.origin.source
        credentials = forwarded_credentials(self._node, caller)
        metadata = forwarding_metadata(self._node, address, credentials, source)
        return (*metadata, (namespaces.METADATA, namespace)) if namespace else metadata

    def _is_misdirected(self, metadata: Mapping[str, str | bytes]) -> bool:
        return metadata.get(RECIPIENT, self._recipient) != self._recipient

    async def _address(self, context: Context) -> str:
        """Return the address of the member that the RPC names, or end the RPC."""
        if self._is_misdirected(dict(context.invocation_metadata() or ())):
            text = f"the address of a member leads to another node, {self._recipient}"
            await abort(context, to_status(Unavailable(text)))
        member = _member(context)
        for node, address in self._node.replica.group.raft.configuration.addresses.items():
            if node_name(node) == member:
                return address
        # The member may be so new that this node does not have the log entry yet.
        await abort(context, to_status(Unavailable(f"{self._name} knows no member {member!r}")))

    async def _copy_requests(
        self, context: Context, upstream: grpc.aio.StreamStreamCall[bytes, bytes]
    ) -> None:
        # If the stream has ended, `_copy_responses` gets the reason.
        with suppress(*WRITE_ERRORS):
            while isinstance(request := await context.read(), bytes):
                with self._node.admission.calls.take(len(request)):
                    await upstream.write(request)
                del request
            await upstream.done_writing()

    async def _copy_responses(
        self,
        method: str,
        upstream: grpc.aio.UnaryStreamCall[Any, bytes] | grpc.aio.StreamStreamCall[Any, bytes],
        address: str,
        context: Context,
        *,
        has_writer: bool,
    ) -> None:
        admission = self._node.admission
        share = admission.events if method.endswith("/Watch") else admission.replies
        try:
            with original_error(upstream) if has_writer else nullcontext():
                while isinstance(response := await upstream.read(), bytes):
                    with share.take(len(response)):
                        await context.write(response)
                    del response
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.UNAVAILABLE:
                self._channels.doubt(address)
            await self._pass_on(error, context)
        except grpc.aio.InternalError:
            pass  # grpc.aio raises InternalError if the client has closed the stream
        finally:
            upstream.cancel()

    async def _pass_on(self, error: grpc.aio.AioRpcError, context: Context) -> NoReturn:
        details = tuple(pair for pair in error.trailing_metadata() or () if pair[0] == DETAILS_KEY)
        if details:
            await context.abort(error.code(), error.details() or "", trailing_metadata=details)
        member = _member(context)
        await context.abort(
            error.code(), f"{self._name} cannot relay the call to {member}: {describe(error)}"
        )


def _member(context: Context) -> str:
    return str(dict(context.invocation_metadata() or ()).get(MEMBER, ""))
