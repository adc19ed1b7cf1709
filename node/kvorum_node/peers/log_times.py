"""Exchanges the log times of all groups when a node connects to a peer (group/log_clock.py).

The node that needs them asks in its hello, and the peer answers on the same stream. The answer
therefore leaves before the peer reads a request for its vote. It also does not depend on a
connection in the other direction, which must wait until DNS has the address of a new pod.
"""

from collections.abc import Callable, Mapping
from typing import Protocol

from kvorum_node.group.log_clock import LogClock
from kvorum_node.raft.types import GroupId


class ClockedGroup(Protocol):
    @property
    def clock(self) -> LogClock: ...

    def now_ms(self) -> int: ...

    def adopt_clock(self, log_time_ms: int) -> None: ...


class LogTimes:
    def __init__(self, groups: Callable[[], Mapping[GroupId, ClockedGroup]] = dict) -> None:
        self._groups = groups

    @property
    def are_wanted(self) -> bool:
        return not all(group.clock.is_measured for group in self._groups().values())

    def measured(self) -> dict[int, int]:
        """Return the log times that a peer may adopt, by group."""
        groups = self._groups().items()
        return {number: group.now_ms() for number, group in groups if group.clock.is_measured}

    def adopt(self, log_times_ms: Mapping[int, int]) -> None:
        """Take the answer of a peer."""
        for number, log_time_ms in log_times_ms.items():
            if (group := self._groups().get(GroupId(number))) is not None:
                group.adopt_clock(log_time_ms)
