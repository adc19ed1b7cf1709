"""Random commands that hypothesis creates, run on the machine and on the model (model.py).

The runs have every kind of command and clients that retry, on both engines. Sometimes the machine
is opened again with the data on its disk. After a crash, it applies the log again from its stored
position, as a node does. After each entry, the test compares results, events, records, every
readable revision, and the tables of indexes, expiry and leases.

    make test       50 runs with a fixed seed
    make test-slow  150 runs with a fixed seed

With KVORUM_MODEL_EXAMPLES=20000, the slow test makes this number of random runs instead.
"""

import os
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

from kvorum import limits
from kvorum_node.machine import Machine
from kvorum_node.machine.machine import Transition
from kvorum_node.raft.types import Entry, EntryKind, Index, Term
from kvorum_node.storage import layout
from kvorum_node.storage.engine import Family
from kvorum_node.storage.layout import EventKind, ExpiryKind
from kvorumpb.v1.command_pb2 import (
    AddOperation,
    AppendOperation,
    Check,
    Command,
    CommandBatch,
    Compaction,
    DeleteOperation,
    DeleteRangeOperation,
    GetOperation,
    GrantLeaseOperation,
    IndexEntry,
    KeyRange,
    ListOperation,
    Operation,
    OperationError,
    Prefixes,
    PutOperation,
    RateLimit,
    RateLimitOperation,
    Record,
    RegisterClient,
    Sweep,
    TouchOperation,
    Transaction,
    TransactionResult,
)
from kvorumpb.v1.kv_pb2 import ListRequest
from tests.support.node.machine_disks import GROUP, Disk, MemoryDisk, RocksDisk
from tests.support.node.watched_machine import on_transitions
from tools.model import leases as lease_model
from tools.model import store
from tools.model.store import Model
from tools.model.streams import entry_key

QUICK_EXAMPLES: Final = 25
EXAMPLES: Final = int(os.environ.get("KVORUM_MODEL_EXAMPLES", "150"))

KINDS: Final = {
    EventKind.PUT: store.PUT,
    EventKind.PUT_AFTER_EXPIRE: store.PUT,
    EventKind.DELETE: store.DELETE,
    EventKind.EXPIRE: store.EXPIRE,
}

