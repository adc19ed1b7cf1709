"""Decides when a busy leader asks clients to send their reads to followers.

Followers help if many sessions read often, because each message costs the leader much more than a
call in it. They do not help a few sessions: their rate is limited by the round trip, or their calls
share messages. The leader is therefore *busy* if it receives many messages with reads besides those
of its FEW_SESSIONS most active sessions. Only linearizable reads count. A lease read would need a
round trip on a follower, and needs none on the leader.

A busy leader assigns the sessions in turn to its followers and to itself. It keeps two sessions for
every three of a follower, because it also answers the requests of the followers. A client follows
the advice for a short time (kvorum/_transport/cluster/read_route.py) and then reads from the leader
again, which repeats the advice if it is still busy. No guarantee depends on this module.
"""

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from kvorum_node.group.members import Members
from kvorum_node.raft.core import Raft
from kvorum_node.raft.leader import Leader
from kvorum_node.raft.progress import ProgressState
from kvorum_node.raft.types import NodeId
from kvorum_node.requests.translation import only_reads
from kvorumpb.v1.kv_pb2 import LEASE, STALE, Call

WINDOW_SECONDS: Final = 0.5
"""The leader counts messages for this time, and advises a session at most once in it."""
FEW_SESSIONS: Final = 8
BUSY_MESSAGES_PER_SECOND: Final = 500

_LEADER: Final = ""


def is_linearizable_read(call: Call) -> bool:
    request = call.WhichOneof("request") or ""
    return only_reads(call, request) and getattr(call, request).consistency not in (LEASE, STALE)


@dataclass(slots=True, eq=False)
class Reader:
    """A session, as far as its reads are concerned."""

    turn: int | None = None
    """Selects its node. It stays the same, so that the client can keep its connection."""
    advised_at: float = -math.inf


class ReadSpreader:
    """Counts the messages with reads of all sessions of a replica. This class does no I/O."""

    def __init__(
        self,
        raft: Raft,
        members: Members | None = None,
        *,
        is_sick: Callable[[NodeId], bool] = lambda _: False,
    ) -> None:
        """`members` has the addresses, if the configuration of the group does not."""
        self._members = members
        self._raft = raft
        self._is_sick = is_sick
        self._messages: Counter[Reader] = Counter()
        self._window_began = -math.inf
        self._nodes = [_LEADER]
        """The nodes that get the sessions in turn. Only a busy leader names others."""
        self._turns = 0

    def advise(self, reader: Reader, now: float) -> str:
        """Count a message with reads. Returns the address to name to its client, or nothing."""
        if now >= self._window_began + WINDOW_SECONDS:
            is_busy = self._is_busy(now - self._window_began)
            followers = self._healthy_followers() if is_busy else []
            self._nodes = [*followers, _LEADER, *followers, _LEADER, *followers]
            self._messages.clear()
            self._window_began = now
        self._messages[reader] += 1
        if self._nodes[0] == _LEADER or now < reader.advised_at + WINDOW_SECONDS:
            return _LEADER
        if reader.turn is None:
            reader.turn, self._turns = self._turns, self._turns + 1
        reader.advised_at = now
        return self._nodes[reader.turn % len(self._nodes)]

    def _is_busy(self, seconds: float) -> bool:
        share = self._nodes.count(_LEADER) / len(self._nodes)  # the leader has seen only this part
        others = sorted(self._messages.values())[: -math.ceil(FEW_SESSIONS * share)]
        return sum(others) / seconds >= BUSY_MESSAGES_PER_SECOND * share

    def _healthy_followers(self) -> list[str]:
        """The voters that keep up with the log. A learner would need a read round."""
        role, configuration = self._raft.role, self._raft.configuration
        if not isinstance(role, Leader):
            return []
        addresses = (self._members or configuration).addresses
        return [
            addresses[member]
            for member, progress in role.progress.items()
            if member in configuration.voters
            and member in addresses
            and progress.is_alive
            and progress.state is ProgressState.REPLICATE
            and not progress.paused
            and not self._is_sick(member)
        ]
