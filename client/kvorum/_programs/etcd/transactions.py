"""Runs a TxnRequest as one `Atomic`.

A branch that writes runs completely inside the `Atomic`. A branch that only reads stays outside,
and reads the revision at which the comparisons were made. This has the same result. But a node
limits the size and the number of transactions that return records, and cannot return a large result
again after a failover. Most writes have a branch that only reads, for the case of a conflict.
"""

import operator
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from kvorum import limits
from kvorum._programs.etcd import revisions
from kvorum._programs.etcd.errors import EtcdError, Known
from kvorum._programs.etcd.memory import Reservation
from kvorum._programs.etcd.ranges import Selection, check_range, read_range
from kvorum._programs.etcd.records import Span, header, key_value, span_of
from kvorum.atomic import Atomic
from kvorum.codecs import encode_bound
from kvorum.entry import Entry, Page
from kvorum.errors import Code, KvorumError, RangeTooLarge
from kvorum.kv import KV
from kvorumpb.etcd import etcd_pb2 as pb

type _Branch = Sequence[pb.RequestOp]
_Sign = Literal["==", "!=", "<", ">"]

_SIGNS: Final[dict[int, tuple[_Sign, Callable[[int, int], bool]]]] = {
    pb.Compare.EQUAL: ("==", operator.eq),
    pb.Compare.NOT_EQUAL: ("!=", operator.ne),
    pb.Compare.LESS: ("<", operator.lt),
    pb.Compare.GREATER: (">", operator.gt),
}
_TARGETS: Final[dict[int, tuple[str, str]]] = {
    pb.Compare.VERSION: ("version", "version"),
    pb.Compare.CREATE: ("create_revision", "created_revision"),
    pb.Compare.MOD: ("mod_revision", "revision"),
    pb.Compare.VALUE: ("value", "value"),
    pb.Compare.LEASE: ("lease", "lease"),
}
"""The field of a Compare, and the argument of `Atomic.check`."""


def check_put(request: pb.PutRequest) -> None:
    if not request.key:
        raise Known.EMPTY_KEY.error()
    if request.ignore_value and request.value:
        raise Known.VALUE_PROVIDED.error()
    if request.ignore_lease and request.lease:
        raise Known.LEASE_PROVIDED.error()


def check_transaction(request: pb.TxnRequest) -> None:
    """Raise the error of the first mistake, in the order in which etcd looks for them."""
    longest = max(len(request.compare), len(request.success), len(request.failure))
    if longest > limits.MAX_ETCD_OPERATIONS:
        raise Known.TOO_MANY_OPERATIONS.error()
    for compare in request.compare:
        if not compare.key:
            raise Known.EMPTY_KEY.error()
        if compare.result not in _SIGNS or compare.target not in _TARGETS:
            raise EtcdError(Code.INVALID_ARGUMENT, "kvorum: unknown result or target of a compare")
    for operation in (*request.success, *request.failure):
        _check_operation(operation)
    for branch in (request.success, request.failure):
        if len(branch) > 1:
            _check_written_once(branch)


def _check_operation(operation: pb.RequestOp) -> None:
    match operation.WhichOneof("request"):
        case "request_range":
            check_range(operation.request_range)
        case "request_put":
            check_put(operation.request_put)
        case "request_delete_range":
            if not operation.request_delete_range.key:
                raise Known.EMPTY_KEY.error()
        case "request_txn":
            raise EtcdError(
                Code.UNIMPLEMENTED,
                "kvorum does not implement nested transactions: use one level of comparisons",
            )
        case _:
            raise Known.KEY_NOT_FOUND.error()


def _check_written_once(branch: _Branch) -> None:
    """Raise `EtcdError` if a branch puts a key twice, or puts and deletes it.

    Deletes may overlap.
    """
    keys = [each.request_put.key for each in branch if each.HasField("request_put")]
    spans = list(filter(None, map(_deleted_span, branch)))
    if len(set(keys)) < len(keys) or any(key in span for key in keys for span in spans):
        raise Known.DUPLICATE_KEY.error()


