"""Keeps the first members of a cluster from electing a leader before all of them have met.

A node with the setting `cluster` and a new directory cannot tell a first start from a lost disk. A
majority of such nodes would form an empty cluster beside the data of a member that is down. Only
that member knows their former directories, and it refuses them (`Node.admit`). Rules:

- A member that has never had a term neither gives nor gets votes until each other voter has
  connected to it, and was admitted.
- A message of a leader ends the wait, because the cluster exists then.
- A waiting node stores no directory of a peer. Both may be empty by mistake, and the waiting node
  would refuse the peer when that returns with its data.
"""

from kvorum_node.raft.core import Raft
from kvorum_node.raft.types import NodeId
from kvorum_node.storage.known_peers import KnownPeers


class FirstContacts:
    """The first contact with each peer. Both methods raise StorageError if the disk fails."""

    def __init__(self, known: KnownPeers, default: Raft) -> None:
        others = default.configuration.all_voters - {default.node} if not default.term else ()
        self.awaited = {peer for peer in others if not known.directory_of(peer)}
        """The members for which this node waits."""
        self._known = known
        self._met: dict[NodeId, str] = {}

    def add(self, peer: NodeId, directory_id: str) -> None:
        """Record the directory of a peer that is not known yet."""
        self._met[peer] = directory_id
        self.awaited.discard(peer)
        if not self.awaited:
            self.end_wait()

    def end_wait(self) -> None:
        self.awaited.clear()
        while self._met:
            self._known.add(*self._met.popitem())
