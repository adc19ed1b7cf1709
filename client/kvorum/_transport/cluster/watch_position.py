"""The revision after which a watch continues, and the checks that it still has the same meaning.

A watch ends with `Compacted` if its revision may have another meaning now. This is so if the
cluster was restored, recovered or created again, or if its history has gone back: the leader has
not reached the revision, or the revision was the newest one at another log time.
"""

from dataclasses import dataclass
from typing import Final

from kvorum.errors import Compacted, FutureRevision
from kvorumpb.v1.watch_pb2 import WatchBegun

_GONE_BACK: Final = "the cluster has returned to an older state"


@dataclass(slots=True)
class Position:
    """Each check returns the error with which the watch must end, or None."""

    revision: int
    """The last revision that was received completely."""

    history: int
    """The `ClusterIdentity.history` to which the revision belongs."""

    is_confirmed: bool = False
    """True if a node has confirmed that the store has reached the revision."""

    log_time_ms: int = 0
    """A log time at which the revision was the newest one. 0 if none is known."""

    def check_history(self, history: int) -> Compacted | None:
        if history == self.history:
            return None
        return self._without_history("the cluster was restored or created again")

    def check_begun(self, begun: WatchBegun) -> Compacted | None:
        """Compare the time with those of a node that has begun the watch."""
        seen_ms = self.log_time_ms
        if seen_ms and not begun.log_time_ms <= seen_ms <= (begun.next_log_time_ms or seen_ms):
            return self._without_history(_GONE_BACK)
        self.log_time_ms, self.is_confirmed = seen_ms or begun.log_time_ms, True
        return None

    def check_reached(self, newest: int) -> Compacted | FutureRevision | None:
        """Compare the revision with one that the leader has had afterwards."""
        if self.revision <= newest:
            self.is_confirmed = True
            return None
        if self.is_confirmed:
            return self._without_history(_GONE_BACK)
        message = f"revision {self.revision} is not there yet; the newest here is {newest}"
        return FutureRevision(message, revision=self.revision, newest_revision=newest)

    def _without_history(self, why: str) -> Compacted:
        return Compacted(
            f"{why}, without the history of this watch: read the current data, and start a new"
            " watch",
            revision=self.revision,
            oldest_revision=0,
        )
