"""Keeps the revision 0 from clients of etcd, and refuses stores that have no single revision.

An empty store of kvorum is at revision 0, and an empty etcd at revision 1. The gateway cannot just
report 1 for 0, because the first write would have the revision 1 too, and a watch that begins after
1 would miss it. So it uses up revision 1 before it would report 0. All revisions are then the same
for both kinds of clients.
"""

from kvorum import toolkit
from kvorum._programs.etcd.errors import EtcdError
from kvorum._programs.etcd.records import header
from kvorum.errors import Code, CrossPartition, PermissionDenied
from kvorum.kv import KV
from kvorumpb.etcd import etcd_pb2 as pb


async def current(kv: KV) -> int:
    """Return the revision of the store, which is at least 1 after this call."""
    if revision := await kv.revision():
        return revision
    try:
        return await kv.revision(at_least_one=True)
    except PermissionDenied as error:
        raise EtcdError(
            Code.UNAVAILABLE,
            "kvorum: the namespace has no revision yet: a user who may write has to call first",
        ) from error


async def header_at(kv: KV, revision: int) -> pb.ResponseHeader:
    """Return the header for a result that contains no records, and whose revision can be 0."""
    return header(revision or await current(kv))


async def refuse_partitions(kv: KV) -> None:
    """Raise `CrossPartition` for a partitioned namespace. Only the first call asks a node."""
    if await toolkit.partition_count(kv, None) > 1:
        raise CrossPartition(
            f"the namespace {kv.namespace_name!r} has partitions, each with its own revisions, but"
            " etcd's API needs one order of all writes: use a namespace without partitions"
        )
