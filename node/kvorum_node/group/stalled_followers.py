"""Finds followers that answer the leader but do not catch up with its log.

Such a follower seems healthy, because it is active and only its lag grows. Its disk may hang, or it
may refuse the entries or the snapshot that the leader sends.
"""

from collections import Counter
from typing import Final

from kvorum_node.group.catch_up import CatchUps, Cause, Obstacle
from kvorum_node.raft.core import Raft
from kvorum_node.raft.progress import Progress, ProgressState
from kvorum_node.raft.types import Index, NodeId

STALLED_SECONDS: Final = 30.0
"""How long an active follower may lag without storing a single entry."""
SNAPSHOT_SECONDS: Final = 600.0
"""The same limit during a snapshot. The follower stores nothing until the snapshot is complete."""
FAILED_SNAPSHOTS: Final = 2
"""A learner is stuck after this many snapshots in a row have failed."""

_STALLED: Final = Obstacle(
    Cause.STALLED,
    f"it answers, but has made no progress for {STALLED_SECONDS:g} s",
    "Check its log output and its disk",
)


class StalledFollowers:
    """The stalled followers of one group. Empty on a node that is not the leader."""

    def __init__(self, raft: Raft, catch_ups: CatchUps) -> None:
        self.members: frozenset[NodeId] = frozenset()
        self.failed_snapshots = Counter[NodeId]()
        """For each follower, since its last successful snapshot."""
        self._raft = raft
        self._catch_ups = catch_ups
        self._since: dict[NodeId, tuple[Index, float]] = {}

    def observe(self, now: float) -> bool:
        """Check all followers. Returns whether `members` has changed."""
        followers, before = self._raft.followers, self.members
        last = self._raft.log.last_index
        if any(one.match < last for one in followers.values()):
            self._since = {
                node: self._unchanged(node, progress, now) for node, progress in followers.items()
            }
            self.members = frozenset(
                node
                for node, progress in followers.items()
                if _is_stalled(progress, now - self._since[node][1])
            )
        elif self._since:
            self._since, self.members = {}, frozenset()
            self.failed_snapshots.clear()
        return self.members != before

    def obstacle(self, node: NodeId) -> Obstacle | None:
        """Why the follower cannot catch up. None if nothing is known to prevent it."""
        catch_up = self._catch_ups.followers.get(node)
        if catch_up is not None and catch_up.obstacle is not None:
            return catch_up.obstacle
        return _STALLED if node in self.members else None

    def stuck_learners(self) -> list[NodeId]:
        """The learners that are stalled, do not answer, or whose snapshots fail."""
        voters = self._raft.configuration.all_voters
        return [
            node
            for node, progress in self._raft.followers.items()
            if node not in voters
            and (
                node in self.members
                or not progress.is_alive
                or self.failed_snapshots[node] >= FAILED_SNAPSHOTS
            )
        ]

    def _unchanged(self, node: NodeId, progress: Progress, now: float) -> tuple[Index, float]:
        """The last entry of the follower, and since when it has lagged at that entry."""
        known = self._since.get(node)
        up_to_date = progress.match == self._raft.log.last_index
        if known is None or known[0] != progress.match or up_to_date or not progress.is_alive:
            return progress.match, now
        return known


def _is_stalled(progress: Progress, seconds: float) -> bool:
    receives_snapshot = progress.state is ProgressState.SNAPSHOT
    return seconds >= (SNAPSHOT_SECONDS if receives_snapshot else STALLED_SECONDS)
