"""Starts a leadership transfer only to a voter that has applied its log.

A new leader answers no call before it has applied its log. After a crash, this can take many
seconds, although the log of the node is complete.

Rules:

- A voter may take over if it applies, within half an election timeout, all entries that were
  committed when the leader began to ask it. Later entries do not count, so a voter also passes
  under load. The limit is a time, because the cost of entries varies widely.
- The leader serves calls while it asks. Only the transfer itself refuses them.
- A leader that has to go, and has no more time to wait, *insists*. If no candidate passes, it takes
  the first one that answers. An election would not find a better one.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress

from kvorum_node.raft.core import Raft
from kvorum_node.raft.leader import Leader
from kvorum_node.raft.types import NodeId


class Succession:
    def __init__(
        self,
        raft: Raft,
        *,
        wake: Callable[[], None],
        tick_seconds: float,
    ) -> None:
        self._raft = raft
        self._wake = wake
        self._tick_seconds = tick_seconds
        self._task: asyncio.Task[NodeId | None] | None = None

    @property
    def is_transferring(self) -> bool:
        """Whether the leader has chosen its successor, and refuses calls."""
        return isinstance(self._raft.role, Leader) and self._raft.role.transfer is not None

    @property
    def is_active(self) -> bool:
        """Whether a transfer or an attempt of `begin` is in progress."""
        return self.is_transferring or not (self._task is None or self._task.done())

    def begin(self, candidates: Sequence[NodeId], *, insists: bool = False) -> None:
        """Run `attempt` in the background."""
        self.cancel()
        self._task = asyncio.create_task(self.attempt(candidates, insists=insists))

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def attempt(
        self, candidates: Sequence[NodeId], *, insists: bool = False
    ) -> NodeId | None:
        """Start a transfer to the first candidate that may take over, and return that candidate.

        Returns None if there is none, if the leadership ends, or if another transfer begins.
        """
        raft, role = self._raft, self._raft.role
        successors: list[NodeId] = []
        for member in candidates:
            with suppress(TimeoutError):
                async with asyncio.timeout(raft.settings.election_ticks * self._tick_seconds / 2):
                    await self._wait_until_applied(member)
                successors = [member]
                break
        if insists:
            successors += filter(self.answers, candidates)
        successor = next((one for one in successors if one in raft.configuration.voters), None)
        if successor is None or raft.role is not role or not raft.followers or self.is_transferring:
            return None
        raft.transfer_leadership(successor)
        self._wake()
        return successor

    def answers(self, member: NodeId) -> bool:
        progress = self._raft.followers.get(member)
        return progress is not None and progress.is_alive

    async def _wait_until_applied(self, member: NodeId) -> None:
        """Wait until the member has applied the committed entries, or is no follower any more."""
        raft, goal = self._raft, self._raft.log.committed
        pause = self._tick_seconds / 8  # A voter that is not behind needs only a round trip.
        progress = raft.followers.get(member)
        replies = 0 if progress is None else progress.heartbeat_replies
        while progress is not None and progress is raft.followers.get(member):
            raft.send_heartbeat(member)
            self._wake()
            await asyncio.sleep(pause)
            pause = min(2 * pause, self._tick_seconds)
            # An earlier reply proves nothing, because a crash lowers the applied index.
            if progress.heartbeat_replies == replies or progress.match < goal:
                continue
            if (progress.applied or 0) >= goal:
                return
