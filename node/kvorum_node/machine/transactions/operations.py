"""The operations of a transaction.

Rules:

- An operation sees the changes of earlier operations in the transaction.
- An operation either returns a result or cancels the whole transaction (OperationFailed).
- An operation on a range can pause after each record (steps.py). The others are short.
"""

from typing import Final, assert_never

from kvorum import limits
from kvorum._base.protocol.record_keys import catalog_key, collection_of
from kvorum_node.machine.commands import UnknownInstruction
from kvorum_node.machine.steps import Steps
from kvorum_node.machine.transactions import leases, revisions, streams
from kvorum_node.machine.transactions.checks import bounds, too_many_records
from kvorum_node.machine.transactions.rate_limits import NEVER_MS, Taken, adjust, marker_of, take
from kvorum_node.machine.transactions.transaction_view import OperationFailed, TransactionView
from kvorum_node.storage import layout
from kvorumpb.v1.command_pb2 import (
    AddOperation,
    AddResult,
    DeleteOperation,
    DeleteRangeOperation,
    DeleteRangeResult,
    DeleteResult,
    GetResult,
    ListOperation,
    ListResult,
    Operation,
    OperationError,
    OperationResult,
    PutOperation,
    PutResult,
    RateLimitOperation,
    RateLimitResult,
    Record,
    TouchOperation,
    TouchResult,
    TransactionResult,
)


def _encoded(result: OperationResult) -> bytes:
    """Encode a result as a part of a TransactionResult."""
    return TransactionResult(results=(result,)).SerializeToString()


# Constant results are encoded once. Merging them takes half as long as appending a message.
_PUT: Final = _encoded(OperationResult(put=PutResult()))
_DELETED: Final = _encoded(OperationResult(delete=DeleteResult(deleted=True)))
_NOT_DELETED: Final = _encoded(OperationResult(delete=DeleteResult(deleted=False)))
_ABSENT: Final = _encoded(OperationResult(get=GetResult()))
_TOUCHED: Final = _encoded(OperationResult(touch=TouchResult(touched=True)))
_NOT_TOUCHED: Final = _encoded(OperationResult(touch=TouchResult(touched=False)))

_kind_of: Final = Operation.WhichOneof  # Looking up a method of a message is slow.

_LONGEST_INTEGER: Final = len(str(limits.MIN_INTEGER))


def operate(  # noqa: PLR0912 - one case per kind
    operation: Operation, view: TransactionView, result: TransactionResult
) -> Steps[None] | None:
    """Run one operation, and add its result to the result of the transaction.

    An operation on a range only returns its steps, which the caller must run.

    Raises OperationFailed and UnknownInstruction.
    """
    match _kind_of(operation, "operation"):
        case "put":
            _put(operation.put, view, result)
        case "get":
            _get(operation.get.key, view, result)
        case "delete":
            _delete(operation.delete, view, result)
        case "add":
            _add(operation.add, view, result.results.add().add)
        case "list":
            return _list(operation.list, view, result.results.add().list)
        case "delete_range":
            return _delete_range(operation.delete_range, view, result.results.add().delete_range)
        case "touch":
            result.MergeFromString(_touch(operation.touch, view))
        case "rate_limit":
            _rate_limit(operation.rate_limit, view, result.results.add().rate_limit)
        case "grant_lease":
            leases.grant(operation.grant_lease, view, result.results.add().grant_lease)
        case "renew_lease":
            leases.renew(operation.renew_lease.id, view, result.results.add().renew_lease)
        case "revoke_lease":
            return leases.revoke(operation.revoke_lease.id, view, result.results.add().revoke_lease)
        case "get_lease":
            return leases.get(operation.get_lease, view, result.results.add().get_lease)
        case "list_leases":
            after = operation.list_leases.after
            return leases.list_after(after, view, result.results.add().list_leases)
        case "compact":
            revisions.compact(operation.compact, view, result.results.add().compact)
        case "first_revision":
            view.takes_revision = view.revision == 1
            result.results.add().first_revision.SetInParent()
        case "append":
            return streams.append(operation.append, view, result.results.add().append)
        case None:
            raise UnknownInstruction("an operation without a kind")
        case unexpected:
            assert_never(unexpected)
    return None


