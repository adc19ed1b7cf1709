"""The service Lease. Its leases are those of the store, with the same IDs."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import suppress
from typing import Final

from kvorum import limits
from kvorum._programs.etcd import revisions
from kvorum._programs.etcd.caller import Caller
from kvorum._programs.etcd.errors import Known
from kvorum._programs.etcd.records import header
from kvorum.codecs import encode_bound
from kvorum.durations import Seconds
from kvorum.errors import LeaseNotFound
from kvorum.kv import KV
from kvorumpb.etcd import etcd_pb2 as pb

_MIN_TTL_SECONDS: Final = 2
"""etcd grants this for shorter requests, with its default settings."""
_REFUSED_TTL_SECONDS: Final = 9_000_000_001
_RENEWALS_AT_A_TIME: Final = 256
"""The maximum number of concurrent renewals on one stream. A client renews all its leases on one
stream, and each renewal is a write."""

type _Renewal = asyncio.Task[pb.LeaseKeepAliveResponse]


async def grant(request: pb.LeaseGrantRequest, caller: Caller) -> pb.LeaseGrantResponse:
    if request.TTL >= _REFUSED_TTL_SECONDS:
        raise Known.LEASE_TTL_TOO_LARGE.error()
    ttl = min(max(request.TTL, _MIN_TTL_SECONDS), limits.MAX_TTL_MS // 1000)
    lease = await caller.kv.leases.grant(Seconds(ttl), id=request.ID or None)
    return pb.LeaseGrantResponse(
        header=await revisions.header_at(caller.kv, lease.revision), ID=lease.id, TTL=ttl
    )


async def revoke(request: pb.LeaseRevokeRequest, caller: Caller) -> pb.LeaseRevokeResponse:
    if not request.ID:
        raise Known.LEASE_NOT_FOUND.error()
    revision = await caller.kv.leases.revoke(request.ID)
    return pb.LeaseRevokeResponse(header=await revisions.header_at(caller.kv, revision))


async def time_to_live(
    request: pb.LeaseTimeToLiveRequest, caller: Caller
) -> pb.LeaseTimeToLiveResponse:
    kv = caller.kv
    lease = await kv.leases.get(request.ID, keys=request.keys) if request.ID else None
    if lease is None:
        now = header(await revisions.current(kv))
        return pb.LeaseTimeToLiveResponse(header=now, ID=request.ID, TTL=-1)
    return pb.LeaseTimeToLiveResponse(
        header=await revisions.header_at(kv, lease.revision),
        ID=lease.id,
        TTL=int(lease.remaining),
        grantedTTL=_whole_seconds(lease.ttl),
        keys=map(encode_bound, lease.keys or ()),
    )


async def leases(_: pb.LeaseLeasesRequest, caller: Caller) -> pb.LeaseLeasesResponse:
    found = sorted(await caller.kv.leases.list(), key=lambda lease: lease.expires_at)
    return pb.LeaseLeasesResponse(
        header=header(await revisions.current(caller.kv)),
        leases=(pb.LeaseStatus(ID=lease.id) for lease in found),
    )


async def keep_alive(
    requests: AsyncIterator[pb.LeaseKeepAliveRequest], caller: Caller
) -> AsyncGenerator[pb.LeaseKeepAliveResponse]:
    """Renew the leases in batches, and answer in the order of the requests.

    gRPC delivers one request at a time. If each renewal began at once, it would have its own
    message to the store and its own log entry, and the next request would wait for this work.
    """
    queued: asyncio.Queue[int | None] = asyncio.Queue(_RENEWALS_AT_A_TIME)  # None is the end

    async def receive() -> None:
        try:
            async for request in requests:
                await queued.put(request.ID)
        except Exception:
            await queued.put(None)
            raise
        await queued.put(None)

    receiver = asyncio.create_task(receive())
    renewals: dict[int, _Renewal] = {}
    try:
        while True:
            batch = [await queued.get(), *(queued.get_nowait() for _ in range(queued.qsize()))]
            # A client repeats the requests whose answers are late. They share one renewal.
            ids = dict.fromkeys(each for each in batch if each is not None)
            renewals = {each: asyncio.create_task(_renew(caller.kv, each)) for each in ids}
            for lease_id in batch:
                if lease_id is None:
                    await receiver
                    return
                yield await renewals[lease_id]
    finally:
        tasks = [receiver, *renewals.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _renew(kv: KV, lease_id: int) -> pb.LeaseKeepAliveResponse:
    revision, ttl = 0, 0
    if lease_id:
        with suppress(LeaseNotFound):
            lease = await kv.leases.renew(lease_id)
            revision, ttl = lease.revision, _whole_seconds(lease.ttl)
    return pb.LeaseKeepAliveResponse(
        header=await revisions.header_at(kv, revision), ID=lease_id, TTL=ttl
    )


def _whole_seconds(ttl: float) -> int:
    """Round a TTL down to whole seconds, but not to 0, which would mean that there is no lease."""
    return max(int(ttl), 1)
