"""A cache of the newest changes, so that watches without a lag need not read history.

Its size is limited. Changes that are not in the cache are in history.
"""

from collections import deque

from kvorum import limits
from kvorum_node.machine import Transition

_EVENT_BYTES = 400
"""The approximate memory overhead of an event and its records in Python."""


def size_of(transition: Transition) -> int:
    """The approximate number of bytes in memory."""
    size = 0
    for event in transition.events:
        size += _EVENT_BYTES + len(event.key)
        size += len(event.record or b"") + len(event.previous or b"")
    return size


class Cache:
    def __init__(self, max_bytes: int = limits.MAX_WATCH_CACHE_BYTES) -> None:
        self._max_bytes = max_bytes
        self._kept: dict[int, Transition] = {}
        """The cached changes, by revision."""
        self._sizes: deque[tuple[int, int]] = deque()
        """The revisions in order, and the size of each."""
        self._bytes = 0

    def add(self, transition: Transition) -> None:
        size = size_of(transition)
        if size > self._max_bytes:
            return
        self._kept[transition.revision] = transition
        self._sizes.append((transition.revision, size))
        self._bytes += size
        while self._bytes > self._max_bytes:
            oldest, size = self._sizes.popleft()
            del self._kept[oldest]
            self._bytes -= size

    def get(self, revision: int) -> Transition | None:
        return self._kept.get(revision)

    def clear(self) -> None:
        self._kept.clear()
        self._sizes.clear()
        self._bytes = 0
