"""Applies entries to the state of a group, and reads that state.

The rule of `apply`: the records, the applied index, the revision and the log time are written to
the engine in one batch. After a crash, the state therefore always matches its applied index, and
the node continues with the next entry. One call of `apply` usually writes one batch, which is
called a *run*. A run ends early in four cases:

- after an entry with a Verification, because all nodes compare their states at exactly that index
- when it has replaced so much data that more would need too much memory
- when it has changed so many rows that more would delay other work (_MAX_RUN_WORK)
- after an entry in which it has paused

A run can pause at any step (steps.py). Its changes are in tables of their own, so reads see the
state before the run until it is complete.

The state is in one of two spaces (storage/layout.py). The rows of a snapshot are received into the
other space. Installing them is one batch, which switches the spaces and empties the old one. The
files of a snapshot replace the whole engine instead (`switch_to`).
"""

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, assert_never

from kvorum import limits
from kvorum.errors import DataDirectoryMismatch, StorageError
from kvorum_node.machine import history, levels, records
from kvorum_node.machine.applied_state import AppliedState, load_staged
from kvorum_node.machine.clients import Clients
from kvorum_node.machine.commands import UnknownCommand, UnknownInstruction, decode_batch
from kvorum_node.machine.content_hash import HASH_FORMAT, ContentHasher, RowHasher
from kvorum_node.machine.counting import Counts, View
from kvorum_node.machine.documents import Documents
from kvorum_node.machine.history_size import RecentHistory
from kvorum_node.machine.horizon import NEVER_MS
from kvorum_node.machine.listing import Listing, keys_of_index_page
from kvorum_node.machine.overdue import MAX_LEASE_OVERDUE_MS, NeedsLogTime, Overdue
from kvorum_node.machine.readers import Readers, old_rows
from kvorum_node.machine.sizes import list_sizes
from kvorum_node.machine.snapshot import SnapshotReader, Staging
from kvorum_node.machine.steps import Steps, advance, complete, never
from kvorum_node.machine.tables import Tables
from kvorum_node.machine.touches import RecentTouches
from kvorum_node.machine.transactions import streams
from kvorum_node.machine.transactions.commit import Transition
from kvorum_node.machine.transactions.execution import Execution
from kvorum_node.machine.usage import Usage
from kvorum_node.raft.types import Entry, EntryKind, GroupId, Index
from kvorum_node.storage import layout
from kvorum_node.storage.engine import REPLACE_NODE, Batch, Engine, Family
from kvorum_node.storage.layout import ClockReading, ExpiryKind, Space
from kvorumpb.v1.command_pb2 import Record, Transaction, TransactionResult, Verdict
from kvorumpb.v1.kv_pb2 import ListRequest, ListResponse

type Results = list[list[TransactionResult]]
"""For each entry, one result per command. (An alias, because Machine has a method named `list`.)"""

type Announce = Callable[[GroupId, Iterable[bytes] | None, int, int], None]
"""Called right before a run becomes visible, with its group, keys, revision and log time. The keys
are None if the run changes a document, such as the namespace map."""

_NEVER_ROW: Final = layout.expiry_key(NEVER_MS, ExpiryKind.RECORD, b"")

_MAX_RUN_WORK: Final = 30_000
"""The limit for `Tables.unsaved_work`: about 10,000 puts or deletes. A limit on the size of entries
is not enough, because a range delete of a few bytes changes thousands of rows."""

_MAX_EXPIRING_ROWS: Final = 1_000
"""How many rate limits `has_expiring` skips. Any number of them can expire at the same time."""


@dataclass(slots=True)
class Applied:
    """The effects of a run that is in the engine. The caller passes them on: see replica.py."""

    results: list[tuple[Entry, list[TransactionResult]]]
    """The entries of the run, each with its results."""
    transitions: Sequence[Transition]
    """The new revisions."""
    has_new_documents: bool
    """Whether `Machine.rules` or `Machine.namespace_map` has changed."""
    must_hash: bool
    """Whether the last entry has a Verification. Call `content_hash` before the next run then."""
    verdicts: Sequence[Verdict]


