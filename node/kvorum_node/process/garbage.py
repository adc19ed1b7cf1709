"""Keeps the pauses of Python's garbage collector short.

A collection blocks the event loop while it scans objects. A stream with a watch has about 110 of
them, so a scan of 10,000 streams can outlast an election timeout. Long-lived objects are therefore
*frozen*, which excludes them from scans: the imported modules at the start, and later the objects
of many watches, a few hundred streams at a time.

A frozen object is still freed with its last reference, unless it is part of a cycle. Watches leave
no such cycles, but other objects that were frozen with them do, such as the stream of a client's
calls. All objects are therefore scanned again when few watches remain, or when much has leaked.
"""

import asyncio
import gc
from typing import Final

from kvorum.limits import MIB
from kvorum_node.budget import WatchMemory

_CHECK_SECONDS: Final = 0.25
_MANY_WATCHES_BYTES: Final = 32 * MIB
"""About 1,000 streams. With fewer, nothing is frozen."""
_NEW_WATCHES_BYTES: Final = 12 * MIB
"""The watches that are frozen together. An idle node freezes nothing."""
_MIN_FROZEN_OBJECTS: Final = 30_000
"""With fewer, most of the new watches have ended already."""
_FREEZES_PER_COUNT: Final = 100
"""Counting the frozen objects is much faster than scanning them, but must be rare too."""
_MAX_LEAKED_OBJECTS: Final = 500_000
"""The remains of about 6,000 clients."""
_BYTES_PER_OBJECT: Final = 256
"""Watches have fewer objects than their memory divided by this."""


def freeze_imports() -> None:
    """Call this once, when the modules of the process are imported."""
    gc.freeze()
    # With the default of 700, collections mostly scan the objects of calls that are still running.
    gc.set_threshold(10_000)


class WatchFreezer:
    """Freezes the objects of the process while it has many watches."""

    def __init__(self, watches: WatchMemory) -> None:
        self._watches = watches
        self._freezes = 0
        """Since the node has last had few watches."""
        self._added_bytes = 0
        """`WatchMemory.added_bytes` at the last freeze."""
        self._others = self._count_others()
        """`_count_others` after the last scan of all objects."""

    async def run(self) -> None:
        while True:
            await asyncio.sleep(_CHECK_SECONDS)
            self.check()

    def check(self) -> None:
        used_bytes, added_bytes = self._watches.reserved_bytes, self._watches.added_bytes
        has_new = added_bytes >= self._added_bytes + _NEW_WATCHES_BYTES
        if self._freezes and used_bytes < _MANY_WATCHES_BYTES // 2:
            self._freezes = 0
            self._scan_all()
        elif used_bytes >= _MANY_WATCHES_BYTES and has_new:
            self._added_bytes = added_bytes
            if len(gc.get_objects()) >= _MIN_FROZEN_OBJECTS:
                self._freeze()

    def _freeze(self) -> None:
        gc.collect()
        gc.freeze()
        self._freezes += 1
        is_due = self._freezes % _FREEZES_PER_COUNT == 0
        if is_due and self._count_others() > self._others + _MAX_LEAKED_OBJECTS:
            self._scan_all()

    def _scan_all(self) -> None:
        gc.unfreeze()
        gc.collect()
        gc.freeze()
        self._others = self._count_others()

    def _count_others(self) -> int:
        """Estimate how many frozen objects belong to no watch."""
        return gc.get_freeze_count() - self._watches.reserved_bytes // _BYTES_PER_OBJECT
