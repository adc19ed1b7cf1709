"""Calls the Cluster service of the nodes, for the command line and for tests.

    async with ClusterAdmin(["h1:7100", "h2:7100"]) as admin:
        await admin.status("h2:7100")             asks one node about itself
        await admin.survey()                      asks all nodes that can be found
        await admin.add_member("h4:7100")         finds the leader and asks it

A change of the members is only sent again if the answer says that it was not applied.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from typing import Final

import grpc.aio

from kvorum._base.network.cluster_client import (
    MEMBERSHIP_TIMEOUT_SECONDS,
    PAUSE_SECONDS,
    STATUS_TIMEOUT_SECONDS,
    ClusterClient,
    attempt_seconds,
    translate,
)
from kvorum._base.network.relaying import addressed_to
from kvorum._base.network.stream_errors import WRITE_ERRORS, original_error
from kvorum._base.network.survey import Status, Survey
from kvorum._calls.arguments import check_revision
from kvorum._calls.namespace_info import Overview, decode_overview
from kvorum._programs.admin.verification import Verification
from kvorum.errors import (
    DeadlineExceeded,
    KvorumError,
    MembershipChangeRefused,
    OutcomeUnknown,
    PermissionDenied,
    Unavailable,
)
from kvorumpb.v1 import cluster_pb2, kv_pb2, namespace_pb2

__all__ = [
    "COMPACT_TIMEOUT_SECONDS",
    "CONTENT_HASH_TIMEOUT_SECONDS",
    "MEMBERSHIP_TIMEOUT_SECONDS",
    "PAUSE_SECONDS",
    "STATUS_TIMEOUT_SECONDS",
    "TRANSFER_TIMEOUT_SECONDS",
    "VERIFY_TIMEOUT_SECONDS",
    "ClusterAdmin",
    "Status",
    "Survey",
]

TRANSFER_TIMEOUT_SECONDS: Final = 10.0
OVERVIEW_TIMEOUT_SECONDS: Final = 5.0
COMPACT_TIMEOUT_SECONDS: Final = 30.0
CONTENT_HASH_TIMEOUT_SECONDS: Final = 60.0
"""The node reads all of its data."""
VERIFY_TIMEOUT_SECONDS: Final = 86_400.0
"""Each member reads all of its data. The leader waits only for members that make progress."""

_SOME_KEY: Final = b"\0"
"""The value of this key is not used."""


class ClusterAdmin(ClusterClient):
    """Calls nodes of a cluster. cluster.proto describes the answers.

    Use it with `async with`, or call `close`. All calls raise `NoNodeReachable` if there is no node
    at the address, `DeadlineExceeded` after `timeout` seconds, and the errors that the node
    returns.
    """

    async def content_hash(
        self, address: str, *, timeout: float = CONTENT_HASH_TIMEOUT_SECONDS, namespace: str = ""
    ) -> cluster_pb2.GetContentHashResponse:
        """Return a hash of the data of a node. Nodes with equal data and `applied_index` agree."""
        try:
            return await self._call(
                address,
                "GetContentHash",
                cluster_pb2.GetContentHashRequest(namespace=namespace),
                cluster_pb2.GetContentHashResponse,
                timeout=timeout,
            )
        except DeadlineExceeded as error:
            raise DeadlineExceeded(
                f"{error.message}: a hash can take a minute for each GB, so pass a longer `timeout`"
            ) from error

    async def sample_calls(self, address: str, seconds: float) -> cluster_pb2.SampleCallsResponse:
        """Return the busiest keys, prefixes and clients of a node in the next `seconds`."""
        return await self._call(
            address,
            "SampleCalls",
            cluster_pb2.SampleCallsRequest(duration_ms=round(seconds * 1000)),
            cluster_pb2.SampleCallsResponse,
            timeout=seconds + OVERVIEW_TIMEOUT_SECONDS,
        )

    async def overview(
        self, address: str, *, timeout: float = OVERVIEW_TIMEOUT_SECONDS
    ) -> Overview:
        """Return the namespaces and their placement, as one node knows them. Needs no leader."""
        return decode_overview(await self._get_namespaces(address, "", timeout))

    async def confirmed_index(
        self, *, timeout: float = MEMBERSHIP_TIMEOUT_SECONDS, namespace: str = ""
    ) -> int:
        """Return a log index that includes every write that was acknowledged before this call.

        A node that has applied the log up to this index has all these writes. The leader answers a
        linearizable read for this, so it needs a majority. Its status before and after the read
        proves that the same leader has answered all requests.

        Raises:
            NoNodeReachable, NoLeader, DeadlineExceeded: there is no leader with a majority.
            PermissionDenied: the caller is not an administrator.
        """

        async def read_index(leader: str, deadline: float) -> int | None:
            try:
                before = await self.status(leader, namespace=namespace)
                await self._call(
                    leader,
                    "Get",
                    kv_pb2.GetRequest(key=_SOME_KEY, namespace=namespace),
                    kv_pb2.GetResponse,
                    service="KV",
                    timeout=attempt_seconds(deadline),
                )
                after = await self.status(leader, namespace=namespace)
            except PermissionDenied as error:  # its message names _SOME_KEY
                raise PermissionDenied("only administrators may save snapshots") from error
            # With another term, another leader may have answered the read.
            if before.role == after.role == cluster_pb2.LEADER and before.term == after.term:
                return after.applied_index
            return None

        return await self._retry_at_leader(
            read_index, timeout=timeout, search_timeout=timeout, namespace=namespace
        )

    async def snapshot(
        self, address: str, *, max_format: int = 1, namespace: str = ""
    ) -> AsyncGenerator[cluster_pb2.SaveSnapshotResponse]:
        """Yield all data of a node: a header, chunks and a trailer. Close the generator to cancel.

        The data can lack acknowledged writes, because the node may be behind the leader: compare
        the header with `confirmed_index`. The node sends a part only when the caller is ready for
        it. The header states the format that the node has chosen, which is at most `max_format`.

        Without a `namespace`, the call is refused if there are other namespaces than `default`.

        Raises:
            Overloaded: the node already sends the maximum number of snapshots.
            NoLeader: the node has not applied any log entry yet.
            NotLeader: the node has no replica of the namespace. The error names a node with one.
        """
        route = self._cluster.route_to(address)
        rpc: grpc.aio.UnaryStreamMultiCallable[
            cluster_pb2.SaveSnapshotRequest, cluster_pb2.SaveSnapshotResponse
        ] = self._channel(route.address).unary_stream(
            "/kvorumpb.v1.Cluster/SaveSnapshot",
            request_serializer=cluster_pb2.SaveSnapshotRequest.SerializeToString,
            response_deserializer=cluster_pb2.SaveSnapshotResponse.FromString,
        )
        request = cluster_pb2.SaveSnapshotRequest(max_format=max_format, namespace=namespace)
        call = rpc(request, metadata=addressed_to(route.member))
        try:
            async for part in call:
                yield part
        except grpc.aio.AioRpcError as cause:
            raise translate(cause, address, write=False) from cause
        finally:
            call.cancel()

    async def namespaces(
        self, name: str = "", *, timeout: float = MEMBERSHIP_TIMEOUT_SECONDS
    ) -> namespace_pb2.GetNamespacesResponse:
        """Describe one namespace, or all of them. The leader answers, or without one any node."""
        survey = await self.survey()
        address = survey.leader or next(iter(survey.answers), None)
        address = address or await self.find_leader(timeout=timeout)
        return await self._get_namespaces(address, name, timeout)

    async def _get_namespaces(
        self, address: str, name: str, timeout: float
    ) -> namespace_pb2.GetNamespacesResponse:
        request, kind = (
            namespace_pb2.GetNamespacesRequest(name=name),
            namespace_pb2.GetNamespacesResponse,
        )
        return await self._call(
            address, "GetNamespaces", request, kind, service="KV", timeout=timeout
        )

    async def restore_namespace(
        self,
        create: namespace_pb2.CreateNamespace,
        parts: AsyncGenerator[cluster_pb2.SaveSnapshotResponse],
    ) -> int:
        """Create a namespace with what `snapshot` has yielded for each partition. Returns its ID.

        It then has one replica, and the cluster adds the others.

        Raises:
            OutcomeUnknown: all data was sent, and the namespace may appear.
            KvorumError: nothing remains. This includes NamespaceExists and QuotaExceeded.
        """
        address = await self.find_leader()
        route = self._cluster.route_to(address)
        rpc: grpc.aio.StreamStreamMultiCallable[
            cluster_pb2.RestoreNamespaceRequest, cluster_pb2.RestoreNamespaceResponse
        ] = self._channel(route.address, for_uploads=True).stream_stream(
            "/kvorumpb.v1.Cluster/RestoreNamespace",
            request_serializer=cluster_pb2.RestoreNamespaceRequest.SerializeToString,
            response_deserializer=cluster_pb2.RestoreNamespaceResponse.FromString,
        )
        call = rpc(metadata=addressed_to(route.member))
        missing = max(1, create.partitions)
        try:
            with original_error(call):
                # If the node has ended the call, `read` gets its error.
                with suppress(*WRITE_ERRORS):
                    await call.write(cluster_pb2.RestoreNamespaceRequest(create=create))
                    await call.read()
                    async with aclosing(parts):
                        async for part in parts:
                            missing -= part.HasField("trailer")
                            await call.write(cluster_pb2.RestoreNamespaceRequest(part=part))
                    await call.done_writing()
                created = 0
                while isinstance(answer := await call.read(), cluster_pb2.RestoreNamespaceResponse):
                    created = answer.id
        except grpc.aio.AioRpcError as cause:
            raise translate(cause, address, write=not missing) from cause
        finally:
            call.cancel()
        return created

    async def recover_group(
        self,
        group: int,
        *,
        node: str = "",
        empty: bool = False,
        timeout: float = MEMBERSHIP_TIMEOUT_SECONDS,
    ) -> None:
        """Let a group without a majority continue with its replica on `node`. Can lose writes.

        RecoverGroup in namespace.proto has the conditions. Raises MembershipChangeRefused.
        """
        recover = namespace_pb2.RecoverGroup(group=group, node=node, empty=empty)
        await self._call_leader(
            "ChangeNamespaces",
            namespace_pb2.ChangeNamespacesRequest(recover=recover),
            namespace_pb2.ChangeNamespacesResponse,
            service="KV",
            timeout=timeout,
        )

    async def verify(
        self, *, timeout: float = VERIFY_TIMEOUT_SECONDS, namespace: str = ""
    ) -> Verification:
        """Compare the data of all members at one log index.

        If a minority differs, its nodes stop and have to be replaced. Members that do not report a
        hash before the timeout are `UNKNOWN`. If the leader changes, the comparison starts again.

        Raises:
            NoNodeReachable, NoLeader, Overloaded, DeadlineExceeded: nothing was compared.
        """
        response = await self._call_leader(
            "Verify",
            cluster_pb2.VerifyRequest(namespace=namespace),
            cluster_pb2.VerifyResponse,
            timeout=timeout,
            write=False,
            namespace=namespace,
        )
        return Verification.of(response)

    async def transfer_leadership(
        self,
        address: str,
        target: str = "",
        *,
        timeout: float = TRANSFER_TIMEOUT_SECONDS,
        namespace: str = "",
    ) -> str:
        """Let the leader at `address` transfer its leadership to `target` ("n2").

        Returns the name of the new leader. Without a target, the leader chooses one. Raises
        `NotLeader` if the node is not the leader.
        """
        response = await self._call(
            address,
            "TransferLeadership",
            cluster_pb2.TransferLeadershipRequest(target=target, namespace=namespace),
            cluster_pb2.TransferLeadershipResponse,
            write=True,
            timeout=timeout,
        )
        return response.leader

    async def compact(
        self, revision: int, *, timeout: float = COMPACT_TIMEOUT_SECONDS, namespace: str = ""
    ) -> int:
        """Delete the history before a revision, and return the oldest revision that can be read.

        This is a later revision if its history was already deleted. The method finds the leader.

        Raises:
            FutureRevision: the store has not reached the revision.
            InvalidArgument: the revision is below 1.
        """
        check_revision(revision)
        response = await self._call_leader(
            "Compact",
            cluster_pb2.CompactRequest(revision=revision, namespace=namespace),
            cluster_pb2.CompactResponse,
            timeout=timeout,
            namespace=namespace,
        )
        return response.oldest_revision

    async def add_member(
        self,
        address: str,
        *,
        name: str = "",
        learner: bool = False,
        force: bool = False,
        timeout: float = MEMBERSHIP_TIMEOUT_SECONDS,
    ) -> str:
        """Make the node at `address` a member, and return its name. Call this before it starts.

        The leader makes it a voter when it has caught up, unless it is a `learner`. Like
        `promote_member` and `remove_member`, this method finds the leader, and raises
        `MembershipChangeRefused` if the change is not possible. `force` allows some of these
        changes, and the error message says what the risk is.
        """
        request = cluster_pb2.AddMemberRequest(
            address=address, name=name, learner=learner, force=force
        )
        response = await self._call_leader(
            "AddMember", request, cluster_pb2.AddMemberResponse, timeout=timeout
        )
        return response.name

    async def promote_member(
        self, name: str, *, force: bool = False, timeout: float = MEMBERSHIP_TIMEOUT_SECONDS
    ) -> None:
        """Make the learner `name` a voter, or cancel the removal of a node that is draining."""
        deadline = asyncio.get_running_loop().time() + timeout
        try:
            await self._call_leader(
                "PromoteMember",
                cluster_pb2.PromoteMemberRequest(name=name, force=force),
                cluster_pb2.PromoteMemberResponse,
                timeout=timeout,
            )
        except OutcomeUnknown, DeadlineExceeded:
            view = await self._settled_view(deadline)
            if view is None or _kinds(view).get(name) != cluster_pb2.Member.VOTER:
                raise

    async def remove_member(
        self,
        name: str,
        *,
        force: bool = False,
        timeout: float = MEMBERSHIP_TIMEOUT_SECONDS,
        report: Callable[[int], None] = lambda _: None,
    ) -> None:
        """Remove the member `name`. Returns when the removal is committed.

        Its replicas of namespaces are moved to other nodes first. This wait has no time limit, and
        `timeout` applies to each request. `report` is called repeatedly with the number of replicas
        that are left. If you end the wait, the node stays a member and continues to drain, until
        you call this method again or cancel the removal with `promote_member`.

        The node stops when it learns of this. If it is the leader, it first transfers its
        leadership. Otherwise the outcome of its unfinished writes would be unknown.
        """
        now = asyncio.get_running_loop().time
        is_draining, answered_at = False, now()
        while True:
            try:
                return await self._request_removal(name, force=force, timeout=timeout)
            except MembershipChangeRefused as refused:
                if not refused.replicas_left:
                    view = (await self.survey()).led_view if is_draining else None
                    if view is not None and name not in _kinds(view):
                        return None  # another caller has completed the removal
                    raise
                is_draining, answered_at = True, now()
                report(refused.replicas_left)
            except OutcomeUnknown:  # the leader has failed, and the node is still a member
                if not is_draining:
                    raise
            except DeadlineExceeded, Unavailable:  # one slow answer must not end a long wait
                if not is_draining or now() - answered_at >= timeout:
                    raise
            await asyncio.sleep(PAUSE_SECONDS)

    async def _request_removal(self, name: str, *, force: bool, timeout: float) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        leader = await self.find_leader(timeout=timeout)
        if (await self.status(leader)).name == name:
            with suppress(KvorumError):  # a leader without a possible successor removes itself
                await self.transfer_leadership(
                    leader, timeout=min(TRANSFER_TIMEOUT_SECONDS, deadline - loop.time())
                )
        try:
            await self._call_leader(
                "RemoveMember",
                cluster_pb2.RemoveMemberRequest(name=name, force=force),
                cluster_pb2.RemoveMemberResponse,
                timeout=attempt_seconds(deadline),
            )
        except OutcomeUnknown, DeadlineExceeded:
            # A leader that has removed itself may stop before it has sent its answer.
            view = await self._settled_view(deadline)
            if view is None or name in _kinds(view):
                raise

    async def wait_until_voter(
        self, name: str, report: Callable[[cluster_pb2.Member, int], None]
    ) -> None:
        """Return when the member is a voter and the members can be changed again.

        Args:
            report: is called repeatedly while there is a leader, with the member as the leader
                describes it and the number of log entries that it lacks. An exception of this
                function ends the wait.

        Raises:
            MembershipChangeRefused: it is not a member, or it stays a learner.
        """
        while True:
            view = (await self.survey()).led_view
            if view is not None:
                member = {member.name: member for member in view.members}.get(name)
                if member is None:
                    raise MembershipChangeRefused(f"{name} is not a member")
                is_voter = member.kind == cluster_pb2.Member.VOTER
                if is_voter and not view.members_changing:
                    return
                report(member, max(0, view.last_index - member.match_index))
                if not is_voter and not member.joining:
                    raise MembershipChangeRefused(f"{name} stays a learner until it is promoted")
            await asyncio.sleep(PAUSE_SECONDS)

    async def _settled_view(self, deadline: float) -> Status | None:
        """Return the answer of the leader when no change of the members is in progress.

        None if the deadline passes before that.
        """
        loop = asyncio.get_running_loop()
        while (remaining := deadline - loop.time()) > 0:
            view = (await self.survey(timeout=min(STATUS_TIMEOUT_SECONDS, remaining))).led_view
            if view is not None and not view.members_changing:
                return view
            await asyncio.sleep(PAUSE_SECONDS)
        return None


def _kinds(view: Status) -> dict[str, cluster_pb2.Member.Kind.ValueType]:
    return {member.name: member.kind for member in view.members}
