"""The namespaces of a run. Each Raft group has its own history, and is checked by itself."""

import itertools
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvorum._base.protocol.namespaces import DEFAULT, partition_of

PARTITIONS: Final = {"shop": 0, "cache": 2}
"""The namespaces that exist during the complete run, with their numbers of partitions."""


@dataclass(frozen=True, slots=True)
class Group:
    name: str
    """Such as `shop` or `cache/1`."""

    @property
    def namespace(self) -> str:
        return self.name.partition("/")[0]

    @property
    def tag(self) -> str:
        """An ending for keys, with which a call to the whole namespace reaches this group."""
        _, _, number = self.name.partition("/")
        if not number:
            return ""
        tags = (f"{{{attempt}}}" for attempt in itertools.count())
        count = PARTITIONS[self.namespace]
        return next(tag for tag in tags if partition_of(tag.encode(), count) == int(number))

    def folder(self, directory: Path) -> Path:
        """The folder for its histories. It is created if necessary."""
        folder = directory / self.name.replace("/", "-")
        folder.mkdir(exist_ok=True)
        return folder


DEFAULT_GROUP: Final = Group(DEFAULT)
ALL_GROUPS: Final = (
    DEFAULT_GROUP,
    *(
        Group(f"{name}/{number}" if count else name)
        for name, count in PARTITIONS.items()
        for number in range(count or 1)
    ),
)


def to_argument(groups: tuple[Group, ...]) -> str:
    """The groups on the command line of a process."""
    return ",".join(group.name for group in groups)


def from_argument(text: str) -> tuple[Group, ...]:
    return tuple(map(Group, text.split(",")))
