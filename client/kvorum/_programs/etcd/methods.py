"""The methods of etcd's API, for the transports.

A transport finds a method by its path in `METHODS`, and passes it the request and the `Caller`.
Methods raise `EtcdError`, and no exception of kvorum. To end a call early, the transport cancels
its task, and closes the generator of a stream.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.message import Message

from kvorum._programs.etcd import kv, leases, locks, maintenance, revisions, watches
from kvorum._programs.etcd.caller import Caller
from kvorum._programs.etcd.errors import EtcdError, translate
from kvorum.errors import Code, KvorumError
from kvorumpb.etcd import etcd_pb2 as pb


@dataclass(frozen=True, slots=True)
class Unary:
    """A method with one request and one response."""

    request: type[Message]
    function: Callable[[Any, Caller], Awaitable[Message]]
    uses_store: bool = True
    """False if the method also works without a token."""

    async def __call__(self, request: Message, caller: Caller) -> Message:
        try:
            if self.uses_store:
                await revisions.refuse_partitions(caller.kv)
            return await self.function(request, caller)
        except KvorumError as error:
            raise translate(error) from error


@dataclass(frozen=True, slots=True)
class Stream:
    """A method with streams of requests and responses.

    On the wire, a single request is the same as a stream that ends after it.
    """

    request: type[Message]
    function: Callable[[AsyncIterator[Any], Caller], AsyncGenerator[Message]]

    async def __call__(
        self, requests: AsyncIterator[Message], caller: Caller
    ) -> AsyncGenerator[Message]:
        try:
            await revisions.refuse_partitions(caller.kv)
            async with aclosing(self.function(requests, caller)) as responses:
                async for response in responses:
                    yield response
                    del response  # An idle stream must not keep it.
        except KvorumError as error:
            raise translate(error) from error


METHODS: Final[dict[str, Unary | Stream]] = {
    "/etcdserverpb.Cluster/MemberList": Unary(
        pb.MemberListRequest, maintenance.member_list, uses_store=False
    ),
    "/etcdserverpb.KV/Range": Unary(pb.RangeRequest, kv.range_),
    "/etcdserverpb.KV/Put": Unary(pb.PutRequest, kv.put),
    "/etcdserverpb.KV/DeleteRange": Unary(pb.DeleteRangeRequest, kv.delete_range),
    "/etcdserverpb.KV/Txn": Unary(pb.TxnRequest, kv.txn),
    "/etcdserverpb.KV/Compact": Unary(pb.CompactionRequest, kv.compact),
    "/etcdserverpb.Watch/Watch": Stream(pb.WatchRequest, watches.watch),
    "/etcdserverpb.Lease/LeaseGrant": Unary(pb.LeaseGrantRequest, leases.grant),
    "/etcdserverpb.Lease/LeaseRevoke": Unary(pb.LeaseRevokeRequest, leases.revoke),
    "/etcdserverpb.Lease/LeaseKeepAlive": Stream(pb.LeaseKeepAliveRequest, leases.keep_alive),
    "/etcdserverpb.Lease/LeaseTimeToLive": Unary(pb.LeaseTimeToLiveRequest, leases.time_to_live),
    "/etcdserverpb.Lease/LeaseLeases": Unary(pb.LeaseLeasesRequest, leases.leases),
    "/etcdserverpb.Maintenance/Status": Unary(pb.StatusRequest, maintenance.status),
    "/etcdserverpb.Maintenance/Alarm": Unary(pb.AlarmRequest, maintenance.alarm),
    "/v3lockpb.Lock/Lock": Unary(pb.LockRequest, locks.lock),
    "/v3lockpb.Lock/Unlock": Unary(pb.UnlockRequest, locks.unlock),
    "/v3electionpb.Election/Campaign": Unary(pb.CampaignRequest, locks.campaign),
    "/v3electionpb.Election/Proclaim": Unary(pb.ProclaimRequest, locks.proclaim),
    "/v3electionpb.Election/Resign": Unary(pb.ResignRequest, locks.resign),
    "/v3electionpb.Election/Leader": Unary(pb.LeaderRequest, locks.leader),
    "/v3electionpb.Election/Observe": Stream(pb.LeaderRequest, locks.observe),
}
"""The implemented methods, by their gRPC paths. The server adds those that authenticate."""

_INSTEAD: Final = {
    "/etcdserverpb.KV/RangeStream": "Range",
    "/etcdserverpb.Cluster/MemberAdd": "`kvorum member add`",
    "/etcdserverpb.Cluster/MemberRemove": "`kvorum member remove`",
    "/etcdserverpb.Cluster/MemberPromote": "`kvorum member promote`",
    "/etcdserverpb.Maintenance/Hash": "`kvorum verify`",
    "/etcdserverpb.Maintenance/HashKV": "`kvorum verify`",
    "/etcdserverpb.Maintenance/Snapshot": "`kvorum snapshot save`",
    "/etcdserverpb.Auth/AuthEnable": "`kvorum auth enable`",
    "/etcdserverpb.Auth/AuthDisable": "`kvorum auth disable`",
    "/etcdserverpb.Auth/User": "`kvorum user`",
    "/etcdserverpb.Auth/Role": "`kvorum role`",
}
"""What to use instead of an unimplemented method, by the beginning of its path."""


def unimplemented(path: str) -> EtcdError:
    """Return the error for a path that is not in `METHODS`."""
    advice = next((f": use {use}" for start, use in _INSTEAD.items() if path.startswith(start)), "")
    return EtcdError(Code.UNIMPLEMENTED, f"kvorum does not implement {path[:100]!r}{advice}")