# Few different values, so that the commands often affect the same records.
KEYS: Final = (b"a", b"a\x00", b"a\x00\xff", b"a\x00\x01", b"b", b"\xff", b"\xff\xff")
keys = st.sampled_from(KEYS)
MIN_APART: Final = 25
"""More than the number of digits of an integer."""
LARGE: Final = b"l" * MIN_APART
values = st.sampled_from((b"", b"0", b"-7", b"9223372036854775807", b"text", b"+1", LARGE))
ttls = st.sampled_from((0, 0, 1, 5, 20))
revisions = st.integers(0, 30)
leases = st.sampled_from((1, 1, -1, 255, 2**63 - 1))
ranges = st.builds(
    KeyRange,
    start=st.sampled_from((b"", b"a", b"a\x00", b"b")),
    end=st.sampled_from((b"", b"b", b"\xff")),
)
index_entries = st.lists(
    st.builds(
        IndexEntry,
        index=st.sampled_from(("i", "i\0")),
        value=st.sampled_from((b"", b"x", b"x\x00\x01", b"\x00")),
        unique=st.booleans(),
    ),
    max_size=2,
    unique_by=lambda entry: (entry.index, entry.value),
)
# A record has 64 to 140 bytes in a result, and 10 to 70 bytes when it is stored.
LIMITS: Final = store.Limits(
    range_records=3,
    unchanged_events=6,
    looks=8,
    look_bytes=MIN_APART,
    result_bytes=500,
    replaced_bytes=130,
    entry_replaced_bytes=150,
    sweep_bytes=40,
    leases=3,
    lease_keys=5,
    expiring_lease_keys=3,
    extra_trimmed_entries=1,
    apart_bytes=MIN_APART,
)
amounts = st.sampled_from((0, 1, -1, 5, 2**62, -(2**63)))
bounds = st.sampled_from((None, None, -2, 0, 3))
limit = st.builds(
    RateLimit,
    key=keys,
    algorithm=st.sampled_from(
        (RateLimit.SLIDING_LOG, RateLimit.SLIDING_COUNTER, RateLimit.GCRA),
    ),
    limit=st.just(3),
    window_ms=st.just(10),
    cost=st.integers(0, 4),
    reset=st.sampled_from((False, False, False, True)),
)
operations = st.one_of(
    st.builds(lambda **put: Operation(put=PutOperation(**put)), key=keys, value=values),
    st.builds(
        lambda **put: Operation(put=PutOperation(**put)),
        key=keys,
        value=values,
        ttl_ms=ttls,
        metadata=st.sampled_from((b"", b"m")),
        index_entries=index_entries,
        return_previous=st.booleans(),
        keep_ttl=st.booleans(),
        lease=st.one_of(st.just(0), leases),
    ),
    st.builds(
        lambda kept, **put: Operation(put=PutOperation(**kept, **put)),
        st.sampled_from(
            (
                {"keep_value": True},
                {"keep_value": True, "lease": 1},
                {"keep_value": True, "keep_lease": True},
                {"keep_lease": True, "value": b"0"},
            )
        ),
        key=keys,
    ),
    st.builds(lambda key: Operation(get=GetOperation(key=key)), keys),
    st.builds(
        lambda **delete: Operation(delete=DeleteOperation(**delete)),
        key=keys,
        return_previous=st.booleans(),
    ),
    st.builds(
        lambda **add: Operation(add=AddOperation(**add)),
        key=keys,
        amount=amounts,
        min=bounds,
        max=bounds,
        saturate=st.booleans(),
        ttl_ms=ttls,
    ),
    st.builds(
        lambda **request: Operation(list=ListOperation(**request)),
        range=ranges,
        limit=st.integers(0, 3),
        reverse=st.booleans(),
        keys_only=st.booleans(),
        count=st.booleans(),
        revision=st.one_of(st.just(0), st.integers(1, 8)),
    ),
    st.builds(
        lambda **request: Operation(delete_range=DeleteRangeOperation(**request)),
        range=ranges,
        return_previous=st.booleans(),
        limit=st.integers(0, 3),
    ),
    st.builds(lambda **touch: Operation(touch=TouchOperation(**touch)), key=keys, ttl_ms=ttls),
    st.builds(
        lambda **request: Operation(rate_limit=RateLimitOperation(**request)),
        limits=st.lists(limit, min_size=1, max_size=2, unique_by=lambda one: one.key),
        required=st.booleans(),
    ),
)
places = st.one_of(
    st.builds(lambda key: {"key": key}, keys), st.builds(lambda some: {"range": some}, ranges)
)
conditions = st.one_of(
    st.builds(lambda number: {"revision": number}, revisions),
    st.builds(lambda yes: {"exists": yes}, st.booleans()),
    st.builds(lambda number: {"version": number}, st.integers(0, 2)),
    st.builds(lambda value: {"value": value}, values),
    st.builds(lambda number: {"unchanged_since": number}, revisions),
    st.builds(
        lambda condition, **how: {**condition, **how},
        st.one_of(
            st.builds(dict, revision=revisions),
            st.builds(dict, created_revision=st.integers(-1, 5)),
            st.builds(dict, version=st.integers(0, 2)),
            st.builds(dict, value=values),
            st.builds(dict, lease=st.integers(-1, 1)),
        ),
        comparison=st.sampled_from(Check.Comparison.values()),
        empty_as_absent=st.booleans(),
    ),
)
checks = st.builds(
    lambda place, condition, few: Check(**place, **condition, fewer_than=few),
    places,
    conditions,
    st.sampled_from((0, 0, 0, 1, 2, 3)),
)
transactions = st.builds(
    Transaction,
    checks=st.lists(checks, max_size=2),
    operations=st.lists(operations, min_size=1, max_size=4),
    otherwise=st.lists(operations, max_size=2),
)
# Write all keys at once. Otherwise few runs would reach a limit or a unique index entry.
floods = st.builds(
    lambda written, ttl_ms, some: Transaction(
        operations=[
            Operation(
                put=PutOperation(
                    key=key,
                    value=value,
                    ttl_ms=ttl_ms,
                    index_entries=[IndexEntry(index="i", value=b"x", unique=key == b"b")],
                )
            )
            for key, value in zip(KEYS, written, strict=True)
        ][:some]
    ),
    st.lists(values, min_size=len(KEYS), max_size=len(KEYS)),
    ttls,
    st.integers(1, len(KEYS)),
)
plain = st.builds(lambda one: Command(transaction=one), transactions)
lease_operations = st.one_of(
    st.builds(Operation, renew_lease=st.builds(dict, id=leases)),
    st.builds(Operation, revoke_lease=st.builds(dict, id=leases)),
    st.builds(Operation, get_lease=st.builds(dict, id=leases, keys=st.booleans())),
    st.builds(Operation, list_leases=st.builds(dict, after=st.integers(0, 1))),
    st.builds(Operation, put=st.builds(dict, key=keys, lease=leases)),
)
revision_operations = st.one_of(
    st.builds(Operation, compact=st.builds(dict, revision=revisions, keep_changes=st.booleans())),
    st.builds(Operation, first_revision=st.builds(dict)),
)
appends = st.builds(
    AppendOperation,
    prefix=st.sampled_from((b"s:", b"s:", b"s:", b"a:")),
    values=st.lists(values, max_size=3),
    ttl_ms=ttls,
    max_length=st.sampled_from((0, 0, 1, 3)),
    status=st.sampled_from((0, 0, 0, 0, 0, 0, *AppendOperation.Status.values())),
)
stream_keys = st.sampled_from((b"s:owner", b"s:owner", b"a:state", entry_key(b"s:", 2)))
stream_operations = st.one_of(
    *[st.builds(Operation, append=appends)] * 3,
    st.builds(Operation, put=st.builds(dict, key=stream_keys, ttl_ms=ttls)),
    st.builds(Operation, delete=st.builds(dict, key=stream_keys)),
)
kinds = st.one_of(
    st.builds(
        lambda one, writable: Command(transaction=Transaction(operations=[one]), writable=writable),
        st.one_of(lease_operations, lease_operations, revision_operations),
        st.sampled_from((None, None, Prefixes(prefixes=[b"a", b"a\0", b"\xff"]))),
    ),
    st.builds(lambda one: Command(transaction=one), floods),
    *[plain] * 4,  # Most transactions have plain operations.
    st.builds(
        lambda client, sequence, behind, one: Command(
            client_id=client,
            sequence=sequence,
            acknowledged=max(0, sequence - 1 - behind),
            transaction=one,
        ),
        st.integers(1, 3),
        st.integers(1, 6),
        st.integers(0, 3),
        st.one_of(transactions, floods),
    ),
    st.builds(
        lambda client: Command(client_id=client, register_client=RegisterClient()),
        st.integers(1, 3),
    ),
    st.builds(lambda count: Command(sweep=Sweep(limit=count)), st.integers(1, 3)),
    st.builds(
        lambda revision, count: Command(compaction=Compaction(revision=revision, limit=count)),
        revisions,
        st.integers(1, 4),
    ),
)


