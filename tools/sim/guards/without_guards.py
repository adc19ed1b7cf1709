"""Functions of the data model without their guards, for mutants.py."""

from typing import Any

from kvorum_node.group.feature_level import FeatureLevel
from kvorum_node.group.log_clock import LogClock
from kvorum_node.machine import Machine
from kvorum_node.machine.clients import Clients
from kvorum_node.machine.steps import Steps
from kvorum_node.machine.tables import Tables
from kvorum_node.machine.transactions import commit as commit_module
from kvorum_node.machine.transactions.commit import commit
from kvorum_node.machine.transactions.execution import Execution
from kvorum_node.raft.types import Index
from kvorum_node.requests.reads import Reads
from kvorum_node.storage import layout
from kvorum_node.storage.layout import ExpiryKind
from kvorum_node.watches.cache import Cache
from kvorum_node.watches.hub import WatchHub
from kvorum_node.watches.updates import add_changes
from kvorum_node.watches.watch import Watch
from kvorumpb.v1.command_pb2 import Compaction, OperationError, Sweep, TransactionResult
from kvorumpb.v1.kv_pb2 import GetRequest, GetResponse
from kvorumpb.v1.watch_pb2 import WatchBegun, WatchResponse, WatchUpdate

# Exactly-once writes.


def recall_nothing(
    clients: Clients, client_id: int, sequence: int
) -> TransactionResult | OperationError | None:
    known = client_id in clients._windows
    return None if known else _recall(clients, client_id, sequence)


def run_what_was_acknowledged(
    clients: Clients, client_id: int, sequence: int
) -> TransactionResult | OperationError | None:
    window = clients._windows.get(client_id)
    if window is not None and sequence <= window.acknowledged:
        return None
    return _recall(clients, client_id, sequence)


_recall = Clients.recall


def install_without_clients(machine: Machine, applied: Index) -> None:
    before = machine._clients
    _install(machine, applied)
    machine._clients = before


_install = Machine.install


# Log time.


def sweep_what_the_proposer_has_seen(
    execution: Execution, sweep: Sweep
) -> Steps[TransactionResult]:
    """The leader proposes a sweep only if records have expired by its clock."""
    view = execution._view
    view.begin(execution.revision + 1, execution.log_time_ms)
    expiry = execution._tables.expiry
    rows = [layout.split_expiry_key(row) for row in expiry.rows()]
    due = [row for row in rows if row[0] <= execution.log_time_ms] or rows[:1]
    for _, kind, key in due[: sweep.limit]:
        if kind is ExpiryKind.RECORD:
            view.remove(key)
        else:
            view.limits[key] = None
    expiry.horizon.first_row = b""
    execution.events = yield from commit(view)
    execution.revision += bool(execution.events)
    return execution._empty_result()


def keep_the_first_expiry(view: Any, kind: ExpiryKind, key: bytes, before: int, after: int) -> None:
    _schedule(view, kind, key, 0 if after else before, after)


_schedule = commit_module._schedule


def lead_by_the_wall_clock(clock: LogClock, *, leads: bool) -> int:
    if leads and not getattr(clock, "leads", False):
        clock._set(clock._wall_ms())
    vars(clock)["leads"] = leads
    return _now_ms(clock, leads=leads)


_now_ms = LogClock.now_ms


def never(machine: Machine, now_ms: int) -> bool:
    del machine, now_ms
    return False


def hide_by_the_own_clock(
    reads: Reads, request: GetRequest, response: GetResponse, at_ms: int
) -> None:
    del at_ms
    _get(reads, request, response, 0)
    if not request.revision and 0 < response.record.expire_time_ms <= reads._group.now_ms():
        response.ClearField("record")


_get = Reads._get


# History and watches.


def compact_one_more(execution: Execution, compaction: Compaction) -> Steps[TransactionResult]:
    result = yield from _compact(execution, compaction)
    tables: Tables = execution._tables
    first = layout.history_key(execution._view.oldest_revision + 1)
    last = layout.history_key(execution._view.oldest_revision + 2)
    for stored, event in list(tables.history.scan(first, last)):
        _, _, key = layout.decode_event(event)
        tables.history.delete(stored)
        tables.keys.delete(layout.version_key(key, execution._view.oldest_revision + 1))
    return result


_compact = Execution._compact


def skip_nothing(watches: WatchHub, before: int) -> Steps[None]:
    del before
    watches._will_skip, watches._noted = False, watches._revision
    watches._start_early()
    yield


def tell_in_pieces(watch: Watch, machine: Machine, cache: Cache, response: WatchResponse) -> int:
    size = _add_changes(watch, machine, cache, response)
    for update in response.updates:
        if update.HasField("changes"):
            update.changes.partial = False
    return size


_add_changes = add_changes


def catch_up_from_the_newest(watches: WatchHub, watch: Watch) -> None:
    """Ignore all changes since the watch was on another node."""
    begun = WatchBegun(revision=watch.scanned)
    watch.owner.notify(WatchUpdate(watch_id=watch.id, begun=begun))
    watches._make_live(watch)


def note_but_the_last(watch: Watch, revision: int) -> bool:
    """A full watch ignores a revision."""
    if watch.is_full:
        return True
    return _note(watch, revision)


_note = Watch.note


# The feature level.


def ask_only_members_that_answer(level: FeatureLevel) -> list[Any]:
    return [member for member in _members(level) if "does not answer" not in member.why]


_members = FeatureLevel._members
