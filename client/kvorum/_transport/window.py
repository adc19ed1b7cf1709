"""Numbers the writes of a store, so that the cluster applies each of them only once, and not late.

A window belongs to one registered client ID. A write gets a number once, and keeps it in all
attempts. The number is *settled* when the write will not be sent again, because it was answered or
its caller has given up. `acknowledged` is the number up to which all writes are settled, and is
sent with each write. When the cluster applies this write, it deletes the results up to that number,
and refuses these numbers from then on. This is the *fence* against a write that was given up, and
that is still on its way.

The window belongs to the event loop. While no write is unsettled, one other thread may take the
next number (cluster/blocking_sessions.py). The event loop never waits for that thread, which a
signal handler can interrupt anywhere.
"""

from bisect import bisect, insort
from collections import OrderedDict
from itertools import count
from typing import Final

from kvorum import limits
from kvorum._base.platform.primitives import RLock


class Window:
    """The numbers of one client ID, from 1."""

    def __init__(self, client_id: int) -> None:
        self.client_id: Final = client_id
        self.outside: Final = RLock()
        """Another thread holds this lock until its write is settled."""
        self._numbers = count(1)
        """Taking the next number is atomic."""
        self._last = self._acknowledged = 0
        self._abandoned = [0]
        """The writes that were given up although the cluster may still apply them, in ascending
        order. The first number is acknowledged, and stands for all earlier ones."""
        self._unsettled = OrderedDict[int, None]()

    @property
    def acknowledged(self) -> int:
        """All writes up to this number are settled."""
        settled = next(iter(self._unsettled), max(self._last, self._abandoned[-1]) + 1) - 1
        if not self.outside.locked():  # Check this last, because the thread may change `_last`.
            self._acknowledged = settled
        return self._acknowledged

    @property
    def is_full(self) -> bool:
        """True if the cluster would refuse the next number, because it is too far ahead."""
        return self._last - self.acknowledged >= limits.MAX_CLIENT_WINDOW

    def is_fenced(self, sequence: int) -> bool:
        """Return whether a write would acknowledge all earlier ones that were given up.

        `sequence` is 0 for a write that has no number yet.
        """
        last = self._abandoned[-1]
        return self.acknowledged >= last or 0 < sequence < last

    def take(self) -> int:
        """Return the number of the next write. The window must not be full."""
        sequence = next(self._numbers)
        self._unsettled[sequence] = None
        self._last = sequence
        return sequence

    def settle(self, sequence: int, *, is_abandoned: bool = False) -> None:
        """Note that the write will not be sent again."""
        self._unsettled.pop(sequence, None)
        if is_abandoned:
            insort(self._abandoned, sequence)
            del self._abandoned[: bisect(self._abandoned, self.acknowledged, lo=1) - 1]

    def resolve(self, sequence: int) -> None:
        """Note that an abandoned write cannot be applied anymore, and therefore needs no fence."""
        index = bisect(self._abandoned, sequence) - 1
        if index > 0 and self._abandoned[index] == sequence:
            del self._abandoned[index]

    def next_if_settled(self) -> int:
        """Return the next number if all writes are settled, and else 0. Any thread may ask."""
        last = self._last
        if self._unsettled or self.outside.locked():
            return 0
        self._acknowledged = last
        return last + 1

    def take_outside(self, sequence: int) -> bool:
        """Take the result of `next_if_settled`, unless another write was faster. Hold `outside`."""
        if next(self._numbers) != sequence:
            return False
        self._last = sequence
        return True
