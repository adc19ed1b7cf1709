"""The replies to writes: the result of the state machine, or an error. Also delivers replies."""

from collections.abc import Callable, Iterable, Sequence

from kvorum import limits
from kvorum._base.protocol.status import to_status
from kvorum.errors import (
    ClientForgotten,
    Compacted,
    FutureRevision,
    IntegerOverflow,
    InvalidArgument,
    KeyNotFound,
    KvorumError,
    LeaseExists,
    LeaseNotFound,
    LimitExceeded,
    NotAnInteger,
    OperationFailed,
    OutOfBounds,
    Overloaded,
    PermissionDenied,
    RangeTooLarge,
    RateLimited,
    ResultForgotten,
    ResultTooLarge,
    StreamEnded,
    UniqueViolation,
)
from kvorum_node import validation
from kvorum_node.access.permissions import EVERYTHING, Permissions
from kvorum_node.machine.steps import Steps
from kvorum_node.pacing import SLICE_SECONDS, Pacer
from kvorum_node.requests.message import Answer, Emit
from kvorum_node.stats import Calls, clock
from kvorumpb.v1.command_pb2 import LeaseResult, OperationError, TransactionResult
from kvorumpb.v1.kv_pb2 import Reply

_OPERATION_ERRORS: dict[int, type[KvorumError]] = {
    OperationError.NOT_AN_INTEGER: NotAnInteger,
    OperationError.INTEGER_OVERFLOW: IntegerOverflow,
    OperationError.RESULT_TOO_LARGE: ResultTooLarge,
    OperationError.OUT_OF_BOUNDS: OutOfBounds,
    OperationError.UNIQUE_VIOLATION: UniqueViolation,
    OperationError.RANGE_TOO_LARGE: RangeTooLarge,
    OperationError.CLIENT_FORGOTTEN: ClientForgotten,
    OperationError.RESULT_FORGOTTEN: ResultForgotten,
    OperationError.ENTRY_TOO_LARGE: Overloaded,
    OperationError.COMPACTED: Compacted,
    OperationError.FUTURE_REVISION: FutureRevision,
    OperationError.KEY_NOT_FOUND: KeyNotFound,
    OperationError.LEASE_NOT_FOUND: LeaseNotFound,
    OperationError.LEASE_EXISTS: LeaseExists,
    OperationError.TOO_MANY_LEASES: LimitExceeded,
    OperationError.TOO_MANY_LEASE_KEYS: LimitExceeded,
    OperationError.LEASE_DENIED: PermissionDenied,
    OperationError.RECORD_OF_COLLECTION: InvalidArgument,
    OperationError.RATE_LIMITED: RateLimited,
    OperationError.STREAM_ENDED: StreamEnded,
    OperationError.NOT_A_STREAM: OperationFailed,
}


def result_reply(
    call: int,
    request: str | None,
    result: TransactionResult,
    stats: Calls,
    allowed: Permissions = EVERYTHING,
) -> Reply:
    reply = Reply()
    reply.id = call
    if result.HasField("error"):
        error = _error_of(result.error, allowed)
        if result.HasField("failed_check") and "operation" in error.metadata:
            error.metadata = {**error.metadata, "failed_check": str(result.failed_check)}
        stats.errors[error.code] += 1
        reply.error.CopyFrom(to_status(error))
        return reply
    match request:
        case "txn":
            reply.txn.result.CopyFrom(result)
            if not allowed.is_administrator and len(result.results) == 1:
                _hide_keys(reply.txn.result.results[0].get_lease, allowed)
        case "put":
            reply.put.revision = result.revision
        case "register_client":
            reply.register_client.SetInParent()
        case _:
            reply.delete.revision = result.revision
            reply.delete.deleted = result.results[0].delete.deleted
    return reply


def count_down_leases(result: TransactionResult, now_ms: int) -> None:
    """Count the remaining times in the result of a read from now, not from the last write."""
    if len(result.results) == 1:
        only = result.results[0]
        for found in (only.get_lease, *only.list_leases.leases[:]):
            if found.remaining_ms:
                left_ms = found.lease.expire_time_ms - now_ms
                found.remaining_ms = max(0, min(found.remaining_ms, left_ms))


def _hide_keys(lease: LeaseResult, allowed: Permissions) -> None:
    """Remove the keys that the user may not read from the description of a key lease."""
    if lease.keys:
        lease.keys[:] = [key for key in lease.keys if allowed.may_read(key)]


