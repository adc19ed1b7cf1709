"""Simulated operators, who add, promote, remove and replace members.

They call the node that considers itself the leader, and give a node a new ID if its disk was lost.
Apart from this rule, their changes are random: several changes at the same time, members that never
start, or the removal of the leader.
"""

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Protocol

from kvorum.errors import KvorumError, MembershipChangeRefused
from kvorum_node.group.members import ChangeOfMembers
from kvorum_node.raft.configuration import (
    AddLearner,
    AddVoter,
    Change,
    Configuration,
    Remove,
)
from kvorum_node.raft.types import NodeId
from tools.sim.world.host import Host
from tools.sim.world.process import Process
from tools.sim.world.sessions import address_of

MOST_MEMBERS = 6
PATIENCE_SECONDS = 2.0


class Surroundings(Protocol):
    hosts: dict[NodeId, Host]
    lost: dict[NodeId, Host]
    """The hosts whose disks are lost."""

    def add_host(self, node: NodeId) -> None: ...
    def note(self, *what: object) -> None: ...


class Operators:
    def __init__(self, around: Surroundings) -> None:
        self.counts: Counter[str] = Counter()
        self.added_as_voters: set[NodeId] = set()
        """The nodes that were never learners. The Raft core allows this, but the API does not."""
        self.removed_at_once: set[NodeId] = set()
        """The nodes that may have been removed before their replicas were moved."""
        self.leaving: set[NodeId] = set()
        """The nodes whose removal may be proposed even after `go_home`."""
        self._around = around
        self._at_work = True

    def go_home(self) -> None:
        """Request no further changes, including those that were planned but not sent yet.

        The simulation now selects the nodes that remain down, depending on the configurations.
        """
        self._at_work = False

    def change_members(self, leader: Process, random: Random) -> None:
        """Request a random change from the leader, and start the nodes that it adds."""
        configuration = leader.group.raft.configuration
        changes = self._draw(configuration, random)
        force = not self._around.lost and random.random() < 0.1
        if changes:
            leader.call(self._ask, leader, changes, force)

    def _draw(self, configuration: Configuration, random: Random) -> list[Change]:
        lost = sorted(configuration.members & self._around.lost.keys())
        if lost:
            remove: list[Change] = [Remove(random.choice(lost))]
            replace: list[Change] = [new_learner(configuration, join=True), *remove]
            return random.choice((remove, replace, replace[:1]))
        members, learners = sorted(configuration.members), sorted(configuration.learners)

        def join() -> list[Change]:
            return [new_learner(configuration, join=True)]

        kinds: list[Callable[[], list[Change]]] = [
            lambda: [Remove(random.choice(members))],
            lambda: [AddVoter(random.choice(learners or members))],
            lambda: [AddLearner(random.choice(members), join=random.random() < 0.5)],
            lambda: [Remove(random.choice(members)), AddVoter(random.choice(members))],
        ]
        if len(members) < MOST_MEMBERS:
            kinds += [
                join,
                join,
                join,
                lambda: [new_learner(configuration, join=False)],
                lambda: [*join(), Remove(random.choice(members))],
                lambda: [_as_voter(configuration)],
            ]
        return random.choice(kinds)()

    def _ask(self, leader: Process, changes: list[Change], force: bool) -> None:
        if not self._at_work:
            return
        self._around.note("change of members", leader.host, changes, force)
        members = leader.group.raft.configuration.members
        try:
            change = leader.group.change_members(
                changes, force=force, deadline=leader.time() + PATIENCE_SECONDS
            )
        except MembershipChangeRefused:
            self.counts["refused"] += 1
        except KvorumError:
            self.counts["no leader"] += 1
        else:
            self.counts["begun"] += 1
            change.add_done_callback(self._settled)
            for step in changes:
                if isinstance(step, AddVoter) and step.node not in members:
                    self.added_as_voters.add(step.node)
                if not isinstance(step, Remove) and step.node not in self._around.lost:
                    self._around.add_host(step.node)

    def _settled(self, change: ChangeOfMembers) -> None:
        self.counts["completed" if change.exception() is None else "in doubt"] += 1


def new_learner(configuration: Configuration, *, join: bool) -> AddLearner:
    node = NodeId(configuration.last_id + 1)
    return AddLearner(node, address_of(node), join=join)


def _as_voter(configuration: Configuration) -> Change:
    if len(configuration.voters) == 1:  # raft/sole_voter.py relies on the rule of the API
        return new_learner(configuration, join=True)
    node = NodeId(configuration.last_id + 1)
    return AddVoter(node, address_of(node))
