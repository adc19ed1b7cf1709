"""The keys whose expiry time has changed recently, without a new revision.

`touch` creates no event, so watches cannot report it. Clients that keep copies of records ask for
these keys instead. A position is a log index, and therefore has the same meaning on all nodes.

The keys are only in memory, and are no part of the replicated state. After a restart or a snapshot,
a node answers that it does not know the touches after an earlier position.
"""

from collections import deque
from collections.abc import Iterable
from itertools import takewhile
from typing import Final, NamedTuple

from kvorum import limits
from kvorum_node.raft.types import Index
from kvorumpb.v1.kv_pb2 import Touches

_TOUCH_BYTES: Final = 128
"""The memory of a touch without its key."""


class _Touch(NamedTuple):
    applied: Index
    """The index of the entry that has touched the key, or of a later entry."""
    key: bytes


class RecentTouches:
    """The newest touches of a group, up to `limits.MAX_RECENT_TOUCH_BYTES`."""

    def __init__(self, applied: Index) -> None:
        self._touches: deque[_Touch] = deque()
        self._bytes = 0
        self._complete_after = applied
        """All touches of later entries are known."""

    def add(self, applied: Index, keys: Iterable[bytes]) -> None:
        """Note the keys that the entries up to this index have touched."""
        for key in keys:
            self._touches.append(_Touch(applied, key))
            self._bytes += _TOUCH_BYTES + len(key)
        while self._bytes > limits.MAX_RECENT_TOUCH_BYTES:
            self._complete_after, key = self._touches.popleft()
            self._bytes -= _TOUCH_BYTES + len(key)

    def after(self, position: int, prefix: bytes, applied: Index) -> Touches:
        """The keys with the prefix that were touched after the position, and possibly before."""
        if not self._complete_after <= position <= applied:
            return Touches(position=applied)
        touches = self._touches.copy()  # The caller may be another thread than that of `add`.
        newer = takewhile(lambda touch: touch.applied > position, reversed(touches))
        keys = sorted({key for _, key in newer if key.startswith(prefix)})
        return Touches(position=applied, is_complete=True, keys=keys)
