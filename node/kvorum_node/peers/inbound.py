"""What a node knows about the connections that its peers open to it."""

import asyncio
from collections import Counter
from typing import Final

from kvorum_node.raft.types import NodeId

_LANES: Final = 2


class Inbound:
    """services/peers.py keeps this up to date."""

    def __init__(self) -> None:
        self.streams: Final = Counter[NodeId]()
        """The number of open streams from each peer."""
        self.was_reached: Final = asyncio.Event()
        """Set when a call to the address of this member has arrived in this process."""
        self.refusal = ""
        """Why the node refuses clients and peers (process/copied_directory.py), or empty."""

    def is_connected(self, peer: NodeId) -> bool:
        """Whether the peer can send both heartbeats and log entries (transport.py)."""
        return self.streams[peer] >= _LANES
