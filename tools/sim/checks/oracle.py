"""Checks every answer to a client with a model of the store, which applies the committed log.

The model is that of tools/model. It shares only the protocol with the state machine. Every change
has its own revision, every entry has a log time, and every answer contains both. The order of all
operations is therefore known, which makes the checks simple:

    value       The answer must be that of the model at this revision and log time. Records that had
                expired by then are absent, and all others are present.
    real time   The revision and the log time must not be lower than any that was acknowledged
                before the call began. If the call has changed something, its revision must be
                higher.
    once        An acknowledged write took effect exactly once, and a retry gets the first answer. A
                refused write never took effect. A client that was registered is never forgotten.
    model       After each entry, every node has the revision and the log time of the model.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import NamedTuple

from kvorum import limits
from kvorum.errors import Compacted, FutureRevision
from kvorum_node.raft.types import (
    DEFAULT_GROUP,
    Entry,
    EntryKind,
    GroupId,
    Index,
    NodeId,
    node_name,
)
from kvorumpb.v1.command_pb2 import (
    Command,
    CommandBatch,
    KeyRange,
    OperationError,
    Record,
    Transaction,
    TransactionResult,
)
from kvorumpb.v1.kv_pb2 import GetRequest, GetResponse, ListRequest, ListResponse
from tools.model.cells import Lease
from tools.model.store import Cell, Cells, Limits, Model, for_retries, within, without_numbers
from tools.sim.actors.calls import APART_BYTES

type Report = Callable[[str], None]
type Identity = bytes | tuple[int, int]
"""The identity of a write: its client ID and number. Without an origin, the encoded transaction."""
type Fits = Callable[[TransactionResult], bool]


class Floor(NamedTuple):
    """The revision and the log time that were acknowledged when a call began."""

    revision: int = 0
    log_time_ms: int = 0


class AppliedState(NamedTuple):
    """The position of the store after an entry."""

    revision: int
    log_time_ms: int
    oldest_revision: int


@dataclass(frozen=True, slots=True)
class Ran:
    """A write that was applied."""

    result: TransactionResult
    changed: bool
    """Whether the write has created a revision."""


class Oracle:
    def __init__(self, report: Report, group: GroupId = DEFAULT_GROUP) -> None:
        self.group = group
        """The group whose log the model applies, and which the clients of this oracle call."""
        self.report = report
        self.model = Model(Limits(apart_bytes=APART_BYTES))
        self.acknowledged = 0
        """The highest revision that a client has received."""
        self.expired_leases = 0
        self._leases: defaultdict[tuple[int, int], list[dict[int, Lease]]] = defaultdict(list)
        """The different states of the leases, by revision and log time."""
        self._leases[0, 0].append({})
        self._heard_time_ms = 0
        self._applied_states = [AppliedState(0, 0, 0)]
        """By log index."""
        self._oldest: defaultdict[tuple[int, int], set[int]] = defaultdict(set)
        """The oldest readable revisions, by revision and log time."""
        self._states: defaultdict[int, list[tuple[int, Cells]]] = defaultdict(list)
        """By revision: the log times after its entries, each with all cells at that time."""
        self.states: list[tuple[int, Cells]] = [(0, self.model.cells)]
        """The same states, in the order of their entries."""
        self._expiries: defaultdict[tuple[bytes, int], set[int]] = defaultdict(set)
        """All expiry times of a record, by key and revision. `touch` changes them."""
        self._ran: defaultdict[Identity, list[Ran]] = defaultdict(list)
        self._refused: set[Identity] = set()
        self._known: set[int] = set()
        """Clients whose registration was acknowledged."""
        self._states[0].append((0, self.model.cells))
        self._oldest[0, 0].add(0)

    @property
    def revision(self) -> int:
        return self.model.revision

    # Committed entries.

    def applies(self, entry: Entry) -> int | None:
        """Apply the next committed entry. Returns its log time."""
        stamp: int | None = None
        if entry.kind is EntryKind.COMMANDS:
            batch = CommandBatch.FromString(entry.data)
            stamp = batch.log_time_ms
            before = self.revision
            self.model.begin_entry(stamp)
            self.expired_leases += self.revision - before
            for command in batch.commands:
                self._apply(entry, command)
                self._note_expiries()
            self.states.append((self.model.log_time_ms, self.model.cells))
            self._states[self.model.revision].append(self.states[-1])
        model = self.model
        self._applied_states.append(
            AppliedState(model.revision, model.log_time_ms, model.oldest_revision)
        )
        self._oldest[model.revision, model.log_time_ms].add(model.oldest_revision)
        if model.leases not in (known := self._leases[model.revision, model.log_time_ms]):
            known.append(model.leases)
        return stamp

    def _apply(self, entry: Entry, command: Command) -> None:
        model = self.model
        before = model.revision
        result = model.run(command)
        if not command.HasField("transaction"):
            return
        if command.client_id:
            identity: Identity = (command.client_id, command.sequence)
            forgotten = result.error.reason in _FORGOTTEN
            if forgotten or identity in self._ran:
                return  # it was refused, or the model has returned the first result
        else:
            identity = command.transaction.SerializeToString()
            if identity in self._ran and is_unique(command.transaction):
                self.report(f"once: {entry} holds for the second time {_text(command)}")
        if identity in self._refused:
            self.report(f"once: {entry} holds what was refused: {_text(command)}")
        self._ran[identity].append(Ran(result, model.revision > before))

    def _note_expiries(self) -> None:
        for key, cell in self.model.cells.items():
            self._expiries[key, cell.revision].add(cell.expire_time_ms)

    def holds(self, node: NodeId, applied: Index, applied_state: AppliedState) -> None:
        """A node has applied the log up to this index, and has this position."""
        expected = self._applied_states[applied] if applied < len(self._applied_states) else None
        if applied_state != expected:
            self.report(
                f"model: {node_name(node)} has applied {applied} and is at {applied_state}, not at"
                f" {expected}"
            )

    # Answers to clients.

    def floor(self) -> Floor:
        """The acknowledged position at the start of a call, for the check of its answer."""
        return Floor(self.acknowledged, self._heard_time_ms)

    def refused(self, identity: Identity, transaction: Transaction) -> None:
        """A client was told that this write was not applied and never will be."""
        if isinstance(identity, tuple) or is_unique(transaction):
            self._refused.add(identity)
            if identity in self._ran:
                self.report(f"once: applied, but refused: {_text(transaction)}")

    def registered(self, client_id: int) -> None:
        """A client was told that it is registered."""
        self._known.add(client_id)
        if client_id not in self.model.windows:
            self.report(f"once: the client {client_id:x} was told that it is known, and is not")

    def is_registered(self, client_id: int) -> bool:
        return client_id in self._known

    def forgotten(self, identity: Identity, acknowledged: int, reason: str) -> None:
        """A client was told that its result or its registration was forgotten.

        `acknowledged` is the number up to which it had acknowledged its writes.
        """
        client, sequence = identity if isinstance(identity, tuple) else (0, 0)
        if reason == "CLIENT_FORGOTTEN":
            if client in self._known:
                self.report(f"once: the client {client:x} was forgotten")
        elif sequence > acknowledged and not any(
            ran.result.ByteSize() > limits.MAX_REMEMBERED_RESULT_BYTES
            for ran in self._ran.get(identity, ())
        ):
            self.report(
                f"once: what {client:x} was answered to {sequence} was forgotten, and only those"
                f" through {acknowledged} were acknowledged"
            )

    def written(
        self, identity: Identity, transaction: Transaction, floor: Floor, fits: Fits
    ) -> None:
        """A client got the answer to a write. `fits` checks whether a result agrees with it."""
        known = self._ran.get(identity)
        if known is None:
            self.report(f"acknowledged write is lost: {_text(transaction)} is not in the log")
            return
        fitting = [ran for ran in known if fits(ran.result)]
        if not fitting:
            self.report(
                f"value: {_text(transaction)} was answered with something else than"
                f" {' or '.join(_text(ran.result) for ran in known)}"
            )
            return
        in_time = [ran for ran in fitting if _is_after(ran, floor)]
        best = (in_time or fitting)[0].result
        self._heard(best.revision, best.log_time_ms, floor, in_time=bool(in_time))

    def read(self, request: GetRequest, response: GetResponse, floor: Floor | None) -> None:
        """A client has read a key. Without a floor, the answer may be outdated (a stale read)."""
        record = response.record if response.HasField("record") else None
        key, at = request.key, response.revision
        if not self._in_time(at, response.log_time_ms, floor, is_past=request.revision > 0):
            return
        if request.revision:
            cells = [past.get(key) for past in self._past(at)]
            if at != request.revision or not any(self._is(key, cell, record) for cell in cells):
                self.report(f"value: {key!r} at {at} was {_text(record)}, not {cells}")
            return
        candidates = self._at(at, response.log_time_ms)
        if not any(
            _same(key, cells.get(key), record, response.log_time_ms) for cells in candidates
        ):
            self.report(
                f"value: {key!r} at {at} and {response.log_time_ms} was {_text(record)}, not"
                f" {[cells.get(key) for cells in candidates]}"
            )

    def looked(self, transaction: Transaction, result: TransactionResult, floor: Floor) -> None:
        """A client got the answer to a transaction that only reads."""
        at, time_ms = result.revision, result.log_time_ms
        if not self._in_time(at, time_ms, floor, is_past=False):
            return
        command = Command(transaction=transaction, short_searches=True)
        expected = [
            replace(model, leases=leases, trimmed_events=trimmed).run(command)
            for cells in self._at(at, time_ms)
            for oldest in self._oldest[at, time_ms]
            for model in [self._as_of(at, time_ms, oldest, cells)]
            for leases in self._leases[at, time_ms]
            for trimmed in {0, sum(len(some) for n, some in model.events.items() if n <= oldest)}
        ]
        if not any(same_result(result, candidate) for candidate in expected):
            self.report(
                f"value: {_text(transaction)} at {at} and {time_ms} was answered with"
                f" {_text(result)}, not with {' or '.join(map(_text, expected))}"
            )

    def _as_of(self, revision: int, log_time_ms: int, oldest: int, cells: Cells) -> Model:
        """The model with an earlier state, including everything that a read can depend on."""
        events = {at: some for at, some in self.model.events.items() if at <= revision}
        return replace(
            self.model,
            cells=cells,
            revision=revision,
            log_time_ms=log_time_ms,
            oldest_revision=oldest,
            events=events,
            is_reading=True,
        )

    def listed(
        self,
        request: ListRequest,
        response: ListResponse,
        floor: Floor | None,
        after: tuple[bytes, bytes] | None,
    ) -> None:
        """A client got a page of a list. `after` is the last position of the previous page."""
        at, time_ms = response.revision, response.log_time_ms
        is_past = request.revision > 0 or (request.snapshot and after is not None)
        if not self._in_time(at, time_ms, floor, is_past=is_past):
            return
        if request.revision:
            states = self._past(at)
            time_ms = 0
        else:
            # If a record is touched during the list, it may be included or not.
            states = [cells for known_ms, cells in self._states[at] if known_ms >= time_ms]
        if not any(self._is_page(request, response, cells, time_ms, after) for cells in states):
            self.report(
                f"value: the list {_text(request)} after {after} at {at} and {time_ms} was"
                f" {_text(response)}, not of {states}"
            )

    def _is_page(
        self,
        request: ListRequest,
        response: ListResponse,
        cells: Cells,
        time_ms: int,
        after: tuple[bytes, bytes] | None,
    ) -> bool:
        there = [
            place
            for place in _places(request, cells)
            if not 0 < cells[place[1]].expire_time_ms <= time_ms
        ]
        if request.count and response.count != len(there):
            return False
        if after is not None:
            there = [row for row in there if (row < after if request.reverse else row > after)]
        count = request.page_size or limits.DEFAULT_PAGE_RECORDS
        if bool(response.next_page_token) != (len(there) > count):
            return False
        there = there[:count]
        values = [value for value, _ in there]
        if request.HasField("index") and list(response.index_values) != values:
            return False
        return len(there) == len(response.records) and all(
            key == record.key and self._is(key, cells[key], record, keys_only=request.keys_only)
            for (_, key), record in zip(there, response.records, strict=True)
        )

    def unreadable(self, revision: int, error: Compacted | FutureRevision, floor: Floor) -> None:
        """A client was told that the revision was compacted or does not exist yet."""
        if isinstance(error, Compacted):
            oldest = error.oldest_revision
            if not revision < oldest <= self.model.oldest_revision:
                self.report(f"compaction: {revision} is gone, it was said: before {oldest}")
        elif revision <= floor.revision:
            self.report(f"real time: revision {revision} is not there, and was acknowledged")

    # The state of the model.

    def content(self) -> Cells:
        """All stored cells in the order of their keys, including expired ones."""
        return dict(sorted(self.model.cells.items()))

    def was_to_expire(self, key: bytes, revision: int, expire_time_ms: int) -> bool:
        """Whether the record of this revision had this expiry time at any time."""
        return expire_time_ms in self._expiries[key, revision]

    def is_live(self, cell: Cell) -> bool:
        return not 0 < cell.expire_time_ms <= self.model.log_time_ms

    def _past(self, revision: int) -> list[Cells]:
        """The cells at the time of a revision. A node may have deleted that of its oldest one."""
        model = self.model
        times = {model.times.get(revision, 0), model.time_of(revision)}
        return [model.live(model.past[revision], time_ms) for time_ms in times]

    def _at(self, revision: int, log_time_ms: int) -> list[Cells]:
        return [cells for known_ms, cells in self._states[revision] if known_ms == log_time_ms]

    def _is(
        self, key: bytes, cell: Cell | None, record: Record | None, *, keys_only: bool = False
    ) -> bool:
        """Whether the record agrees with the cell. Any earlier expiry time is accepted."""
        if cell is None or record is None:
            return cell is None and record is None
        expected = cell.record(key, keys_only=keys_only)
        expected.expire_time_ms = record.expire_time_ms
        return record == expected and self.was_to_expire(key, cell.revision, record.expire_time_ms)

    def _in_time(
        self, revision: int, log_time_ms: int, floor: Floor | None, *, is_past: bool
    ) -> bool:
        """Check the position of an answer. False if the model does not have its revision."""
        if floor is None:
            if revision > self.model.revision:
                self.report(f"real time: an answer is of revision {revision}, not committed")
                return False
            return True
        later = is_past or revision >= floor.revision
        self._heard(
            self.acknowledged if is_past else revision,
            self._heard_time_ms if is_past else log_time_ms,
            floor,
            in_time=later and (is_past or log_time_ms >= floor.log_time_ms),
        )
        return revision <= self.model.revision

    def _heard(self, revision: int, log_time_ms: int, floor: Floor, *, in_time: bool) -> None:
        if not in_time:
            self.report(
                f"real time: an answer is of revision {revision} at {log_time_ms}, and {floor} had"
                " been acknowledged before the call"
            )
        if revision > self.model.revision:
            self.report(f"real time: an answer is of revision {revision}, which is not committed")
        self.acknowledged = max(self.acknowledged, revision)
        self._heard_time_ms = max(self._heard_time_ms, log_time_ms)


_FORGOTTEN = (OperationError.CLIENT_FORGOTTEN, OperationError.RESULT_FORGOTTEN)


def is_unique(transaction: Transaction) -> bool:
    """Whether no other transaction can be equal, because every new value is unique."""
    return any(one.put.value or one.append.values for one in transaction.operations)


def only_reads(transaction: Transaction) -> bool:
    """Whether the transaction only reads in both branches, and therefore creates no log entry."""
    return all(
        operation.WhichOneof("operation") in ("get", "list", "get_lease", "list_leases")
        for branch in (transaction.operations, transaction.otherwise)
        for operation in branch
    )


def same_result(answer: TransactionResult, expected: TransactionResult) -> bool:
    """Whether the results are equal, except for numbers that the model does not calculate.

    The answer may be that to a retry, which does not confirm a TTL.
    """
    if answer == expected or answer == for_retries(expected):
        return True
    kinds = {result.WhichOneof("result") for result in answer.results}
    if not kinds & {"rate_limit", "get_lease", "list_leases"}:
        return False
    copies = []
    for result in (answer, expected):
        copy = for_retries(result)
        results = without_numbers(copy.results)
        del copy.results[:]
        copy.results.extend(results)
        for each in copy.results:  # A read counts from its own time, not from that of the log.
            for lease in (each.get_lease, *each.list_leases.leases):
                if lease.remaining_ms:
                    lease.remaining_ms = 0
        copies.append(copy)
    return copies[0] == copies[1]


def _is_after(ran: Ran, floor: Floor) -> bool:
    result = ran.result
    least = floor.revision + 1 if ran.changed else floor.revision
    return result.revision >= least and result.log_time_ms >= floor.log_time_ms


def _same(key: bytes, cell: Cell | None, record: Record | None, log_time_ms: int) -> bool:
    if cell is None or 0 < cell.expire_time_ms <= log_time_ms:
        return record is None
    return record is not None and record == cell.record(key)


def _places(request: ListRequest, cells: Cells) -> list[tuple[bytes, bytes]]:
    """The positions of the selected records in order: the value of the index, and the key."""
    if request.HasField("index"):
        selected = request.index
        values = selected.range  # an empty range selects all values
        has_value = selected.value.__eq__ if selected.HasField("value") else within(values)
        places: Iterable[tuple[bytes, bytes]] = (
            (value, key)
            for key, cell in cells.items()
            for index, value, _ in cell.entries
            if index == selected.index and has_value(value) and value.startswith(selected.prefix)
        )
    else:
        chosen = request.range if request.HasField("range") else KeyRange(start=request.prefix)
        inside = within(chosen)
        places = ((b"", key) for key in cells if inside(key) and key.startswith(request.prefix))
    return sorted(places, reverse=request.reverse)


def _text(message: object) -> str:
    return " ".join(str(message).split())