async def transact(kv: KV, request: pb.TxnRequest, memory: Reservation) -> pb.TxnResponse:
    """Run a request that has passed `check_transaction`. The revision of the response can be 0.

    If this raises `Compacted`, nothing was written.
    """
    atomic = kv.atomic()
    constants = [_constant(compare) for compare in request.compare]
    can_succeed = False not in constants
    has_checks = can_succeed and None in constants
    if has_checks:
        for compare, constant in zip(request.compare, constants, strict=True):
            if constant is None:
                _add_check(atomic, compare)
    branch: _Branch = request.success if can_succeed else request.failure
    writes = _add_branch(atomic, branch)
    if has_checks:
        _add_branch(atomic.otherwise(), request.failure)
    elif not writes:
        return await _read(kv, branch, await revisions.current(kv), memory, succeeded=can_succeed)

    try:
        result = await atomic.commit()
    except RangeTooLarge as error:
        message = f"kvorum: the request covers too many keys: use smaller ranges ({error})"
        raise EtcdError(Code.INVALID_ARGUMENT, message) from error
    succeeded = can_succeed and result.succeeded
    branch = request.success if succeeded else request.failure
    if not result.results:
        return await _read(kv, branch, result.revision, memory, succeeded=succeeded)
    response = pb.TxnResponse(header=header(result.revision), succeeded=succeeded)
    await _Outcome(kv, result.revision, result.results, memory).report(branch, response)
    return response


def _constant(compare: pb.Compare) -> bool | None:
    """Return the result of a comparison that does not depend on the records, and otherwise None."""
    wanted = getattr(compare, _TARGETS[compare.target][0])
    is_empty = span_of(compare.key, compare.range_end) is None
    if compare.target == pb.Compare.VALUE:
        return False if is_empty else None
    # Only leases can be negative, so all other numbers compare with a negative one as 0 does.
    if is_empty or (wanted < 0 and compare.target != pb.Compare.LEASE):
        return _SIGNS[compare.result][1](0, wanted)
    return None


def _add_check(atomic: Atomic, compare: pb.Compare) -> None:
    name, argument = _TARGETS[compare.target]
    condition: dict[str, Any] = {
        argument: getattr(compare, name),
        "compare": _SIGNS[compare.result][0],
        "type": "bytes",
    }
    if not compare.range_end:
        atomic.check(compare.key, **condition)
    elif span := span_of(compare.key, compare.range_end):
        atomic.check_range(start=span.start, end=span.end, empty_as_absent=True, **condition)


def _deleted_span(operation: pb.RequestOp) -> Span | None:
    request = operation.request_delete_range
    return span_of(request.key, request.range_end) if request.key else None


def _add_branch(atomic: Atomic, branch: _Branch) -> bool:
    """Add the operations if one of them can write, and return whether this is so."""
    if not any(each.HasField("request_put") or _deleted_span(each) for each in branch):
        return False
    for operation in branch:
        if operation.HasField("request_put"):
            put = operation.request_put
            atomic.put(
                put.key,
                ... if put.ignore_value else put.value,
                lease=put.lease or None,
                keep_value=put.ignore_value,
                keep_lease=put.ignore_lease,
                previous=put.prev_kv,
                type="bytes",
            )
        elif operation.HasField("request_range"):
            selection = Selection(operation.request_range)
            atomic.list(
                start=selection.span.start,
                end=selection.span.end,
                limit=selection.missing,
                reverse=selection.reverse,
                keys_only=selection.keys_only,
                count=True,  # This also refuses a range that is too large, before any write.
                revision=selection.revision,
                type="bytes",
            )
        elif span := _deleted_span(operation):
            previous = operation.request_delete_range.prev_kv
            atomic.delete_range(start=span.start, end=span.end, previous=previous, type="bytes")
    return True


