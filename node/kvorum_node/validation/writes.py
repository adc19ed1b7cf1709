"""Validates writes before they are proposed: puts, transactions, and origins.

Every write is validated, so this has to be fast: about a microsecond for a transaction with one
operation. Therefore, sizes that are limited by other checks are not computed.
"""

from collections.abc import Iterable, Sequence
from typing import assert_never

from kvorum import limits
from kvorum.errors import InvalidArgument, LimitExceeded
from kvorum_node.validation.parts import (
    shown,
    validate_index_entries,
    validate_key,
    validate_range,
    validate_value,
)
from kvorum_node.validation.rate_limits import validate_rate_limit
from kvorum_node.validation.reads import validate_page_size, validate_revision
from kvorumpb.v1.command_pb2 import (
    AddOperation,
    AppendOperation,
    Check,
    DeleteRangeOperation,
    Operation,
    PutOperation,
    Transaction,
)
from kvorumpb.v1.kv_pb2 import Origin, PutRequest


def validate_put(put: PutOperation | PutRequest) -> None:
    """Raises InvalidArgument or LimitExceeded if the record is not valid."""
    key = put.key
    validate_key(key)
    validate_value(put.value, key=key)
    # Most puts have no TTL and no index entries. These conditions avoid the calls.
    if put.ttl_ms:
        validate_ttl(put.ttl_ms, key=key)
    if len(put.metadata) > limits.MAX_METADATA_BYTES:
        raise LimitExceeded(
            f"the metadata of {shown(key)} has {len(put.metadata):,} bytes, more than "
            f"{limits.MAX_METADATA_BYTES:,}: store large data in the value",
            limit="MAX_METADATA_BYTES",
            maximum=limits.MAX_METADATA_BYTES,
            actual=len(put.metadata),
        )
    if put.index_entries:
        validate_index_entries(put.index_entries, key=key)


def validate_ttl(ttl_ms: int, *, key: bytes) -> None:
    """Raises InvalidArgument if the TTL is negative, LimitExceeded if it is too long."""
    if ttl_ms < 0:
        raise InvalidArgument(
            f"the TTL of {shown(key)} is {ttl_ms} ms: give at least 1, or 0 for no expiry"
        )
    if ttl_ms > limits.MAX_TTL_MS:
        raise LimitExceeded(
            f"the TTL of {shown(key)} is {ttl_ms:,} ms, more than "
            f"{limits.MAX_TTL_MS:,}: give 0 for no expiry",
            limit="MAX_TTL_MS",
            maximum=limits.MAX_TTL_MS,
            actual=ttl_ms,
        )


def validate_client(client_id: int) -> None:
    """Raises InvalidArgument if the client ID is not valid."""
    if not client_id:
        raise InvalidArgument("the client ID is 0: choose another random ID")


def validate_origin(origin: Origin) -> None:
    """Raises InvalidArgument or LimitExceeded if the origin of the write is not valid."""
    validate_client(origin.client_id)
    sequence, acknowledged = origin.sequence, origin.acknowledged
    if not sequence:
        raise InvalidArgument("the sequence of the write is 0: number writes from 1")
    if acknowledged >= sequence:
        raise InvalidArgument(
            f"the write has the sequence {sequence}, and acknowledges the writes through "
            f"{acknowledged}: acknowledge no write before it is answered"
        )
    if sequence - acknowledged > limits.MAX_CLIENT_WINDOW:
        raise LimitExceeded(
            f"the write has the sequence {sequence}, more than {limits.MAX_CLIENT_WINDOW:,} above "
            f"{acknowledged}, the last one acknowledged: wait until earlier writes are answered",
            limit="MAX_CLIENT_WINDOW",
            maximum=limits.MAX_CLIENT_WINDOW,
            actual=sequence - acknowledged,
        )