@st.composite
def commands(draw: st.DrawFn) -> Command:
    """All commands. (A function, because hypothesis sometimes prints the name of a strategy.)"""
    command: Command = draw(kinds)
    command.short_searches = draw(st.booleans())
    return command


class Comparison(RuleBasedStateMachine):
    """One run: a log, the machine that applies it, and the model."""

    def make_disk(self) -> Disk:
        raise NotImplementedError

    def __init__(self) -> None:
        super().__init__()
        self.disk = self.make_disk()
        self.model = Model(LIMITS)
        self.log: list[Entry] = []
        self.answers: list[list[TransactionResult]] = []
        self.events: list[tuple[int, list[store.Happened]]] = []
        self.machine = self._open()
        on_transitions(self.machine, self._observe)
        self.apply(
            [Command(client_id=client, register_client=RegisterClient()) for client in (1, 2)], 1
        )

    def _open(self) -> Machine:
        return Machine(self.disk.engine, GROUP)

    def _observe(self, transitions: Sequence[Transition]) -> None:
        for transition in transitions:
            expected = self.model.events[transition.revision]
            assert [(KINDS[event.kind], event.key) for event in transition.events] == [
                (event.kind, event.key) for event in expected
            ]
            for event, same in zip(transition.events, expected, strict=True):
                for stored, cell in ((event.record, same.cell), (event.previous, same.previous)):
                    assert (stored is None) == (cell is None)
                    if stored is not None and cell is not None:
                        record, whole = Record.FromString(stored), cell.record(b"")
                        if record.value_apart:
                            assert len(whole.value) >= MIN_APART
                            whole.value, whole.value_apart = b"", True
                        assert record == whole

    @rule(
        some=st.lists(commands(), min_size=1, max_size=5),
        passed_ms=st.sampled_from((0, 0, 1, 4, 30, -50)),
    )
    def apply(self, some: list[Command], passed_ms: int) -> None:
        """Apply one entry. Its time may be earlier than that of the previous entry."""
        time = max(0, self.model.log_time_ms + passed_ms) or 1
        batch = CommandBatch(format=2, log_time_ms=time, commands=some)
        index = Index(len(self.log) + 1)
        self.log.append(Entry(index, Term(1), EntryKind.COMMANDS, batch.SerializeToString()))
        self.model.begin_entry(time)
        expected = [self.model.run(command) for command in some]
        [results] = self.machine.apply([self.log[-1]])
        for result, wanted in zip(results, expected, strict=True):
            _compare(result, wanted)
        self.answers.append([_copied(result) for result in results])

    @rule(
        lease=leases,
        ttl_ms=st.sampled_from((1, 5, 40)),
        attached=st.lists(st.tuples(keys, values, index_entries, ttls), max_size=3),
    )
    def grant(self, lease: int, ttl_ms: int, attached: list[tuple[Any, ...]]) -> None:
        """Grant a lease with some keys. Otherwise few puts would find their lease."""
        some = [Operation(grant_lease=GrantLeaseOperation(id=lease, ttl_ms=ttl_ms))]
        for key, value, entries, own_ms in attached:
            put = PutOperation(
                key=key, value=value, index_entries=entries, ttl_ms=own_ms, lease=lease
            )
            some.append(Operation(put=put))
        self.apply([Command(transaction=Transaction(operations=[one])) for one in some], 0)

    @rule(
        key=st.sampled_from((b"c:1", b"c:1", b"c:1", b"c:", b"c:1:x", b"d:1")),
        index=st.sampled_from(("c:i", "c:i", "c:i", "i")),
        catalog_ms=ttls,
        passed_ms=st.sampled_from((0, 0, 4)),
    )
    def replace_record(self, key: bytes, index: str, catalog_ms: int, passed_ms: int) -> None:
        """Each kind of put without entries replaces a record of a collection."""
        catalog = Operation(put=PutOperation(key=b"collection:c", ttl_ms=catalog_ms))
        indexed = Operation(put=PutOperation(key=key, index_entries=[IndexEntry(index=index)]))
        for guards, checks, options in (
            (True, [], {}),
            (False, [], {}),
            (True, [Check(key=b"collection:c", exists=True)], {}),
            (True, [], {"drop_index_entries": True}),
            (True, [], {"keep_value": True}),
        ):
            self.apply([Command(transaction=Transaction(operations=[catalog, indexed]))], 0)
            put = Operation(put={"key": key, **options})
            transaction = Transaction(checks=checks, operations=[put])
            self.apply([Command(transaction=transaction, guards_records=guards)], passed_ms)

    @rule(
        branches=st.lists(st.lists(stream_operations, min_size=1, max_size=2), max_size=4),
        passed_ms=st.sampled_from((0, 4, 30)),
        swept=st.integers(0, 3),
        is_new=st.booleans(),
    )
    def append(
        self, branches: list[list[Operation]], passed_ms: int, swept: int, is_new: bool
    ) -> None:
        """Append to streams, of which a sweep may have deleted a part."""
        some = [
            Command(
                transaction=Transaction(operations=branch),
                appends_set_expiry=is_new,
                marks_writers=is_new,
            )
            for branch in branches
        ]
        self.apply([Command(sweep=Sweep(limit=swept, streams_last=is_new)), *some], passed_ms)

    @rule(
        one=limit,
        steps=st.lists(
            st.tuples(st.integers(0, 3), st.integers(-3, 4), st.sampled_from((0, 1, 3, 8))),
            max_size=6,
        ),
    )
    def adjust(self, one: RateLimit, steps: list[tuple[int, int, int]]) -> None:
        """Take from a limit three times, and adjust these requests in any order."""
        requests = []
        for passed_ms in (0, 1, 2):
            self.apply([_limiting(one, cost=1)], passed_ms)
            requests.append((b"%d" % len(self.log), self.model.log_time_ms))
        for number, amount, passed_ms in steps:
            name, time = requests[number % 3]
            adjustment = {"id": name, "taken_at_ms": time, "taken": 1, "amount": amount}
            self.apply([_limiting(one, adjustment=adjustment), _limiting(one, cost=1)], passed_ms)

    @rule(some=st.lists(places, min_size=1, max_size=3), passed_ms=st.sampled_from((0, 4, 30)))
    def check_recent_revisions(self, some: list[dict[str, Any]], passed_ms: int) -> None:
        """Otherwise few checks of `unchanged_since` would hold, or reach a limit."""
        asked = [
            Command(
                transaction={"checks": [Check(**place, unchanged_since=since) for place in some]},
                short_searches=short_searches,
            )
            for since in range(self.model.revision + 2)[-6:]
            for short_searches in (False, True)
        ]
        self.apply(asked, passed_ms)

    @rule(data=st.data())
    def repeat(self, data: st.DataObject) -> None:
        """A client retries an earlier write."""
        if not self.log:
            return
        entry = data.draw(st.sampled_from(self.log))
        self.apply(list(CommandBatch.FromString(entry.data).commands), 0)

    @rule(cleanly=st.booleans())
    def end(self, cleanly: bool) -> None:
        """Stop the node, and start it again."""
        if cleanly:
            self.disk.restart()
        else:
            self.disk.crash()
        self.machine = self._open()
        start = self.machine.applied
        assert start == len(self.log) or not cleanly
        again = self.machine.apply(self.log[start:])
        on_transitions(self.machine, self._observe)
        assert again == self.answers[start:]

    @invariant()
    def agrees(self) -> None:
        machine, model_ = self.machine, self.model
        assert (machine.revision, machine.log_time_ms) == (model_.revision, model_.log_time_ms)
        assert machine.oldest_revision == model_.oldest_revision
        live = model_.live()
        for key in KEYS:
            assert machine.get(key) == (live[key].record(key) if key in live else None)
        for revision in range(max(1, model_.oldest_revision), model_.revision + 1):
            past = model_.live(model_.past[revision], model_.time_of(revision))
            for key in KEYS:
                record = machine.get(key, revision=revision)
                assert (record is None) == (key not in past)
                # A touch creates no revision, and also changes past revisions.
                if record is not None:
                    assert (record.value, record.revision) == (past[key].value, past[key].revision)
        self._history_agrees()
        self._tables_agree()
        self._limits_agree()
        self._leases_agree()

    def _leases_agree(self) -> None:
        model, weights = self.model, lease_model.weights(self.model.cells)
        expected = {
            layout.attached_prefix(cell.lease) + key: b""
            for key, cell in model.cells.items()
            if cell.lease
        }
        for lease, one in model.leases.items():
            expected[layout.lease_key(lease)] = layout.StoredLease(*one, weights[lease]).encode()
            expected[layout.lease_expiry_key(one.expire_time_ms, lease)] = b""
        rows = dict(self._rows(Family.LEASE))
        assert int.from_bytes(rows.pop(layout.LEASE_COUNT, b"")) == len(model.leases)
        assert rows == expected

    def _history_agrees(self) -> None:
        """The counts at the ends of the history, and the events that watches can still get."""
        machine, model_ = self.machine, self.model
        oldest = model_.oldest_revision
        for revision in {0, oldest, model_.revision}:
            page = machine.list(ListRequest(page_size=1, count=True, revision=revision))
            at = (model_.past[revision], model_.time_of(revision)) if revision else ()
            assert page.count == len(model_.live(*at))
        after = oldest - (0 < oldest == model_.kept_revision)
        assert machine.oldest_watch_revision == after
        assert [(one.revision, one.key) for one in machine.read_history().events(after + 1)] == [
            (at, one.key) for at, some in model_.events.items() if at > after for one in some
        ]

    def _limits_agree(self) -> None:
        kept = {key: layout.decode_limit(value)[0] for key, value in self._rows(Family.LIMIT)}
        assert kept == {key: one.expire_time_ms for key, one in self.model.limits.items()}
        expiries = [layout.split_expiry_key(key) for key, _ in self._rows(Family.EXPIRY)]
        due = [(time, key) for time, kind, key in expiries if kind is ExpiryKind.LIMIT]
        assert due == sorted((time, key) for key, time in kept.items())

    def _tables_agree(self) -> None:
        cells = self.model.cells
        assert {key for key, _ in self._rows(Family.DATA)} == cells.keys()
        expiries = [layout.split_expiry_key(key) for key, _ in self._rows(Family.EXPIRY)]
        assert [(time, key) for time, kind, key in expiries if kind is ExpiryKind.RECORD] == sorted(
            (cell.expire_time_ms, key) for key, cell in cells.items() if cell.expire_time_ms
        )
        rows = self._rows(Family.INDEX)
        entries = {
            (index, *entry)
            for row in rows
            for index in ("i", "i\0", "c:i")
            if row[0].startswith(layout.index_prefix(index))
            for entry in layout.split_index_keys([row], index)
        }
        assert entries == self.model.index()
        assert {(key, owner) for key, owner in rows if key.startswith(b"u")} == {
            (layout.unique_key(index, value), key)
            for key, cell in cells.items()
            for index, value, unique in cell.entries
            if unique
        }

        self._large_values_are_those_of_records()

    def _large_values_are_those_of_records(self) -> None:
        """The separately stored values must be those of the current records and of history."""
        apart = set()
        for key, stored in self._rows(Family.DATA):
            record = Record.FromString(stored)
            if record.value_apart:
                apart.add(layout.version_key(key, record.revision))
        for row, stored in self._rows(Family.KEYS):
            record = Record.FromString(stored)
            if record.value_apart:
                apart.add(layout.version_key(layout.split_version_key(row)[0], record.revision))
        assert {key for key, _ in self._rows(Family.VALUE)} == apart

    def _rows(self, family: Family) -> list[tuple[bytes, bytes]]:
        space = layout.Space(GROUP, 0)
        return [
            (layout.without_prefix(key), value)
            for key, value in self.disk.engine.scan(family, *space.range)
        ]

    def teardown(self) -> None:
        self.disk.close()


