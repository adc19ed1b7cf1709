"""The calls of the Cluster service that both nodes and administrators make.

A node uses them to join a cluster and to verify its members.
`kvorum._programs.admin.cluster.ClusterAdmin` adds the calls that only administrators make.

Rule: a change is only sent again if the answer says that it was not applied.

A store has its own search for the leader. architecture/client.md gives the reasons.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from itertools import compress
from typing import Final, Self

import grpc.aio
from google.protobuf.message import Message

from kvorum._base.network.channels import Channels
from kvorum._base.network.cluster_identity import are_related
from kvorum._base.network.cluster_view import ClusterView, Route
from kvorum._base.network.relaying import addressed_to
from kvorum._base.network.survey import Status, Survey
from kvorum._base.network.surveyor import Ask, survey_nodes
from kvorum._base.protocol.backoff import asked_delay
from kvorum._base.protocol.status import from_rpc_error, is_from_node
from kvorum._base.security.connection import Security
from kvorum._base.security.diagnosis import explain_failure
from kvorum.errors import Closed, DeadlineExceeded, KvorumError, NoNodeReachable, Unavailable
from kvorumpb.v1 import cluster_pb2

STATUS_TIMEOUT_SECONDS: Final = 2.0
MEMBERSHIP_TIMEOUT_SECONDS: Final = 30.0
"""This includes a leader election and the agreement of the old and the new voters."""
PAUSE_SECONDS: Final = 0.1
"""The time between two attempts to find the leader."""


class ClusterClient:
    """Finds the nodes and the leader of a cluster, and calls them. Use it with `async with`.

    The argument `namespace` of a method selects one group: `shop`, or the partition `cache/3`.
    """

    def __init__(self, addresses: Iterable[str] = (), *, security: Security | None = None) -> None:
        """`security` contains the TLS settings and the token. None: use environment variables."""
        self.addresses: Final = tuple(addresses)
        """host:port of some nodes, which are asked for the other nodes and the leader."""
        self._security = Security.from_environment() if security is None else security
        self._channels = Channels(self._security)
        self._uploads = Channels(self._security, for_uploads=True)
        self._cluster = ClusterView(self.addresses)
        self._cluster_id = ""
        """The cluster that has answered the last survey."""
        self._is_target_down = False
        """True if no given address has answered the last survey."""
        self._closed = False

    async def status(
        self, address: str, *, timeout: float = STATUS_TIMEOUT_SECONDS, namespace: str = ""
    ) -> cluster_pb2.GetStatusResponse:
        """Return the role of the node, its position in the log, and the members that it knows.

        A node without a replica of the namespace has the role ROLE_UNSPECIFIED, and no log.
        """
        return await self._status(
            self._cluster.route_to(address), timeout=timeout, namespace=namespace
        )

    async def survey(
        self,
        *,
        timeout: float = STATUS_TIMEOUT_SECONDS,
        also: Iterable[str] = (),
        namespace: str = "",
    ) -> Survey:
        """Ask the nodes at `addresses`, and the members that they name. Never raises their errors.

        This takes up to twice the timeout if nodes do not answer. If a node of another cluster
        answers at the address of a member, the result contains an error instead. The answers from
        `addresses` are always included. A member whose address does not work is asked through
        another node, and so are later calls to this address. If no node at `addresses` answers, the
        members of earlier surveys are asked.

        Args:
            also: more addresses to ask.
            namespace: the members are then the nodes that have its replicas.
        """
        given = tuple(dict.fromkeys((*self.addresses, *also)))
        ask = partial(self._status, timeout=timeout, namespace=namespace)
        known = [address for address in self._cluster.members if address not in given]

        async def ask_with_known(route: Route) -> Status:
            status = await ask(route)
            if route.address in known and not are_related(status.cluster_id, self._cluster_id):
                problem = (
                    f"{route.address} is {status.name} of another cluster, {status.cluster_id}"
                )
                raise NoNodeReachable(problem, nodes=[route.address])
            return status

        async def search(addresses: Sequence[str], ask: Ask) -> Survey:
            return await survey_nodes(addresses, ask, self._cluster, self._security, self._channels)

        # Waiting for the given addresses first would delay every survey while they are down.
        is_skipped = self._is_target_down and known
        survey = Survey({}) if is_skipped else await search(given, ask)
        if known and not survey.answers and survey.refusal is None:
            survey = await search((*given, *known), ask_with_known)
        self._is_target_down = survey.answers.keys().isdisjoint(given)
        self._remember(survey, is_of_all_members=not namespace)
        return survey

    async def broken_paths(
        self, survey: Survey, *, timeout: float = STATUS_TIMEOUT_SECONDS
    ) -> list[str]:
        """Return the addresses of the members that answer this client only through another member.

        `survey` must be the latest one. The result is empty behind a proxy, which needs relays.
        """
        members = {one.address for status in survey.answers.values() for one in status.members}
        ways = {address: self._cluster.route_to(address).address for address in survey.answers}
        relayed = [address for address, way in ways.items() if way in members - {address}]

        async def is_broken(address: str) -> bool:  # In the survey, the relay may have been faster.
            try:
                await self._status(Route(address), timeout=timeout)
            except KvorumError as error:
                return isinstance(error, NoNodeReachable | DeadlineExceeded)
            return False

        return list(compress(relayed, await asyncio.gather(*map(is_broken, relayed))))

    async def find_leader(
        self, *, timeout: float = MEMBERSHIP_TIMEOUT_SECONDS, namespace: str = ""
    ) -> str:
        """Return the address of the leader. Waits and raises like `find_leader_status`."""
        address, _ = await self.find_leader_status(timeout=timeout, namespace=namespace)
        return address

    async def find_leader_status(
        self, *, timeout: float = MEMBERSHIP_TIMEOUT_SECONDS, namespace: str = ""
    ) -> tuple[str, Status]:
        """Return the address of the leader and its answer. Waits until an election is complete.

        Raises:
            NoNodeReachable: no node answered in time.
            NoLeader: nodes answered, but none of them became the leader in time.
            InvalidTarget: the nodes belong to several clusters.
            Unauthenticated, PermissionDenied: the credentials are not valid or not sufficient.
            NamespaceNotFound, CrossPartition: `namespace` does not name one group.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        answered: Survey | None = None  # The last survey can have too little time for answers.
        while True:
            survey = await self.survey(
                timeout=min(STATUS_TIMEOUT_SECONDS, attempt_seconds(deadline)), namespace=namespace
            )
            survey.refuse_several_clusters()
            if survey.leader is not None:
                return survey.leader, survey.answers[survey.leader]
            if survey.refusal is not None:
                raise survey.refusal
            if survey.answers:
                answered = survey
            if loop.time() >= deadline:
                if answered is not None:
                    raise answered.explain_missing_leader()
                asked = tuple(survey.outcomes)
                raise NoNodeReachable(f"no node answers: asked {', '.join(asked)}", nodes=asked)
            await asyncio.sleep(PAUSE_SECONDS)

    async def verification(
        self,
        address: str,
        index: int,
        *,
        timeout: float = STATUS_TIMEOUT_SECONDS,
        namespace: str = "",
    ) -> cluster_pb2.GetVerificationResponse:
        """Return the hash that the node has computed for the verification at this log index."""
        return await self._call(
            address,
            "GetVerification",
            cluster_pb2.GetVerificationRequest(index=index, namespace=namespace),
            cluster_pb2.GetVerificationResponse,
            timeout=timeout,
        )

    async def join(
        self, address: str, *, timeout: float = MEMBERSHIP_TIMEOUT_SECONDS
    ) -> tuple[str, str]:
        """Make the node at `address` a member, and return the cluster ID and the name of the node.

        The leader makes it a voter when it has caught up. No other node will ever get its name.
        """
        response = await self._call_leader(
            "AddMember",
            cluster_pb2.AddMemberRequest(address=address),
            cluster_pb2.AddMemberResponse,
            timeout=timeout,
        )
        return response.cluster_id, response.name

    async def remove_silent_member(
        self, name: str, address: str, *, timeout: float = MEMBERSHIP_TIMEOUT_SECONDS
    ) -> None:
        """Remove the member `name` at `address` if the leader has not heard from it for a while.

        Raises:
            MembershipChangeRefused: the leader has heard from it recently, it is not a member with
                this address, or the removal would endanger the quorum.
        """
        await self._call_leader(
            "RemoveMember",
            cluster_pb2.RemoveMemberRequest(name=name, if_silent_at=address),
            cluster_pb2.RemoveMemberResponse,
            timeout=timeout,
        )

    async def close(self) -> None:
        """Close the connections. Unfinished calls fail."""
        self._closed = True
        await self._channels.close()
        await self._uploads.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _remember(self, survey: Survey, *, is_of_all_members: bool) -> None:
        if (best := survey.best) is None:
            return
        self._cluster_id = best.cluster_id
        members = [member.address for member in best.members if member.address]
        self._cluster.set_members(members if is_of_all_members else members + self._cluster.members)

    async def _call_leader[RequestT: Message, ResponseT: Message](
        self,
        method: str,
        request: RequestT,
        response_type: type[ResponseT],
        *,
        timeout: float,
        write: bool = True,
        service: str = "Cluster",
        namespace: str = "",
    ) -> ResponseT:
        """Call a method of the leader. A `write` is not retried after a lost answer."""

        def attempt(leader: str, deadline: float) -> Awaitable[ResponseT]:
            return self._call(
                leader,
                method,
                request,
                response_type,
                write=write,
                service=service,
                timeout=attempt_seconds(deadline),
            )

        # The timeout of some calls is minutes, but a leader election is much shorter.
        return await self._retry_at_leader(
            attempt, timeout=timeout, search_timeout=MEMBERSHIP_TIMEOUT_SECONDS, namespace=namespace
        )

    async def _retry_at_leader[T](
        self,
        attempt: Callable[[str, float], Awaitable[T | None]],
        *,
        timeout: float,
        search_timeout: float,
        namespace: str,
    ) -> T:
        """Find the leader and make an attempt, until one of them has a result.

        Args:
            attempt: gets the address of the leader and the deadline. It is repeated if it returns
                None, and until the deadline if it raises `Unavailable`.
            search_timeout: the longest time for each search of the leader.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        while True:
            pause = PAUSE_SECONDS
            leader = await self.find_leader(
                timeout=min(deadline - loop.time(), search_timeout), namespace=namespace
            )
            try:
                if (result := await attempt(leader, deadline)) is not None:
                    return result
            except Unavailable as error:
                # The node has not executed the call, because it is not the leader or is overloaded.
                if loop.time() >= deadline:
                    raise
                pause = max(pause, asked_delay(error.retry_delay_seconds))
            await asyncio.sleep(pause)

    async def _status(self, route: Route, *, timeout: float, namespace: str = "") -> Status:
        return await self._call(
            route,
            "GetStatus",
            cluster_pb2.GetStatusRequest(namespace=namespace),
            Status,
            timeout=timeout,
        )

    async def _call[RequestT: Message, ResponseT: Message](
        self,
        node: str | Route,
        method: str,
        request: RequestT,
        response_type: type[ResponseT],
        *,
        timeout: float,
        write: bool = False,
        service: str = "Cluster",
    ) -> ResponseT:
        address, member = self._cluster.route_to(node) if isinstance(node, str) else node
        rpc: grpc.aio.UnaryUnaryMultiCallable[RequestT, ResponseT] = self._channel(
            address
        ).unary_unary(
            f"/kvorumpb.v1.{service}/{method}",
            request_serializer=type(request).SerializeToString,
            response_deserializer=response_type.FromString,
        )
        try:
            return await rpc(request, timeout=timeout, metadata=addressed_to(member))
        except grpc.aio.AioRpcError as cause:
            # A write may have been executed, so its outcome does not depend on the reason.
            reason = cause if write else await explain_failure(address, self._security, cause)
            if reason is not cause:
                raise NoNodeReachable(str(reason), nodes=[address]) from reason
            raise translate(cause, address, write=write, timeout=timeout) from cause

    def _channel(self, address: str, *, for_uploads: bool = False) -> grpc.aio.Channel:
        if self._closed:
            raise Closed("the ClusterAdmin was closed")
        return (self._uploads if for_uploads else self._channels).to(address)


def attempt_seconds(deadline: float) -> float:
    """Return the timeout of an attempt. The last one may end a little after the deadline."""
    return max(PAUSE_SECONDS, deadline - asyncio.get_running_loop().time())


def translate(
    cause: grpc.aio.AioRpcError, address: str, *, write: bool, timeout: float | None = None
) -> KvorumError:
    """Return the exception for a failed call to the node at `address`."""
    error = from_rpc_error(cause, write=write)
    if type(error) is DeadlineExceeded and timeout is not None and not is_from_node(cause):
        return DeadlineExceeded(
            f"{address} has not answered within {timeout:.3g} s", maybe_applied=write
        )
    if type(error) is Unavailable:
        return NoNodeReachable(f"{address} does not answer: {error.message}", nodes=[address])
    return error