def _put(put: PutOperation, view: TransactionView, result: TransactionResult) -> None:
    key = put.key
    current = view.read(key)
    if put.return_previous and current is not None:
        view.add_to_result(key, current, result.results.add().put.previous)
    else:
        result.MergeFromString(_PUT)
    content: PutOperation | Record = put
    lease, expire_time_ms = put.lease, 0
    if lease:
        leases.require_usable(lease, view)
    if put.keep_value or put.keep_lease:
        content, lease = _kept(put, current, view)
    if current is not None and current.index_entries and not content.index_entries:
        _refuse_record(put, current, view)
    if current is not None and put.keep_ttl:
        expire_time_ms, lease = current.expire_time_ms, lease or current.lease
    elif put.ttl_ms:
        expire_time_ms = view.expire_after(put.ttl_ms)
    view.write(
        key,
        content.value,
        current=current,
        expire_time_ms=expire_time_ms,
        metadata=content.metadata,
        index_entries=content.index_entries,
        lease=lease,
    )


def _refuse_record(put: PutOperation, current: Record, view: TransactionView) -> None:
    """Fail if a put that drops all index entries concerns a collection, and knows nothing of it."""
    command, name = view.command, collection_of(put.key)
    if not (command and command.guards_records) or put.drop_index_entries or name is None:
        return
    prefix, catalog = name + b":", catalog_key(name)
    if (
        any(entry.index.encode().startswith(prefix) for entry in current.index_entries[:])
        and all(check.key != catalog for check in command.transaction.checks[:])
        and view.read(catalog) is not None
    ):
        raise OperationFailed(
            OperationError.RECORD_OF_COLLECTION,
            f"{put.key[:100].decode(errors='backslashreplace')!a} is a record of a collection, and"
            " a plain put would not maintain its indexes: write it with a Collection, which need"
            " not declare them",
        )


def _kept(
    put: PutOperation, current: Record | None, view: TransactionView
) -> tuple[PutOperation | Record, int]:
    """The message with the value to write, and the lease."""
    if current is None:
        raise OperationFailed(
            OperationError.KEY_NOT_FOUND,
            "the key is absent, so the put cannot keep its value or its lease",
        )
    if put.keep_value and len(value := view.value(put.key, current)) >= layout.MIN_APART_BYTES:
        view.replaced_bytes += len(value)  # The new revision stores a copy.
    return current if put.keep_value else put, current.lease if put.keep_lease else put.lease


def _get(key: bytes, view: TransactionView, result: TransactionResult) -> None:
    record = view.read(key)
    if record is None:
        result.MergeFromString(_ABSENT)
    else:
        view.add_to_result(key, record, result.results.add().get.record)


def _delete(delete: DeleteOperation, view: TransactionView, result: TransactionResult) -> None:
    key = delete.key
    current = view.read(key)
    if current is None:
        result.MergeFromString(_NOT_DELETED)
        return
    result.MergeFromString(_DELETED)
    if delete.return_previous:
        view.add_to_result(key, current, result.results[-1].delete.previous)
    view.remove(key)


def _add(add: AddOperation, view: TransactionView, result: AddResult) -> None:
    key = add.key
    current = view.read(key)
    before = 0 if current is None else _integer(current.value)
    has_ttl = add.ttl_ms != 0 and (current is None or current.expire_time_ms != 0)
    view.has_unstored_fields |= has_ttl
    value = _sum(add, before, has_ttl=has_ttl)
    result.value, result.applied, result.has_ttl = value, value - before, has_ttl
    if add.amount and value == before:
        return  # The value is at a bound. Nothing is added, so nothing is written.
    view.write(
        key,
        str(value).encode(),
        current=current,
        expire_time_ms=(
            view.expire_after(add.ttl_ms) if current is None else current.expire_time_ms
        ),
        metadata=b"" if current is None else current.metadata,
        index_entries=() if current is None else current.index_entries,
        lease=0 if current is None else current.lease,
    )


def _sum(add: AddOperation, before: int, *, has_ttl: bool) -> int:
    """The value after the addition, within the bounds."""
    wanted = before + add.amount
    low = add.min if add.HasField("min") else limits.MIN_INTEGER
    high = add.max if add.HasField("max") else limits.MAX_INTEGER
    # If the value is outside the bounds already, it may only move towards them.
    value = max(min(wanted, max(high, before)), min(low, before))
    if value != wanted and not add.saturate:
        if limits.MIN_INTEGER <= wanted <= limits.MAX_INTEGER:
            bound = f"more than the max {high}" if wanted > value else f"less than the min {low}"
            raise OperationFailed(
                OperationError.OUT_OF_BOUNDS,
                f"adding {add.amount} to {before} would give {wanted}, {bound}",
                value=before,
                has_ttl=has_ttl,
            )
        raise OperationFailed(
            OperationError.INTEGER_OVERFLOW,
            f"adding {add.amount} would give {wanted}, beyond the range of int64",
        )
    return value


