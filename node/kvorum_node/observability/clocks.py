"""Finds the problem `wrong_clock`: the log time of a group differs from the system clock.

A node cannot know which of the two is wrong. Every node therefore reports its own difference.
"""

import asyncio
import logging
import shlex
from typing import Final

from kvorum.units import format_duration
from kvorum_node.node import Node

CHECK_SECONDS: Final = 3.0
MAX_DIFFERENCE_MS: Final = 60_000
"""The leader corrects this difference within 34 hours (group/log_clock.py)."""
_MAX_EMBEDDED_DIFFERENCE_MS: Final = 600_000
"""An embedded store warns each time that it is opened, so it tolerates the drift of a laptop."""

_logger: Final = logging.getLogger("kvorum.clock")
"""Unlike `kvorum.node`, this logger also prints in a program that has not configured logging."""


async def monitor_clocks(node: Node) -> None:
    """Compare the clocks until the task is cancelled."""
    was_wrong = False
    while True:
        ahead_ms = _ahead_ms(node)
        is_wrong = abs(ahead_ms) > MAX_DIFFERENCE_MS
        message = (
            f"{_describe(ahead_ms)} of {node}. If the system clock is right, schedules run at the"
            " wrong time"
        )
        # A new replica has the time of an old entry until it hears the time of its leader.
        node.problems.set("wrong_clock", {node.id: message} if is_wrong and was_wrong else {})
        was_wrong = is_wrong
        await asyncio.sleep(CHECK_SECONDS)


class ClockWarning:
    """Warns once if the log time of an embedded store on disk is wrong, now or before `close`."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._timer: asyncio.TimerHandle | None = None
        if node.storage.path is not None:
            self._check()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _check(self) -> None:
        if abs(ahead_ms := _ahead_ms(self._node)) <= _MAX_EMBEDDED_DIFFERENCE_MS:
            self._timer = asyncio.get_running_loop().call_later(CHECK_SECONDS, self._check)
            return
        _logger.warning(
            "kvorum: %s, so timestamps and schedules are off. If the system clock is right, stop"
            " the programs that use the store, run `kvorum snapshot save FILE --target %s` and"
            " `kvorum snapshot restore FILE --data-dir NEW --embedded --reset-clock`, and replace"
            " the directory with NEW. See docs/operations/clocks.md",
            _describe(ahead_ms),
            shlex.quote(str(self._node.storage.path)),
        )


def _ahead_ms(node: Node) -> int:
    """The largest difference of any group. It is negative if the log time is behind."""
    clocks = (replica.group.clock for replica in node.replicas.values())
    return max((clock.ahead_ms() for clock in clocks), key=abs, default=0)


def _describe(ahead_ms: int) -> str:
    return (
        f"the log time is {format_duration(round(abs(ahead_ms) / 1000))}"
        f" {'ahead of' if ahead_ms > 0 else 'behind'} the system clock"
    )
