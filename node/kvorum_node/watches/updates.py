"""Converts a revision to updates of one watch, in several parts if it is large.

Each call is limited in the bytes that it adds, except for a single change, and in the events that
it reads. Events from the cache and from history contain the records in their stored form. Large
values are stored separately and only read when they are sent, so that they do not stay in memory.
"""

from collections.abc import Iterable
from itertools import chain, islice, takewhile
from typing import Final

from kvorum import limits
from kvorum.errors import Compacted
from kvorum_node.machine import Event, Machine, PastEvent, records
from kvorum_node.storage.layout import EventKind
from kvorum_node.watches.cache import Cache
from kvorum_node.watches.selection import CHANGE_KINDS
from kvorum_node.watches.watch import Watch
from kvorumpb.v1.command_pb2 import Record
from kvorumpb.v1.watch_pb2 import Change, Changes, WatchResponse

_LOOK_BYTES: Final = 100
"""Reading an event costs about as much as sending this many bytes."""
_FIND_BYTES: Final = 4_000
"""Finding a revision in history costs about as much as sending this many bytes."""
_PAST_BYTES: Final = 200
"""Reading the records of a change from history costs about as much as sending this many bytes."""
_FRAME_BYTES: Final = 16
"""The overhead of a change or of a record in it: tags and lengths."""


def add_changes(watch: Watch, machine: Machine, cache: Cache, response: WatchResponse) -> int:
    """Add the next changes of the first pending revision to the response.

    Returns the approximate cost in bytes, which includes the cost of reading events. Raises
    Compacted, and StorageError if history cannot be read. The caller must then discard the changes
    that this call has added.
    """
    transition, cost = cache.get(watch.pending[0]), 0
    if transition is None:
        log_time_ms, events = _from_history(machine, watch)
        cost = _FIND_BYTES
    else:
        log_time_ms = transition.log_time_ms
        events = islice(transition.events, watch.ordinal, None)
    changes: Changes | None = None
    size = skipped = 0
    for event in events:
        if not watch.wants(event.kind, event.key):
            skipped += 1
            watch.ordinal += 1
            if skipped >= limits.MAX_WATCH_SCAN_EVENTS:
                break
            continue
        if size >= watch.owner.message_bytes:
            break
        if changes is None:
            changes = _begin_changes(response, watch, log_time_ms)
        if (added := _add(changes, event, watch, machine)) is None:
            _remove_last_change(response)
            break
        size += added
        size += _PAST_BYTES if transition is None else 0
        if watch.offset:
            break
        watch.ordinal += 1
    else:
        # The previous part was marked as partial, so an empty last part must follow.
        if changes is None:
            _begin_changes(response, watch, log_time_ms)
        watch.finish()
        return size + cost
    if changes is not None:
        changes.partial = True
    return size + cost + skipped * _LOOK_BYTES


def compacted(revision: int, oldest: int) -> Compacted:
    """The error for a watch that cannot continue after the revision."""
    return Compacted(
        f"changes after revision {revision} have been compacted; the oldest revision is {oldest}:"
        " read the current records, and watch from there",
        revision=revision,
        oldest_revision=oldest,
    )


def _begin_changes(response: WatchResponse, watch: Watch, log_time_ms: int) -> Changes:
    changes = response.updates.add(watch_id=watch.id).changes
    changes.revision = watch.pending[0]
    changes.log_time_ms = log_time_ms
    return changes


def _remove_last_change(response: WatchResponse) -> None:
    changes = response.updates[-1].changes.changes
    del changes[-1]
    if not changes:
        del response.updates[-1]


def _from_history(machine: Machine, watch: Watch) -> tuple[int, Iterable[Event]]:
    """The log time of the revision, and its remaining events, which are read one by one."""
    revision = watch.pending[0]
    _require_kept(revision, machine)
    history = machine.read_history()

    def event(past: PastEvent) -> Event:
        record = previous = None
        if watch.wants(past.kind, past.key):
            if past.kind in (EventKind.PUT, EventKind.PUT_AFTER_EXPIRE):
                record = history.put_at(past.key, revision)
            if watch.previous and past.kind is not EventKind.PUT_AFTER_EXPIRE:
                previous = history.before(past.key, revision)
        return Event(past.kind, past.key, record, previous)

    rest = takewhile(
        lambda past: past.revision == revision, history.events(revision, watch.ordinal)
    )
    first = next(rest, None)
    if first is None:
        return 0, ()
    return first.log_time_ms, map(event, chain((first,), rest))


def _require_kept(revision: int, machine: Machine) -> None:
    if revision <= machine.oldest_watch_revision:
        raise compacted(revision - 1, machine.oldest_revision)


def _add(changes: Changes, event: Event, watch: Watch, machine: Machine) -> int | None:
    """Add the change, or its next part. Returns about its size, or None if it lacks memory."""
    change = changes.changes.add(kind=CHANGE_KINDS[event.kind], key=event.key)
    entry_bytes = len(event.key) + _FRAME_BYTES
    size, is_apart = entry_bytes, False
    if event.record is not None:
        size += len(event.record) + entry_bytes
        is_apart = _fill(change.record, event.record, event.key, watch)
    if event.previous is not None and watch.previous:
        size += len(event.previous) + entry_bytes
        is_apart |= _fill(change.previous, event.previous, event.key, watch)
    values_bytes = _add_values(change, watch, machine) if is_apart else 0
    return None if values_bytes is None else size + values_bytes


def _fill(record: Record, stored: bytes, key: bytes, watch: Watch) -> bool:
    """Fill in a record. Returns whether its value is stored separately and must be added."""
    records.load(record, key, stored)
    record.key = key
    if watch.keys_only:
        for field in ("value", "metadata", "value_apart"):
            record.ClearField(field)
    return record.value_apart


def _add_values(change: Change, watch: Watch, machine: Machine) -> int | None:
    """Add the values that are stored separately, or the next part of them.

    Only the first part contains the other fields. Returns the size of the values, like `_add`.
    """
    _require_kept(watch.pending[0], machine)
    history = machine.read_history()
    start, position = watch.offset, 0
    end = start + limits.MAX_WATCH_PART_BYTES
    present = [getattr(change, field) for field in ("record", "previous") if change.HasField(field)]
    values = [history.value_of(one, change.key) if one.value_apart else b"" for one in present]
    size = min(sum(map(len, values)), end) - start
    if not watch.owner.has_room(watch, size):
        return None
    for record, value in zip(present, values, strict=True):
        if start:
            record.Clear()
        record.ClearField("value_apart")
        if part := value[max(start - position, 0) : max(end - position, 0)]:
            record.value = part
        position += len(value)
    change.continued = start > 0
    watch.offset = end if position > end else 0
    return size