async def _read(
    kv: KV, branch: _Branch, revision: int, memory: Reservation, *, succeeded: bool
) -> pb.TxnResponse:
    """Answer a branch that writes nothing, at the revision of the comparisons."""
    response = pb.TxnResponse(header=header(revision), succeeded=succeeded)
    for operation in branch if revision else ():
        answer = response.responses.add()
        if not operation.HasField("request_range"):
            answer.response_delete_range.header.revision = revision
            continue
        if operation.request_range.revision > revision:
            raise Known.FUTURE_REVISION.error()
        answer.response_range.header.revision = revision
        await read_range(
            kv, operation.request_range, answer.response_range, memory, default_revision=revision
        )
    return response


@dataclass(slots=True)
class _Outcome:
    """Converts the results of a committed branch."""

    kv: KV
    revision: int
    results: Sequence[Any]
    memory: Reservation
    changed: list[Span] = field(default_factory=list)
    """The keys that the operations have changed so far."""

    async def report(self, branch: _Branch, response: pb.TxnResponse) -> None:
        """Add the result of each operation to the response.

        Each operation reports the new revision if it or an earlier one has changed a key.
        """
        results = iter(self.results)
        pairs: list[tuple[pb.RequestOp, Any]] = [
            (each, None if _is_empty_delete(each) else next(results)) for each in branch
        ]
        has_changed = any(_changed_span(operation, result) for operation, result in pairs)
        before = self.revision - has_changed
        for operation, result in pairs:
            if span := _changed_span(operation, result):
                self.changed.append(span)
            answer = response.responses.add()
            revision = self.revision if self.changed else before
            if operation.HasField("request_put"):
                answer.response_put.header.revision = revision
                if isinstance(result, Entry):
                    answer.response_put.prev_kv.CopyFrom(key_value(result))
            elif operation.HasField("request_range"):
                answer.response_range.header.revision = revision
                await self._report_range(
                    operation.request_range, result, before, answer.response_range
                )
            else:
                deleted = answer.response_delete_range
                deleted.header.revision = revision
                if isinstance(result, tuple):
                    deleted.prev_kvs.extend(map(key_value, result))
                deleted.deleted = len(result) if isinstance(result, tuple) else result or 0

    async def _report_range(
        self, request: pb.RangeRequest, page: Page[Any], before: int, response: pb.RangeResponse
    ) -> None:
        selection = Selection(request)
        selection.add(page)
        if not page.complete and selection.missing:
            selection = Selection(request)
            try:
                entries = await self._recall(selection, before)
            except (KvorumError, EtcdError) as error:  # They would tell that nothing was written.
                raise Known.CONNECTION_LOST.error() from error
            selection.add(entries[: selection.wanted])
        selection.finish(response, page.count)

    async def _recall(self, selection: Selection, before: int) -> list[Entry[Any]]:
        """Read from the history what a list saw that had too many records for a transaction."""

        async def entries_at(revision: int) -> list[Entry[Any]]:
            entries: list[Entry[Any]] = []
            async for entry in self.kv.scan(
                start=selection.span.start,
                end=selection.span.end,
                keys_only=selection.keys_only,
                revision=revision,
                type="bytes",
            ):
                self.memory.resize(self.memory.size_bytes + key_value(entry).ByteSize())
                entries.append(entry)
            return entries

        def is_changed(entry: Entry[Any]) -> bool:
            return any(encode_bound(entry.key) in span for span in self.changed)

        entries = await entries_at(selection.revision or before)
        if self.changed and not selection.revision:
            entries = [entry for entry in entries if not is_changed(entry)]
            entries += filter(is_changed, await entries_at(self.revision))
        entries.sort(key=lambda entry: encode_bound(entry.key), reverse=selection.reverse)
        return entries


def _is_empty_delete(operation: pb.RequestOp) -> bool:
    return operation.HasField("request_delete_range") and not _deleted_span(operation)


def _changed_span(operation: pb.RequestOp, result: object) -> Span | None:
    if operation.HasField("request_put"):
        return span_of(operation.request_put.key)
    return _deleted_span(operation) if result else None
