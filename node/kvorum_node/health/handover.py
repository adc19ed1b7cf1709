"""Gives the groups that a sick node leads to healthier voters.

Leadership only moves to a node with a lower `Sickness`, so two sick nodes never pass it back and
forth. catalogue/mover.py returns no group to a sick node.
"""

import asyncio
from collections import Counter
from collections.abc import Mapping
from typing import Final

from kvorum_node.catalogue.mover import has_caught_up, successors_of
from kvorum_node.catalogue.reports import Reports, Sickness
from kvorum_node.group.group import Group
from kvorum_node.health.diagnosis import is_slower
from kvorum_node.raft.leader import Leader
from kvorum_node.raft.types import GroupId, NodeId, Term, node_name, node_of

_RETRY_SECONDS: Final = 5.0
"""The time between two attempts in one term. A transfer that fails delays writes for an election
timeout."""


class Handover:
    def __init__(self, groups: Mapping[GroupId, Group], reports: Reports) -> None:
        self._groups = groups
        self._reports = reports
        self._retry_at: dict[tuple[GroupId, Term], float] = {}

    def begin_transfers(self) -> None:
        """Spread the groups over the healthiest voters that have caught up."""
        now, given = asyncio.get_running_loop().time(), Counter[NodeId]()
        self._retry_at = {key: at for key, at in self._retry_at.items() if at > now}
        for group in self._groups.values():
            role, attempt = group.raft.role, (group.id, group.raft.term)
            if (
                not isinstance(role, Leader)
                or role.transfer is not None
                or attempt in self._retry_at
            ):
                continue
            ready = [
                (
                    self._reports.sickness(member, group.id),
                    self._reports.ignores_disks(member),  # It would give the group back.
                    given[node_of(member)],
                    member,
                )
                for member in self.healthier_voters(group)
                if has_caught_up(group, member)
            ]
            if ready:
                *_, successor = min(ready)
                given[node_of(successor)] += 1
                self._retry_at[attempt] = now + _RETRY_SECONDS
                group.logger.info("hands over to %s, whose disk is healthier", node_name(successor))
                group.transfer_leadership(successor)

    def healthier_voters(self, group: Group) -> list[NodeId]:
        """The voters that should lead the group instead of this node."""
        reports, role, own = self._reports, group.raft.role, group.raft.node
        sickness = reports.sickness(own, group.id)
        if not sickness or not isinstance(role, Leader):
            return []
        return [
            member
            for member in successors_of(group, role, reports)
            if reports.sickness(member, group.id) < sickness
            and (
                sickness is Sickness.DAMAGED
                or is_slower(reports.current_disk(own), reports.current_disk(member))
            )
        ]
