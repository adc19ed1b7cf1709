"""Decides when a busy leader asks clients to send their calls to followers.

Each message costs a node much more than a call in it. A follower answers the reads of its clients,
and forwards their writes in batches, so the leader gets far fewer messages. The price is a further
round trip. It does not help a few sessions, or sessions whose calls already share messages. A
session that pauses for longer than advice lasts would only open connections that it hardly uses.

The leader compares its load (load.py) with that of its followers, and adjusts the *share* of the
sessions that it sends away. The share rises quickly, and falls slowly, because the load only
follows after a few seconds.

A client follows the advice for a short time (kvorum/_transport/cluster/advice.py). Its follower
renews the advice while the leader is busy. Otherwise, the client calls the leader again.
No guarantee depends on this module.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from kvorum._base.network.relaying import ADVICE_SECONDS
from kvorum_node.group.members import Members
from kvorum_node.load import BUSY_LOAD, CALM_LOAD
from kvorum_node.raft.core import Raft
from kvorum_node.raft.leader import Leader
from kvorum_node.raft.progress import ProgressState
from kvorum_node.raft.types import NodeId

WINDOW_SECONDS: Final = 0.5
"""The leader adjusts the share, and advises a session, at most once in this time."""
FEW_SESSIONS: Final = 24
"""Up to this number of sessions, none gets advice. Each of two followers needs more than eight
clients to form batches (kvorum/_transport/session/batching.py), and a blocking client can have two
sessions.
"""
FEW_CALLS: Final = 8
"""A message with more calls gets no advice."""

_TOLERANCE: Final = 0.1
"""Loads that differ by less are equal."""
_RETURN_SECONDS: Final = 10.0
"""The time in which all sessions return to a leader that has become calm."""
_ACTIVE_SECONDS: Final = 3.0
"""A session counts for this time after its last message, which is longer than advice lasts."""
_GOLDEN_RATIO: Final = (1 + math.sqrt(5)) / 2
"""The fractional parts of its multiples are evenly distributed, however many there are."""


@dataclass(slots=True, eq=False)
class Client:
    """What a node remembers of a session."""

    turn: int | None = None
    """The number that selects the node for this session. It never changes, so that the client can
    keep its connection."""
    seen_at: float = -math.inf

    def may_get_advice(self, now: float) -> bool:
        return now >= self.seen_at + WINDOW_SECONDS


class Spreader:
    """Distributes the sessions of a replica. This class does no I/O."""

    def __init__(
        self,
        raft: Raft,
        members: Members | None = None,
        *,
        load: Callable[[NodeId], float],
        is_degraded: Callable[[NodeId], bool] = lambda _: False,
    ) -> None:
        """`members` has the addresses, if the configuration does not."""
        self._members = members
        self._raft = raft
        self._load = load
        self._is_degraded = is_degraded
        self._active: set[Client] = set()
        self._adjusted_at = -math.inf
        self._share = 0.0
        self._followers: list[str] = []
        self._turns = 0
        self._last_index = raft.log.last_index

    def advise(self, client: Client, now: float) -> str:
        """Take note of a message. Returns the address to name to its client, or nothing."""
        if not client.may_get_advice(now):
            return ""
        is_steady, client.seen_at = now < client.seen_at + ADVICE_SECONDS, now
        if not isinstance(self._raft.role, Leader):
            return self._renewal()
        if client.turn is None:
            client.turn, self._turns = self._turns, self._turns + 1
        self._active.add(client)
        self._adjust(now)
        if not is_steady or client.turn * _GOLDEN_RATIO % 1 >= self._share:
            return ""
        return self._followers[client.turn % len(self._followers)]

    def _renewal(self) -> str:
        """The address of this follower, if it should keep its clients."""
        raft, as_of = self._raft, self._raft.freshness.as_of
        lags = as_of is None or raft.clock - as_of > 2 * raft.settings.election_ticks
        is_voter = raft.node in raft.configuration.voters
        if raft.leader is None or lags or not is_voter or self._is_degraded(raft.node):
            return ""
        if self._load(raft.leader) <= BUSY_LOAD:
            return ""
        return (self._members or raft.configuration).addresses.get(raft.node, "")

    def _adjust(self, now: float) -> None:
        if (seconds := now - self._adjusted_at) < WINDOW_SECONDS:
            return
        self._adjusted_at = now
        self._active = {one for one in self._active if now < one.seen_at + _ACTIVE_SECONDS}
        followers = self._healthy_followers()
        self._followers = list(followers.values())
        # The leader no longer sees the sessions that it has sent away, but it sees their writes.
        before, self._last_index = self._last_index, self._raft.log.last_index
        may_have_more = self._share > 0 and self._last_index > before
        if not followers or (len(self._active) <= FEW_SESSIONS and not may_have_more):
            self._share = 0.0
            return
        load = self._load(self._raft.node)
        excess = load - sum(map(self._load, followers)) / len(followers)
        if load > BUSY_LOAD and excess > _TOLERANCE:
            self._share = min(1.0, self._share + excess)
        elif load < CALM_LOAD or excess < -_TOLERANCE:
            if load >= CALM_LOAD:  # After a long absence, the sessions must not all return at once.
                seconds = min(seconds, _ACTIVE_SECONDS)
            self._share = max(0.0, self._share - seconds / _RETURN_SECONDS)

    def _healthy_followers(self) -> dict[NodeId, str]:
        """The addresses of the voters that keep up. A learner would need read rounds."""
        role, configuration = self._raft.role, self._raft.configuration
        if not isinstance(role, Leader):
            return {}
        addresses = (self._members or configuration).addresses
        return {
            member: addresses[member]
            for member, progress in role.progress.items()
            if member in configuration.voters
            and member in addresses
            and progress.is_alive
            and progress.state is ProgressState.REPLICATE
            and not progress.paused
            and not self._is_degraded(member)
        }