class Machine:
    """The records of one group. All calls must come from the same thread.

    `get`, `read`, `begin_list` without `now_ms`, `is_overdue` and the methods `may_have_*` are
    exceptions, because they change nothing. In another thread, their results are valid if `version`
    was even and has remained the same.
    """

    def __init__(
        self, engine: Engine, group: GroupId, announce: Announce = lambda *_: None
    ) -> None:
        """Load the state from the engine. Raises StorageError if it cannot be read."""
        self._announce = announce
        self._readers = Readers()
        self._group = group
        self._load(engine)
        self.swept = 0
        """The number of expired records that this object has deleted."""
        self.added_expiries = 0
        """The number of rows that it has written for data with a TTL and for key leases."""
        self.added_events = 0
        """The number of events that it has added to the history."""
        self.version = 0
        """Increases before and after a run is written to the engine."""

    def _load(self, engine: Engine) -> None:
        """Continue with the state in the engine, and end all work on the previous one."""
        group = layout.STATE_GROUP
        held = engine.get(Family.META, layout.space_key(group))
        space = Space(group, 0) if held is None else layout.decode_space(group, held)
        self._applied_state = _load_supported(engine, space)
        self._engine, self._space = engine, space
        self._tables = Tables(engine, space)
        """The tables that reads use. They never have unsaved changes."""
        self._tables.leases.first_expiry_ms()
        self._changing = Tables(engine, space)
        """The tables in which the current run collects its changes."""
        self._paused: Steps[Applied] | None = None
        self._readers.cancel()
        self._counts = Counts()
        self._touches = RecentTouches(self._applied_state.applied)
        self._clients = Clients.load(self._tables.clients)
        self._documents = Documents(engine, space)
        self._staging: Staging | None = None
        self.recent_history = RecentHistory()
        self.usage = Usage.load(engine, self._applied_state)
        """The size of the state. None until `count_usage` has been called for this state."""

    @property
    def applied(self) -> Index:
        """The index of the last applied entry. 0 before the first."""
        return self._applied_state.applied

    @property
    def revision(self) -> int:
        """The revision of the last transaction that changed a record. 0 before the first."""
        return self._applied_state.revision

    @property
    def log_time_ms(self) -> int:
        """The latest time stamped on an entry, in milliseconds since the Unix epoch."""
        return self._applied_state.log_time_ms

    @property
    def oldest_revision(self) -> int:
        """The oldest revision that can be read. 0 before the first compaction."""
        return self._applied_state.oldest_revision

    @property
    def oldest_watch_revision(self) -> int:
        """The oldest revision after which a watch can begin: `oldest_revision`, or one less."""
        return self._applied_state.oldest_watch_revision

    @property
    def rules(self) -> bytes:
        """The users, roles and tokens, as a serialized AccessRules message."""
        return self._documents.rules.data

    @property
    def namespace_map(self) -> bytes:
        """The namespaces and their replicas, as a serialized Catalogue message."""
        return self._documents.namespace_map.data

    @property
    def feature_level(self) -> int:
        """The highest level whose commands the log may contain: see levels.py."""
        return self._applied_state.feature_level or (levels.ACCESS if self.rules else levels.BASIC)

    @property
    def client_count(self) -> int:
        """The number of registered clients."""
        return len(self._clients)

    def is_new_write(self, client_id: int, sequence: int) -> bool:
        """Whether the client is registered, and no attempt of this write has been applied."""
        return self._clients.recall(client_id, sequence) is None

    @property
    def is_trimmed(self) -> bool:
        """Whether all history before the oldest revision has been deleted."""
        return self._applied_state.trimmed_revision >= self.oldest_watch_revision

    @property
    def has_paused(self) -> bool:
        """Whether a run has begun and is not complete."""
        return self._paused is not None

    def apply(self, entries: Sequence[Entry], *, wanted: Container[Index] | None = None) -> Results:
        """Apply committed entries, which must continue after the last applied entry.

        Args:
            wanted: the indexes of the entries whose results are returned. None: all of them. Other
                results are not kept in memory.

        Returns one list per entry, with one result per command. The list is empty for entries
        without commands and for entries that are not `wanted`.

        Raises UnknownCommand at an entry that this version does not know, and StorageError if the
        engine fails. The node must stop then. Nothing of the current run is applied, in memory or
        in the engine. Earlier runs of the same call are applied.
        """
        results: Results = []
        while len(results) < len(entries):
            if applied := self.apply_run(entries[len(results) :], wanted):
                results += [of_entry for _, of_entry in applied.results]
        return results

    def apply_run(
        self,
        entries: Sequence[Entry],
        wanted: Container[Index] | None = None,
        must_pause: Callable[[], bool] = never,
    ) -> Applied | None:
        """Like `apply`, but stop after one run, or as soon as `must_pause` returns True.

        Returns None after a pause. The next call then continues with the same run.
        """
        steps = self._paused or self._run(entries, wanted)
        try:
            applied = advance(steps, must_pause)
        except BaseException:
            self._paused = None
            self._changing.discard()
            raise
        self._paused = steps if applied is None else None
        return applied

    def _run(self, entries: Sequence[Entry], wanted: Container[Index] | None) -> Steps[Applied]:
        results: list[tuple[Entry, list[TransactionResult]]] = []
        tables, applied = self._changing, self._applied_state.applied
        tables.expiry.horizon.copy_from(self._tables.expiry.horizon)
        run = _Run(self._execution(tables))
        for entry in entries:
            if results and (run.must_end or self._paused or tables.unsaved_work() >= _MAX_RUN_WORK):
                break
            if entry.index != applied + 1:
                raise AssertionError(f"entry {entry} does not follow the applied index {applied}")
            applied = entry.index
            match entry.kind:
                case EntryKind.COMMANDS:
                    is_wanted = wanted is None or entry.index in wanted
                    results.append(
                        (entry, (yield from run.run_entry(entry, keep_results=is_wanted)))
                    )
                case EntryKind.NOOP | EntryKind.CONFIGURATION:
                    results.append((entry, []))
                case unexpected:
                    assert_never(unexpected)
        growth = 0 if self.usage is None else (yield from self.usage.growth(self._tables, tables))
        batch = Batch()
        yield from tables.save(batch)
        self.added_expiries += tables.expiry.unsaved_puts() + tables.leases.unsaved_puts()
        self.added_events += tables.history.unsaved_puts()
        # No step may follow this check, because a reader could begin in the pause.
        if self._readers:
            self._readers.preserve((yield from old_rows(self._tables, tables)))
            self._tables = Tables(self._engine, self._space)
        has_new_documents = self._write(batch, run.execution, applied, growth)
        must_hash = run.hash_format == HASH_FORMAT
        return Applied(results, run.transitions, has_new_documents, must_hash, run.verdicts)

    def _write(self, batch: Batch, execution: Execution, applied: Index, growth: int) -> bool:
        """Write a run to the engine. Returns whether it has changed a document."""
        applied_state = execution.applied_state(applied)
        applied_state.save(batch, self._space, self._applied_state)
        has_new_documents = self._documents.save(batch)
        if self.usage is not None:
            self.usage.add_run(batch, growth, self._applied_state, applied_state)
        self.recent_history.add_run(self._changing, applied_state)
        keys = None if has_new_documents else self._changing.data.changed
        self._announce(self._group, keys, applied_state.revision, applied_state.log_time_ms)
        self.version += 1
        self._engine.write(batch)
        self._changing.discard()
        self._tables.expiry.horizon.copy_from(self._changing.expiry.horizon)
        self._applied_state = applied_state
        if execution.touched:
            self._touches.add(applied, execution.touched)
        self.version += 1
        self.swept += execution.swept
        self.added_expiries += execution.appended  # Sweeps delete the entries of streams too.
        return has_new_documents

    def get(self, key: bytes, *, revision: int = 0, include_deleted: bool = False) -> Record | None:
        """The record with this key, or None.

        Args:
            revision: read the record at this revision, unless it had expired when the revision was
                written. 0 reads the current record, unless it has expired by log time.
            include_deleted: if the key is absent, return its last record in the history.

        Raises Compacted or FutureRevision if the revision cannot be read.
        """
        record: Record | None
        if include_deleted:
            revision = revision or self.revision
            self.require_readable(revision)
            record = history.last_record(self._tables, key, revision, oldest=self.oldest_revision)
        elif revision:
            self.require_readable(revision)
            record = history.record_at(self._tables, key, revision)
            expires_ms = 0 if record is None else record.expire_time_ms
            if expires_ms and expires_ms <= history.time_of(self._tables, revision):
                return None
        else:
            stored = self._tables.data.get(key)
            record = None if stored is None else records.read(key, stored)
            if record is not None and 0 < record.expire_time_ms <= self.log_time_ms:
                return None
        if record is not None and record.value_apart:
            records.load_value(record, key, self._tables.values)
        return record

    def last_time_ms(self, revision: int) -> int:
        """See `View.last_time_ms`. 0 is the newest revision."""
        return self._current_view().last_time_ms(revision) if revision else self.log_time_ms

    def read(self, transaction: Transaction) -> TransactionResult:
        """Execute a transaction that only reads, on the current state.

        Both branches may only contain operations that read.
        """
        return complete(self._execution(self._tables).transact(transaction))

    def read_in_steps(self, transaction: Transaction, now_ms: int = 0) -> Steps[TransactionResult]:
        """Like `read`, on the state at the first step. Entries may be applied between the steps.

        Raises Overloaded if they replace too much data, or if a snapshot is installed. Raises
        NeedsLogTime if the result may be different at `now_ms`.
        """
        if (overdue := self._overdue(now_ms)) and overdue.affects_transaction(transaction):
            raise NeedsLogTime
        steps = self._execution(self._tables).transact(transaction)
        return (yield from self._readers.read(self._tables, steps))

    def read_history(self) -> history.History:
        """The events in history. The object must not be used after the next change of the state."""
        return history.History(self._tables)

    def require_readable(self, revision: int) -> None:
        """Raise Compacted or FutureRevision if the revision cannot be read."""
        history.require_readable(revision, self.oldest_revision, self.revision)

    def list(self, request: ListRequest) -> ListResponse:
        """A page of records. The request must have passed validate_list. Raises like begin_list."""
        response = ListResponse()
        self.begin_list(request, response).step(never)
        return response

    def begin_list(
        self,
        request: ListRequest,
        response: ListResponse,
        *,
        may_read: Callable[[bytes], bool] = lambda key: True,
        now_ms: int = 0,
    ) -> Listing:
        """Start to fill the response with a page of records, in steps.

        Entries may be applied and snapshots installed between the steps. The cost depends on the
        size of the page, not on the number of records before and after it. Expired records in the
        range add to the cost, and `count` reads the selected keys (counting.py).

        Raises InvalidCursor if the page token belongs to another list, and Compacted or
        FutureRevision if the revision cannot be read.

        Args:
            may_read: a list by index omits the records whose keys this function rejects.
            now_ms: this method or a step raises NeedsLogTime if the list is different at this time.
        """
        listing = Listing(
            request,
            response,
            self._group,
            self._current_view,
            counts=self._counts,
            may_read=may_read,
            overdue=self._overdue(now_ms),
        )
        if request.HasField("touched_after"):
            touches = self._touches.after(request.touched_after, request.prefix, self.applied)
            response.touches.CopyFrom(touches)
        return listing

    def keys_of_index_page(self, request: ListRequest) -> Iterator[bytes]:
        """The keys whose records a list by index is going to read. Raises like begin_list."""
        return keys_of_index_page(request, self._group, self._current_view())

    def list_sizes(
        self, request: ListRequest, response: ListResponse, must_pause: Callable[[], bool] = never
    ) -> None:
        """Answer a request with `sizes`, in one step. Raises InvalidCursor."""
        list_sizes(self._tables, request, response, must_pause)

    # Time. These methods are cheap if no record expires.

    @property
    def clock(self) -> ClockReading | None:
        """The last value of `store_clock`."""
        held = self._engine.get(Family.META, layout.clock_key(self._space.group))
        return None if held is None else layout.decode_clock(held)

    def store_clock(self, reading: ClockReading) -> None:
        """Store this node's clocks in the state's engine. A crash may lose the newest values."""
        batch = Batch()
        key = layout.clock_key(self._space.group)
        batch.put(Family.META, key, layout.encode_clock(reading))
        self._engine.write(batch)

    def next_expiry_ms(self) -> int:
        """The earliest expiry time of all stored data, or NEVER_MS. It may be in the past."""
        horizon = self._tables.expiry.horizon
        if horizon.first_row < _NEVER_ROW:
            horizon.first_row = next(self._tables.expiry.rows(), _NEVER_ROW)
        first_ms = layout.split_expiry_key(horizon.first_row)[0]
        return min(first_ms, self._tables.leases.first_expiry_ms())

    def has_expired(self, now_ms: int) -> bool:
        """Whether any stored data has expired. Reads nothing before the last known expiry."""
        horizon = self._tables.expiry.horizon
        is_due = horizon.first_row < layout.expiry_bound(now_ms + 1)
        return (is_due or horizon.first_lease_ms <= now_ms) and self.next_expiry_ms() <= now_ms

    def may_stream_expire_first(self) -> bool:
        """False only if the record with the earliest expiry time is not the state of a stream."""
        if not (row := next(self._tables.expiry.rows(), b"")).endswith(streams.STATE):
            return False
        stored = self._tables.data.get(key := layout.split_expiry_key(row)[2])
        return stored is not None and streams.is_state(records.parse(key, stored).value)

    def may_have_expiring(self, now_ms: int) -> bool:
        """False only if `has_expiring` is false. Reads nothing from the engine."""
        horizon = self._tables.expiry.horizon
        is_due = now_ms >= horizon.first_record_ms or now_ms >= horizon.first_lease_ms
        return is_due and now_ms > self.log_time_ms

    def has_expiring(self, now_ms: int) -> bool:
        """Whether a record or key lease exists at the log time, but has expired at `now_ms`.

        Also True if finding out would take too long.
        """
        if not self.may_have_expiring(now_ms):
            return False
        horizon = self._tables.expiry.horizon
        if horizon.first_lease_ms <= now_ms and self._tables.leases.first_expiry_ms() <= now_ms:
            return True
        start_ms = max(horizon.first_record_ms, self.log_time_ms + 1)
        for count, row in enumerate(self._tables.expiry.rows(start_ms)):
            expires_at, kind, _ = layout.split_expiry_key(row)
            if kind is ExpiryKind.RECORD or expires_at > now_ms or count == _MAX_EXPIRING_ROWS:
                horizon.first_record_ms = expires_at
                return expires_at <= now_ms
        horizon.first_record_ms = NEVER_MS
        return False

    def may_have_long_overdue_lease(self, now_ms: int) -> bool:
        """False only if `has_long_overdue_lease` is false. Reads nothing from the engine."""
        before_ms = now_ms - MAX_LEASE_OVERDUE_MS
        return (
            self._tables.leases.horizon.first_lease_ms < before_ms and self.log_time_ms < before_ms
        )

    def has_long_overdue_lease(self, now_ms: int) -> bool:
        """Whether every read at this time must wait for an entry: see MAX_LEASE_OVERDUE_MS."""
        return (
            self.may_have_long_overdue_lease(now_ms)
            and self._tables.leases.first_expiry_ms() < now_ms - MAX_LEASE_OVERDUE_MS
        )

    def is_overdue(self, record: Record, now_ms: int) -> bool:
        """Whether the record or its key lease has expired at `now_ms`, but not by log time."""
        if self.log_time_ms < record.expire_time_ms <= now_ms:
            return True
        if not (record.lease and self.may_have_expiring(now_ms)):
            return False
        lease = self._tables.leases.load(record.lease)
        return lease is not None and lease.expire_time_ms <= now_ms

    def _overdue(self, now_ms: int) -> Overdue | None:
        if not self.has_expiring(now_ms):
            return None
        return Overdue(self._tables, self.log_time_ms, now_ms)

    def revision_at(self, log_time_ms: int) -> int:
        """The newest revision at the given log time, or the oldest that can be read.

        Only revisions whose events are in history are considered. A binary search reads few events.
        """
        history = self._tables.history
        low, high = self.oldest_revision, self.revision
        while low < high:
            middle = (low + high + 1) // 2
            found = next(history.scan(layout.history_key(middle)), None)
            if found is None or layout.decode_event(found[1])[1] > log_time_ms:
                high = middle - 1
            else:
                low = middle
        return low

    def oldest_change_ms(self) -> int:
        """The log time of the first change after the oldest revision, or NEVER_MS."""
        events = self.read_history().events(self.oldest_revision + 1)
        return next((event.log_time_ms for event in events), NEVER_MS)

    def oldest_untrimmed_ms(self) -> int:
        """The log time of the oldest event that is compacted but not deleted yet, or NEVER_MS."""
        if self.is_trimmed:
            return NEVER_MS
        events = self.read_history().events(self._applied_state.trimmed_revision + 1)
        return next((event.log_time_ms for event in events), NEVER_MS)

    def content_hash(self) -> ContentHasher:
        """Start to hash the whole current state. Entries may be applied in the meantime."""
        return ContentHasher(
            self._engine, self._space, self._applied_state.applied, self._applied_state.revision
        )

    @property
    def tables(self) -> Tables:
        """The applied state, from which a leader prepares commands. It must only be read."""
        return self._tables

    # Eviction.

    def count_usage(self) -> None:
        """Count some more records in `usage`. Does nothing while a run has paused."""
        if self._paused is None:
            self.usage = self.usage or Usage()
            self.usage.count_more(self._tables)

    # Snapshots.

    def read_snapshot(self, hasher: RowHasher | None = None) -> SnapshotReader:
        """Start to read the current state. Later changes do not affect the reader.

        The hasher, if given, hashes the data as it is read.
        """
        return SnapshotReader(self._engine, self._space, self._applied_state.applied, hasher)

    def stage_snapshot(self) -> Staging:
        """Start to receive a state, and discard an earlier one that was received or is incomplete.

        Must not be called while a received state may still be installed: from the InstallSnapshot
        message to the core until the Ready that answers it is finished.
        """
        self.discard_staged()
        self._staging = Staging(self._engine, self._space.other)
        return self._staging

    @property
    def staged(self) -> Index | None:
        """The applied index of the completely received state, or None if there is none."""
        return load_staged(self._engine, self._space.group)

    def discard_staged(self) -> None:
        """Empty the other space, and end the transfer that writes to it."""
        if self._staging is not None:
            self._staging.abandon()
            self._staging = None
        batch = Batch()
        if self.staged is not None:
            batch.delete(Family.META, layout.staged_key(self._space.group))
        start, end = self._space.other.range
        for family in layout.STATE_FAMILIES:
            # Each range delete makes all reads of the family a little slower, so avoid unnecessary
            # ones.
            if next(self._engine.scan(family, start, end), None) is not None:
                batch.delete_range(family, start, end)
        if not batch.is_empty:
            self._engine.write(batch)

    def install(self, applied: Index) -> None:
        """Replace the current state by the received one, whose applied index is `applied`.

        A crash before the next sync of the engine may undo this. The received state is still there
        if it was synced, and group/snapshots/reconciliation.py installs it again.

        Raises:
            StorageError: no such state was received, it cannot be read, or the engine failed.
                Nothing has changed.
        """
        if applied <= self._applied_state.applied:
            raise AssertionError(f"state {applied} is not newer than {self._applied_state.applied}")
        if self.staged != applied:
            raise StorageError(
                f"the state at {applied} cannot be installed: the received state is at"
                f" {self.staged}. The disk has lost it; {REPLACE_NODE}"
            )
        old, new = self._space, self._space.other
        _load_supported(self._engine, new)
        batch = Batch()
        batch.put(Family.META, layout.space_key(new.group), layout.encode_space(new))
        batch.delete(Family.META, layout.staged_key(new.group))
        for family in layout.STATE_FAMILIES:
            batch.delete_range(family, *old.range)
        self._engine.write(batch)
        self._load(self._engine)

    def switch_to(self, engine: Engine) -> None:
        """Replace the current state by that in another engine. Raises StorageError."""
        clock = self.clock
        self._load(engine)
        if clock is not None:
            self.store_clock(clock)

    def forget_origin(self) -> None:
        """Delete the rows that are not part of the state from files that another node has sent."""
        self.discard_staged()
        batch = Batch()
        batch.delete(Family.META, layout.clock_key(self._space.group))
        self._engine.write(batch)

    def skip_revisions(self, count: int) -> None:
        """Increase the revision by `count`, and make all history unreadable.

        Used when a cluster continues from a copy of another cluster's state. The other cluster has
        used the next revisions for changes that are not in the copy. Housekeeping deletes the old
        history from the disk.
        """
        revision = self._applied_state.revision + count
        applied_state = self._applied_state._replace(revision=revision, oldest_revision=revision)
        batch = Batch()
        applied_state.save(batch, self._space, self._applied_state)
        self._engine.write(batch)
        self._applied_state = applied_state

    def _execution(self, tables: Tables) -> Execution:
        return Execution(tables, self._applied_state, self._clients, self._documents)

    def _current_view(self) -> View:
        applied_state = self._applied_state
        return View(
            self._tables,
            applied_state.revision,
            applied_state.log_time_ms,
            applied_state.oldest_revision,
        )


