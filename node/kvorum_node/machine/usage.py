"""Counts the bytes of the records and of the history, for a namespace that evicts.

The size of the engine cannot decide about eviction: it includes deleted data until RocksDB has
rewritten its files.

Rules:

- The numbers belong to the node, not to the state. No command depends on them.
- They are written in the batch of each run, so a restart and a snapshot of files keep them.
- Without stored numbers for its applied index, a state is counted in steps, in the order of the
  keys. Meanwhile, a run counts only the changes of keys that the steps have passed.
"""

from typing import Final, Self

from kvorum.limits import MIB
from kvorum_node.machine import records
from kvorum_node.machine.applied_state import AppliedState
from kvorum_node.machine.history_size import HistorySize
from kvorum_node.machine.steps import Steps
from kvorum_node.machine.tables import Tables
from kvorum_node.storage import layout
from kvorum_node.storage.engine import Batch, Engine, Family
from kvorumpb.v1.command_pb2 import Record

_ROW_BYTES: Final = 24
"""The overhead of a row in the engine, without its user key."""

_STEP_RECORDS: Final = 500
_STEP_BYTES: Final = 4 * MIB


class Usage(HistorySize):
    """The sizes of one state, without compression. Rate limits and key leases do not count."""

    def __init__(self) -> None:
        """Begin without any counted record. The history from before is not counted either."""
        super().__init__()
        self.record_bytes = 0
        """The size of the current records, including those that have expired and are stored."""
        self._uncounted: bytes | None = b""
        """The first key that is not counted yet. None if all are."""

    @classmethod
    def load(cls, engine: Engine, state: AppliedState) -> Self | None:
        """The stored numbers, if they belong to this state. Raises StorageError."""
        data = engine.get(Family.META, layout.usage_key(layout.STATE_GROUP))
        if data is None or (stored := layout.decode_usage(data)).applied != state.applied:
            return None
        usage = cls()
        usage.record_bytes, usage._uncounted = stored.record_bytes, stored.uncounted
        usage._add_history(state, stored.history_bytes)
        return usage

    @property
    def is_complete(self) -> bool:
        """Whether `record_bytes` includes all records."""
        return self._uncounted is None

    def count_more(self, tables: Tables) -> None:
        """Count the next records. Must not be called between `growth` and `add_run`."""
        if self._uncounted is None:
            return
        rows, self._uncounted = tables.data.scan(self._uncounted), None
        enough = self.record_bytes + _STEP_BYTES
        for count, (key, data) in enumerate(rows):
            if count == _STEP_RECORDS or self.record_bytes >= enough:
                self._uncounted = key
                return
            self.record_bytes += size_of(key, data, records.parse(key, data), tables)

    def growth(self, before: Tables, after: Tables) -> Steps[int]:
        """The bytes that the unsaved changes in `after` add to the counted records."""
        growth = 0
        for key, new in after.data.changed.items():
            if self._uncounted is None or key < self._uncounted:
                if (old := before.data.get(key)) is not None:
                    growth -= size_of(key, old, records.parse(key, old), before)
                if new is not None:
                    growth += size_of(key, new, records.parse(key, new), after)
                yield
        return growth

    def add_run(self, batch: Batch, growth: int, before: AppliedState, after: AppliedState) -> None:
        """Count the batch of a run, and add the new numbers to it."""
        self.record_bytes += growth
        if after.revision > before.revision:
            # A replaced record moves to the history instead of being deleted. The history therefore
            # grows by about the written bytes minus the growth of the current records.
            written = sum(len(key) + len(value) for _, key, value in batch.puts)
            self._add_history(after, max(written - growth, _ROW_BYTES))
        self._forget_deleted(after)
        sizes = self.record_bytes, self.history_bytes
        stored = layout.StoredUsage(after.applied, *sizes, self._uncounted)
        batch.put(Family.META, layout.usage_key(layout.STATE_GROUP), layout.encode_usage(stored))


def size_of(key: bytes, data: bytes, record: Record, tables: Tables) -> int:
    """The size of a stored record with its value, its row in EXPIRY and its index entries."""
    size = len(data) + 2 * (len(key) + _ROW_BYTES)
    if record.value_apart:
        size += len(key) + _ROW_BYTES + len(records.value_apart(record, key, tables.values))
    if record.index_entries:
        size += sum(len(key) + _ROW_BYTES + len(entry.value) for entry in record.index_entries)
    return size