def _error_of(error: OperationError, allowed: Permissions) -> KvorumError:
    """The error, with the reason and the metadata that kv.proto specifies."""
    kind = _OPERATION_ERRORS[error.reason]
    match error.reason:
        case OperationError.CLIENT_FORGOTTEN | OperationError.RESULT_FORGOTTEN:
            return kind(error.message)
        case OperationError.ENTRY_TOO_LARGE:
            return kind(
                error.message,
                limit="MAX_ENTRY_REPLACED_BYTES",
                maximum=limits.MAX_ENTRY_REPLACED_BYTES,
            )
        case OperationError.UNIQUE_VIOLATION:
            entry, value = error.entry, validation.shown(error.entry.value)
            owner = error.owner if allowed.may_read(error.owner) else b""
            return kind(
                f"the value {value} of the unique index {entry.index!r} belongs to"
                f" {validation.shown(owner) if owner else 'another record'}",
                operation=error.operation,
                index=entry.index,
                value=_text(entry.value),
                owner=_text(owner),
            )
        case OperationError.TOO_MANY_LEASES | OperationError.TOO_MANY_LEASE_KEYS:
            limit = (
                "MAX_LEASES" if error.reason == OperationError.TOO_MANY_LEASES else "MAX_LEASE_KEYS"
            )
            maximum = getattr(limits, limit)
            return kind(error.message, limit=limit, maximum=maximum, actual=error.value)
        case OperationError.COMPACTED | OperationError.FUTURE_REVISION:
            name = "oldest_revision" if kind is Compacted else "newest_revision"
            return kind(error.message, revision=error.revision, **{name: error.readable_revision})
        case _:
            return kind(error.message, operation=error.operation, **_details_of(error))


def _details_of(error: OperationError) -> dict[str, int | str]:
    match error.reason:
        case OperationError.OUT_OF_BOUNDS if error.has_ttl:
            return {"value": error.value, "has_ttl": "true"}
        case OperationError.OUT_OF_BOUNDS:
            return {"value": error.value}
        case OperationError.RATE_LIMITED:
            return {"retry_after_ms": error.value}
        case _:
            return {}


def _text(data: bytes) -> str:
    return data.decode(errors="backslashreplace")


def refusals(calls: list[int], error: BaseException, stats: Calls | None = None) -> list[Reply]:
    """The same error for all calls. It is counted if `stats` are given."""
    known = error if isinstance(error, KvorumError) else KvorumError(str(error))
    if stats is not None:
        stats.errors[known.code] += len(calls)
    status = to_status(known)
    return [Reply(id=call, error=status) for call in calls]


def observed(emit: Emit, observe: Callable[[Reply], None]) -> Emit:
    """Wrap `emit` so that `observe` gets each reply. A read can create its reply several times."""

    def note(reply: Reply | None) -> Reply | None:
        if reply is not None:
            observe(reply)
        return reply

    def follow(answer: Answer) -> Answer:
        if isinstance(answer, Reply):
            observe(answer)
            return answer
        return lambda: note(answer())

    def follow_all(answers: Iterable[Answer]) -> None:
        # The replies to writes are in a list. They count even if the client does not receive them.
        followed = map(follow, answers)
        emit(list(followed) if isinstance(answers, list) else followed)

    return follow_all


def deliver_replies(
    pacer: Pacer, deliver: Callable[[Sequence[Reply]], None], answers: Iterable[Answer]
) -> None:
    """Execute the reads in slices, and deliver their replies. Those of long reads come later."""
    if isinstance(answers, list) and not any(map(callable, answers)):
        deliver(answers)
    else:
        pacer.run(_create_replies(answers, deliver))


def _create_replies(
    answers: Iterable[Answer], deliver: Callable[[list[Reply]], None]
) -> Steps[None]:
    replies: list[Reply] = []
    has_read, began = False, clock()
    for answer in answers:
        if not callable(answer):
            replies.append(answer)
            continue
        if has_read:
            if replies and clock() > began + SLICE_SECONDS:  # The budget does not count them yet.
                deliver(replies)
                replies, began = [], clock()
            yield
        has_read = True
        if (reply := answer()) is not None:
            replies.append(reply)
    deliver(replies)
