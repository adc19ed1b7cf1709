"""Gives a TTL to a counter that exists without one.

`add` sets its TTL only if it creates the key, and a transaction cannot also touch that key. The
result of `add` says whether the key has a TTL. If not, two more calls set it.
"""

from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress

from kvorum.errors import KvorumError, OutOfBounds
from kvorumpb.v1.command_pb2 import Operation, TransactionResult
from kvorumpb.v1.kv_pb2 import Call

type Send = Callable[[Call], Awaitable[TransactionResult]]


async def commit_with_ttls(
    commit: Awaitable[TransactionResult],
    branches: tuple[Sequence[Operation], Sequence[Operation]],
    keys: Collection[bytes],
    send: Send,
) -> TransactionResult:
    """Await the commit, and then ensure the TTLs of its additions to these keys.

    `branches` are the operations before and after `otherwise`. A counter at its bound gets the TTL
    too, because it would otherwise never begin again.
    """
    try:
        result = await commit
    except OutOfBounds as error:
        if "has_ttl" not in error.metadata:
            for operation in (*branches[0], *branches[1]):
                if operation.add.key in keys and operation.add.ttl_ms:
                    await ensure_ttl(send, operation.add.key, operation.add.ttl_ms)
        raise
    for operation, outcome in zip(branches[not result.succeeded], result.results, strict=False):
        if operation.add.key in keys and operation.add.ttl_ms and not outcome.add.has_ttl:
            await ensure_ttl(send, operation.add.key, operation.add.ttl_ms)
    return result


async def ensure_ttl(send: Send, key: bytes, ttl_ms: int) -> None:
    """Let the key expire, unless it is absent or has a TTL."""
    # An error must not hide the outcome of the addition. The next addition tries again.
    with suppress(KvorumError):
        read, touch = Call(), Call()
        read.txn.transaction.operations.add().get.key = key
        found = (await send(read)).results[0].get
        if found.HasField("record") and not found.record.expire_time_ms:
            touch.txn.transaction.operations.add(touch={"key": key, "ttl_ms": ttl_ms})
            await send(touch)