class OnMemory(Comparison):
    def make_disk(self) -> Disk:
        return MemoryDisk()


class OnRocks(Comparison):
    def make_disk(self) -> Disk:
        self.directory = Path(tempfile.mkdtemp(prefix="kvorum-model-"))
        return RocksDisk(self.directory)

    def teardown(self) -> None:
        super().teardown()
        shutil.rmtree(self.directory)


@pytest.mark.timeout(0)  # The run time depends on the requested number of examples.
@pytest.mark.parametrize(("kind", "share"), [(OnMemory, 1.0), (OnRocks, 0.2)])
@pytest.mark.parametrize(
    "examples", [QUICK_EXAMPLES, pytest.param(EXAMPLES, marks=pytest.mark.slow)]
)
def test_the_machine_agrees_with_the_model(
    kind: type[Comparison], share: float, examples: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, maximum in (
        ("MAX_RANGE_RECORDS", LIMITS.range_records),
        ("MAX_UNCHANGED_EVENTS", LIMITS.unchanged_events),
        ("MAX_TRANSACTION_RECORDS", LIMITS.looks),
        ("RANGE_LOOK_BYTES", LIMITS.look_bytes),
        ("MAX_RESULT_BYTES", LIMITS.result_bytes),
        ("MAX_REPLACED_BYTES", LIMITS.replaced_bytes),
        ("MAX_ENTRY_REPLACED_BYTES", LIMITS.entry_replaced_bytes),
        ("MAX_SWEEP_BYTES", LIMITS.sweep_bytes),
        ("MAX_EXTRA_TRIMMED_ENTRIES", LIMITS.extra_trimmed_entries),
        ("MAX_LEASES", LIMITS.leases),
        ("MAX_LEASE_KEYS", LIMITS.lease_keys),
        ("MAX_EXPIRING_LEASE_KEYS", LIMITS.expiring_lease_keys),
    ):
        monkeypatch.setattr(limits, name, maximum)
    monkeypatch.setattr(layout, "MIN_APART_BYTES", LIMITS.apart_bytes)
    run_state_machine_as_test(
        kind,
        settings=settings(
            max_examples=max(1, int(examples * share)),
            stateful_step_count=20,
            deadline=None,
            database=None,
            derandomize="KVORUM_MODEL_EXAMPLES" not in os.environ,
            print_blob=True,
            suppress_health_check=list(HealthCheck),
        ),
    )


def _copied(result: TransactionResult) -> TransactionResult:
    copy = TransactionResult()
    copy.CopyFrom(result)
    return copy


def _limiting(like: RateLimit, **fields: Any) -> Command:
    one = RateLimit(key=like.key, algorithm=like.algorithm, limit=3, window_ms=10, **fields)
    operation = Operation(rate_limit=RateLimitOperation(limits=[one]))
    return Command(transaction=Transaction(operations=[operation]))


def _compare(result: TransactionResult, expected: TransactionResult) -> None:
    """Compare the results of machine and model, except for the texts of messages."""
    answer = _copied(result)
    error = answer.error
    assert bool(error.message) == result.HasField("error")
    if error.reason in (OperationError.CLIENT_FORGOTTEN, OperationError.RESULT_FORGOTTEN):
        assert error.reason == expected.error.reason
        return
    if answer.HasField("error"):
        error.message = ""
    if error.reason in (OperationError.TOO_MANY_LEASE_KEYS, OperationError.RATE_LIMITED):
        error.value = 0  # Several leases can be too full, and the model computes no waits.
    del answer.results[:]
    wanted = _copied(expected)
    del wanted.results[:]
    assert answer == wanted
    assert store.without_numbers(result.results) == store.without_numbers(expected.results)
