"""The Cluster service: status, membership changes, compaction, verification and snapshots."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import aclosing, closing
from typing import cast

import grpc
import grpc.aio
from google.protobuf.message import Message

from kvorum._base.protocol.status import to_status
from kvorum.errors import DeadlineExceeded, InvalidArgument, KvorumError, MembershipChangeRefused
from kvorum_node.config import check_member_address, parse_name
from kvorum_node.group.snapshots.export import STALLED_SECONDS, refuse_incomplete
from kvorum_node.node import Node
from kvorum_node.observability.security_status import NO_WARNINGS, SecurityStatus
from kvorum_node.raft.types import DEFAULT_GROUP, Index, NodeId, node_name
from kvorum_node.replica import Replica
from kvorum_node.services.authentication import current_caller, namespace_of, require_administrator
from kvorum_node.services.errors import Context, abort
from kvorum_node.services.restore import restore_handler
from kvorum_node.services.routing import one_group
from kvorum_node.services.sampling import Sample
from kvorum_node.services.status import status_of
from kvorumpb.v1 import cluster_pb2

SERVICE = "kvorumpb.v1.Cluster"

_MAX_TRANSFER_SECONDS = 60.0
_LAST_ATTEMPT_SECONDS = 2.0
"""A requested transfer waits for a target that is behind, but keeps this time to succeed anyway."""
_RESPONSE_SECONDS = 1.0
"""The part of the caller's timeout that is reserved for sending the response."""


