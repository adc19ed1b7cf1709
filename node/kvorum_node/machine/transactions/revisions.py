"""The operations that use or change the range of readable revisions."""

from collections.abc import Iterator

from kvorum import limits
from kvorum_node.machine import history, records
from kvorum_node.machine.past import PastRange, Span
from kvorum_node.machine.transactions.transaction_view import OperationFailed, TransactionView
from kvorumpb.v1.command_pb2 import CompactOperation, CompactResult, OperationError, Record


def scan_at(
    view: TransactionView, start: bytes, end: bytes | None, revision: int, *, reverse: bool
) -> Iterator[tuple[bytes, Record | None]]:
    """Like `TransactionView.scan`, at a revision before the transaction. Raises OperationFailed."""
    _require_reached(revision, view)
    if revision < view.oldest_revision:
        raise _unreadable(
            OperationError.COMPACTED,
            f"revision {revision} was compacted; the oldest that can be read is"
            f" {view.oldest_revision}",
            revision,
            view.oldest_revision,
        )
    # A list in a write returns expired records, because its result is part of the state.
    time_ms = history.time_of(view.tables, revision) if view.command is None else 0
    past = PastRange(Span(start, end), revision, reverse=reverse, newest=view.revision - 1)
    for key, data in past.scan(
        view.tables, only_by_key=not view.has_short_searches, first_by_key=view.command is not None
    ):
        # This count is the same on all nodes, because only log commands delete history.
        view.absent_keys += not data
        if view.absent_keys > limits.MAX_ABSENT_KEYS and view.command is not None:
            raise OperationFailed(
                OperationError.RANGE_TOO_LARGE,
                f"the transaction skips more than {limits.MAX_ABSENT_KEYS:,} keys that were absent"
                " at the listed revision: take a smaller range, or list it without a write",
            )
        record = records.parse(key, data) if data else None
        yield key, None if record is None or 0 < record.expire_time_ms <= time_ms else record


def compact(request: CompactOperation, view: TransactionView, result: CompactResult) -> None:
    """Note the compaction, which takes effect if the transaction succeeds."""
    _require_reached(request.revision, view)
    result.compacted = request.revision > view.oldest_revision
    if result.compacted:
        view.compaction = request


def _require_reached(revision: int, view: TransactionView) -> None:
    newest = view.revision - 1
    if revision > newest:
        message = f"revision {revision} is not there yet; the newest is {newest}"
        raise _unreadable(OperationError.FUTURE_REVISION, message, revision, newest)


def _unreadable(
    reason: OperationError.Reason.ValueType, message: str, revision: int, readable: int
) -> OperationFailed:
    failure = OperationFailed(reason, message)
    failure.error.revision, failure.error.readable_revision = revision, readable
    return failure
