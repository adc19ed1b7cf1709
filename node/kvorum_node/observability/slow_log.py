"""Logs slow calls, and stalls of the event loop. An embedded store does not run this module."""

import asyncio
import logging
import math
from time import thread_time
from typing import Final

from kvorum_node.requests.slow_calls import SLOW_SECONDS
from kvorum_node.stats import Slowest, clock

CHECK_SECONDS: Final = 0.1
"""A stall is the delay of a check, so its real duration can be longer by this time."""
PAUSE_SECONDS: Final = 10.0
"""The minimum time between two lines of one kind. The next line has the worst case of the pause."""

logger = logging.getLogger("kvorum.node")


async def log_slowness(node: str, calls: Slowest) -> None:
    """Run until the task is cancelled."""
    stalls = Slowest()
    lines = {
        stalls: "slow event loop: it stalled for %.2f s, and used %s of CPU time%s",
        calls: "slow call: %.2f s for %s%s",
    }
    logged_at = dict.fromkeys(lines, -math.inf)
    while True:
        due, used = clock() + CHECK_SECONDS, thread_time()
        await asyncio.sleep(CHECK_SECONDS)
        now = clock()
        if now - due > SLOW_SECONDS and stalls.add(now - due):
            stalls.details = f"{thread_time() - used:.2f} s"
        for slowest, line in lines.items():
            if slowest.count and now >= logged_at[slowest] + PAUSE_SECONDS:
                total = f"; the worst of {slowest.count:,}" if slowest.count > 1 else ""
                logger.warning(line, slowest.seconds, slowest.details, total, extra={"node": node})
                slowest.count, slowest.seconds, logged_at[slowest] = 0, 0.0, now
