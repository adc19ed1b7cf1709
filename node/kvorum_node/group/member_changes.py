"""Membership changes, as an operator requests them from the leader.

The Raft core refuses a change that it cannot start yet, for example while an earlier one is still
in progress. `MemberChanges` retries a refused change while the reason may be temporary, and returns
once the change is complete.
"""

import asyncio
from collections.abc import Callable, Sequence

from kvorum.errors import MembershipChangeRefused
from kvorum_node.group.group import Group
from kvorum_node.group.members import ChangeOfMembers
from kvorum_node.group.timing import Timing
from kvorum_node.raft.configuration import AddLearner, AddVoter, Change, Configuration, Remove
from kvorum_node.raft.types import NodeId, node_name

CHANGE_TIMEOUT_SECONDS = 10.0
"""How long a change may take before its caller is told that the outcome is unknown."""


type Plan = Callable[[Configuration], Sequence[Change]]
"""Returns the changes for the configuration that is valid when they are proposed."""


class MemberChanges:
    """Adds, promotes and removes members of one group.

    Every method raises:
        MembershipChangeRefused: the change is not possible, or not possible now.
        NotLeader, NoLeader, ShuttingDown: nothing was changed.
        DeadlineExceeded, OutcomeUnknown: the change may still complete later.
    """

    def __init__(self, group: Group, timing: Timing) -> None:
        self._group = group
        self._timing = timing

    async def add(
        self, address: str, node: NodeId | None, *, learner: bool, force: bool = False
    ) -> NodeId:
        """Add a node as a learner. The leader promotes it to a voter once it has caught up.

        Args:
            address: host:port at which the members reach the node.
            node: its id, which must never have been used before; None for the next free one.
            learner: do not promote it.
        """
        if self._group.members.sole_address:
            raise MembershipChangeRefused(
                "this node does not reach itself at its stored address, which a new member would"
                " use: set advertise to that address, or run `kvorum member set-address`"
            )
        added = NodeId(0)

        def plan(configuration: Configuration) -> list[Change]:
            nonlocal added
            added = NodeId(configuration.last_id + 1) if node is None else node
            if added in configuration.members:  # the core would demote a voter
                raise MembershipChangeRefused(f"{node_name(added)} is a member already")
            return [AddLearner(added, address, join=not learner)]

        await self.apply(plan, force=force)
        return added

    async def promote(self, node: NodeId, *, force: bool = False) -> None:
        """Make a learner a voter."""

        def plan(configuration: Configuration) -> list[Change]:
            if node not in configuration.members:
                raise MembershipChangeRefused(f"{node_name(node)} is no member")
            return [AddVoter(node)]

        await self.apply(plan, force=force)

    async def remove(
        self,
        node: NodeId,
        *,
        force: bool = False,
        if_silent_at: str = "",
        require: Callable[[], None] = lambda: None,
    ) -> None:
        """Remove a member. Its process stops by itself.

        Args:
            if_silent_at: remove it only if it has this address and the leader does not hear
                from it (see Members.require_silence). Empty: remove it in any case.
            require: is called just before the removal is proposed, and may refuse it.
        """

        def plan(_: Configuration) -> list[Change]:
            require()
            return self._removal(node, if_silent_at)

        await self.apply(plan, force=force)

    async def check_removal(self, node: NodeId, *, force: bool, if_silent_at: str) -> None:
        """Raise the refusal that `remove` would raise now, but change nothing."""
        await self._when_possible(
            lambda: self._group.members.check(self._removal(node, if_silent_at), force=force),
            asyncio.get_running_loop().time() + CHANGE_TIMEOUT_SECONDS,
        )

    async def apply(self, plan: Plan, *, force: bool = False) -> Configuration:
        """Carry out the planned changes in one step, and return the new configuration."""
        group, deadline = self._group, asyncio.get_running_loop().time() + CHANGE_TIMEOUT_SECONDS

        def begin() -> ChangeOfMembers:
            changes = plan(group.raft.configuration)
            return group.change_members(changes, force=force, deadline=deadline)

        changing = await self._when_possible(begin, deadline)
        return await changing

    def _removal(self, node: NodeId, if_silent_at: str) -> list[Change]:
        if if_silent_at:
            self._group.members.require_silence(node, if_silent_at)
        return [Remove(node)]

    async def _when_possible[T](self, attempt: Callable[[], T], deadline: float) -> T:
        """Repeat the attempt while it is refused for a reason that may be temporary."""
        loop, group = asyncio.get_running_loop(), self._group
        # A leader cannot change members before it has committed an entry of its own term.
        # A linearizable read waits for the same condition.
        await group.read(deadline=deadline)
        # A newly elected leader has not heard from every live member yet, so the quorum may look
        # endangered for up to one election timeout.
        quorum_deadline = min(deadline, loop.time() + self._timing.election_timeout_seconds)
        while True:
            try:
                return attempt()
            except MembershipChangeRefused as refused:
                if group.raft.members_are_changing:
                    retry_until = deadline
                elif refused.endangers_quorum:
                    retry_until = quorum_deadline
                else:
                    raise
                if loop.time() >= retry_until:
                    raise
            await asyncio.sleep(self._timing.tick_seconds)
