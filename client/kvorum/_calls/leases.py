"""`Leases`, which grants, renews, revokes and reads the leases of keys."""

import builtins
import secrets
from collections.abc import Awaitable, Callable

from kvorum._calls.arguments import check_bool, check_lease
from kvorum.codecs import decode_key
from kvorum.durations import Duration, to_milliseconds, to_seconds
from kvorum.entry import instant
from kvorum.model import LeaseInfo, LeaseOrId
from kvorumpb.v1.command_pb2 import LeaseResult, TransactionResult
from kvorumpb.v1.kv_pb2 import Call, ListResponse, Reply


class Leases:
    """The key leases of one namespace or partition, by their IDs. `KV.leases` returns it.

    When a lease expires or is revoked, all keys that are attached to it are deleted at one
    revision. Nothing here renews a lease automatically: `KV.lease` does.

    All methods raise `CrossPartition` in a partitioned namespace: use the leases of `KV.partition`
    there.
    """

    def __init__(
        self, commit: Callable[[Call, float | None], Awaitable[TransactionResult]]
    ) -> None:
        self._commit = commit

    async def grant(
        self, ttl: Duration, *, id: int | None = None, timeout: float | None = None
    ) -> LeaseInfo:
        """Create a lease that expires after `ttl`, in seconds or as a timedelta.

        Args:
            id: a signed number of 64 bits, other than 0. By default a random positive one.

        Raises:
            LeaseExists: there is a lease with this ID.
            LimitExceeded: there are `limits.MAX_LEASES` already.
        """
        call = Call()
        request = call.txn.transaction.operations.add().grant_lease
        request.id = random_id() if id is None else check_lease(id)
        request.ttl_ms = to_milliseconds("ttl", ttl)
        result = await self._commit(call, timeout)
        return _decode(result.results[0].grant_lease, result.revision)

    async def renew(self, id: LeaseOrId, *, timeout: float | None = None) -> LeaseInfo:
        """Let a lease expire after its TTL from now.

        Raises:
            LeaseNotFound: the lease has expired or was revoked.
            PermissionDenied: the user may not write all its keys.
        """
        call = Call()
        call.txn.transaction.operations.add().renew_lease.id = check_lease(id)
        result = await self._commit(call, timeout)
        return _decode(result.results[0].renew_lease, result.revision)

    async def revoke(self, id: LeaseOrId, *, timeout: float | None = None) -> int:
        """Delete a lease and its keys, and return the store's revision. Raises like `renew`."""
        call = Call()
        call.txn.transaction.operations.add().revoke_lease.id = check_lease(id)
        return (await self._commit(call, timeout)).revision

    async def get(
        self, id: LeaseOrId, *, keys: bool = False, timeout: float | None = None
    ) -> LeaseInfo | None:
        """Read a lease, with its keys if `keys` is true. None if it has expired or was revoked."""
        call = Call()
        request = call.txn.transaction.operations.add().get_lease
        request.id, request.keys = check_lease(id), check_bool("keys", keys)
        result = await self._commit(call, timeout)
        found = result.results[0].get_lease
        return _decode(found, result.revision, keys=keys) if found.HasField("lease") else None

    async def list(self, *, timeout: float | None = None) -> builtins.list[LeaseInfo]:
        """Read all leases, without their keys. The user must be allowed to read all keys.

        Each 10,000 leases need a round trip with its own `timeout`.
        """
        leases: builtins.list[LeaseInfo] = []
        while True:
            call = Call()
            call.txn.transaction.operations.add().list_leases.after = leases[-1].id if leases else 0
            result = await self._commit(call, timeout)
            page = result.results[0].list_leases
            leases += [_decode(found, result.revision) for found in page.leases]
            if not page.more:
                return leases


def random_id() -> int:
    return secrets.randbits(63) or 1


async def seconds_left(
    page: ListResponse, send: Callable[[Call, float], Awaitable[Reply]], timeout: float
) -> float | None:
    """Return the time until the first record of the page ends by its TTL or its key lease.

    Returns None if the record has neither.
    """
    record, now_ms, left_ms = page.records[0], page.now_ms, list[int]()
    while record.lease and not left_ms:
        call = Call()
        transaction = call.txn.transaction
        # The check of the key also selects the partition.
        transaction.checks.add(key=record.key, lease=record.lease)
        transaction.operations.add().get_lease.id = record.lease
        transaction.otherwise.add().get.key = record.key
        result = (await send(call, timeout)).txn.result
        found = result.results[0]
        if result.succeeded or not found.get.HasField("record"):
            left_ms.append(found.get_lease.remaining_ms)
        else:  # The key has left its lease in the meantime.
            record, now_ms = found.get.record, max(now_ms, result.log_time_ms)
    if record.expire_time_ms:
        left_ms.append(max(record.expire_time_ms - now_ms, 0))
    return to_seconds(min(left_ms)) if left_ms else None


def _decode(found: LeaseResult, revision: int, *, keys: bool = False) -> LeaseInfo:
    return LeaseInfo(
        id=found.lease.id,
        ttl=to_seconds(found.lease.ttl_ms),
        remaining=to_seconds(found.remaining_ms),
        expires_at=instant(found.lease.expire_time_ms),
        keys=tuple(map(decode_key, found.keys)) if keys else None,
        revision=revision,
    )
