"""Tells the sessions of each group which node leads it.

A node can have thousands of sessions and hear of many groups. After a change, it compares one
message for each group that has sessions, and calls only the sessions of the groups that differ.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from zlib import crc32

from kvorum.errors import NamespaceNotFound
from kvorum_node.access.authorizer import Caller
from kvorum_node.access.rules import Rules
from kvorum_node.listeners import Listeners
from kvorum_node.namespaces.router import Router
from kvorum_node.namespaces.store import NamespaceMapStore
from kvorum_node.raft.types import GroupId, NodeId, node_name
from kvorum_node.storage.data_directory import Storage
from kvorumpb.v1.kv_pb2 import Leadership


@dataclass(slots=True)
class _Audience:
    """The sessions of one group, and what they were told."""

    leadership: Leadership | None
    """None if the group was dropped."""
    rules: Rules
    sessions: dict[Callable[[], None], None] = field(default_factory=dict[Callable[[], None], None])


class Announcer:
    def __init__(
        self, router: Router, namespace_map: NamespaceMapStore, routes: Listeners, storage: Storage
    ) -> None:
        """`routes` reports each change of a leader, the nodes, the namespace map or the rules."""
        self._router = router
        self._map = namespace_map
        self._storage = storage
        self._audiences: dict[GroupId, _Audience] = {}
        self._is_due = False
        routes.add(self._check_soon)

    def follow(self, group: GroupId, session: Callable[[], None]) -> Callable[[], None]:
        """Call `session` when `leadership` may have changed. Returns a function that ends this."""
        if group not in self._audiences:
            self._audiences[group] = _Audience(self._current(group), self._router.gate.rules)
        audience = self._audiences[group]
        self._check(group, audience)
        audience.sessions[session] = None

        def leave() -> None:
            del audience.sessions[session]
            if not audience.sessions:
                del self._audiences[group]

        return leave

    def leadership(self, group: GroupId, caller: Caller | None) -> Leadership:
        """The message for a session that follows the group. Raises NamespaceNotFound.

        For a caller that may not see the group, this node is the leader in the term 0. The client
        then sends its calls here, and learns at once that they are denied.
        """
        name = self._map.current.namespace_of(group).name
        leadership = self._audiences[group].leadership
        if leadership is not None and self._router.gate.admits(caller, name):
            return leadership
        return self._describe(group, 0, self._map.group.raft.node)

    def directories(self) -> dict[str, int]:
        """Return a checksum of each member's data directory ID, for `Leadership.directories`.

        It is empty before the first term, because the node may be a member with a lost disk.
        """
        own, members = self._storage.identity, self._map.group.addresses
        if len(members) > 1 and not self._map.group.raft.term:
            return {}
        known = {node: self._storage.known_peers.directory_of(node) for node in members}
        known[own.node_id] = own.directory_id
        return {node_name(node): crc32(known[node].encode()) for node in known if known[node]}

    def _check_soon(self) -> None:
        if self._audiences and not self._is_due:
            self._is_due = True
            asyncio.get_running_loop().call_soon(self._check_all)

    def _check_all(self) -> None:
        self._is_due = False
        for group, audience in tuple(self._audiences.items()):
            self._check(group, audience)

    def _check(self, group: GroupId, audience: _Audience) -> None:
        leadership, rules = self._current(group), self._router.gate.rules
        if leadership != audience.leadership or rules is not audience.rules:
            audience.leadership, audience.rules = leadership, rules
            for session in tuple(audience.sessions):
                session()

    def _current(self, group: GroupId) -> Leadership | None:
        try:
            self._map.current.namespace_of(group)
        except NamespaceNotFound:
            return None
        return self._describe(group, *self._router.leader_of(group))

    def _describe(self, group: GroupId, term: int, leader: NodeId | None) -> Leadership:
        addresses = self._map.group.addresses
        leadership = Leadership(
            term=term,
            group=group,
            members=addresses.values(),
            cluster_id=self._storage.identity.cluster_id,
            directories=self.directories(),
        )
        if leader is not None and leader in addresses:
            leadership.leader, leadership.address = node_name(leader), addresses[leader]
        return leadership
