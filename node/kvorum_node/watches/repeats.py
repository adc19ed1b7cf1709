"""Lets the watches of a shared stream use the same update in a message.

Many readers in one process often follow the same keys. Their changes are then created and sent once
for each message, and each further watch only adds its ID.
"""

from typing import NamedTuple

from kvorum_node.watches.selection import Selection
from kvorum_node.watches.watch import Watch
from kvorumpb.v1.watch_pb2 import WatchResponse


class Content(NamedTuple):
    """Everything that determines the update for a whole revision."""

    revision: int
    selection: Selection
    kinds: tuple[bool, ...]
    previous: bool
    keys_only: bool


def next_content(watch: Watch) -> Content | None:
    """The content of the next revision of the watch. None if it has sent a part of it."""
    if watch.ordinal or watch.offset:
        return None
    return Content(watch.pending[0], watch.selection, watch.kinds, watch.previous, watch.keys_only)


class Repeats:
    """The updates of one message that further watches can use."""

    def __init__(self, response: WatchResponse) -> None:
        self.count = 0
        """How often an update was used again."""
        self._updates = response.updates
        self._whole: dict[Content, tuple[int, int]] = {}
        """The position and the size of each update that has a whole revision."""
        self._last: dict[Watch, int] = {}
        """The position of the last update of each watch. Its next one must come later."""

    def join(self, watch: Watch, content: Content | None) -> int | None:
        """Add the watch to an update with this content, and return its size. None without one."""
        if content is None or (found := self._whole.get(content)) is None:
            return None
        position, size_bytes = found
        if position <= self._last.get(watch, -1):
            return None
        self._updates[position].also_watch_ids.append(watch.id)
        self._last[watch] = position
        self.count += 1
        return size_bytes

    def offer_last(self, watch: Watch, content: Content | None) -> int:
        """Record the update that the watch has just added to the message, and return its size."""
        position = self._last[watch] = len(self._updates) - 1
        changes = self._updates[position].changes
        size_bytes = changes.ByteSize()
        if content is not None and not changes.partial:
            self._whole[content] = position, size_bytes
        return size_bytes
