"""The checks of a transaction.

Rules:

- Checks see the state before all operations of the transaction.
- An expired record is absent.
- Each check reads a limited number of records and events, and can pause after each (steps.py).
"""

import operator
from collections.abc import Callable
from typing import Any, Final, assert_never

from kvorum import limits
from kvorum_node.machine.commands import UnknownInstruction
from kvorum_node.machine.steps import Steps
from kvorum_node.machine.transactions.transaction_view import OperationFailed, TransactionView
from kvorum_node.machine.transactions.unchanged import is_unchanged
from kvorumpb.v1.command_pb2 import Check, KeyRange, OperationError, Record

_COMPARISONS: Final[dict[int, Callable[[Any, Any], bool]]] = {
    Check.EQUAL: operator.eq,
    Check.NOT_EQUAL: operator.ne,
    Check.LESS: operator.lt,
    Check.GREATER: operator.gt,
}


def holds(check: Check, view: TransactionView) -> Steps[bool]:
    """Whether the condition is true.

    Raises OperationFailed if the range is too large, and UnknownInstruction if the condition or
    the comparison is unknown.
    """
    condition = check.WhichOneof("condition")
    if condition is None:
        raise UnknownInstruction("a check without a condition")
    if check.comparison not in _COMPARISONS:
        raise UnknownInstruction(f"the comparison {check.comparison}")
    if condition == "unchanged_since":
        return (yield from is_unchanged(check, view))
    if not check.HasField("range"):
        return _holds_for(check, view, check.key, view.read(check.key))
    if check.fewer_than:
        return (yield from _holds_for_few(check, view))
    count = 0
    for key, record in view.scan(*bounds(check.range)):
        yield
        if record is None:
            continue
        if condition == "exists":
            return check.exists
        if count == limits.MAX_RANGE_RECORDS or not view.count_reads():
            raise too_many_records()
        if not _holds_for(check, view, key, record):
            return False
        count += 1
    if count == 0 and check.empty_as_absent:
        return _holds_for(check, view, b"", None)
    return not check.exists if condition == "exists" else True


def _holds_for_few(check: Check, view: TransactionView) -> Steps[bool]:
    count = matching = 0
    for key, record in view.scan(*bounds(check.range)):
        yield
        if record is None:
            continue
        if count == limits.MAX_RANGE_RECORDS or not view.count_reads():
            raise too_many_records()
        count += 1
        matching += _holds_for(check, view, key, record)
        if matching >= check.fewer_than:
            return False
    return True


def bounds(selected: KeyRange) -> tuple[bytes, bytes | None]:
    """Start and end of the range, as arguments for scans."""
    return selected.start, selected.end or None


def too_many_records() -> OperationFailed:
    return OperationFailed(
        OperationError.RANGE_TOO_LARGE,
        f"the range has more than the {limits.MAX_RANGE_RECORDS:,} records that one operation may"
        f" look at, or the transaction more than {limits.MAX_TRANSACTION_RECORDS:,}, or than"
        f" {limits.MAX_REPLACED_BYTES:,} bytes to remove: take a smaller range, or a limit",
    )


def _holds_for(check: Check, view: TransactionView, key: bytes, record: Record | None) -> bool:
    compare = _COMPARISONS[check.comparison]
    match check.WhichOneof("condition"):
        case "revision" | "version" | "created_revision" | "lease" as field:
            return compare(0 if record is None else getattr(record, field), getattr(check, field))
        case "exists":
            return check.exists == (record is not None)
        case "value":
            return record is not None and compare(_read_value(view, key, record), check.value)
        case "unchanged_since" | None:
            raise AssertionError("a check of no such condition gets here")
        case unexpected:
            assert_never(unexpected)


def _read_value(view: TransactionView, key: bytes, record: Record) -> bytes:
    value = view.value(key, record)
    if not view.count_reads(len(value) // limits.RANGE_LOOK_BYTES):
        raise too_many_records()
    return value