def _load_supported(engine: Engine, space: Space) -> AppliedState:
    """Raises DataDirectoryMismatch if the state may contain data that this version ignores."""
    applied_state = AppliedState.load(engine, space)
    if applied_state.feature_level > levels.SUPPORTED:
        raise DataDirectoryMismatch(
            f"the data has feature level {applied_state.feature_level}, and this version of kvorum"
            f" supports up to {levels.SUPPORTED}: run a newer version"
        )
    return applied_state


class _Run:
    """Entries that are written together, and their effects so far."""

    def __init__(self, execution: Execution) -> None:
        self.execution = execution
        self.transitions: list[Transition] = []
        self.verdicts: list[Verdict] = []
        self.hash_format: int | None = None
        """The format of the last verification."""

    @property
    def must_end(self) -> bool:
        replaces_much = self.execution.replaced_bytes > limits.MAX_REPLACED_BYTES
        return replaces_much or self.hash_format is not None

    def run_entry(self, entry: Entry, *, keep_results: bool) -> Steps[list[TransactionResult]]:
        """Run the commands of an entry. Raises UnknownCommand.

        Returns one result per command, or an empty list without `keep_results`.
        """
        execution, results = self.execution, list[TransactionResult]()
        batch = decode_batch(entry)
        if execution.begin_entry(batch.log_time_ms):
            self.transitions += yield from execution.expire_leases()
        for position, command in enumerate(batch.commands[:]):
            revision = execution.revision
            try:
                result = yield from execution.run(command)
            except UnknownInstruction as error:
                raise UnknownCommand(
                    f"command {position} of entry {entry} has {error}, which this version does not"
                    " know. The node stops; run the version that the other nodes run"
                ) from error
            if keep_results:
                results.append(result)
            if execution.revision != revision:
                self.transitions.append(
                    Transition(execution.revision, execution.log_time_ms, execution.events)
                )
            elif command.HasField("verification"):
                self.hash_format = command.verification.format
            elif command.HasField("verdict"):
                self.verdicts.append(command.verdict)
            yield
        execution.end_entry(entry.index)
        return results
