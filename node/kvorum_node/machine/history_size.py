"""Estimates how large the history of a state is, and how much of it each revision has added.

The numbers belong to the node, not to the state. No command depends on them.
"""

from collections import deque
from dataclasses import dataclass
from typing import Final

from kvorum_node.machine import records
from kvorum_node.machine.applied_state import AppliedState
from kvorum_node.machine.tables import Tables

_SPANS: Final = 256
"""A span takes further revisions while it has less than this fraction of the history."""

_WEIGHED_VALUES: Final = 16
"""The average size of large values follows about this many of the last runs that wrote any."""


@dataclass(slots=True)
class _Span:
    """The history of consecutive revisions."""

    last_revision: int
    last_log_time_ms: int
    size_bytes: int


class HistorySize:
    """The size of the history that was added to this object, without compression."""

    def __init__(self) -> None:
        self.history_bytes = 0
        self.freed_bytes = 0
        """The size of all history that was deleted since this object was created."""
        self._spans = deque[_Span]()

    def revision_leaving(self, size_bytes: int, *, keep_after_ms: int) -> int:
        """The revision up to which the history must be deleted to leave at most this size.

        History with a later log time than `keep_after_ms` is left in any case.
        """
        revision, rest = 0, self.history_bytes
        for span in self._spans:
            if rest <= size_bytes or span.last_log_time_ms > keep_after_ms:
                break
            revision, rest = span.last_revision, rest - span.size_bytes
        return revision

    def _add_history(self, state: AppliedState, size_bytes: int) -> None:
        spans, span = self._spans, _Span(state.revision, state.log_time_ms, size_bytes)
        if spans and spans[-1].size_bytes * _SPANS < self.history_bytes:
            span.size_bytes += spans.pop().size_bytes
        spans.append(span)
        self.history_bytes += size_bytes

    def _forget_deleted(self, state: AppliedState) -> None:
        spans, trimmed = self._spans, state.trimmed_revision
        if trimmed >= state.oldest_watch_revision:
            trimmed = state.oldest_revision  # No compaction deletes the changes that it has kept.
        while spans and spans[0].last_revision <= trimmed:
            freed = spans.popleft().size_bytes
            self.history_bytes -= freed
            self.freed_bytes += freed


class RecentHistory(HistorySize):
    """The history since the state was opened. Every group has this estimate, so it reads no rows.

    A record does not know the size of a value that is stored separately. Such a value counts with
    the average size of those that were written recently.
    """

    def __init__(self) -> None:
        super().__init__()
        self._value_bytes = 0
        self._uncertain: int | None = None
        """The result of `last_uncertain_revision`. Until it is needed, no write pays for it."""

    def last_uncertain_revision(self, present: int) -> int:
        """The history up to this revision can be much larger than its estimate.

        This is the revision of the first call, or the last one that has replaced a large value.
        """
        if self._uncertain is None:
            self._uncertain = present
        return self._uncertain

    def add_run(self, changing: Tables, after: AppliedState) -> None:
        """Count the unsaved changes of a run."""
        if changing.values.changed and (new := [*filter(None, changing.values.changed.values())]):
            average = sum(map(len, new)) // len(new)
            difference = average - self._value_bytes
            self._value_bytes += difference // _WEIGHED_VALUES if self._value_bytes else average
        size, must_parse = 0, self._value_bytes or self._uncertain is not None
        for key, replaced in changing.keys.changed.items():
            if replaced is not None:  # The change has a row in KEYS, and one in HISTORY.
                size += 2 * len(key) + len(replaced)
                if replaced and must_parse and records.parse(key, replaced).value_apart:
                    size += self._value_bytes
                    if self._uncertain is not None:
                        self._uncertain = after.revision
        if size:
            self._add_history(after, size)
        self._forget_deleted(after)