def validate_transaction(transaction: Transaction) -> None:
    """Raises InvalidArgument or LimitExceeded if the transaction is not valid.

    A branch may write each key only once, because all its writes have the same revision and only
    the last one would be visible. It may read and check a key several times.
    """
    checks, operations, otherwise = (
        transaction.checks,
        transaction.operations,
        transaction.otherwise,
    )
    count = len(checks) + len(operations) + len(otherwise)
    if count == 0:
        raise InvalidArgument("the transaction is empty: add an operation or a check")
    if count > limits.MAX_TRANSACTION_OPERATIONS:
        raise LimitExceeded(
            f"the transaction has {count:,} checks and operations, more than "
            f"{limits.MAX_TRANSACTION_OPERATIONS:,}: split it into several transactions",
            limit="MAX_TRANSACTION_OPERATIONS",
            maximum=limits.MAX_TRANSACTION_OPERATIONS,
            actual=count,
        )
    if checks:
        _validate_checks(checks)
    appended = _validate_branch("operations", operations[:])
    if otherwise:
        appended += _validate_branch("otherwise", otherwise)
    # With a single value, the limits on keys and values are sufficient. Computing the size costs as
    # much as encoding the transaction.
    if count + appended > 1 and (size := transaction.ByteSize()) > limits.MAX_TRANSACTION_BYTES:
        raise LimitExceeded(
            f"the transaction has {size:,} bytes, more than "
            f"{limits.MAX_TRANSACTION_BYTES:,}: split it into several transactions",
            limit="MAX_TRANSACTION_BYTES",
            maximum=limits.MAX_TRANSACTION_BYTES,
            actual=size,
        )


def _validate_checks(checks: Iterable[Check]) -> None:
    for position, check in enumerate(checks):
        if check.HasField("range"):
            if check.key:
                raise InvalidArgument(f"check {position} has a key and a range: leave out one")
            validate_range(check.range)
            where = "the range"
        else:
            validate_key(check.key)
            where = shown(check.key)
        match check.WhichOneof("condition"):
            case "revision" | "version" as condition:
                if check.comparison == Check.EQUAL:
                    _validate_number(position, where, condition, getattr(check, condition))
            case "unchanged_since":
                _validate_number(position, where, "unchanged_since", check.unchanged_since)
            case "exists" | "created_revision" | "lease":
                pass
            case "value":
                validate_value(check.value, key=check.key)
            case None:
                raise InvalidArgument(
                    f"check {position} of {where} has no condition that this node knows: set "
                    "revision, exists, version, value, unchanged_since, created_revision or lease"
                )
            case unexpected:
                assert_never(unexpected)
        if check.comparison or check.empty_as_absent or check.fewer_than:
            _validate_options(position, where, check)


def _validate_options(position: int, where: str, check: Check) -> None:
    if check.comparison or check.empty_as_absent:
        _validate_comparison(position, where, check)
    if check.fewer_than:
        _validate_fewer_than(position, check)


def _validate_fewer_than(position: int, check: Check) -> None:
    counts = check.HasField("range") and not check.HasField("unchanged_since")
    if check.fewer_than < 0 or check.empty_as_absent or not counts:
        raise InvalidArgument(
            f"check {position} has fewer_than: give a positive number and a range, and leave out"
            " unchanged_since and empty_as_absent"
        )


def _validate_comparison(position: int, where: str, check: Check) -> None:
    if check.comparison not in Check.Comparison.values():
        raise InvalidArgument(f"check {position} of {where} has an unknown comparison")
    if (condition := check.WhichOneof("condition")) in ("exists", "unchanged_since"):
        raise InvalidArgument(
            f"check {position} of {where} has the condition {condition}: leave out comparison and"
            " empty_as_absent"
        )


def _validate_number(position: int, where: str, condition: str, number: int) -> None:
    if number < 0:
        raise InvalidArgument(
            f"check {position} expects {where} at {condition} {number}: give the {condition} of a "
            "record, or 0 for absent"
        )


def _validate_branch(branch: str, operations: Sequence[Operation]) -> int:  # noqa: PLR0912 - one case per kind
    """Returns the number of entries that the branch appends to streams."""
    appended = 0
    written: set[bytes] = set()
    limited: set[bytes] = set()
    for position, operation in enumerate(operations):
        where = f"{branch}[{position}]"
        match operation.WhichOneof("operation"):
            case "put":
                key = operation.put.key
                _validate_put_operation(operation.put, where)
            case "get":
                validate_key(operation.get.key)
                continue
            case "delete":
                key = operation.delete.key
            case "add":
                key = operation.add.key
                _validate_add(operation.add, where)
            case "touch":
                key = operation.touch.key
                validate_ttl(operation.touch.ttl_ms, key=key)
            case "list":
                validate_range(operation.list.range)
                validate_page_size(operation.list.limit)
                validate_revision(operation.list.revision)
                continue
            case "delete_range":
                _validate_delete_range(operation.delete_range, where)
                continue
            case "rate_limit":
                validate_rate_limit(operation.rate_limit, where, limited)
                continue
            case "append":
                appended += len(operation.append.values)
                _validate_append(operation.append, where, appended)
                continue
            case "grant_lease" | "renew_lease" | "revoke_lease" | "get_lease" | "list_leases":
                _require_alone(operations, position, where)
                _validate_lease_operation(operation)
                continue
            case "compact" | "first_revision":
                _require_alone(operations, position, where)
                validate_revision(operation.compact.revision)
                continue
            case None:
                raise InvalidArgument(
                    f"{where} of the transaction is unknown to this node: set get, put, "
                    "delete, add, list, delete_range, touch, rate_limit, append or an operation on"
                    " leases"
                )
            case unexpected:
                assert_never(unexpected)
        validate_key(key)
        _refuse_second(written, key, where)
    return appended


