"""The services Lock and Election.

Each candidate has the key NAME/LEASE, with its lease in hexadecimal. The candidate whose key was
created first has the lock, or leads. etcd's clients use the same keys if they implement locks
themselves, so both kinds exclude each other. The patterns of kvorum use other keys.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from kvorum._programs.etcd import kv, leases
from kvorum._programs.etcd.caller import Caller
from kvorum._programs.etcd.errors import EtcdError, Known
from kvorum._programs.etcd.memory import WATCH_BYTES
from kvorum._programs.etcd.records import header, key_value, prefix_end
from kvorum.codecs import encode_bound
from kvorum.errors import Compacted, KvorumError, LeaseNotFound
from kvorumpb.etcd import etcd_pb2 as pb

_DEFAULT_TTL_SECONDS: Final = 60
"""The TTL of the lease that is granted for a request without a lease."""


@dataclass(frozen=True, slots=True)
class _Place:
    """The place of a candidate in the line."""

    record: pb.KeyValue
    """The record of the candidate, as the call has written it."""
    is_first: bool


async def lock(request: pb.LockRequest, caller: Caller) -> pb.LockResponse:
    place, revision = await _acquire(caller, request.name, request.lease, b"")
    return pb.LockResponse(header=header(revision), key=place.record.key)


async def unlock(request: pb.UnlockRequest, caller: Caller) -> pb.UnlockResponse:
    deleted = await kv.delete_range(pb.DeleteRangeRequest(key=request.key), caller)
    return pb.UnlockResponse(header=deleted.header)


async def campaign(request: pb.CampaignRequest, caller: Caller) -> pb.CampaignResponse:
    place, _ = await _acquire(caller, request.name, request.lease, request.value)
    own = place.record
    key = pb.LeaderKey(name=request.name, key=own.key, rev=own.create_revision, lease=own.lease)
    return pb.CampaignResponse(header=header(own.mod_revision), leader=key)


async def proclaim(request: pb.ProclaimRequest, caller: Caller) -> pb.ProclaimResponse:
    if not request.HasField("leader"):
        raise Known.LEADER_MISSING.error()
    key = request.leader
    put = pb.PutRequest(key=key.key, value=request.value, lease=key.lease)
    put.ignore_lease = not key.lease
    done = await _if_created_at(caller, key, pb.RequestOp(request_put=put))
    if not done.succeeded:
        raise Known.ELECTION_NOT_LEADER.error()
    return pb.ProclaimResponse(header=done.header)


async def resign(request: pb.ResignRequest, caller: Caller) -> pb.ResignResponse:
    if not request.HasField("leader"):
        raise Known.LEADER_MISSING.error()
    delete = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=request.leader.key))
    return pb.ResignResponse(header=(await _if_created_at(caller, request.leader, delete)).header)


async def leader(request: pb.LeaderRequest, caller: Caller) -> pb.LeaderResponse:
    found = await kv.range_(_line(request.name, limit=1), caller)
    if not found.kvs:
        raise Known.ELECTION_NO_LEADER.error()
    return pb.LeaderResponse(header=found.header, kv=found.kvs[0])


async def observe(
    requests: AsyncIterator[pb.LeaderRequest], caller: Caller
) -> AsyncGenerator[pb.LeaderResponse]:
    """Report the leader, and then each new leader and each new value."""
    request = await anext(requests, pb.LeaderRequest())
    reported: pb.KeyValue | None = None
    while True:
        found = await kv.range_(_line(request.name), caller)
        line, revision = {record.key: record for record in found.kvs}, found.header.revision
        watch = caller.kv.watch(request.name + b"/", since=revision, type="bytes")
        with suppress(Compacted), caller.memory.watches.reserve(WATCH_BYTES + found.ByteSize()):
            async with watch:
                updates = watch.revisions()
                while True:
                    first = min(line.values(), key=lambda each: each.create_revision, default=None)
                    if first is not None and first != reported:
                        reported = first
                        yield pb.LeaderResponse(header=header(revision), kv=first)
                    changes = await anext(updates)
                    revision = changes.revision
                    for change in changes:
                        if change.entry is None:
                            line.pop(encode_bound(change.key), None)
                        else:
                            line[encode_bound(change.key)] = key_value(change.entry)


async def _acquire(caller: Caller, name: bytes, lease: int, value: bytes) -> tuple[_Place, int]:
    """Enter the line and wait for the first place. Also return a revision at which it is held.

    A call that fails or is cancelled leaves the line, because its key would otherwise block the
    others for as long as the lease is renewed.
    """
    if not lease:
        lease = (await leases.grant(pb.LeaseGrantRequest(TTL=_DEFAULT_TTL_SECONDS), caller)).ID
    entering = asyncio.create_task(_enter(caller, name, lease, value))
    try:
        place = await asyncio.shield(entering)
        if place.is_first:
            return place, place.record.mod_revision
        return place, await _wait(caller, name, place.record)
    except BaseException:
        await asyncio.shield(_leave(caller, entering))
        raise


async def _enter(caller: Caller, name: bytes, lease: int, value: bytes) -> _Place:
    """Write the key of the lease. An existing key keeps its place in the line.

    It is written again because this may be the retry of a cancelled call, whose `_leave` would
    otherwise delete the key while the client holds the lock.
    """
    key = b"%b/%x" % (name, lease)
    operations = [
        pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=lease)),
        pb.RequestOp(request_range=_line(name, limit=1)),
        pb.RequestOp(request_range=pb.RangeRequest(key=key)),
    ]
    done = await _txn(pb.TxnRequest(success=operations), caller)
    first, record = (answer.response_range.kvs[0] for answer in done.responses[1:])
    return _Place(record, is_first=first.create_revision == record.create_revision)


async def _wait(caller: Caller, name: bytes, own: pb.KeyValue) -> int:
    """Wait until no older key is left, and return the revision. Each waiter watches one key."""
    ahead = _line(name)
    ahead.keys_only = True
    ahead.sort_order, ahead.max_create_revision = pb.RangeRequest.DESCEND, own.create_revision
    while True:
        found = await kv.range_(ahead, caller)
        places = ((record.key, record.create_revision) for record in found.kvs)
        if (own.key, own.create_revision) not in places:
            raise Known.LOCK_LEASE_ENDED.error()
        older = [record for record in found.kvs if record.create_revision < own.create_revision]
        if not older:
            return found.header.revision
        watch = caller.kv.watch(
            key=older[0].key, since=found.header.revision, puts=False, keys_only=True
        )
        with suppress(Compacted), caller.memory.watches.reserve(WATCH_BYTES + found.ByteSize()):
            async with watch:
                await anext(watch)


async def _leave(caller: Caller, entering: asyncio.Task[_Place]) -> None:
    """Delete the key, unless another call with the same lease may hold the lock."""
    with suppress(EtcdError, KvorumError):  # The end of the lease deletes the key in any case.
        place = await entering
        own = place.record
        if own.version == 1 or not place.is_first:  # Otherwise an earlier call has got the lock.
            same = pb.Compare(key=own.key, target=pb.Compare.MOD, mod_revision=own.mod_revision)
            delete = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=own.key))
            await kv.txn(pb.TxnRequest(compare=[same], success=[delete]), caller)


async def _if_created_at(
    caller: Caller, key: pb.LeaderKey, operation: pb.RequestOp
) -> pb.TxnResponse:
    same = pb.Compare(key=key.key, target=pb.Compare.CREATE, create_revision=key.rev)
    return await _txn(pb.TxnRequest(compare=[same], success=[operation]), caller)


async def _txn(request: pb.TxnRequest, caller: Caller) -> pb.TxnResponse:
    try:
        return await kv.txn(request, caller)
    except LeaseNotFound as error:
        raise Known.LOCK_LEASE_NOT_FOUND.error() from error


def _line(name: bytes, *, limit: int = 0) -> pb.RangeRequest:
    """Select the candidates, the oldest one first."""
    return pb.RangeRequest(
        key=name + b"/",
        range_end=prefix_end(name + b"/"),
        sort_target=pb.RangeRequest.CREATE,
        sort_order=pb.RangeRequest.ASCEND,
        limit=limit,
    )
