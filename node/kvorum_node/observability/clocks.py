"""Finds the problem `wrong_clock`: the log time of a group differs from the system clock.

A node cannot know which of the two is wrong. Every node therefore reports its own difference.
"""

import asyncio
from typing import Final

from kvorum.units import format_duration
from kvorum_node.node import Node

CHECK_SECONDS: Final = 3.0
MAX_DIFFERENCE_MS: Final = 60_000
"""The leader corrects this difference within 34 hours (group/log_clock.py)."""


async def monitor_clocks(node: Node) -> None:
    """Compare the clocks until the task is cancelled."""
    was_wrong = False
    while True:
        clocks = (replica.group.clock for replica in node.replicas.values())
        ahead_ms = max((clock.ahead_ms() for clock in clocks), key=abs, default=0)
        is_wrong = abs(ahead_ms) > MAX_DIFFERENCE_MS
        message = (
            f"the log time is {format_duration(round(abs(ahead_ms) / 1000))}"
            f" {'ahead of' if ahead_ms > 0 else 'behind'} the system clock of {node}. If the system"
            " clock is right, schedules run at the wrong time"
        )
        # A new replica has the time of an old entry until it hears the time of its leader.
        node.problems.set("wrong_clock", {node.id: message} if is_wrong and was_wrong else {})
        was_wrong = is_wrong
        await asyncio.sleep(CHECK_SECONDS)
