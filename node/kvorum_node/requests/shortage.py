"""Decides which writes a group refuses for lack of space, and which members get no entries.

The alarms of a node (space.py) give each member one of three levels of `Room`. A group has the best
level that a majority of its running voters has.

Rules:

- A member whose disk is below the level of its group is a failed one. The leader sends it no
  entries until it has room, so that it keeps running and can start again. A leader hands over.
- Only entries can delete data. A member that is filled by its own store therefore still gets them
  while it has headroom, above its quota, and while the others are nearly full too.
- A group without room refuses writes, and so does a group whose live data exceeds its `Quota`.
- Calls that may free space always pass: transactions that only delete and read, and compactions.
  So do the registration of clients, which precedes their deletes, and the renewal of key leases.
- Some work must write before it can delete. The client marks these transactions with
  `use_headroom`, and they pass until the headroom is full. The field does not reach the log.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from kvorum._base.protocol.operations import KINDS
from kvorum.errors import KvorumError, NoLeader, QuotaExceeded
from kvorum_node.group.group import Group
from kvorum_node.group.waste import Waste
from kvorum_node.raft.quorum import is_quorum
from kvorum_node.raft.types import NodeId
from kvorumpb.v1.cluster_pb2 import Alarm
from kvorumpb.v1.kv_pb2 import Call

NAMESPACE_HEADROOM_FACTOR: Final = 4
"""The headroom of a namespace ends at this multiple of its quota. Moving and deleting tiny records
nearly triples their size, until their history ends. The limits of the nodes protect the disks."""

_FREEING_OPERATIONS: Final = frozenset(name for name in KINDS if not KINDS[name].takes_space)

type AlarmsByMember = Mapping[NodeId, Sequence[Alarm]]
"""Has only the running members that have alarms."""


class Room(IntEnum):
    NONE = 0
    HEADROOM = 1
    ENOUGH = 2

    @classmethod
    def of(cls, alarms: Iterable[Alarm]) -> Room:
        levels = (cls.HEADROOM if alarm.has_headroom else cls.NONE for alarm in alarms)
        return min(levels, default=cls.ENOUGH)


@dataclass(frozen=True, slots=True)
class Shortage:
    """A limit that was reached."""

    error: KvorumError
    has_headroom: bool

    def refuses(self, call: Call) -> bool:
        return takes_space(call) and not (self.has_headroom and call.txn.use_headroom)


class Quota:
    """The limit for one group of a namespace. A namespace that evicts has none (eviction.py)."""

    def __init__(self, group: Group, waste: Waste) -> None:
        self._state, self._waste = group.state, waste
        self._name = ""
        self._limit_bytes = 0
        self._is_exceeded = False

    def set(self, name: str, limit_bytes: int) -> None:
        """`name` is that of the namespace or the partition. 0 is no limit."""
        if limit_bytes != self._limit_bytes:
            self._name, self._limit_bytes, self._is_exceeded = name, limit_bytes, False

    def spare_bytes(self) -> int | None:
        """How much the state may grow, and still be clearly below the quota. None: no limit."""
        limit = self._limit_bytes
        return limit * 9 // 10 - self._state.engine.data_bytes() if limit else None

    def is_filled(self) -> bool:
        """Whether the state has reached the quota, if its waste counts too."""
        return self._is_exceeded or 0 < self._limit_bytes <= self._state.engine.data_bytes()

    def refusal(self) -> Shortage | None:
        """Why writes that need space are refused; None if they are accepted."""
        limit = self._limit_bytes
        if not limit:
            return None
        size = self._state.engine.data_bytes()
        needed = size - self._waste.size_bytes()
        self._is_exceeded = needed >= (limit * 9 // 10 if self._is_exceeded else limit)
        if not self._is_exceeded:
            return None
        error = QuotaExceeded(
            f"the namespace {self._name} uses {size:,} bytes, and its quota is {limit:,}. Writes"
            " are refused until it is 10 % below the quota."
            f" `kvorum usage --namespace {self._name}` shows which keys use the space. Delete"
            " records, or raise the quota with `kvorum namespace set`. If you have set a history,"
            " also run `kvorum compact`",
            namespace=self._name,
            limit="quota",
        )
        return Shortage(error, has_headroom=needed < limit * NAMESPACE_HEADROOM_FACTOR)


def room_of(group: Group, alarms: AlarmsByMember) -> Room:
    """The level of a group that this node leads."""
    raft = group.raft
    running = {member for member, progress in raft.followers.items() if progress.recently_active}
    running = running - group.stalled.members | {raft.node}
    levels = {member: Room.of(alarms.get(member, ())) for member in running}
    for level in sorted({*levels.values()}, reverse=True):
        if is_quorum(raft.configuration, {one for one in running if levels[one] >= level}):
            return level
    return min(levels.values())


def members_without_room(
    alarms: AlarmsByMember, room: Room, before: Container[NodeId] = ()
) -> frozenset[NodeId]:
    """The members that get no entries in a group with this level. `before` got none so far."""
    return frozenset(
        member
        for member, own in alarms.items()
        for alarm in own
        if alarm.kind == Alarm.LOW_SPACE and Room.of([alarm]) < room
        if alarm.by_other_files
        or (not alarm.has_headroom and (room is Room.ENOUGH or member in before))
    )


def shortage_of(group: Group, alarms: AlarmsByMember) -> Shortage | None:
    """What the alarms of its members mean for the writes of a group that this node leads."""
    if room_of(group, alarms) is not Room.ENOUGH:
        served = alarms.keys() - group.catch_ups.without_room or alarms.keys()
        reached = (alarm for member in sorted(served) for alarm in alarms[member])
        return worst_shortage(*map(shortage_for, reached))
    if Room.of(own := alarms.get(group.raft.node, ())) is Room.NONE:
        why = f"{own[0].node} has no room, and hands over its leadership"
        return Shortage(NoLeader(why), has_headroom=False)
    return None


def shortage_for(alarm: Alarm) -> Shortage:
    """The refusal of writes because of this alarm."""
    advice = (
        "Move these files, or enlarge the disk"
        if alarm.by_other_files
        else "`kvorum usage` shows which keys use the space of a namespace"
    )
    error = QuotaExceeded(
        f"{alarm.message}. Writes are refused until there is enough space. Reads, deletes and"
        f" `kvorum compact` still work. {advice}",
        node=alarm.node,
        limit="quota_bytes" if alarm.kind == Alarm.QUOTA else "min_free_bytes",
    )
    return Shortage(error, alarm.has_headroom)


def worst_shortage(*shortages: Shortage | None) -> Shortage | None:
    """The first limit whose headroom is full, or else the first one that was reached."""
    return min(filter(None, shortages), key=lambda shortage: shortage.has_headroom, default=None)


def takes_space(call: Call) -> bool:
    """Whether the call is a write that may increase the size of the store permanently."""
    match call.WhichOneof("request"):
        case "put":
            return True
        case "txn":
            transaction = call.txn.transaction
            operations = (*transaction.operations, *transaction.otherwise)
            return any(one.WhichOneof("operation") not in _FREEING_OPERATIONS for one in operations)
        case _:
            return False
