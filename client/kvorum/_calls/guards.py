"""Commits a transaction with guards, which are the checks that a pattern has added to it.

A guard belongs to a put whose index entries were computed from another key, the catalog of a
collection. The caller has not asked for this check, so its failure must never look like that of the
caller's own checks. It raises no `Conflict` and causes no write of `otherwise`. Instead, the
entries are computed again, and the transaction is repeated.

The store runs `otherwise` if any check fails. If that branch writes, it is therefore sent
separately and without the guards, after a check of the caller has failed.
"""

from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass
from inspect import CORO_CLOSED, getcoroutinestate
from typing import Any

from kvorum._base.protocol.operations import READING
from kvorum._calls import operations
from kvorum._calls.deadline import Deadline
from kvorum.errors import InvalidArgument
from kvorumpb.v1.command_pb2 import Operation, Transaction, TransactionResult
from kvorumpb.v1.kv_pb2 import Call

type Begun = tuple[Coroutine[Any, Any, None], ...]
"""The calls that will add a put to a transaction, but must first read the catalog."""


def check_awaited(begun: Begun) -> None:
    if begun and any(getcoroutinestate(one) != CORO_CLOSED for one in begun):
        raise InvalidArgument(
            "the transaction lacks a record, because put_to of its Collection has not finished:"
            " write `await collection.put_to(...)`. Nothing was written"
        )


@dataclass(frozen=True, slots=True)
class Guard:
    """The positions of a check and its put in a transaction."""

    check: int
    put: int
    renew: Callable[[Deadline], Awaitable[tuple[int, Operation]]]
    """Returns the revision that the check must now have, and the put for this revision."""


async def send_guarded(
    send: Callable[[Call], Awaitable[TransactionResult]],
    built: Transaction,
    guards: Sequence[Guard],
    deadline: Deadline,
) -> TransactionResult:
    """Return the result of the transaction, in which only a check of the caller can have failed."""
    guarded = {guard.check for guard in guards}
    own = [at for at in range(len(built.checks)) if at not in guarded]
    otherwise_writes = any(one.WhichOneof("operation") not in READING for one in built.otherwise)
    while True:
        call = Call()  # The backend adds its own fields, so each attempt needs a new call.
        call.txn.transaction.CopyFrom(built)
        if otherwise_writes:
            call.txn.transaction.ClearField("otherwise")
        result = await send(call)
        if not result.succeeded and result.failed_check in guarded:
            await deadline.back_off()
            for guard in guards:
                built.checks[guard.check].revision, put = await guard.renew(deadline)
                built.operations[guard.put].CopyFrom(put)
            operations.check_size(built)
            continue
        if result.succeeded or not otherwise_writes:
            return result
        call = Call()
        call.txn.transaction.checks.extend(built.checks[at] for at in own)
        call.txn.transaction.otherwise.extend(built.otherwise)
        if not (second := await send(call)).succeeded:
            result = TransactionResult()  # The store may keep the original for retries.
            result.CopyFrom(second)
            result.failed_check = own[second.failed_check]
            return result
        await deadline.back_off()  # The checks of the caller hold now, and nothing was written.
