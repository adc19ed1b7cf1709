"""The position of a state in the log, which is stored in META.

It is always written in the same batch as the records that belong to it.
"""

import struct
from typing import Final, NamedTuple

from kvorum.errors import StorageError
from kvorum_node.raft.types import GroupId, Index
from kvorum_node.storage import layout
from kvorum_node.storage.engine import REPLACE_NODE, Batch, Engine, Family
from kvorum_node.storage.layout import Space

_NUMBER: Final = struct.Struct(">q")

_NAMES: Final = (
    layout.META_APPLIED,
    layout.META_REVISION,
    layout.META_LOG_TIME_MS,
    layout.META_OLDEST_REVISION,
    layout.META_TRIMMED_REVISION,
    layout.META_FEATURE_LEVEL,
    layout.META_KEPT_REVISION,
)
"""The names of the fields of AppliedState in META, in the same order."""


class AppliedState(NamedTuple):
    """The position of a state. All values are 0 before the first entry.

    Every run creates one, and a frozen dataclass would take three times as long as a tuple.
    """

    applied: Index
    """The index of the last applied entry."""
    revision: int
    """The revision of the last transaction that changed a record."""
    log_time_ms: int
    """The latest time stamped on an entry, in milliseconds since the Unix epoch."""
    oldest_revision: int = 0
    """The oldest revision that can be read. 0 before the first compaction."""
    trimmed_revision: int = 0
    """The history up to this revision has been deleted. It follows `oldest_watch_revision`."""
    feature_level: int = 0
    """The level of the last SetFeatureLevel. See Machine.feature_level."""
    kept_revision: int = 0
    """The revision of the last history compaction with `keep_changes`. Its changes can be watched
    for as long as it equals `oldest_revision`."""

    @property
    def oldest_watch_revision(self) -> int:
        """The oldest revision after which the history has all changes."""
        oldest = self.oldest_revision
        return oldest - 1 if 0 < oldest == self.kept_revision else oldest

    @classmethod
    def load(cls, engine: Engine, space: Space) -> AppliedState:
        """Load the position from the engine. Raises StorageError if it is corrupt."""
        group = space.group
        return cls._make(
            [
                _load(engine, group, layout.meta_key(space, name), name.decode()) or 0
                for name in _NAMES
            ]
        )

    def save(self, batch: Batch, space: Space, before: AppliedState) -> None:
        """Write the values that differ from `before`."""
        for name, number, old in zip(_NAMES, self, before, strict=True):
            if number != old:
                batch.put(Family.META, layout.meta_key(space, name), _NUMBER.pack(number))


def load_staged(engine: Engine, group: GroupId) -> Index | None:
    """The applied index of the completely received state in the other space, or None.

    Raises StorageError if the value is corrupt.
    """
    number = _load(engine, group, layout.staged_key(group), "staged")
    return None if number is None else Index(number)


def save_staged(batch: Batch, group: GroupId, applied: Index) -> None:
    batch.put(Family.META, layout.staged_key(group), _NUMBER.pack(applied))


def _load(engine: Engine, group: GroupId, key: bytes, name: str) -> int | None:
    stored = engine.get(Family.META, key)
    if stored is None:
        return None
    if len(stored) != _NUMBER.size:
        raise StorageError(
            f"{name} of group {group} has {len(stored)} bytes instead of {_NUMBER.size}: "
            f"the disk has altered it; {REPLACE_NODE}"
        )
    (number,) = _NUMBER.unpack(stored)
    return int(number)