def _validate_append(append: AppendOperation, where: str, appended: int) -> None:
    """`appended` is the number of entries in the branch so far."""
    prefix = append.prefix
    validate_key(prefix)
    validate_key(prefix + b"0" * 19)
    validate_ttl(append.ttl_ms, key=prefix)
    if append.max_length < 0:
        raise InvalidArgument(
            f"{where} of the transaction has the max_length {append.max_length}: give at least 1,"
            " or 0 for no limit"
        )
    if append.status not in AppendOperation.Status.values():
        raise InvalidArgument(f"{where} of the transaction has an unknown status")
    if appended > limits.MAX_APPENDED_ENTRIES:
        raise LimitExceeded(
            f"the transaction appends {appended:,} entries, more than"
            f" {limits.MAX_APPENDED_ENTRIES:,}: split it into several transactions",
            limit="MAX_APPENDED_ENTRIES",
            maximum=limits.MAX_APPENDED_ENTRIES,
            actual=appended,
        )
    for value in append.values[:]:
        validate_value(value, key=prefix)


def _validate_put_operation(put: PutOperation, where: str) -> None:
    validate_put(put)
    if put.keep_value and (put.value or put.metadata or put.index_entries):
        raise InvalidArgument(
            f"{where} of the transaction keeps the value of {shown(put.key)}: leave out the value,"
            " the metadata and the index entries"
        )
    if put.keep_lease and put.lease:
        raise InvalidArgument(
            f"{where} of the transaction keeps the lease of {shown(put.key)}: leave out the lease"
        )


def _require_alone(operations: Sequence[Operation], position: int, where: str) -> None:
    if len(operations) > 1:
        kind = operations[position].WhichOneof("operation")
        raise InvalidArgument(
            f"{where} of the transaction is {kind}, which must be the only operation of its branch"
        )


def _validate_lease_operation(operation: Operation) -> None:
    kind = operation.WhichOneof("operation")
    if kind != "list_leases" and not getattr(operation, str(kind)).id:
        raise InvalidArgument("the ID of the lease is 0: choose another one, usually at random")
    if kind != "grant_lease":
        return
    ttl_ms = operation.grant_lease.ttl_ms
    if ttl_ms < 1:
        raise InvalidArgument(f"the TTL of the lease is {ttl_ms} ms: give at least 1")
    if ttl_ms > limits.MAX_TTL_MS:
        raise LimitExceeded(
            f"the TTL of the lease is {ttl_ms:,} ms, more than {limits.MAX_TTL_MS:,}: shorten it",
            limit="MAX_TTL_MS",
            maximum=limits.MAX_TTL_MS,
            actual=ttl_ms,
        )


def _refuse_second(seen: set[bytes], key: bytes, where: str) -> None:
    if key in seen:
        raise InvalidArgument(
            f"{where} of the transaction writes {shown(key)} a second time: "
            "keep the last write of each key"
        )
    seen.add(key)


def _validate_add(add: AddOperation, where: str) -> None:
    if add.ttl_ms:
        validate_ttl(add.ttl_ms, key=add.key)
    if add.HasField("min") and add.HasField("max") and add.min > add.max:
        raise InvalidArgument(
            f"{where} of the transaction has the min {add.min}, which is above its max {add.max}: "
            "swap them"
        )


def _validate_delete_range(deletion: DeleteRangeOperation, where: str) -> None:
    if not deletion.HasField("range"):
        raise InvalidArgument(f"{where} of the transaction has no range: set the keys to delete")
    validate_range(deletion.range)
    limit = deletion.limit
    if limit < 0:
        raise InvalidArgument(
            f"{where} of the transaction has the limit {limit}: give at least 1, or 0 for all"
        )
    if limit > limits.MAX_RANGE_RECORDS:
        raise LimitExceeded(
            f"{where} of the transaction has the limit {limit:,}, more than the "
            f"{limits.MAX_RANGE_RECORDS:,} records that one operation may delete: use several",
            limit="MAX_RANGE_RECORDS",
            maximum=limits.MAX_RANGE_RECORDS,
            actual=limit,
        )
