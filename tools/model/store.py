"""A simple model of the state machine, based on copied dicts and searched lists.

The model returns the same results as the machine for every kind of command, and keeps a copy of all
records at every revision. It uses simple algorithms instead of efficient ones: expiry is a loop
over all cells, an index is a search, and history is never deleted.

The limits are parameters, so that tests can reach them with few and small records.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from kvorumpb.v1.command_pb2 import (
    Command,
    OperationError,
    OperationResult,
    RateLimitState,
    TransactionResult,
)
from tools.model import leases, streams
from tools.model.cells import (
    DELETE,
    EXPIRE,
    PUT,
    Cell,
    Cells,
    Failed,
    Happened,
    Lease,
    Limits,
    within,
)
from tools.model.rate_limits import Taken
from tools.model.run import Run

__all__ = [
    "DELETE",
    "EXPIRE",
    "PUT",
    "Cell",
    "Cells",
    "Happened",
    "Limits",
    "Model",
    "within",
    "without_numbers",
]


@dataclass(slots=True)
class Window:
    """The stored results of a client, by sequence number."""

    acknowledged: int = 0
    results: dict[int, TransactionResult] = field(default_factory=dict)


@dataclass(slots=True)
class Model:
    """The store after some commands. `run` executes the next one."""

    bounds: Limits
    cells: Cells = field(default_factory=dict)
    revision: int = 0
    log_time_ms: int = 0
    oldest_revision: int = 0
    kept_revision: int = 0
    """The last revision that was compacted with `keep_changes`."""
    past: dict[int, Cells] = field(default_factory=lambda: {0: {}})
    """All cells at each revision."""
    events: dict[int, list[Happened]] = field(default_factory=dict)
    times: dict[int, int] = field(default_factory=dict)
    """The log time of each revision with events."""
    trimmed_events: int = 0
    """How many of the oldest events the machine has deleted."""
    limits: dict[bytes, Taken] = field(default_factory=dict)
    leases: dict[int, Lease] = field(default_factory=dict)
    """Like `cells`, it is replaced and never modified."""
    windows: dict[int, Window] = field(default_factory=dict)
    replaced_bytes: int = 0
    """The bytes that the current entry has replaced."""
    has_streams: bool = False
    """Whether the state has the feature level of streams."""
    is_reading: bool = False
    """Whether `run` executes a transaction that is not in the log."""

    def begin_entry(self, log_time_ms: int) -> None:
        self.log_time_ms = max(self.log_time_ms, log_time_ms)
        self.replaced_bytes = 0
        room = self.bounds.expiring_lease_keys
        order = {n: (one.expire_time_ms, leases.unsigned(n)) for n, one in self.leases.items()}
        for lease in sorted(order, key=order.__getitem__):
            if order[lease][0] <= self.log_time_ms and room > 0:
                keys = leases.keys_of(lease, self.cells)
                room -= 1 + len(keys)
                self.leases = {n: one for n, one in self.leases.items() if n != lease}
                kept = {key: cell for key, cell in self.cells.items() if key not in keys}
                self._commit(kept, keys, EXPIRE)

    def run(self, command: Command) -> TransactionResult:
        if not command.client_id:
            return self._run(command)
        if command.WhichOneof("command") == "register_client":
            self.windows.setdefault(command.client_id, Window())
            return self._nothing()
        window = self.windows.get(command.client_id)
        if window is None:
            return self._nothing(OperationError.CLIENT_FORGOTTEN)
        if command.sequence <= window.acknowledged:
            return self._nothing(OperationError.RESULT_FORGOTTEN)
        if command.sequence not in window.results:
            result = self._run(command)
            if result.error.reason == OperationError.ENTRY_TOO_LARGE:
                return result  # The client can retry this.
            window.results[command.sequence] = for_retries(result)
            window.acknowledged = max(window.acknowledged, command.acknowledged)
        else:
            result = window.results[command.sequence]
        for sequence in [number for number in window.results if number <= window.acknowledged]:
            del window.results[sequence]
        return result

    def time_of(self, revision: int) -> int:
        """The time at which a revision is read. 0 if the machine has deleted its first event."""
        earlier = sum(len(some) for at, some in self.events.items() if at < revision)
        return self.times.get(revision, 0) if earlier >= self.trimmed_events else 0

    def live(self, cells: Cells | None = None, time_ms: int | None = None) -> Cells:
        """The cells that have not expired."""
        cells = self.cells if cells is None else cells
        time_ms = self.log_time_ms if time_ms is None else time_ms
        return {
            key: cell
            for key, cell in sorted(cells.items())
            if not 0 < cell.expire_time_ms <= time_ms
        }

    def cells_at(self, revision: int) -> Cells:
        """The cells at a revision, each with the last expiry time that it has had since."""
        cells = dict(self.cells)
        for later in range(self.revision, revision, -1):
            for event in reversed(self.events[later]):
                cells.pop(event.key, None)
                if event.previous is not None:
                    cells[event.key] = event.previous
        return cells

    def keys_in_history(self) -> set[bytes]:
        """The keys with a change of which the machine has not deleted an event."""
        changes = [(at, event.key) for at, some in self.events.items() for event in some]
        return {key for _, key in set(changes) - set(changes[: self.trimmed_events])}

    def due(self) -> list[tuple[int, bool, bytes]]:
        """Stored data that has expired, the earliest first: time, is a rate limit, key."""
        records = [(cell.expire_time_ms, False, key) for key, cell in self.cells.items()]
        states = [(state.expire_time_ms, True, key) for key, state in self.limits.items()]
        return sorted(row for row in records + states if 0 < row[0] <= self.log_time_ms)

    def stored_bytes(self, key: bytes) -> int:
        """The number of bytes that move to history if the key is written."""
        cell = self.cells.get(key)
        if cell is None:
            return 0
        record = cell.record(b"")
        if len(cell.value) >= self.bounds.apart_bytes:
            record.value, record.value_apart = b"", True
        return record.ByteSize()

    def index(self) -> set[tuple[str, bytes, bytes]]:
        return {
            (index, value, key)
            for key, cell in self.cells.items()
            for index, value, _ in cell.entries
        }

    def _run(self, command: Command) -> TransactionResult:
        match command.WhichOneof("command"):
            case "transaction":
                return self._transact(command)
            case "sweep":
                self._sweep(command.sweep.limit, streams_last=command.sweep.streams_last)
                return self._nothing()
            case "set_feature_level":
                self.has_streams |= command.set_feature_level.level >= 9
                return self._nothing()
            case "compaction":
                self.oldest_revision = max(
                    self.oldest_revision, min(command.compaction.revision, self.revision)
                )
                last = self.oldest_revision - (self.oldest_revision == self.kept_revision)
                compacted = sum(len(some) for at, some in self.events.items() if at <= last)
                self.trimmed_events = min(self.trimmed_events + command.compaction.limit, compacted)
                return self._nothing()
            case _:
                return self._nothing()

    def _sweep(self, limit: int, *, streams_last: bool) -> None:
        removed: dict[bytes, int] = {}
        due: list[tuple[bool, bytes]] = []
        ordered = [(is_limit, key) for _, is_limit, key in self.due()]
        if streams_last and self.has_streams:
            ordered = streams.streams_last(ordered, self.cells, limit)
        for is_limit, key in ordered[:limit]:
            if self.has_streams and not is_limit:
                due += [(False, one) for one in streams.remains(key, self.cells, self.live())[1]]
            due.append((is_limit, key))
        for is_limit, key in due[:limit]:
            if sum(removed.values()) >= self.bounds.sweep_bytes:
                break
            if is_limit:
                del self.limits[key]
            else:
                removed[key] = self.stored_bytes(key)
        self.replaced_bytes += sum(removed.values())
        kept = {key: cell for key, cell in self.cells.items() if key not in removed}
        self._commit(kept, removed)

    def _nothing(self, reason: OperationError.Reason.ValueType | None = None) -> TransactionResult:
        result = TransactionResult(
            succeeded=reason is None, revision=self.revision, log_time_ms=self.log_time_ms
        )
        if reason is not None:
            result.error.reason = reason
        return result

    def _transact(self, command: Command) -> TransactionResult:
        writable = tuple(command.writable.prefixes) if command.HasField("writable") else None
        transaction, run = (command.transaction, Run(self, writable, command))
        failed: int | None = None
        try:
            for position, check in enumerate(transaction.checks):
                if not run.holds(check):
                    failed = position
                    break
            branch = transaction.operations if failed is None else transaction.otherwise
            results = []
            for run.position, operation in enumerate(branch):
                results.append(run.operate(operation))
            run.fit_the_entry()
            run.expire_owners()
            run.fit_the_leases()
        except Failed as failure:
            failure.error.operation = run.position
            return TransactionResult(
                revision=self.revision,
                failed_check=failed,
                log_time_ms=self.log_time_ms,
                error=failure.error,
            )
        self.replaced_bytes += run.replaced_bytes
        self._commit(run.cells, run.wrote)
        self.oldest_revision, self.kept_revision = run.oldest_revision, run.kept_revision
        if run.takes_revision:
            self.revision, self.events[1], self.past[1] = 1, [], {}
        self.has_streams |= run.has_appended
        self.limits, self.leases = run.limits, run.leases
        return TransactionResult(
            succeeded=failed is None,
            revision=self.revision,
            failed_check=failed,
            results=results,
            log_time_ms=self.log_time_ms,
        )

    def _commit(self, cells: Cells, changed: Iterable[bytes], removal: str = DELETE) -> None:
        """Replace the cells. If there is an event, this creates a revision."""
        events = []
        for key in changed:
            before, after = self.cells.get(key), cells.get(key)
            if before is after:
                continue
            if before is not None and after is not None and before.revision == after.revision:
                continue  # The record was only touched.
            expired = before is not None and 0 < before.expire_time_ms <= self.log_time_ms
            if expired:
                events.append(Happened(EXPIRE, key, None, before))
            if after is not None:
                events.append(Happened(PUT, key, after, None if expired else before))
            elif before is not None and not expired:
                events.append(Happened(removal, key, None, before))
        self.cells = dict(cells)
        if events:
            self.revision += 1
            self.events[self.revision] = events
            self.times[self.revision] = self.log_time_ms
            self.past[self.revision] = dict(cells)


def for_retries(result: TransactionResult) -> TransactionResult:
    """The answer to a retry does not confirm a TTL."""
    kept = TransactionResult()
    kept.CopyFrom(result)
    for added in (one.add for one in kept.results if one.add.has_ttl):
        added.has_ttl = False
    if kept.error.has_ttl:
        kept.error.has_ttl = False
    return kept


def without_numbers(results: Iterable[OperationResult]) -> list[OperationResult]:
    """Remove the numbers that the model does not compute for rate limits. Keep `allowed`."""
    copies = []
    for result in results:
        copy = OperationResult()
        copy.CopyFrom(result)
        for state in copy.rate_limit.states if result.HasField("rate_limit") else ():
            state.CopyFrom(RateLimitState(allowed=state.allowed))
        copies.append(copy)
    return copies