class ClusterService:
    def __init__(
        self, node: Node, samples: list[Sample], security: SecurityStatus = NO_WARNINGS
    ) -> None:
        self._samples = samples
        self._node = node
        self._replica = node.replica
        self._security = security

    def handler(self) -> grpc.GenericRpcHandler:
        return grpc.method_handlers_generic_handler(
            SERVICE,
            {
                "GetStatus": _method(self._get_status, cluster_pb2.GetStatusRequest),
                "SampleCalls": _method(self._sample_calls, cluster_pb2.SampleCallsRequest),
                "GetContentHash": _method(
                    self._get_content_hash, cluster_pb2.GetContentHashRequest
                ),
                "Verify": _method(self._verify, cluster_pb2.VerifyRequest),
                "GetVerification": _method(
                    self._get_verification, cluster_pb2.GetVerificationRequest
                ),
                "TransferLeadership": _method(
                    self._transfer_leadership, cluster_pb2.TransferLeadershipRequest
                ),
                "Compact": _method(self._compact, cluster_pb2.CompactRequest),
                "AddMember": _method(self._add_member, cluster_pb2.AddMemberRequest),
                "PromoteMember": _method(self._promote_member, cluster_pb2.PromoteMemberRequest),
                "RemoveMember": _method(self._remove_member, cluster_pb2.RemoveMemberRequest),
                "RestoreNamespace": restore_handler(self._node),
                "SaveSnapshot": grpc.unary_stream_rpc_method_handler(
                    self._save_snapshot,
                    request_deserializer=cluster_pb2.SaveSnapshotRequest.FromString,
                    response_serializer=cluster_pb2.SaveSnapshotResponse.SerializeToString,
                ),
            },
        )

    async def _get_status(
        self, request: cluster_pb2.GetStatusRequest, context: Context
    ) -> cluster_pb2.GetStatusResponse:
        group = await one_group(self._node, request.namespace, context, "Cluster/GetStatus")
        return status_of(self._node, group, self._security, current_caller())

    async def _sample_calls(
        self, request: cluster_pb2.SampleCallsRequest, context: Context
    ) -> cluster_pb2.SampleCallsResponse:
        sample = Sample(self._node.namespace_map.current.name_in)
        try:
            response = await sample.take(self._samples, request.duration_ms)
            require_administrator(current_caller())
        except KvorumError as error:
            await abort(context, to_status(error))
        return response

    async def _get_content_hash(
        self, request: cluster_pb2.GetContentHashRequest, context: Context
    ) -> cluster_pb2.GetContentHashResponse:
        replica = await self._replica_of(request.namespace, context)
        with closing(replica.group.machine.content_hash()) as hasher:
            while (content := hasher.step()) is None:
                await asyncio.sleep(0)  # let other tasks run between two slices
                if self._node.replicas.get(replica.group.id) is not replica:
                    await abort(context, to_status(self._node.router.redirect(replica.group.id)))
        return cluster_pb2.GetContentHashResponse(
            revision=content.revision,
            hash=content.digest,
            record_count=content.record_count,
            applied_index=content.applied,
        )

    async def _verify(
        self, request: cluster_pb2.VerifyRequest, context: Context
    ) -> cluster_pb2.VerifyResponse:
        replica = await self._replica_of(request.namespace, context)
        seconds = _seconds_to_wait(context, math.inf)
        deadline = asyncio.get_running_loop().time() + seconds
        return await _await_or_abort(replica.verifier.verify(deadline=deadline), context)

    async def _get_verification(
        self, request: cluster_pb2.GetVerificationRequest, context: Context
    ) -> cluster_pb2.GetVerificationResponse:
        group = await one_group(self._node, request.namespace, context)
        replica = self._node.replicas.get(group)  # a replica that joins is verified too
        if replica is None:
            return cluster_pb2.GetVerificationResponse(missed=True)
        return replica.verifier.answer(Index(request.index))

    async def _save_snapshot(
        self, request: cluster_pb2.SaveSnapshotRequest, context: Context
    ) -> None:
        replica = await self._replica_of(request.namespace, context)
        try:
            async with aclosing(replica.backups.save(request.max_format)) as parts:
                async for part in parts:
                    require_administrator(current_caller())
                    refuse_incomplete(part, request.namespace)
                    async with asyncio.timeout(STALLED_SECONDS):
                        await context.write(part)  # returns when flow control accepts the part
        except TimeoutError:
            stalled = DeadlineExceeded(f"the client has read nothing for {STALLED_SECONDS:g} s")
            await abort(context, to_status(stalled))
        except grpc.aio.InternalError:
            # grpc.aio raises InternalError if the client has closed the stream.
            replica.group.logger.debug("the client of a snapshot has disconnected")
        except KvorumError as error:
            await abort(context, to_status(error))

    async def _transfer_leadership(
        self, request: cluster_pb2.TransferLeadershipRequest, context: Context
    ) -> cluster_pb2.TransferLeadershipResponse:
        target = await _node_id(request.target, context) if request.target else None
        replica = await self._replica_of(request.namespace, context)
        if target is not None:
            target = replica.group.members.member_on(target) or target
        patience = _seconds_to_wait(context, _MAX_TRANSFER_SECONDS) - _LAST_ATTEMPT_SECONDS
        transfer = replica.transfer_leadership(target, patience=patience)
        leader = await _await_or_abort(transfer, context)
        return cluster_pb2.TransferLeadershipResponse(leader=node_name(leader))

    async def _compact(
        self, request: cluster_pb2.CompactRequest, context: Context
    ) -> cluster_pb2.CompactResponse:
        replica = await self._replica_of(request.namespace, context)
        oldest = await _await_or_abort(replica.compact(request.revision), context)
        return cluster_pb2.CompactResponse(oldest_revision=oldest)

    async def _add_member(
        self, request: cluster_pb2.AddMemberRequest, context: Context
    ) -> cluster_pb2.AddMemberResponse:
        await self._require_default(request.namespace, context)
        node = await _node_id(request.name, context) if request.name else None
        try:
            address = check_member_address(request.address)
        except ValueError as error:
            await abort(context, to_status(InvalidArgument(str(error))))
        added = await _await_or_abort(
            self._replica.member_changes.add(
                address, node, learner=request.learner, force=request.force
            ),
            context,
        )
        return cluster_pb2.AddMemberResponse(
            name=node_name(added), cluster_id=self._node.cluster_id
        )

    async def _promote_member(
        self, request: cluster_pb2.PromoteMemberRequest, context: Context
    ) -> cluster_pb2.PromoteMemberResponse:
        await self._require_default(request.namespace, context)
        node = await _node_id(request.name, context)
        await _await_or_abort(self._node.removal.promote(node, force=request.force), context)
        return cluster_pb2.PromoteMemberResponse()

    async def _remove_member(
        self, request: cluster_pb2.RemoveMemberRequest, context: Context
    ) -> cluster_pb2.RemoveMemberResponse:
        await self._require_default(request.namespace, context)
        node = await _node_id(request.name, context)
        removing = self._node.removal.remove(
            node, force=request.force, if_silent_at=request.if_silent_at
        )
        await _await_or_abort(removing, context)
        return cluster_pb2.RemoveMemberResponse()

    async def _replica_of(self, namespace: str, context: Context) -> Replica:
        """Return the replica that serves the namespace on this node, or end the RPC."""
        group = await one_group(self._node, namespace, context)
        if not self._node.router.serves(group):
            await abort(context, to_status(self._node.router.redirect(group)))
        return self._node.replicas[group]

    async def _require_default(self, namespace: str, context: Context) -> None:
        """Refuse a membership change for any namespace other than `default`."""
        namespace = namespace or namespace_of(context)
        if await _await_or_abort(self._node.router.resolve(namespace), context) != (DEFAULT_GROUP,):
            refusal = MembershipChangeRefused(
                f"the cluster places the replicas of {namespace!r} itself. Add or remove a node"
                " without a namespace, or use `kvorum namespace set NAME --replicas N`"
            )
            await abort(context, to_status(refusal))


def _method[RequestT: Message](
    behavior: Callable[[RequestT, Context], Awaitable[Message]], request: type[RequestT]
) -> grpc.RpcMethodHandler[RequestT, Message]:
    return grpc.unary_unary_rpc_method_handler(
        behavior,
        request_deserializer=request.FromString,
        response_serializer=lambda response: response.SerializeToString(),
    )


def _seconds_to_wait(context: Context, limit: float) -> float:
    """How long the node may wait, so that its response arrives before the deadline."""
    remaining = cast("float | None", context.time_remaining())  # None without a deadline
    if remaining is None:
        return limit
    return min(limit, max(remaining / 2, remaining - _RESPONSE_SECONDS))


async def _await_or_abort[T](work: Awaitable[T], context: Context) -> T:
    try:
        return await work
    except KvorumError as error:
        await abort(context, to_status(error))
    except ValueError as error:
        await abort(context, to_status(InvalidArgument(str(error))))


async def _node_id(name: str, context: Context) -> NodeId:
    try:
        return parse_name(name)
    except ValueError as error:
        await abort(context, to_status(InvalidArgument(str(error))))
