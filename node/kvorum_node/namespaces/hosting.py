"""Opens the replicas that the namespace map places on this node, and deletes all others.

Rules:

- The map is durable before the node acts on it. Otherwise, a crash could bring back a version
  with a replica that was deleted. That replica would begin again without its log and its vote.
- The log names the member ID of each replica before its database is created, and until the database
  is deleted. A start therefore finds everything that a crash has left.
- The groups of a restore (restores.py) are stored, but not opened before the restore is complete.
- The replica that an heir takes over (recovery.py) is kept although its member ID has changed.
- Replicas for which the process has no files remain closed, the newest ones first. The node still
  starts, so that a namespace can be dropped.
"""

import asyncio
import logging
from collections.abc import Mapping
from typing import Protocol

from kvorum import limits
from kvorum.errors import LimitExceeded
from kvorum_node.group.driver import Driver
from kvorum_node.namespaces.recovery import take_over
from kvorum_node.namespaces.store import NamespaceMapStore
from kvorum_node.namespaces.view import View
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.types import GroupId, NodeId, node_name, node_of
from kvorum_node.storage.data_directory import Storage
from kvorum_node.storage.file_budget import FileBudget, too_many_replicas
from kvorum_node.storage.raft_log import stored_members
from kvorumpb.v1.namespace_pb2 import CatalogueGroup

logger = logging.getLogger("kvorum.node")


class Host(Protocol):
    """The node, which opens and closes replicas on request."""

    def open_replica(self, group: GroupId, member: NodeId) -> None:
        """Load a group from the disk, and take part in it once the node has started."""

    async def close_replica(self, group: GroupId) -> None:
        """End all work of the group, if it is open."""


class Hosting:
    def __init__(
        self, storage: Storage, namespace_map: NamespaceMapStore, driver: Driver, host: Host
    ) -> None:
        """Read from the log which replicas are stored. Raise `StorageError` if it is damaged."""
        self._node = storage.identity.node_id
        self._storage = storage
        self._map = namespace_map
        self._driver = driver
        self._host = host
        self._stored = stored_members(storage.log)
        """The member ID of each replica in the log."""
        self._open: set[GroupId] = set()
        self._without_files: set[GroupId] = set()
        """The replicas that should be open, but remain closed."""

    def has(self, group: GroupId) -> bool:
        """Whether the log names the group, so that it may have a database."""
        return group in self._stored

    def refusal(self, group: GroupId) -> LimitExceeded | None:
        """Return the error that says why the replica remains closed, or None if it will open."""
        if group not in self._without_files:
            return None
        wanted = self._map.current.replicas_on(self._node)
        # Another replica is about to close, so this one may get its share of open files.
        if not self._open <= wanted.keys():
            return None
        return self._too_many(len(wanted))

    def open_stored(self) -> None:
        """Open the replicas that this node had before its start. Raises StorageError."""
        wanted = self._map.current.replicas_on(self._node)
        for group in self._next_to_open(wanted):
            self._open_replica(group)

    async def run(self) -> None:
        """Follow the namespace map until this task is cancelled. Raises StorageError."""
        while True:
            view = self._map.current
            wanted = view.replicas_on(self._node)
            kept = wanted | self._reserved(view)
            if kept == self._stored and wanted.keys() == self._open | self._without_files:
                await self._map.changes.wait()
                continue
            self._without_files.clear()  # a deleted replica may free its files
            await self._driver.flush_state(self._map.group)
            for group, member in tuple(self._stored.items()):
                if kept.get(group) != member:
                    await self._replace(view, group, kept.get(group))
            await self._create(view, {g: m for g, m in kept.items() if g not in self._stored})
            for group in self._next_to_open(wanted):
                self._open_replica(group)
                await asyncio.sleep(0)  # opening a database blocks the event loop

    def _next_to_open(self, wanted: Mapping[GroupId, NodeId]) -> list[GroupId]:
        """The wanted replicas that are stored and closed, as far as there are files for them."""
        closed = sorted(
            group
            for group, member in wanted.items()
            if group not in self._open and self._stored.get(group) == member
        )
        if self._storage.path is None:
            return closed
        budget = FileBudget.raised_for(len(self._stored))
        room = max(0, budget.tolerated_replicas - len(self._open))
        self._without_files = set(closed[room:])
        if closed and budget.replicas < min(len(wanted), limits.MAX_NODE_REPLICAS):
            logger.warning("%s", self._too_many(len(wanted)))
        return closed[:room]

    def _too_many(self, replicas: int) -> LimitExceeded:
        budget, name = FileBudget.current(), node_name(self._node)
        return too_many_replicas(name, replicas, maximum=budget.replicas, limit=budget.limit)

    def _reserved(self, view: View) -> dict[GroupId, NodeId]:
        return {
            GroupId(entry.id): self._node
            for namespace in view.message.restores
            for entry in namespace.groups
            if self._node in entry.active
        }

    def _open_replica(self, group: GroupId) -> None:
        self._open.add(group)
        self._host.open_replica(group, self._stored[group])

    async def _replace(self, view: View, group: GroupId, member: NodeId | None) -> None:
        """Delete a replica, unless the next member on this node takes it over."""
        await self._host.close_replica(group)
        self._open.discard(group)
        entry = _entry(view, group)
        if member == entry.heir and await take_over(self._storage, self._driver, entry):
            self._stored[group] = NodeId(entry.heir)
        else:
            await self._driver.delete_group(group)
            del self._stored[group]

    async def _create(self, view: View, new: Mapping[GroupId, NodeId]) -> None:
        first = {group: _first_id(_entry(view, group), member) for group, member in new.items()}
        await self._driver.create_groups(
            (group, member, _first_configuration(_entry(view, group), new[group]))
            for group, member in first.items()
        )
        self._stored.update(first)


def _entry(view: View, group: GroupId) -> CatalogueGroup:
    """Return the entry of the group. It is empty if the group is dropped or only reserved."""
    return view.groups[group].entry if group in view.groups else CatalogueGroup()


def _first_id(entry: CatalogueGroup, member: NodeId) -> NodeId:
    """Return the member ID with which a new replica is created.

    An heir always takes over an existing replica (recovery.py). If the heir may begin without data,
    the node therefore first creates an empty replica with another ID.
    """
    return node_of(member) if member == entry.heir and entry.heir_may_be_empty else member


def _first_configuration(entry: CatalogueGroup, member: NodeId) -> Configuration | None:
    """Return the first members of the group for one of its founders, and None for other members.

    The members have no addresses, because all groups use those of the default group.
    """
    if member not in entry.founders:
        return None
    return Configuration.of({NodeId(founder): "" for founder in entry.founders})
