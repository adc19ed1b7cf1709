"""Runs commands one after the other, each atomically, on tables above the engine.

Rules:

- A command sees the changes of earlier commands.
- A failed transaction changes nothing.
- The amount of data that one entry may replace or delete is limited, because history must take over
  all of it at once.
- The engine is not changed until the machine saves the tables. An error before that leaves it
  unchanged.

A transaction uses checks.py, then operations.py on its own view of the records
(transaction_view.py), then commit.py. All records that it writes have the same revision.
Each write of a record increases the
version of the record. A key that is written after it was deleted is a new record. Validation
refuses two writes to the same key in one branch, because only the last one would have an effect. If
the log contains them anyway, they are executed in order.

A command runs in steps, between which the node can do other work (steps.py).

A transaction with a client id and a sequence number runs only once: see clients.py.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final, assert_never

from kvorum import limits
from kvorum_node.machine import levels, records
from kvorum_node.machine.applied_state import AppliedState
from kvorum_node.machine.clients import Clients
from kvorum_node.machine.commands import UnknownInstruction
from kvorum_node.machine.documents import Documents
from kvorum_node.machine.steps import Steps
from kvorum_node.machine.tables import Tables
from kvorum_node.machine.transactions import leases, streams
from kvorum_node.machine.transactions.checks import holds
from kvorum_node.machine.transactions.commit import Event, Transition, UniqueViolation, commit
from kvorum_node.machine.transactions.operations import operate
from kvorum_node.machine.transactions.transaction_view import OperationFailed, TransactionView
from kvorum_node.raft.types import Index
from kvorum_node.storage import layout
from kvorum_node.storage.layout import EventKind, ExpiryKind
from kvorumpb.v1.command_pb2 import (
    Command,
    Compaction,
    CompactOperation,
    OperationError,
    Sweep,
    Transaction,
    TransactionResult,
)

_kind_of: Final = Command.WhichOneof  # Looking up a method of a message is slow.

_ENTRY_TOO_LARGE: Final = OperationError(
    reason=OperationError.ENTRY_TOO_LARGE,
    message="the transactions before this one in the same log entry have replaced or deleted the"
    " maximum amount of data; nothing was written: try again",
)


class Execution:
    """Runs committed commands on the state of one group before the changes reach the engine."""

    def __init__(
        self, tables: Tables, applied_state: AppliedState, clients: Clients, documents: Documents
    ) -> None:
        """Continue from `applied_state`. `clients` has the results of earlier writes."""
        self.revision = applied_state.revision
        self.log_time_ms = applied_state.log_time_ms
        self.kept_revision = applied_state.kept_revision
        self.trimmed_revision = applied_state.trimmed_revision
        self.feature_level = applied_state.feature_level
        self.events: list[Event] = []
        """The events of the last command."""
        self.touched: list[bytes] = []
        """The keys whose expiry time any command has changed without an event."""
        self.replaced_bytes = 0
        """The size of the replaced and deleted data. The tables contain all of it until they are
        saved."""
        self.swept = 0
        """The number of expired records that were deleted."""
        self.appended = 0
        """The number of entries that were added to streams."""
        self._replaced_before = 0
        """`replaced_bytes` before the current entry."""
        self._tables = tables
        self._clients = clients
        self._documents = documents
        self._view = TransactionView(tables, applied_state.oldest_revision)

    def begin_entry(self, log_time_ms: int) -> bool:
        """Start an entry with this log time. The log time of the state never decreases.

        Returns whether `expire_leases` must run before the commands.
        """
        self.log_time_ms = max(self.log_time_ms, log_time_ms)
        self._replaced_before = self.replaced_bytes
        return self._view.horizon.first_lease_ms <= self.log_time_ms

    def expire_leases(self) -> Steps[list[Transition]]:
        """End expired leases, the earliest first. Each one with keys takes a revision."""
        view, table = self._view, self._tables.leases
        transitions, room = list[Transition](), limits.MAX_EXPIRING_LEASE_KEYS
        for expire_time_ms, lease in list(islice(table.by_expiry(), room)):
            if expire_time_ms > self.log_time_ms or room <= 0:
                break
            view.begin(self.revision + 1, self.log_time_ms)
            yield from leases.end(lease, view)
            events = yield from commit(view, EventKind.EXPIRE)
            room -= 1 + len(events)
            self.replaced_bytes += view.replaced_bytes
            if events:
                self.revision += 1
                self.swept += len(events)
                transitions.append(Transition(self.revision, self.log_time_ms, events))
        table.first_expiry_ms()
        self._replaced_before = self.replaced_bytes
        return transitions

    def end_entry(self, index: Index) -> None:
        self._clients.save(self._tables.clients, index)

    def run(self, command: Command) -> Steps[TransactionResult]:  # noqa: PLR0912 - one case per kind
        """Run one command. UnknownInstruction means that all changes must be discarded."""
        self.events = []
        self._view.command = command
        match _kind_of(command, "command"):
            case "transaction" if client_id := command.client_id:
                if (result := self._recall(client_id, command.sequence)) is None:
                    result = yield from self.transact(command.transaction)
                    self._remember(client_id, command, result)
                return result
            case "transaction":
                return (yield from self.transact(command.transaction))
            case "register_client":
                if command.client_id:
                    self._clients.register(command.client_id)
                return self._empty_result()
            case "sweep":
                return (yield from self._sweep(command.sweep))
            case "compaction":
                return (yield from self._compact(command.compaction))
            case "set_access":
                result, access = self._empty_result(), command.set_access
                rules = self._documents.rules
                result.succeeded = rules.replace(access.previous_version, access.rules)
                return result
            case "set_catalogue":
                result, change = self._empty_result(), command.set_catalogue
                namespace_map = self._documents.namespace_map
                result.succeeded = namespace_map.replace(change.previous_version, change.catalogue)
                return result
            case "set_feature_level":
                level = command.set_feature_level.level
                if level > levels.SUPPORTED:
                    raise UnknownInstruction(f"the feature level {level}")
                self.feature_level = max(self.feature_level, level)
                return self._empty_result()
            case "verification" | "verdict":
                return self._empty_result()  # The machine handles these commands itself.
            case None:
                raise UnknownInstruction("a command without a kind")
            case unexpected:
                assert_never(unexpected)

    def applied_state(self, applied: Index) -> AppliedState:
        return AppliedState(
            applied=applied,
            revision=self.revision,
            log_time_ms=self.log_time_ms,
            oldest_revision=self._view.oldest_revision,
            trimmed_revision=self.trimmed_revision,
            feature_level=self.feature_level,
            kept_revision=self.kept_revision,
        )

    def _recall(self, client_id: int, sequence: int) -> TransactionResult | None:
        """The stored result or an error for a retry. None if the transaction must run."""
        recalled = self._clients.recall(client_id, sequence)
        return self._failed(recalled, None) if isinstance(recalled, OperationError) else recalled

    def _remember(self, client_id: int, command: Command, result: TransactionResult) -> None:
        """Store the result for retries, unless the transaction must run again."""
        if result.succeeded or result.error.reason != OperationError.ENTRY_TOO_LARGE:
            kept = _without_new_fields(result) if self._view.has_unstored_fields else result
            self._clients.remember(client_id, command.sequence, command.acknowledged, kept)

    def transact(self, transaction: Transaction) -> Steps[TransactionResult]:  # noqa: PLR0912 - hot path
        """Run one transaction."""
        view = self._view
        view.begin(self.revision + 1, self.log_time_ms)
        result = TransactionResult()
        failed_check: int | None = None
        try:
            if transaction.checks:
                failed_check = yield from self._first_failed_check(transaction)
            branch = transaction.operations if failed_check is None else transaction.otherwise
            # A slice, because ending an iteration over a few operations costs more than the
            # operations.
            for position, operation in enumerate(branch[:]):
                view.position = position
                if position:
                    yield
                if (steps := operate(operation, view, result)) is not None:
                    yield from steps
            # The bytes that this entry has already replaced.
            before = self.replaced_bytes - self._replaced_before
            if before and before + view.replaced_bytes > limits.MAX_ENTRY_REPLACED_BYTES:
                return self._failed(_ENTRY_TOO_LARGE, failed_check)
            self.events = yield from commit(view)
        except UniqueViolation as failure:
            return self._failed(failure.error, failed_check)
        except OperationFailed as failure:
            failure.error.operation = view.position
            return self._failed(failure.error, failed_check)
        self.replaced_bytes += view.replaced_bytes
        if view.lease is not None:
            # The state records this level, also if it is that of a namespace.
            self.feature_level = max(self.feature_level, levels.KEY_LEASES)
        if view.appended is not None:
            self.appended += view.appended
            self.feature_level = max(self.feature_level, levels.STREAMS)  # as with a lease
        if view.touched:
            self.touched += sorted(view.touched)
        if self.events or view.takes_revision:
            self.revision += 1
        if view.compaction is not None:
            self._move_oldest_revision(view.compaction)
        # Assigned one by one: keyword arguments take three times as long, and every write does
        # this.
        if failed_check is None:
            result.succeeded = True
        else:
            result.failed_check = failed_check
        result.revision = self.revision
        result.log_time_ms = self.log_time_ms
        return result

    def _first_failed_check(self, transaction: Transaction) -> Steps[int | None]:
        for position, check in enumerate(transaction.checks):
            if not (yield from holds(check, self._view)):
                return position
            yield
        return None

    def _sweep(self, sweep: Sweep) -> Steps[TransactionResult]:
        """Delete expired records, the earliest expiry time first."""
        view = self._view
        view.begin(self.revision + 1, self.log_time_ms)
        expiry, size = self._tables.expiry, 0
        most = min(sweep.limit, limits.MAX_SWEEP_RECORDS)
        first_left = layout.expiry_bound(self.log_time_ms + 1)
        for count, (row, kind, key) in enumerate(self._due(most if sweep.streams_last else 0)):
            if count == most or size >= limits.MAX_SWEEP_BYTES:
                first_left = row
                break
            match kind:
                case ExpiryKind.RECORD:
                    data, _ = view.stored(key)
                    size += len(data)
                    view.remove(key)
                case ExpiryKind.LIMIT:
                    view.limits[key] = None
                case unexpected:
                    assert_never(unexpected)
            yield
        if not sweep.streams_last:  # Otherwise, the row of a stream can precede `first_left`.
            expiry.horizon.first_row = first_left
        self.events = yield from commit(view)
        self.replaced_bytes += view.replaced_bytes
        self.swept += len(self.events)
        if self.events:
            self.revision += 1
        return self._empty_result()

    def _due(self, passed_streams: int) -> Iterator[tuple[bytes, ExpiryKind, bytes]]:
        """What sweeps delete, in their order, each with the row of its expiry time.

        Up to `passed_streams` streams follow the later records. The entries of a long stream would
        otherwise delay the events of all other expired records by minutes.
        """
        has_streams = self.feature_level >= levels.STREAMS
        passed: list[tuple[int, bytes, bytes]] = []
        for row in self._tables.expiry.rows(end_ms=self.log_time_ms + 1):
            _, kind, key = layout.split_expiry_key(row)
            may_be_state = has_streams and key.endswith(streams.STATE) and kind is ExpiryKind.RECORD
            if not may_be_state or (length := streams.length_of(key, self._view)) is None:
                yield row, kind, key
            elif not passed_streams:
                yield from self._records_of_stream(row, key)
            else:
                passed.append((length, row, key))
                if len(passed) > passed_streams:
                    break
        for _, row, key in sorted(passed):
            yield from self._records_of_stream(row, key)

    def _records_of_stream(
        self, row: bytes, key: bytes
    ) -> Iterator[tuple[bytes, ExpiryKind, bytes]]:
        for other, _ in streams.remains(key, self._view):
            yield row, ExpiryKind.RECORD, other
        yield row, ExpiryKind.RECORD, key

    def _compact(self, compaction: Compaction) -> Steps[TransactionResult]:
        """Make the history before the revision unreadable, and delete a limited part of it."""
        view, tables = self._view, self._tables
        view.oldest_revision = max(view.oldest_revision, min(compaction.revision, self.revision))
        trimmed = self.applied_state(Index(0)).oldest_watch_revision
        most = min(compaction.limit, limits.MAX_COMPACTION_EVENTS)
        forgotten = tables.history.scan(
            layout.history_key(self.trimmed_revision + 1), layout.history_key(trimmed + 1)
        )
        for count, (stored, event) in enumerate(forgotten):
            revision = layout.history_revision(stored)
            if count == most:
                trimmed = revision - 1
                break
            _, _, key = layout.decode_event(event)
            tables.history.delete(stored)
            row = layout.version_key(key, revision)
            if before := tables.keys.get(row):
                records.delete_value(before, key, tables.values)
            tables.keys.delete(row)
            yield
        self.trimmed_revision = max(self.trimmed_revision, trimmed)
        return self._empty_result()

    def _move_oldest_revision(self, compaction: CompactOperation) -> None:
        """Make the history before the revision unreadable. The leader has it deleted later."""
        self._view.oldest_revision = compaction.revision
        if compaction.keep_changes:
            self.kept_revision = compaction.revision
            self.feature_level = max(self.feature_level, levels.KEY_LEASES)  # as with a lease

    def _empty_result(self) -> TransactionResult:
        return TransactionResult(
            succeeded=True, revision=self.revision, log_time_ms=self.log_time_ms
        )

    def _failed(self, error: OperationError, failed_check: int | None) -> TransactionResult:
        return TransactionResult(
            revision=self.revision,
            failed_check=failed_check,
            error=error,
            log_time_ms=self.log_time_ms,
        )


def _without_new_fields(result: TransactionResult) -> TransactionResult:
    """The result that is stored for retries, in the format of version 0.1.

    The stored results are part of the state, so a further field needs a new feature level.
    """
    kept = TransactionResult()
    kept.CopyFrom(result)
    if kept.error.has_ttl:
        kept.error.has_ttl = False
    for operation in kept.results[:]:
        if operation.add.has_ttl:
            operation.add.has_ttl = False
        for state in operation.rate_limit.states[:] if operation.HasField("rate_limit") else ():
            state.ClearField("more_after_ms")
            state.ClearField("overdrawn_ms")
    return kept
