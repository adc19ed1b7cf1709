"""Lets the watches of a group take turns to connect. watches.py has the other rules.

After the restart of a node, all its watches need a new stream at the same moment. Without turns,
thousands of attempts would wait for each other until they time out, and then be repeated. During an
outage, each watch would also find out for itself that no node answers.

A watch keeps its turn, also during its pauses, until a node has begun it or all nodes have failed.
The watches that wait for a turn cost no CPU time.
"""

import asyncio
import logging
import math
from typing import Final

from kvorum.errors import KvorumError, Overloaded

MAX_TURNS: Final = 128
"""How many watches of a group connect at a time."""

logger = logging.getLogger("kvorum.client")


class WatchTurns:
    """What the watches of a group know together about their attempts."""

    def __init__(self) -> None:
        self.free: Final = asyncio.Semaphore(MAX_TURNS)
        self.begun_at = -math.inf
        """When a node has last begun a watch, on the clock of the event loop."""
        self.failure: KvorumError | None = None
        """Why the attempts since then have failed."""
        self._failures = 0
        self._warned_at = -math.inf

    @property
    def attempts(self) -> int:
        """How often each turn has failed since a node has last begun a watch."""
        return self._failures // MAX_TURNS

    def note_begun(self) -> None:
        self.begun_at = asyncio.get_running_loop().time()
        self.failure, self._failures = None, 0

    def note_failure(self, error: KvorumError) -> None:
        self.failure = more_helpful(self.failure, error)
        self._failures += 1

    def warn_of_refusal(self, error: Overloaded) -> None:
        """Log once a minute that a watch waits for room, because its caller gets no error."""
        if (now := asyncio.get_running_loop().time()) >= self._warned_at + 60:
            self._warned_at = now
            logger.warning("a watch cannot continue yet: %s", error)


def more_helpful(earlier: KvorumError | None, later: KvorumError) -> KvorumError:
    """Prefer a refusal, which says what to change, to the silence of another node."""
    is_outranked = isinstance(earlier, Overloaded) and not isinstance(later, Overloaded)
    return earlier if earlier is not None and is_outranked else later


class Turn:
    """The turn of one watch. Both methods may be called repeatedly."""

    def __init__(self, turns: WatchTurns) -> None:
        self._free = turns.free
        self.is_held = False

    async def take(self) -> None:
        if not self.is_held:
            await self._free.acquire()
            self.is_held = True

    def give_back(self) -> None:
        if self.is_held:
            self.is_held = False
            self._free.release()
