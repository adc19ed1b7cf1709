"""The members of a group, and how they change by joint consensus.

    voters  ──enter──▶  voters && outgoing  ──leave──▶  voters

A change of voters takes two log entries (dissertation, section 4.3). The first entry makes the
configuration *joint*: every decision then needs a majority of the new voters and a majority of the
outgoing voters. The second entry completes the change. Learners receive the log but do not vote and
do not count towards a majority. A change that only affects learners therefore takes one entry.

Rules:

- A configuration is effective as soon as its entry is appended, even if the entry is not committed.
- Each entry contains the whole configuration, so the last such entry in the log has the current
  one.
- This module does not depend on the log or the leader. membership.py decides when a change may
  start.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from google.protobuf.message import DecodeError

from kvorum_node.raft.types import NodeId, node_names
from kvorum_node.unknown_fields import has_unknown_fields
from kvorumpb.v1.command_pb2 import GroupConfiguration

NOBODY: Final[frozenset[NodeId]] = frozenset()
_NO_ID: Final = NodeId(0)


class ImpossibleChange(ValueError):
    """The change cannot be applied to this configuration. The text gives the reason."""


@dataclass(frozen=True, slots=True)
class AddVoter:
    """Add the node as a voter, or promote a learner to a voter."""

    node: NodeId
    address: str = ""


@dataclass(frozen=True, slots=True)
class AddLearner:
    """Add the node as a learner, or demote a voter to a learner.

    With `join`, the leader promotes the node to a voter once it has caught up.
    """

    node: NodeId
    address: str = ""
    join: bool = False


@dataclass(frozen=True, slots=True)
class Remove:
    """Remove the node from the group. Its id is never used again."""

    node: NodeId


Change = AddVoter | AddLearner | Remove


@dataclass(frozen=True, slots=True)
class Configuration:
    """The members of a group and their roles."""

    voters: frozenset[NodeId] = NOBODY
    outgoing: frozenset[NodeId] = NOBODY
    """The voters before the current change. Empty if the configuration is not joint."""

    learners: frozenset[NodeId] = NOBODY
    next_learners: frozenset[NodeId] = NOBODY
    """Outgoing voters that become learners when the change is complete. They still vote until
    then."""

    joining: frozenset[NodeId] = NOBODY
    """Learners that the leader promotes to voters once they have caught up."""

    addresses: Mapping[NodeId, str] = field(default_factory=dict[NodeId, str], hash=False)
    """The address (host:port) of each member."""

    last_id: NodeId = _NO_ID
    """The highest id that any member has had."""

    @classmethod
    def of(cls, addresses: Mapping[NodeId, str]) -> Configuration:
        """The initial configuration of a group, in which all members are voters."""
        return cls(
            voters=frozenset(addresses),
            addresses=dict(addresses),
            last_id=max(addresses, default=_NO_ID),
        )

    @property
    def is_joint(self) -> bool:
        return bool(self.outgoing)

    @property
    def all_voters(self) -> frozenset[NodeId]:
        """All nodes that candidates ask for votes."""
        return self.voters | self.outgoing

    @property
    def members(self) -> frozenset[NodeId]:
        """All nodes that receive the log."""
        return self.voters | self.outgoing | self.learners

    def has_removed(self, node: NodeId) -> bool:
        """Whether the node was a member and has been removed. Ids are never reused."""
        return node <= self.last_id and not (
            node in self.voters or node in self.outgoing or node in self.learners
        )

    def __str__(self) -> str:
        text = f"voters {node_names(self.voters)}"
        if self.outgoing:
            text += f" && {node_names(self.outgoing)}"
        if self.learners:
            text += f" learners {node_names(self.learners)}"
        if self.next_learners:
            text += f" next learners {node_names(self.next_learners)}"
        if self.joining:
            text += f" joining {node_names(self.joining)}"
        return text

    # Changes.

    def change_in_one_step(self, changes: Iterable[Change]) -> Configuration:
        """Apply changes without a joint configuration. At most one voter may change.

        Any majority of the old voters then overlaps with any majority of the new voters
        (dissertation, section 4.1).

        Raises:
            ImpossibleChange
        """
        if self.is_joint:
            raise ImpossibleChange("a membership change is in progress")
        changed = _apply_all(self, changes)
        if len(self.voters ^ changed.voters) > 1:
            raise ImpossibleChange("more than one voter would change without joint consensus")
        return changed

    def enter_joint(self, changes: Iterable[Change]) -> Configuration:
        """Apply changes, and keep the previous voters as `outgoing`.

        Raises:
            ImpossibleChange
        """
        if self.is_joint:
            raise ImpossibleChange("a membership change is in progress")
        if not self.voters:
            raise ImpossibleChange("there are no voters to decide on the change")
        return _apply_all(replace(self, outgoing=self.voters), changes)

    def leave_joint(self) -> Configuration:
        """Complete the change: remove the outgoing voters.

        Raises:
            ImpossibleChange
        """
        if not self.is_joint:
            raise ImpossibleChange("no membership change is in progress")
        left = replace(
            self,
            outgoing=NOBODY,
            learners=self.learners | self.next_learners,
            next_learners=NOBODY,
        )
        return _without_removed_addresses(left)

    # Serialization for log entries.

    def encode(self) -> bytes:
        """Serialize to a GroupConfiguration. Equal configurations give equal bytes."""

        def members(nodes: frozenset[NodeId]) -> list[GroupConfiguration.Member]:
            return [
                GroupConfiguration.Member(id=node, address=self.addresses.get(node, ""))
                for node in sorted(nodes)
            ]

        return GroupConfiguration(
            voters=members(self.voters),
            learners=members(self.learners),
            outgoing=members(self.outgoing),
            next_learners=sorted(self.next_learners),
            joining=sorted(self.joining),
            last_id=self.last_id,
        ).SerializeToString(deterministic=True)

    @classmethod
    def decode(cls, data: bytes) -> Configuration:
        """Parse the data of a log entry.

        Unknown fields are an error, because a configuration is effective as soon as it is appended.
        A node that ignored a part of it would count votes differently from the other nodes.

        Raises:
            DecodeError: the data is invalid, or was written by a later version.
        """
        message = GroupConfiguration.FromString(data)
        if has_unknown_fields(message):
            raise DecodeError("the configuration has a field that this version does not know")
        members = (*message.voters, *message.learners, *message.outgoing)
        return cls(
            voters=_ids(member.id for member in message.voters),
            outgoing=_ids(member.id for member in message.outgoing),
            learners=_ids(member.id for member in message.learners),
            next_learners=_ids(message.next_learners),
            joining=_ids(message.joining),
            addresses={NodeId(member.id): member.address for member in members},
            last_id=NodeId(message.last_id),
        )


def _apply_all(configuration: Configuration, changes: Iterable[Change]) -> Configuration:
    for change in changes:
        configuration = _apply(configuration, change)
    if not configuration.voters:
        raise ImpossibleChange("no voter would be left")
    return _without_removed_addresses(configuration)


def _apply(before: Configuration, change: Change) -> Configuration:
    node, alone = change.node, frozenset({change.node})
    changed = replace(
        before,
        voters=before.voters - alone,
        learners=before.learners - alone,
        next_learners=before.next_learners - alone,
        joining=before.joining - alone,
    )
    if isinstance(change, Remove):
        return changed
    changed = replace(
        changed,
        addresses={**before.addresses, node: change.address or before.addresses.get(node, "")},
        last_id=max(before.last_id, node),
    )
    if isinstance(change, AddVoter):
        return replace(changed, voters=changed.voters | alone)
    if change.join:
        changed = replace(changed, joining=changed.joining | alone)
    if node in before.outgoing:  # The node votes until the change is complete.
        return replace(changed, next_learners=changed.next_learners | alone)
    return replace(changed, learners=changed.learners | alone)


def _without_removed_addresses(configuration: Configuration) -> Configuration:
    """Remove the addresses of nodes that are not members."""
    addresses, members = configuration.addresses, configuration.members
    return replace(
        configuration,
        addresses={node: addresses[node] for node in sorted(addresses) if node in members},
    )


def _ids(numbers: Iterable[int]) -> frozenset[NodeId]:
    return frozenset(NodeId(number) for number in numbers)