def _list(request: ListOperation, view: TransactionView, result: ListResult) -> Steps[None]:
    result.SetInParent()
    maximum = request.limit or limits.DEFAULT_PAGE_RECORDS
    start, end = bounds(request.range)
    if request.revision:
        rows = revisions.scan_at(view, start, end, request.revision, reverse=request.reverse)
    else:
        rows = view.scan(start, end, reverse=request.reverse)
    count = 0
    for key, record in rows:
        yield
        if record is None:
            continue
        count += 1
        if count > maximum:
            result.more = True
            if not request.count:
                break
        if not view.count_reads():
            raise too_many_records()
        if not result.more:
            view.add_to_result(key, record, result.records.add(), keys_only=request.keys_only)
    if request.count:
        result.count = count


def _delete_range(
    request: DeleteRangeOperation, view: TransactionView, result: DeleteRangeResult
) -> Steps[None]:
    """Delete a range. With a limit, also stop at the maximum that a transaction may delete."""
    result.SetInParent()
    maximum = request.limit or limits.MAX_RANGE_RECORDS
    for key, record in view.scan(*bounds(request.range)):
        yield
        if record is None:
            continue
        if result.deleted == maximum or not view.remove_in_range(key, record):
            if not request.limit:
                raise too_many_records()
            result.more = True
            break
        result.deleted += 1
        if request.return_previous:
            view.add_to_result(key, record, result.previous.add())


def _touch(touch: TouchOperation, view: TransactionView) -> bytes:
    current = view.read(touch.key)
    if current is None:
        return _NOT_TOUCHED
    view.touch(touch.key, current, view.expire_after(touch.ttl_ms))
    return _TOUCHED


def _rate_limit(
    request: RateLimitOperation, view: TransactionView, result: RateLimitResult
) -> None:
    """Take from all limits, or from none if one of them denies the request."""
    view.has_unstored_fields = True
    taken: list[Taken] = []
    changed: dict[bytes, Taken] = {}
    allowed = True
    for limit in request.limits[:]:
        key, now_ms = limit.key, view.log_time_ms
        state = _limit_state(key, changed, view)
        if limit.HasField("adjustment"):
            marker = marker_of(limit)
            first = take(marker, _limit_state(marker.key, changed, view), now_ms)
            outcome = adjust(limit, state, now_ms, is_repeated=not first.changes)
            if first.changes:
                changed[marker.key] = first
        else:
            outcome = take(limit, state, now_ms)
        taken.append(outcome)
        allowed &= outcome.result.allowed
        if outcome.changes:
            changed[key] = outcome
    if allowed:
        for key, outcome in changed.items():
            view.store_limit(key, outcome.state, outcome.expire_time_ms)
    elif request.required:
        raise _rate_limited(request, taken)
    result.allowed = allowed
    for outcome in taken:
        result.states.add().CopyFrom(outcome.result if allowed else outcome.untaken())


def _limit_state(key: bytes, changed: dict[bytes, Taken], view: TransactionView) -> bytes:
    state = changed[key].state if key in changed else view.limit(key)
    if not view.count_reads(len(state) // limits.RATE_LIMIT_LOOK_BYTES):
        raise too_many_records()
    return state


def _rate_limited(request: RateLimitOperation, taken: list[Taken]) -> OperationFailed:
    waits_ms = (
        limit.window_ms if one.result.retry_after_ms == NEVER_MS else one.result.retry_after_ms
        for limit, one in zip(request.limits, taken, strict=True)
    )
    return OperationFailed(
        OperationError.RATE_LIMITED,
        "a rate limit has no room, so nothing was written; to get the refusal as a result, and"
        " apply the other operations, set `required` to false",
        value=max(waits_ms),
    )


def _integer(value: bytes) -> int:
    """Parse the canonical decimal text of an int64: no plus sign, leading zeros or -0."""
    if len(value) <= _LONGEST_INTEGER:
        try:
            number = int(value)
        except ValueError:
            pass
        else:
            in_range = limits.MIN_INTEGER <= number <= limits.MAX_INTEGER
            if in_range and str(number).encode() == value:
                return number
    raise OperationFailed(
        OperationError.NOT_AN_INTEGER,
        "the value is not an integer: add needs the decimal text of an int64, such as -7",
    )
