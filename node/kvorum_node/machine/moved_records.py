"""Finds the records that a scan by index would miss, because a write has moved them behind it.

A scan reads each page at the newest revision. Each page therefore also names the records that were
ahead of the cursor at the previous page, and are behind it now. The changes between two pages show
them, so a whole scan reads each event of the history only once.
"""

from collections.abc import Callable
from typing import Final

from kvorum import limits
from kvorum.errors import ResultTooLarge
from kvorum_node.machine import history, records
from kvorum_node.machine.counting import View
from kvorum_node.machine.cursor import Position, ReadPoint, Selection
from kvorum_node.storage import layout
from kvorumpb.v1.command_pb2 import Record

_MAX_BYTES: Final = limits.MAX_PAGE_BYTES // 2
_KEY_FRAME_BYTES: Final = 4


class MovedRecords:
    """The search of one page, which can be split into steps."""

    def __init__(
        self,
        view: View,
        selection: Selection,
        read_point: ReadPoint,
        *,
        since: int,
        last: Position,
        may_read: Callable[[bytes], bool],
    ) -> None:
        """`last` is the end of the page at the revision `since`.

        Raises Compacted or FutureRevision.
        """
        history.require_readable(since, view.oldest_revision, view.revision)
        self._selection, self._read_point, self._since = selection, read_point, since
        self._last, self._may_read = (last.value, last.key), may_read
        self._prefix = b"".join(selection.index.encode().partition(b":")[:2])
        self._events = view.tables.history.scan(
            layout.history_key(since + 1), layout.history_key(read_point.revision + 1)
        )
        self.keys: dict[bytes, None] = {}
        """The result, in the order of the changes."""
        self.size_bytes = 0

    def step(self, view: View, must_pause: Callable[[], bool]) -> bool:
        """Returns True once `keys` is complete. Raises Compacted or ResultTooLarge."""
        history.require_readable(self._since, view.oldest_revision, view.revision)
        for position, event in self._events:
            key = layout.decode_event(event)[2]
            if key.startswith(self._prefix):
                self._examine(view, key, layout.history_revision(position))
            if must_pause():
                return False
        return True

    def _examine(self, view: View, key: bytes, changed_at: int) -> None:
        """Only the first change of a key has replaced the record that existed at `since`."""
        if (data := history.History(view.tables).before(key, changed_at)) is None:
            return
        old = records.parse(key, data)
        if old.revision > self._since or self._is_behind(key, old) is not False:
            return
        new = history.record_at(view.tables, key, self._read_point.revision, newest=view.revision)
        if new is None or 0 < new.expire_time_ms <= self._read_point.log_time_ms:
            return
        if self._is_behind(key, new) and self._may_read(key):
            self.keys[key] = None
            self.size_bytes += len(key) + _KEY_FRAME_BYTES
            if self.size_bytes > _MAX_BYTES:
                raise ResultTooLarge(
                    f"writes have moved more than {len(self.keys) - 1:,} records behind the scan of"
                    f" the index {self._selection.index!r} during one page: scan without an index"
                )

    def _is_behind(self, key: bytes, record: Record) -> bool | None:
        """Whether the scan has passed a selected value of the record. None if it has none."""
        selection = self._selection
        places = [
            (entry.value, key)
            for entry in record.index_entries[:]
            if entry.index == selection.index and selection.contains(Position(key, entry.value))
        ]
        if not places:
            return None
        return max(places) >= self._last if selection.reverse else min(places) <= self._last
