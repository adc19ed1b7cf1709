"""Decides when to send a batch of calls: for the client, and for a node that forwards calls.

A message or a log entry costs about as much as twenty calls in it. New calls therefore wait until
the last batch gets its first answer. The slower the receiver is, the larger the batches become.

- A slow call must not delay the others, so the wait is limited. The limit follows the usual time
  of an answer, and doubles while nothing is answered.
- Many calls travel in two halves, so that the sender handles the answers to one half while the
  receiver executes the other.
"""

import math
from collections import deque
from typing import Final

from kvorum import limits

MIN_WAIT_SECONDS: Final = 0.004
MAX_WAIT_SECONDS: Final = 0.5
FEW_CALLS: Final = 8
"""With at most this many unanswered calls, latency matters more than the size of a batch."""


class Batching:
    """The timing of one sender. This class does no I/O, and gets the time as an argument."""

    def __init__(self, *, delays_few: bool) -> None:
        """Without `delays_few`, a few calls never wait. Those on a node have waited before."""
        self._delays_few = delays_few
        self._sent_at = -math.inf
        self._is_answered = True
        """Whether the last batch has had its first answer."""
        self._silent_since = math.inf
        """When the first batch after the last answer was sent."""
        self._answer_seconds = deque([0.0], maxlen=4)

    @property
    def usual_seconds(self) -> float:
        """How long the fastest of the last answers took. A single slow call has no effect."""
        return min(self._answer_seconds)

    def note_batch(self, now: float) -> None:
        self._sent_at, self._is_answered = now, False
        self._silent_since = min(self._silent_since, now)

    def note_answers(self, sent_at: float, now: float) -> None:
        """Record some answers. `sent_at` is when the newest of their calls was sent."""
        self._answer_seconds.append(now - sent_at)
        self._is_answered |= sent_at >= self._sent_at
        self._silent_since = math.inf

    def due(self, waiting: int, running: int, min_half: int) -> float:
        """Return when to send the `waiting` calls, while `running` ones await their answers."""
        is_few = waiting + running <= FEW_CALLS
        if self._is_answered or not running or (is_few and not self._delays_few):
            return -math.inf
        # Of an odd number of calls, the second half has one call less.
        if waiting + 1 >= batch_size(waiting + running, min_half):
            return -math.inf
        usual = self.usual_seconds * (0.5 if is_few else 2)
        wait = max(MIN_WAIT_SECONDS, usual, self._sent_at - self._silent_since)
        return self._sent_at + min(wait, MAX_WAIT_SECONDS)


def batch_size(unanswered: int, min_half: int) -> int:
    """Return how many calls fill a batch: half of all, unless that is less than `min_half`."""
    if unanswered < 2 * min_half:
        return 2 * min_half
    return min((unanswered + 1) // 2, limits.MAX_MESSAGE_CALLS)
