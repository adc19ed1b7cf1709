"""Finds followers that answer the leader but do not catch up with its log.

Such a follower seems healthy, because it is active and only its lag grows. Its disk may hang, or it
may refuse the entries or the snapshot that the leader sends.

A follower is stalled only if nothing advances: neither its log, nor the bytes of its snapshot, nor
its reading of the received files, nor its replay of the log after them (catch_up.py). The size of a
snapshot therefore does not matter.
"""

from typing import Final

from kvorum_node.group.catch_up import (
    CHECK_FOLLOWER,
    PATIENCE_SECONDS,
    CatchUps,
    Cause,
    Obstacle,
    Phase,
)
from kvorum_node.raft.core import Raft
from kvorum_node.raft.progress import Progress
from kvorum_node.raft.types import Index, NodeId

STALLED_SECONDS: Final = 30.0
"""How long an active follower may lag without any progress."""
FAILED_SNAPSHOTS: Final = 2
"""A learner is stuck after this many snapshots in a row have failed."""

_STALLED: Final = Obstacle(
    Cause.STALLED,
    f"it answers, but has made no progress for {STALLED_SECONDS:g} s",
    CHECK_FOLLOWER,
)


class StalledFollowers:
    """The stalled followers of one group. Empty on a node that is not the leader."""

    def __init__(self, raft: Raft, catch_ups: CatchUps) -> None:
        self.members: frozenset[NodeId] = frozenset()
        self._raft = raft
        self._catch_ups = catch_ups
        self._since: dict[NodeId, tuple[Index, float]] = {}
        self._idle_seconds: dict[NodeId, float] = {}

    def observe(self, now: float) -> bool:
        """Check all followers. Returns whether `members` has changed."""
        followers, before = self._raft.followers, self.members
        last = self._raft.log.last_index
        if any(one.match < last for one in followers.values()):
            self._since = {
                node: self._unchanged(node, progress, now) for node, progress in followers.items()
            }
            self._idle_seconds = {node: self._idle(node, now) for node in followers}
            self.members = frozenset(
                node for node, seconds in self._idle_seconds.items() if seconds >= STALLED_SECONDS
            )
        elif self._since:
            self._since, self._idle_seconds, self.members = {}, {}, frozenset()
        return self.members != before

    def obstacle(self, node: NodeId) -> Obstacle | None:
        """Why the follower cannot catch up. None if nothing is known to prevent it."""
        catch_up = self._catch_ups.followers.get(node)
        if catch_up is not None and catch_up.obstacle is not None:
            return catch_up.obstacle
        return _STALLED if node in self.members else None

    def advice(self, node: NodeId) -> str:
        """What to tell an operator about a stalled follower."""
        obstacle = self.obstacle(node) or _STALLED
        if obstacle is _STALLED:
            return obstacle.remedy
        return f"The cause: {obstacle.reason}. {obstacle.remedy}"

    def stuck_learners(self) -> list[NodeId]:
        """The learners that are stalled, do not answer, or whose snapshots fail."""
        voters = self._raft.configuration.all_voters
        return [
            node
            for node, progress in self._raft.followers.items()
            if node not in voters and (not progress.is_alive or self._is_stuck(node))
        ]

    def _is_stuck(self, node: NodeId) -> bool:
        catch_up = self._catch_ups.followers.get(node)
        if catch_up is None:
            return node in self.members
        fails = catch_up.failures >= FAILED_SNAPSHOTS and catch_up.phase is not Phase.REPLAYING
        return fails or self._idle_seconds.get(node, 0.0) >= PATIENCE_SECONDS

    def _idle(self, node: NodeId, now: float) -> float:
        """For how many seconds nothing of the follower has advanced."""
        seconds, catch_up = now - self._since[node][1], self._catch_ups.followers.get(node)
        return seconds if catch_up is None else min(seconds, catch_up.idle_seconds(now))

    def _unchanged(self, node: NodeId, progress: Progress, now: float) -> tuple[Index, float]:
        """The last entry of the follower, and since when it has lagged at that entry."""
        known = self._since.get(node)
        up_to_date = progress.match == self._raft.log.last_index
        is_served = progress.is_alive and node not in self._catch_ups.without_room
        if known is None or known[0] != progress.match or up_to_date or not is_served:
            return progress.match, now
        return known
