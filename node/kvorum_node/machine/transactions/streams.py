"""Streams: records with consecutive numbers below one prefix. See AppendOperation.

Rules:

- Only the state of a stream has an expiry time, so an append changes a fixed number of records. The
  stream exists while its state does.
- An expired state stays stored until its entries are deleted, by sweeps or by the next append.
- An append never trims the entries of its own transaction, because watches would not report them.
- Entries are found by their numbers. A scan would pass the tombstones of all trimmed entries.
"""

import re
from bisect import bisect_left
from collections.abc import Iterator
from typing import Final, NamedTuple

from kvorum import limits
from kvorum_node.machine import records
from kvorum_node.machine.commands import UnknownInstruction
from kvorum_node.machine.steps import Steps
from kvorum_node.machine.transactions.transaction_view import OperationFailed, TransactionView
from kvorumpb.v1.command_pb2 import AppendOperation, AppendResult, OperationError, Record

STATE: Final = b"state"
_OWNER: Final = b"owner"
_ONLY_OF_WRITER: Final = b"writer"
"""The metadata of a state whose entries are all from its writer, so that the next one may delete
them after a failure."""

_STATE_VALUE: Final = re.compile(
    rb'\{"first":([1-9][0-9]{0,17}),"last":([0-9]{1,18}),"status":"(open|writing|ended)"\}'
)
_STATUSES: Final = {AppendOperation.WRITING: b"writing", AppendOperation.ENDED: b"ended"}


class _State(NamedTuple):
    first: int = 1
    last: int = 0
    """One less than `first` if the stream has no entries."""
    status: bytes = b"open"


def append(request: AppendOperation, view: TransactionView, result: AppendResult) -> Steps[None]:
    prefix, values = request.prefix, request.values[:]
    key = prefix + STATE
    if (current := view.read(key)) is None:
        yield from _delete_expired(key, view)
    first, last, status = _State() if current is None else _open_state(key, current, view)
    has_others = current is not None and last > 0 and current.metadata != _ONLY_OF_WRITER
    is_of_writer = request.status == AppendOperation.WRITING and not has_others
    if request.status:
        if request.status not in _STATUSES:
            raise UnknownInstruction(f"the status {request.status} of a stream")
        if request.status == AppendOperation.ENDED and status != b"writing":
            raise OperationFailed(
                OperationError.NOT_A_STREAM,
                "only a writer can end a stream, because readers wait for the deletion of its"
                " record `owner`: set the status WRITING first",
            )
        status = _STATUSES[request.status]
    for value in values:
        last += 1
        entry = _entry_key(prefix, last)
        view.write(entry, value, current=view.read(entry))
        yield
    if request.max_length:
        most = len(values) + limits.MAX_EXTRA_TRIMMED_ENTRIES
        for _ in range(min(last - first + 1 - request.max_length, most)):
            if not _trim(_entry_key(prefix, first), view):
                break
            first += 1
            yield
    marks = view.command is not None and view.command.marks_writers
    sets_expiry = view.command is not None and view.command.appends_set_expiry
    expire_time_ms = 0 if current is None or sets_expiry else current.expire_time_ms
    view.write(
        key,
        b'{"first":%d,"last":%d,"status":"%b"}' % (first, last, status),
        current=current,
        expire_time_ms=view.expire_after(request.ttl_ms) or expire_time_ms,
        metadata=_ONLY_OF_WRITER if marks and is_of_writer else b"",
    )
    view.appended = (view.appended or 0) + len(values)
    result.SetInParent()
    result.last = last


def is_state(value: bytes) -> bool:
    return _STATE_VALUE.fullmatch(value) is not None


def length_of(key: bytes, view: TransactionView) -> int | None:
    """The number of entries in the stored state with this key. None if it is no state."""
    _, record = view.stored(key)
    state = None if record is None else _parse(key, record, view)
    return None if state is None else state.last - state.first + 1


def remains(key: bytes, view: TransactionView) -> Iterator[tuple[bytes, Record]]:
    """The other records of the stream whose expired state has this key. Nothing for other keys."""
    if (numbers := _remaining_numbers(key, view)) is None:
        return
    prefix = key.removesuffix(STATE)
    if (owner := view.read(prefix + _OWNER)) is not None:
        yield prefix + _OWNER, owner
    # The second range is empty, unless somebody has deleted single entries.
    middle = _entry_key(prefix, numbers.start)
    for start, end in ((middle, prefix + b"1"), (prefix + b"0", middle)):
        yield from ((name, record) for name, record in view.scan(start, end) if record is not None)


def _remaining_numbers(key: bytes, view: TransactionView) -> range | None:
    """The entries that sweeps have not reached. None if the key has no state of a stream."""
    _, record = view.stored(key)
    if record is None or key in view.written or (state := _parse(key, record, view)) is None:
        return None
    prefix, numbers = key.removesuffix(STATE), range(state.first, state.last + 1)
    swept = bisect_left(numbers, True, key=lambda n: view.read(_entry_key(prefix, n)) is not None)
    return numbers[swept:]


def _delete_expired(key: bytes, view: TransactionView) -> Steps[None]:
    """Delete what remains of an earlier stream with this name."""
    if (numbers := _remaining_numbers(key, view)) is None:
        return
    if len(numbers) > limits.MAX_RANGE_RECORDS:
        raise _still_being_deleted()
    for name, record in remains(key, view):
        if not view.remove_in_range(name, record):
            raise _still_being_deleted()
        yield


def _still_being_deleted() -> OperationFailed:
    return OperationFailed(
        OperationError.RANGE_TOO_LARGE,
        "the entries of an earlier stream with this name are still being deleted: append again"
        " later, or use another name",
    )


def _open_state(key: bytes, record: Record, view: TransactionView) -> _State:
    """The state of a stream that accepts entries."""
    if (state := _parse(key, record, view)) is None:
        raise OperationFailed(
            OperationError.NOT_A_STREAM, "the record `state` below the prefix is no stream's state"
        )
    owner = key.removesuffix(STATE) + _OWNER
    if state.status == b"ended" or (state.status == b"writing" and view.read(owner) is None):
        raise OperationFailed(
            OperationError.STREAM_ENDED,
            f"the stream has {'ended' if state.status == b'ended' else 'lost its writer'}: delete"
            " it first, or use another name",
        )
    return state


def _parse(key: bytes, record: Record, view: TransactionView) -> _State | None:
    is_apart = record.value_apart
    value = records.value_apart(record, key, view.tables.values) if is_apart else record.value
    found = _STATE_VALUE.fullmatch(value)
    return None if found is None else _State(int(found[1]), int(found[2]), found[3])


def _trim(key: bytes, view: TransactionView) -> bool:
    """Delete an entry. Returns False if a later append must do this."""
    record = view.read(key)
    return record is None or (record.revision < view.revision and view.remove_in_range(key, record))


def _entry_key(prefix: bytes, number: int) -> bytes:
    return b"%b%019d" % (prefix, number)
