"""How the leader changes the members of a group (dissertation, chapter 4).

    change_members ─▶ joint entry appended ─▶ committed ─▶ leave entry appended ─▶ committed

Rules:

- Only one change can be in progress.
- A change cannot start before the leader has committed an entry of its own term. Otherwise two
  successive leaders could each change the members without knowing the change of the other, and two
  disjoint majorities would exist (dissertation, section 4.1, and the correction of 2015 on
  raft-dev).
- The current leader completes each committed change, also those that another leader has started.
- A learner has *caught up* when it has all entries that the log had an election timeout ago. Such a
  learner can keep up with the leader, and the entries that it still lacks do not delay writes for
  long (compare section 4.2.1). The leader then promotes learners that are `joining` to voters.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from kvorum_node.raft.configuration import (
    AddLearner,
    AddVoter,
    Change,
    Configuration,
    ImpossibleChange,
    Remove,
)
from kvorum_node.raft.progress import ProgressState
from kvorum_node.raft.quorum import is_quorum
from kvorum_node.raft.types import ChangeRefused, NodeId, node_name, node_names

if TYPE_CHECKING:
    from kvorum_node.raft.core import Raft
    from kvorum_node.raft.leader import Leader


def plan(raft: Raft, role: Leader, changes: Sequence[Change], *, force: bool) -> Configuration:
    """Compute the configuration that results from the changes.

    Raises:
        ChangeRefused
    """
    configuration = raft.configuration
    if not role.established:
        raise ChangeRefused("the leader has not committed an entry of its own term yet")
    if raft.members_are_changing:
        raise ChangeRefused("another membership change is in progress")
    for change in changes:
        _check_valid(configuration, change)
        _check_started(role, change)
    try:
        planned = configuration.enter_joint(changes)
        if planned.voters == configuration.voters:
            planned = configuration.change_in_one_step(changes)
    except ImpossibleChange as error:
        raise ChangeRefused(str(error)) from None
    if planned == configuration:
        raise ChangeRefused("the change has no effect")
    if not force:
        _check_quorum(raft, role, planned)
    return planned


def complete(raft: Raft) -> Configuration | None:
    """The configuration that completes the current change, or None."""
    configuration = raft.configuration
    if not configuration.is_joint or raft.log.configuration_index > raft.log.committed:
        return None
    return configuration.leave_joint()


def promotions(raft: Raft, role: Leader) -> list[Change]:
    """The changes that promote learners which have caught up."""
    configuration = raft.configuration
    return [
        AddVoter(node)
        for node in sorted(configuration.joining & configuration.learners)
        if _has_caught_up(raft, role, node)
    ]


def leader_is_removed(raft: Raft) -> bool:
    """Whether a completed change has removed this leader from the voters."""
    return raft.node not in raft.configuration.voters and not raft.members_are_changing


def _check_valid(configuration: Configuration, change: Change) -> None:
    node, name = change.node, node_name(change.node)
    known = node in configuration.members
    if isinstance(change, Remove):
        if not known:
            raise ChangeRefused(f"{name} is not a member")
        return
    if not known and node <= configuration.last_id:
        raise ChangeRefused(
            f"{name} cannot be added: numbers are never used again, and a new member needs one"
            f" above {configuration.last_id}"
        )
    if isinstance(change, AddVoter) and node in configuration.voters:
        raise ChangeRefused(f"{name} is a voter already")
    if isinstance(change, AddLearner) and node in configuration.learners:
        raise ChangeRefused(f"{name} is a learner already")
    if known and change.address not in ("", configuration.addresses[node]):
        raise ChangeRefused(f"{name} is a member at {configuration.addresses[node]}")
    for other, address in configuration.addresses.items():
        if other != node and address and address == change.address:
            raise ChangeRefused(f"{address} is the address of {node_name(other)}")


def _check_started(role: Leader, change: Change) -> None:
    """Refuse to promote a learner that may never have been started.

    A node with an empty log cannot start as a voter, because an empty log means that the voter has
    lost its data.
    """
    progress = role.progress.get(change.node)
    if isinstance(change, AddVoter) and progress is not None and progress.match == 0:
        raise ChangeRefused(
            f"{node_name(change.node)} has not received any log entries yet: start it first"
        )


def _check_quorum(raft: Raft, role: Leader, planned: Configuration) -> None:
    """Refuse a change that could leave the group without a majority that can commit."""
    for node in sorted(planned.voters - raft.configuration.voters):
        if not _has_caught_up(raft, role, node):
            raise ChangeRefused(
                f"{node_name(node)} has not caught up with the log: as a voter, it could delay"
                " every write until it has",
                endangers_quorum=True,
            )
    alive = {node for node, progress in role.progress.items() if progress.is_alive}
    alive.add(raft.node)
    if not is_quorum(Configuration(voters=planned.voters), alive):
        silent = node_names(planned.voters - alive)
        raise ChangeRefused(
            f"{silent} cannot be reached now: the others would not be a majority of the"
            f" {len(planned.voters)} voters after the change, and nothing could be written",
            endangers_quorum=True,
        )


def _has_caught_up(raft: Raft, role: Leader, node: NodeId) -> bool:
    progress = role.progress.get(node)
    if progress is None or not progress.is_alive:
        return False
    needed = raft.log.last_index if role.log_end_before is None else role.log_end_before
    return progress.state is ProgressState.REPLICATE and progress.match >= needed
