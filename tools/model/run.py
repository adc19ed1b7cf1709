"""One transaction of the model (store.py): its checks and its operations."""

import operator
from collections.abc import Callable
from dataclasses import replace
from fractions import Fraction
from typing import TYPE_CHECKING, Any, Final

from kvorumpb.v1.command_pb2 import (
    AddOperation,
    Check,
    Command,
    CompactOperation,
    DeleteOperation,
    DeleteRangeOperation,
    ListOperation,
    Operation,
    OperationError,
    OperationResult,
    PutOperation,
    RateLimit,
    RateLimitOperation,
    Record,
    TouchOperation,
)
from tools.model import leases, streams
from tools.model.cells import (
    MAX,
    MIN,
    Cell,
    Cells,
    Failed,
    Violated,
    within,
)
from tools.model.rate_limits import Events, Taken, adjusted, has_room, taken

if TYPE_CHECKING:
    from tools.model.store import Model

_MARKERS = b"\0adjusted:"
_COMPARISONS: Final[tuple[Callable[[Any, Any], bool], ...]] = (
    operator.eq,
    operator.ne,
    operator.lt,
    operator.gt,
)
"""In the order of Check.Comparison."""


class Run:
    """A running transaction."""

    def __init__(self, model: Model, writable: tuple[bytes, ...] | None, command: Command) -> None:
        self.command, self.short_searches = command, command.short_searches
        self.writable = writable
        """The prefixes that the user may write. None: all keys."""
        self.leases = dict(model.leases)
        self.model = model
        self.cells = dict(model.cells)
        self.limits = dict(model.limits)
        self.position = 0
        self.wrote: dict[bytes, int] = {}
        """For each key, the last operation that wrote it, else the first that touched it."""
        self.replaced_bytes = 0
        self.result_bytes = 0
        self.looks = 0
        self.oldest_revision = model.oldest_revision
        self.kept_revision = model.kept_revision
        self.takes_revision = self.has_appended = False

    def look(self, count: int = 1) -> bool:
        """Whether the transaction may read this many more records."""
        self.looks += count
        return self.looks <= self.model.bounds.looks

    # Checks.

    def holds(self, check: Check) -> bool:
        condition = check.WhichOneof("condition")
        has_range = check.HasField("range")
        inside = within(check.range) if has_range else check.key.__eq__
        if condition == "unchanged_since":
            return self._unchanged(check, inside)
        if not has_range:
            return self._holds(check, self.model.live().get(check.key))
        cells = [cell for key, cell in self.model.live().items() if inside(key)]
        if check.fewer_than:
            return self._holds_for_few(check, cells)
        if condition == "exists":
            return bool(cells) == check.exists
        if not cells and check.empty_as_absent:
            return self._holds(check, None)
        for count, cell in enumerate(cells):
            if count == self.model.bounds.range_records or not self.look():
                raise Failed(OperationError.RANGE_TOO_LARGE)
            if not self._holds(check, cell):
                return False
        return True

    def _holds_for_few(self, check: Check, cells: list[Cell]) -> bool:
        left = check.fewer_than
        for count, cell in enumerate(cells):
            if count == self.model.bounds.range_records or not self.look():
                raise Failed(OperationError.RANGE_TOO_LARGE)
            if not (left := left - self._holds(check, cell)):
                return False
        return True

    def _holds(self, check: Check, cell: Cell | None) -> bool:
        compare = _COMPARISONS[check.comparison]
        match check.WhichOneof("condition"):
            case "revision":
                return compare(cell.revision if cell else 0, check.revision)
            case "created_revision":
                return compare(cell.created_revision if cell else 0, check.created_revision)
            case "version":
                return compare(cell.version if cell else 0, check.version)
            case "lease":
                return compare(cell.lease if cell else 0, check.lease)
            case "exists":
                return check.exists == (cell is not None)
            case _:
                if cell is None:
                    return False
                if not self.look(len(cell.value) // self.model.bounds.look_bytes):
                    raise Failed(OperationError.RANGE_TOO_LARGE)
                return compare(cell.value, check.value)

    def _unchanged(self, check: Check, inside: Callable[[bytes], bool]) -> bool:
        """Also False if there are too many events."""
        model, since = self.model, check.unchanged_since
        if since < model.oldest_revision:
            return False
        changed = [
            event.key
            for revision in range(since + 1, model.revision + 1)
            for event in model.events[revision]
        ]
        if not self.short_searches:
            return self._unchanged_below_level_8(check, inside, changed)
        since = min(since, model.revision)
        since_ms = model.times.get(since, 0) if since > model.oldest_revision else 0
        due = [None if is_limit else key for at, is_limit, key in model.due() if at > since_ms]
        if not check.HasField("range"):
            return check.key not in (*changed, *due)
        for by_time, keys in ((changed, model.keys_in_history()), (due, model.cells)):
            by_key = sorted(filter(inside, keys))
            for count, (one, other) in enumerate(zip(by_time, by_key, strict=False)):
                is_limited = count == model.bounds.unchanged_events or not self.look()
                if is_limited or one in by_key or other in by_time:
                    return False
        return True

    def _unchanged_below_level_8(
        self, check: Check, inside: Callable[[bytes], bool], changed: list[bytes]
    ) -> bool:
        model = self.model
        for count, key in enumerate(changed):
            if count == model.bounds.unchanged_events or not self.look() or inside(key):
                return False
        due = model.due()
        if not check.HasField("range"):
            return not any(inside(key) for _, is_limit, key in due if not is_limit)
        for _, is_limit, key in due[: model.bounds.unchanged_events]:
            if not self.look() or (inside(key) and not is_limit):
                return False
        if len(due) <= model.bounds.unchanged_events:
            return True
        # There are too many expired records, but the range may have few records.
        live = model.live()
        for count, key in enumerate(sorted(filter(inside, model.cells))):
            if count == model.bounds.range_records or not self.look() or key not in live:
                return False
        return True

    # Operations.

    def operate(self, operation: Operation) -> OperationResult:  # noqa: PLR0912 - one case per kind
        live = self.model.live(self.cells)
        result = OperationResult()
        match operation.WhichOneof("operation"):
            case "get":
                result.get.SetInParent()
                if cell := live.get(operation.get.key):
                    result.get.record.CopyFrom(self._found(operation.get.key, cell))
            case "put":
                self._put(operation.put, live.get(operation.put.key), result)
            case "delete":
                self._delete(operation.delete, live, result)
            case "add":
                self._add(operation.add, live.get(operation.add.key), result)
            case "list":
                self._list(operation.list, live, result)
            case "delete_range":
                self._delete_range(operation.delete_range, live, result)
            case "touch":
                self._touch(operation.touch, live, result)
            case "rate_limit":
                self._rate_limit(operation.rate_limit, result)
            case "compact":
                self._compact(operation.compact, result)
            case "first_revision":
                self.takes_revision = not self.model.revision
                result.first_revision.SetInParent()
            case "append":
                streams.append(self, operation.append, result)
            case _:
                leases.operate(self, operation, result)
        return result

    def fit_the_entry(self) -> None:
        """The entry has replaced too much before this transaction, so the client can retry it."""
        before = self.model.replaced_bytes
        if before and before + self.replaced_bytes > self.model.bounds.entry_replaced_bytes:
            self.position = 0
            raise Failed(OperationError.ENTRY_TOO_LARGE)

    def fit_the_leases(self) -> None:
        for weight in leases.weights(self.cells).values():
            if weight > self.model.bounds.lease_keys:
                raise Failed(OperationError.TOO_MANY_LEASE_KEYS)

    def expire_owners(self) -> None:
        """Check that unique index entries are free, and delete expired records that have them."""
        live = self.model.live(self.cells)
        before: list[bytes] = []
        for key, position in tuple(self.wrote.items()):
            cell = self.cells.get(key)
            for entry in cell.entries if cell else ():
                for owner, held in tuple(self.cells.items()):
                    if owner == key or not entry[2] or entry not in held.entries:
                        continue
                    if owner not in live:
                        self._change(owner, None)
                    elif owner in before or owner not in self.wrote:
                        self.position = position
                        raise Violated(entry, owner)
            before.append(key)

    def _found(self, key: bytes, cell: Cell, *, keys_only: bool = False) -> Record:
        record = cell.record(key, keys_only=keys_only)
        self.result_bytes += 64 + len(key) + len(record.value) + len(record.metadata)
        self.result_bytes += sum(16 + len(name) + len(value) for name, value, _ in cell.entries)
        if self.result_bytes > self.model.bounds.result_bytes:
            raise Failed(OperationError.RESULT_TOO_LARGE)
        return record

    def _change(self, key: bytes, cell: Cell | None) -> None:
        if key not in self.wrote:
            self.replaced_bytes += self.model.stored_bytes(key)
            if self.replaced_bytes > self.model.bounds.replaced_bytes:
                raise Failed(OperationError.RANGE_TOO_LARGE)
        self.wrote.setdefault(key, self.position)
        if cell is not None:
            self.cells[key] = cell
        else:
            self.cells.pop(key, None)

    def remove_in_range(self, key: bytes) -> bool:
        """Delete a cell, unless the transaction has reached a limit."""
        replaced = 0 if key in self.wrote else self.model.stored_bytes(key)
        if self.replaced_bytes + replaced > self.model.bounds.replaced_bytes:
            return False
        if not self.look(1 + len(self.cells[key].entries)):
            return False
        self._change(key, None)
        return True

    def after(self, ttl_ms: int) -> int:
        return self.model.log_time_ms + ttl_ms if ttl_ms else 0

    def write(self, key: bytes, current: Cell | None, cell: Cell) -> None:
        new = self.model.revision + 1
        written = replace(
            cell,
            revision=new,
            created_revision=current.created_revision if current else new,
            version=current.version + 1 if current else 1,
            update_time_ms=self.model.log_time_ms,
        )
        self._change(key, written)
        self.wrote[key] = self.position

    def _put(self, put: PutOperation, current: Cell | None, result: OperationResult) -> None:
        result.put.SetInParent()
        if put.return_previous and current is not None:
            result.put.previous.CopyFrom(self._found(put.key, current))
        entries = tuple((entry.index, entry.value, entry.unique) for entry in put.index_entries)
        if put.lease:
            leases.require_usable(self, put.lease)
        if current is None and (put.keep_value or put.keep_lease):
            raise Failed(OperationError.KEY_NOT_FOUND)
        if current is not None and not (entries or put.keep_value or put.drop_index_entries):
            self._guard_record(put.key, current)
        cell = Cell(put.value, 0, 0, 0, 0, 0, put.metadata, entries)
        ttl, lease = self.after(put.ttl_ms), put.lease
        if current is not None:
            ttl = current.expire_time_ms if put.keep_ttl else ttl
            lease = current.lease if put.keep_lease or (put.keep_ttl and not lease) else lease
            if put.keep_value:
                cell = current
                if len(cell.value) >= self.model.bounds.apart_bytes:
                    self.replaced_bytes += len(cell.value)
        self.write(put.key, current, replace(cell, expire_time_ms=ttl, lease=lease))

    def _guard_record(self, key: bytes, current: Cell) -> None:
        parts = key.split(b":")
        if not (self.command.guards_records and len(parts) == 2 and parts[1]):
            return
        prefix, catalog = parts[0] + b":", b"collection:" + parts[0]
        is_indexed = any(index.encode().startswith(prefix) for index, *_ in current.entries)
        is_checked = catalog in [check.key for check in self.command.transaction.checks]
        if is_indexed and catalog in self.model.live(self.cells) and not is_checked:
            raise Failed(OperationError.RECORD_OF_COLLECTION)

    def _delete(self, delete: DeleteOperation, live: Cells, result: OperationResult) -> None:
        cell = live.get(delete.key)
        result.delete.deleted = cell is not None
        if cell is not None:
            if delete.return_previous:
                result.delete.previous.CopyFrom(self._found(delete.key, cell))
            self._change(delete.key, None)

    def _touch(self, touch: TouchOperation, live: Cells, result: OperationResult) -> None:
        cell = live.get(touch.key)
        result.touch.touched = cell is not None
        expire_time_ms = self.after(touch.ttl_ms)
        if cell is not None and cell.expire_time_ms != expire_time_ms:
            self._change(touch.key, replace(cell, expire_time_ms=expire_time_ms))

    def _add(self, add: AddOperation, current: Cell | None, result: OperationResult) -> None:
        if current is not None and not _is_integer(current.value):
            raise Failed(OperationError.NOT_AN_INTEGER)
        before = int(current.value) if current else 0
        result.add.has_ttl = bool(add.ttl_ms and (not current or current.expire_time_ms))
        wanted = before + add.amount
        low = add.min if add.HasField("min") else MIN
        high = add.max if add.HasField("max") else MAX
        value = wanted
        if wanted > high and wanted > before:
            value = max(high, before)
        if wanted < low and wanted < before:
            value = min(low, before)
        if value != wanted and not add.saturate:
            if MIN <= wanted <= MAX:
                raise Failed(OperationError.OUT_OF_BOUNDS, before, has_ttl=result.add.has_ttl)
            raise Failed(OperationError.INTEGER_OVERFLOW)
        result.add.value, result.add.applied = value, value - before
        if add.amount and value == before:
            return
        text = b"%d" % value
        if current:
            self.write(add.key, current, replace(current, value=text))
        else:
            self.write(add.key, None, Cell(text, 0, 0, 0, self.after(add.ttl_ms), 0, b"", ()))

    def _list(self, request: ListOperation, live: Cells, result: OperationResult) -> None:
        inside = within(request.range)
        if request.revision:
            self._require_readable(request.revision, self.model.oldest_revision)
            time_ms = self.model.time_of(request.revision) if self.model.is_reading else 0
            live = self.model.live(self.model.cells_at(request.revision), time_ms)
        keys = sorted((key for key in live if inside(key)), reverse=request.reverse)
        count = request.limit or 1000
        result.list.more = len(keys) > count
        for key in keys[:count]:
            if not self.look():
                raise Failed(OperationError.RANGE_TOO_LARGE)
            result.list.records.append(self._found(key, live[key], keys_only=request.keys_only))
        if request.count:
            result.list.count = len(keys)
            if result.list.more and not self.look(len(keys) - count):
                raise Failed(OperationError.RANGE_TOO_LARGE)

    def _compact(self, request: CompactOperation, result: OperationResult) -> None:
        self._require_readable(request.revision, 0)
        result.compact.compacted = request.revision > self.oldest_revision
        if result.compact.compacted:
            self.oldest_revision = request.revision
            self.kept_revision = request.revision if request.keep_changes else self.kept_revision

    def _require_readable(self, revision: int, oldest: int) -> None:
        nearest = min(max(revision, oldest), self.model.revision)
        if revision != nearest:
            is_old = revision < nearest
            failure = Failed(OperationError.COMPACTED if is_old else OperationError.FUTURE_REVISION)
            failure.error.revision, failure.error.readable_revision = revision, nearest
            raise failure

    def _delete_range(
        self, request: DeleteRangeOperation, live: Cells, result: OperationResult
    ) -> None:
        inside = within(request.range)
        keys = [key for key in live if inside(key)]
        count = request.limit or self.model.bounds.range_records
        deleted = 0
        for key in keys[:count]:
            if not self.remove_in_range(key):
                break
            deleted += 1
            if request.return_previous:
                result.delete_range.previous.append(self._found(key, live[key]))
        more = deleted < len(keys)
        if more and not request.limit:
            raise Failed(OperationError.RANGE_TOO_LARGE)
        result.delete_range.deleted, result.delete_range.more = deleted, more

    def _rate_limit(self, request: RateLimitOperation, result: OperationResult) -> None:
        if not self.look(0):  # With such small limits, reading the state costs nothing.
            raise Failed(OperationError.RANGE_TOO_LARGE)
        now = self.model.log_time_ms
        held = {}
        for limit in request.limits:
            state = None if limit.reset else self.limits.get(limit.key)
            # Expired counts and counts of another algorithm are ignored.
            counts = state and state.algorithm == limit.algorithm and state.expire_time_ms > now
            held[limit.key] = state.events if state and counts else ()
        rooms = [
            has_room(limit, held[limit.key], now) and not self._is_repeated(limit)
            for limit in request.limits
        ]
        if request.required and not all(rooms):
            raise Failed(OperationError.RATE_LIMITED)
        result.rate_limit.allowed = all(rooms)
        for limit, room in zip(request.limits, rooms, strict=True):
            result.rate_limit.states.add(allowed=room)
            if all(rooms):
                self._take(limit, held[limit.key], now)

    def _is_repeated(self, limit: RateLimit) -> bool:
        marker = self.limits.get(_MARKERS + limit.adjustment.id)
        return marker is not None and marker.expire_time_ms > self.model.log_time_ms

    def _take(self, limit: RateLimit, events: Events, now: int) -> None:
        if limit.HasField("adjustment"):
            forgotten_ms = now + max(2 * limit.window_ms, 600_000)
            self.limits[_MARKERS + limit.adjustment.id] = Taken(limit.algorithm, (), forgotten_ms)
            events = adjusted(limit, events, now)
        elif limit.cost:
            events = (*events, (now, Fraction(limit.cost)))
        elif not limit.reset:
            return
        after, before = taken(limit, events, now), self.limits.get(limit.key)
        if after.expire_time_ms > now:
            self.limits[limit.key] = after
        elif before is not None and before.expire_time_ms > now:  # Sweeps delete expired states.
            del self.limits[limit.key]


def _is_integer(value: bytes) -> bool:
    try:
        number = int(value)
    except ValueError:
        return False
    return MIN <= number <= MAX and b"%d" % number == value
