"""Finds two problems of a node that runs, but is badly connected to the others.

    lagging       A replica hears its leader, but its state stays old. Its watches get changes, so
                  their clients do not notice the delay. The node sends them to the leader.
    broken_link   The reports of a peer reach other nodes, but not this one.

Both are normal for a moment after a start or an election, so they must last for several checks.

A follower without room also sends its watches away, and so does one with damaged data, because they
could stop it. Only the watches of clients that accept redirects leave (watch.proto).
"""

import asyncio
from collections import Counter
from typing import Final

from kvorum.errors import KvorumError, NotLeader
from kvorum_node.node import Node
from kvorum_node.raft.types import GroupId, NodeId, node_name
from kvorum_node.replica import Replica

CHECK_SECONDS: Final = 1.0
LAG_CHECKS: Final = 10
"""With the default settings, watches then leave after 15 s, as they leave a silent node."""
FULL_BEHIND_SECONDS: Final = 2.0
"""A node with an alarm may get no entries, so its watches leave when it is this far behind."""
LINK_CHECKS: Final = 3


class LinkMonitor:
    def __init__(self, node: Node, behind_seconds: float) -> None:
        """`behind_seconds` is the allowed age of a follower's data."""
        self._node = node
        self._behind_seconds = behind_seconds
        self._behind = Counter[GroupId]()
        self._cut_off = Counter[NodeId]()
        """Both count the checks that have failed in a row."""

    async def run(self) -> None:
        while True:
            self.check()
            await asyncio.sleep(CHECK_SECONDS)

    def check(self) -> None:
        self._check_lag()
        self._check_peers()

    def _check_lag(self) -> None:
        node, before = self._node, self._behind
        self._behind = Counter()
        message = (
            f"{node} stays more than {self._behind_seconds:g} s behind its leader: it is still"
            " catching up after an absence, or its network, disk or processor cannot keep up"
        )
        is_lagging = False
        for group, replica in node.replicas.items():
            if node.router.serves(group) and self._is_behind(replica, self._behind_seconds):
                # Without a leader, all replicas grow old. That is not the fault of this node.
                self._behind[group] = before[group] + replica.hears_leader()
            if self._behind[group] >= LAG_CHECKS:
                is_lagging = True
                replica.watches.refuse(_redirect(replica, message))
            elif node.space_monitor.alarms and self._is_behind(replica, FULL_BEHIND_SECONDS):
                replica.watches.refuse(_redirect(replica, f"{node} has no room for new entries"))
            elif replica.group.state.is_damaged and not replica.group.leads:
                replica.watches.refuse(_redirect(replica, f"the data of {node} is damaged"))
            else:
                replica.watches.refuse(None)
        members = node.replica.group.raft.configuration
        is_new = node.id in members.joining or node.id not in members.members
        node.problems.set("lagging", {node.id: message} if is_lagging and not is_new else {})

    def _is_behind(self, replica: Replica, seconds: float) -> bool:
        try:
            replica.group.require_fresh(round(seconds * 1000), is_probe=True)
        except KvorumError:
            return not replica.group.leads
        return False

    def _check_peers(self) -> None:
        node, witnesses = self._node, self._node.reports.witnesses()
        self._cut_off = Counter({peer: self._cut_off[peer] + 1 for peer in witnesses})
        messages = {
            peer: f"{node} receives nothing from {node_name(peer)}, although {node_name(witness)}"
            f" does: the connection from {node_name(peer)} to {node} is broken"
            for peer, witness in witnesses.items()
            if self._cut_off[peer] >= LINK_CHECKS
        }
        node.problems.set("broken_link", messages)


def _redirect(replica: Replica, message: str) -> KvorumError:
    """Name the leader, so that a client that reaches only this node can ask for a relay."""
    error = replica.group.not_leader()
    if not isinstance(error, NotLeader):
        return error
    return NotLeader(message, leader=error.metadata["leader"], address=error.metadata["address"])
