"""The members of one group, and the callers that wait for a membership change.

    change -> proposed at index@term -> committed -> completed by a later configuration

A change is complete once a configuration that is not joint is committed at or after its position.
The core completes each change. This module answers each waiting caller exactly once: with that
configuration, or with an error that says whether the change may still take effect.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from kvorum.errors import (
    DataDirectoryLost,
    DeadlineExceeded,
    KvorumError,
    MembershipChangeRefused,
    OutcomeUnknown,
    RemovedFromCluster,
    StateCorrupt,
)
from kvorum_node.machine import Machine
from kvorum_node.raft import membership
from kvorum_node.raft.configuration import Change, Configuration
from kvorum_node.raft.core import Raft
from kvorum_node.raft.leader import Leader
from kvorum_node.raft.types import (
    ChangeRefused,
    Index,
    LogDiverged,
    NodeId,
    NotLeading,
    Position,
    node_name,
    node_of,
)
from kvorum_node.storage.raft_log import RaftLogStore

type ChangeOfMembers = asyncio.Future[Configuration]


@dataclass(slots=True, eq=False)
class _Change:
    position: Position
    deadline: float
    future: ChangeOfMembers

    def fail(self, error: KvorumError) -> None:
        if not self.future.done():
            self.future.set_exception(error)


class Members:
    """The members of one group, as far as this node knows them."""

    def __init__(
        self,
        raft: Raft,
        log: RaftLogStore,
        machine: Machine,
        *,
        not_leader: Callable[[], KvorumError],
        nodes: Members | None = None,
    ) -> None:
        """`nodes` are the members of the default group, if this is another one."""
        self._nodes = nodes
        self._raft = raft
        self._log = log
        self._machine = machine
        self._not_leader = not_leader
        self._changes: list[_Change] = []
        self.sole_address = ""
        """Replaces the stored address while this node is the only one (copied_directory.py)."""

    @property
    def addresses(self) -> Mapping[NodeId, str]:
        """The address (host:port) of each member."""
        configuration = self._raft.configuration
        if self._nodes is None:
            if self.sole_address and len(configuration.addresses) == 1:
                return dict.fromkeys(configuration.addresses, self.sole_address)
            return configuration.addresses
        known = self._nodes.addresses
        return {
            member: known[node_of(member)]
            for member in configuration.members
            if node_of(member) in known
        }

    def member_on(self, node: NodeId) -> NodeId | None:
        """The member ID that a node has in this group."""
        return max(
            (m for m in self._raft.configuration.members if node_of(m) == node), default=None
        )

    @property
    def nodes_to_connect(self) -> Mapping[NodeId, str]:
        """The nodes to exchange messages with: members, and removed ones until that is committed.

        A leader that removes itself still needs acknowledgements for that entry.
        """
        return {**self._raft.committed_configuration.addresses, **self.addresses}

    def configuration_at(self, index: Index) -> Configuration:
        """The configuration at an entry of the log, or at the start of the log."""
        known = self._log.configurations()
        return next((found for at, found in reversed(known) if at <= index), known[0][1])

    @property
    def has_removed_this_node(self) -> bool:
        """Whether this node was removed from the group and has applied the removal."""
        node = self._raft.node
        return self._raft.committed_configuration.has_removed(node) and (
            self.configuration_at(self._machine.applied).has_removed(node)
        )

    def require_silence(self, node: NodeId, address: str) -> None:
        """Raise MembershipChangeRefused unless the member at the address is silent.

        A member is silent if the leader has not heard from it for two election timeouts. A new
        leader waits that long after its election.
        """
        name, role = node_name(node), self._raft.role
        if not isinstance(role, Leader):
            raise self._not_leader()
        if self._raft.configuration.addresses.get(node) != address:
            raise MembershipChangeRefused(f"there is no member {name} at {address}")
        progress = role.progress.get(node)  # None for the leader itself
        if progress is None or progress.recently_active:
            raise MembershipChangeRefused(f"{name} was active recently: it may be running")

    def check(self, changes: Sequence[Change], *, force: bool) -> None:
        """Raise the error with which `change` would refuse the changes."""
        if not isinstance(self._raft.role, Leader):
            raise self._not_leader()
        try:
            membership.plan(self._raft, self._raft.role, changes, force=force)
        except ChangeRefused as refused:
            raise _refusal(refused) from None

    def change(self, changes: Sequence[Change], *, force: bool, deadline: float) -> ChangeOfMembers:
        """Start a change. The future returns the configuration that completes it.

        Args:
            force: allow the change even if the group may lose its quorum.
            deadline: on the event loop's clock. A change that is not complete by then may still
                complete later.

        Raises:
            MembershipChangeRefused, NotLeader, NoLeader, ShuttingDown: no change was started.
        """
        try:
            position = self._raft.change_members(changes, force=force)
        except NotLeading:
            raise self._not_leader() from None
        except ChangeRefused as refused:
            raise _refusal(refused) from None
        future: ChangeOfMembers = asyncio.get_running_loop().create_future()
        self._changes.append(_Change(position, deadline, future))
        return future

    def answer_completed(self) -> None:
        """Answer the callers whose change is complete or was replaced in the log."""
        for change in tuple(self._changes):
            if self._answer_if_completed(change):
                self._changes.remove(change)

    def expire(self, now: float) -> None:
        for change in self._changes:
            if change.deadline <= now:
                change.fail(
                    DeadlineExceeded(
                        "outcome unknown: the membership change was not complete in time",
                        maybe_applied=True,
                    )
                )

    def close(self, why: str) -> None:
        """Fail all waiting changes."""
        changes, self._changes = self._changes, []
        for change in changes:
            change.fail(OutcomeUnknown(f"outcome unknown: the node stopped: {why}"))

    def _answer_if_completed(self, change: _Change) -> bool:
        log, position = self._raft.log, change.position
        if change.future.done():
            return True
        if log.committed < position.index:
            return False
        if position.index < log.first_index - 1:
            change.fail(OutcomeUnknown("outcome unknown: a snapshot has replaced the log"))
        elif log.term(position.index) != position.term:
            change.fail(self._not_leader())
        elif self._raft.committed_configuration.is_joint:
            return False
        else:
            change.future.set_result(self._raft.committed_configuration)
        return True


def _refusal(refused: ChangeRefused) -> MembershipChangeRefused:
    endangers_quorum = str(refused.endangers_quorum).lower()
    return MembershipChangeRefused(str(refused), endangers_quorum=endangers_quorum)


def log_diverged(node: NodeId, why: LogDiverged) -> StateCorrupt:
    """The error that stops a node whose log contradicts the leader's log."""
    return StateCorrupt(
        f"{why}. A member has lost a part of its data, probably because its data directory was"
        f" restored from an older copy. {how_to_replace(node)}",
        node=node_name(node),
    )


def how_to_replace(node: NodeId) -> str:
    name = node_name(node)
    return (
        f"Replace {name}: add a new member with `kvorum member add HOST:PORT`, and then remove this"
        f" one with `kvorum member remove {name}`. Keep its data directory, if there is one, until"
        " that has succeeded. See docs/operations/members.md#replace-a-node"
    )


def removed_from_cluster(node: NodeId) -> RemovedFromCluster:
    """The error that stops a removed node."""
    name = node_name(node)
    return RemovedFromCluster(
        f"{name} was removed from the cluster. Its data directory can be deleted when all"
        " namespaces have a leader and you have checked their data. A replacement needs a new"
        f" name, because {name} is never used again"
    )


def data_directory_lost(node: NodeId) -> DataDirectoryLost:
    """The error that stops a node whose peers know it with another data directory."""
    name = node_name(node)
    return DataDirectoryLost(
        f"{name} was a member with another data directory. If that directory still exists, start"
        f" the node with it. If it was lost, {name} cannot return, because acknowledged writes"
        f" could be lost. {how_to_replace(node)}",
        node=name,
    )
