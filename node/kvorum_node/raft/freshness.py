"""Upper bound for the age of a follower's state, for reads that the follower answers itself.

The arrival of a heartbeat does not show how old its content is: the heartbeat may have been
buffered while this process or the leader was suspended. So a follower measures the time from its
own request to the reply:

1. The follower's reply to a heartbeat contains the time of the follower's clock.
2. A later heartbeat returns that time (`echo`) together with the leader's commit index. A
   leader does this only after it has committed an entry of its own term.
3. Once the follower has applied the log up to that index, its state includes everything that was
   committed before the returned time.

This needs no additional messages. The measured age is one or two heartbeat intervals above the real
age. A follower also accepts heartbeats of a leader that has been replaced without noticing it. Such
a leader steps down in less than two election timeouts, because it does not hear from a majority.

After a reboot or on another machine, the follower's clock can be far behind that of its previous
process. The leader returns the old time until the next reply. A time in the future therefore counts
as the arrival of the heartbeat.
"""

from collections import deque
from typing import Final

from kvorum_node.raft.types import Index

MAX_PROMISES: Final = 64
"""Limit of stored pairs while the state lags. Later pairs are ignored until the state catches
up."""


class Freshness:
    __slots__ = ("_news", "as_of")

    def __init__(self) -> None:
        self.as_of: int | None = None
        """The state includes everything that was committed before the clock had this value. None:
        unknown."""
        self._news: deque[tuple[Index, int]] = deque()

    def learn(self, committed: Index, echo: int) -> None:
        """Store that everything committed before the time `echo` has an index up to `committed`."""
        newest = self._news[-1][1] if self._news else self.as_of or 0
        if committed and echo > newest and len(self._news) < MAX_PROMISES:
            self._news.append((committed, echo))

    def applied(self, index: Index) -> None:
        """Update `as_of` after the state has reached the index."""
        while self._news and self._news[0][0] <= index:
            self.as_of = self._news.popleft()[1]
