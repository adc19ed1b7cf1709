"""The methods that describe the store: MemberList, Status and Alarm."""

from typing import Final

from kvorum._programs.etcd import revisions
from kvorum._programs.etcd.caller import Caller
from kvorum._programs.etcd.errors import EtcdError
from kvorum._programs.etcd.records import MEMBER_ID, RAFT_TERM, header
from kvorum.errors import Code
from kvorum.kv import KV
from kvorum.namespaces import NamespaceInfo
from kvorumpb.etcd import etcd_pb2 as pb

VERSION: Final = "3.6.0"
"""The version of etcd that the gateway reports. Kubernetes asks watches for their progress only
from 3.5.13 on. Version 3.7 would promise RangeStream."""


async def member_list(_: pb.MemberListRequest, caller: Caller) -> pb.MemberListResponse:
    """List the gateways, because clients connect to the members. This needs no leader.

    A gateway has no port for peers, but clients expect that each member has such a URL.
    """
    members = (
        pb.Member(ID=number, name=f"kvorum-{number}", peerURLs=[url], clientURLs=[url])
        for number, url in enumerate(caller.client_urls, MEMBER_ID)
    )
    return pb.MemberListResponse(header=header(0), members=members)


async def status(_: pb.StatusRequest, caller: Caller) -> pb.StatusResponse:
    """Describe the namespace. The revision stands for the log index, which is not public."""
    revision, namespace = await revisions.current(caller.kv), await _namespace(caller.kv)
    return pb.StatusResponse(
        header=header(revision),
        version=VERSION,
        storageVersion=VERSION,
        leader=MEMBER_ID,
        raftTerm=RAFT_TERM,
        raftIndex=revision,
        raftAppliedIndex=revision,
        dbSize=namespace.size_bytes,
        dbSizeInUse=namespace.size_bytes,
        dbSizeQuota=namespace.quota or 0,
    )


async def alarm(request: pb.AlarmRequest, caller: Caller) -> pb.AlarmResponse:
    """List the alarm NOSPACE while the namespace is above its quota."""
    if request.action != pb.AlarmRequest.GET:
        raise EtcdError(
            Code.UNIMPLEMENTED,
            "kvorum does not implement changes of alarms: NOSPACE ends when the namespace is below"
            " its quota, which `kvorum namespace set` changes",
        )
    response = pb.AlarmResponse(header=header(await revisions.current(caller.kv)))
    namespace = await _namespace(caller.kv)
    is_full = namespace.quota is not None and namespace.size_bytes > namespace.quota
    if is_full and not namespace.evict and request.alarm in (pb.NONE, pb.NOSPACE):
        response.alarms.add(memberID=MEMBER_ID, alarm=pb.NOSPACE)
    return response


async def _namespace(kv: KV) -> NamespaceInfo:
    """Describe the namespace of the store, also if the store is only one of its partitions."""
    return await kv.namespaces.get(kv.namespace_name.partition("/")[0])
