"""Decides whether a replica fits on a node. The module is pure.

A node with an alarm is a failed one in all its groups, and `default` is on every node. A move must
therefore wait rather than cause an alarm, even if it would restore a missing copy.

A node measures its room, and its report arrives later. In the meantime, a copy may have begun or
ended. The report therefore names the replicas that were complete before the measurement. All other
replicas that the namespace map places on the node count with the full size of their groups.
"""

from collections.abc import Container, Iterable, Mapping
from typing import NamedTuple

from kvorum import limits
from kvorum_node.raft.types import GroupId, NodeId, node_name
from kvorum_node.storage.file_budget import HOW_TO_RAISE, too_many_replicas

type Sizes = Mapping[GroupId, int]
"""How many bytes a copy of each group needs. A group that is missing counts as empty."""


class Room(NamedTuple):
    """What is known about the space of a node."""

    spare_bytes: int | None = None
    """How much the store may grow. None if the node has no limit."""
    measured: Container[int] = ()
    """The groups whose data is included in the measurement."""
    alarm: str = ""
    """The message of an alarm of the node."""
    has_failed_copy: bool = False
    """A move to the node was abandoned recently, and the next one would probably fail too."""
    max_open_files: int = 0
    max_replicas: int = limits.MAX_NODE_REPLICAS
    """How many replicas the node can have. A low limit on open files reduces this number."""

    def require_files(self, node: NodeId, replicas: int) -> None:
        """Raise LimitExceeded if the limit on open files is too low for this many replicas."""
        if self.max_replicas < min(replicas, limits.MAX_NODE_REPLICAS):
            raise too_many_replicas(
                node_name(node), replicas, maximum=self.max_replicas, limit=self.max_open_files
            )


class Rooms:
    """The room that the nodes have left when all replicas that were added are complete."""

    def __init__(
        self, rooms: Mapping[NodeId, Room], sizes: Sizes, groups: Mapping[NodeId, Iterable[int]]
    ) -> None:
        """`groups` has, for each node, the groups that the namespace map places on it."""
        self._rooms = rooms
        self._sizes = sizes
        self._groups = {node: [*groups.get(node, ())] for node in rooms}

    def size_of(self, group: int) -> int:
        return self._sizes.get(GroupId(group), 0)

    def add(self, node: NodeId, group: int) -> None:
        self._groups[node].append(group)

    def count(self, node: NodeId) -> int:
        return len(self._groups[node])

    def spare_bytes(self, node: NodeId) -> int | None:
        """Return how many bytes the node has left, or None if no limit is known.

        The result is negative if the node may not have room for all its replicas.
        """
        room = self._rooms[node]
        if room.spare_bytes is None:
            return None
        unmeasured = (group for group in self._groups[node] if group not in room.measured)
        return room.spare_bytes - sum(map(self.size_of, unmeasured))

    def refusal(self, node: NodeId, size_bytes: int) -> str | None:
        """Why the node cannot take a further replica of this size. None if the replica fits."""
        room, spare, name = self._rooms[node], self.spare_bytes(node), node_name(node)
        if room.alarm:
            return room.alarm
        if self.count(node) >= limits.MAX_NODE_REPLICAS:
            return f"{name} has reached the limit of {limits.MAX_NODE_REPLICAS} replicas"
        if self.count(node) >= room.max_replicas:
            return f"{name} has open files for only {room.max_replicas} replicas: {HOW_TO_RAISE}"
        if spare is not None and size_bytes > max(0, spare):
            return f"{name} has room for only {max(0, spare):,} more bytes"
        if room.has_failed_copy:
            return f"the last copy to {name} has failed, and is repeated after a pause"
        return None

    def refusal_to_balance(self, node: NodeId, size_bytes: int, source: NodeId) -> str | None:
        """Like `refusal`, for a replica that could stay on the source.

        Such moves must not fill a small node, because a few writes would then cause an alarm. The
        replicas of the node must be able to grow by half, unless the source has even less room.
        """
        refusal, spare = self.refusal(node, size_bytes), self.spare_bytes(node)
        if refusal is not None or spare is None:
            return refusal
        reserve = (sum(map(self.size_of, self._groups[node])) + size_bytes) // 2
        if (of_source := self.spare_bytes(source)) is not None:
            reserve = min(reserve, of_source)
        if spare - size_bytes < reserve:
            return f"{node_name(node)} keeps its last {spare:,} bytes for writes and repairs"
        return None
