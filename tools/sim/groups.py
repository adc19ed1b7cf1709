"""All groups of a run. Passes observations to the checkers of their group and of the namespace map.

A group gets its workload when the namespace map that creates it is committed.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

from kvorum._base.protocol.status import from_status
from kvorum.errors import NamespaceNotFound
from kvorum_node.group.group import Group
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.messages import Message
from kvorum_node.raft.types import DEFAULT_GROUP, Entry, EntryKind, GroupId, NodeId
from kvorum_node.storage import layout
from kvorum_node.storage.engine import Family
from kvorumpb.v1.kv_pb2 import Reply
from tools.sim.namespaces.checkers import NamespaceMaps, Replicas
from tools.sim.workload import Surroundings, Workload
from tools.sim.world.disk import Change
from tools.sim.world.host import Host
from tools.sim.world.process import Process

LINGER_TICKS: Final = 25
"""How long the clients of a dropped namespace continue to call it."""


class Groups(dict[GroupId, Workload]):
    def __init__(self, around: Surroundings, founders: Configuration) -> None:
        """`founders` are those of the default group."""
        super().__init__()
        self.namespace_maps = NamespaceMaps(around.failed, founders)
        self.replicas = Replicas(around.failed, self.namespace_maps)
        self.at_next_replica: Callable[[Host], None] | None = None
        """Called once, with the next host that creates or deletes a replica."""
        self._around = around
        self._is_steady = True
        self._members: dict[tuple[NodeId, GroupId], NodeId] = {}
        """The last member ID in each durable log, by node and group."""

    def add(self, group: GroupId, founders: Configuration, quota_bytes: int = 0) -> None:
        commits = partial(self._commits, group)
        self[group] = Workload(self._around, group, founders, commits, quota_bytes)
        if not self._is_steady:
            self[group].inspector.log_time.unsteady()

    def living(self) -> list[Workload]:
        return [workload for workload in self.values() if not workload.is_dropped]

    def watch(self, host: Host) -> None:
        """Follow the disks of a host from now on."""
        self._members[host.node, DEFAULT_GROUP] = host.node
        host.log_disk.written = partial(self._stores, host)
        host.log_disk.made_durable = partial(self._made_durable, host)
        host.states.deletes_group = partial(self._deletes, host)

    # Called by hosts and their processes.

    def opened(self, process: Process, group: Group) -> None:
        self._around.note("opens", process.host, "group", group.id, "as", group.raft.node)
        self.replicas.opens(group.id, group.raft.node)
        self[group.id].opened.append(group)
        inspector = self[group.id].inspector
        inspector.opened(group)
        follow = group.clock.follow

        def told(log_time_ms: int, *, term: int) -> None:
            inspector.log_time.told(process.node.transport.lag_us)
            follow(log_time_ms, term=term)

        vars(group.clock)["follow"] = told

    def ran(self, host: Host) -> None:
        process = host.process
        if process is None:
            return
        for group in tuple(process.groups.values()):
            self[group.id].inspector.ran(host, group)
            if group.id not in process.node.driver.groups:
                del process.groups[group.id]
        applied = process.group.machine.applied
        self.namespace_maps.holds(host.node, applied, process.node.namespace_map._data)

    def sends(self, host: Host, group: GroupId, message: Message) -> None:
        self[group].inspector.sends(host, message)

    def serves(self, group: Group) -> None:
        # A leader that removes itself serves until this change is committed.
        if group.id != DEFAULT_GROUP and not group.leads:
            self.replicas.serves(group.id, group.raft.node, group.raft.configuration)

    def answers(self, host: Host, group: GroupId, replies: Iterable[Reply]) -> None:
        if group == DEFAULT_GROUP or self[group].is_dropped:
            return
        for reply in replies:
            if reply.HasField("error") and isinstance(from_status(reply.error), NamespaceNotFound):
                # The drop may have been committed in this event, which is inspected afterwards.
                self._around.scheduler.after(0, partial(self._require_dropped, host, group))

    def _require_dropped(self, host: Host, group: GroupId) -> None:
        if not self[group].is_dropped:
            self[group].failed(f"not found: {host} says that a namespace does not exist")

    def unsteady(self) -> None:
        """A clock is wrong, so that log time cannot be checked any more."""
        self._is_steady = False
        for workload in self.values():
            workload.inspector.log_time.unsteady()

    # Disks.

    def _stores(self, host: Host, changes: Sequence[Change]) -> None:
        for group, some in _by_group(changes).items():
            if group not in self and host.process is not None:  # it has just been committed
                self[DEFAULT_GROUP].inspector.ran(host, host.process.group)
            self[group].inspector.stores(host, some)

    def _made_durable(self, host: Host, changes: Sequence[Change]) -> None:
        for group, some in _by_group(changes).items():
            key = layout.member_key(group)
            stored = dict(some).get(Family.LOG + key, b"")
            if stored is None:  # The checkers remember the log: a leader may still count on it.
                self._deletes(host, group)
                continue
            if stored:
                self._members[host.node, group] = NodeId(layout.decode_number(key, stored))
                self._changes_replicas(host)
            self[group].inspector.made_durable(self._members[host.node, group], some)

    def _deletes(self, host: Host, group: GroupId) -> None:
        self._around.note("deletes", host, "group", group)
        member = self._members[host.node, group]
        self.replicas.deletes(group, member, self[group].inspector.configuration)
        self._changes_replicas(host)

    def _changes_replicas(self, host: Host) -> None:
        action, self.at_next_replica = self.at_next_replica, None
        if action is not None:
            action(host)

    # Committed entries.

    def _commits(self, group: GroupId, entry: Entry) -> None:
        if entry.kind is EntryKind.CONFIGURATION and group != DEFAULT_GROUP:
            self.replicas.agree(group, Configuration.decode(entry.data))
        if group == DEFAULT_GROUP and self.namespace_maps.commits(entry):
            self._follow_namespace_map()

    def _follow_namespace_map(self) -> None:
        around, view = self._around, self.namespace_maps.current
        around.note("namespace map", view.message)
        for group, placed in view.groups.items():
            if group not in self:
                founders = {NodeId(founder): "" for founder in placed.entry.founders}
                share = placed.namespace.settings.quota_bytes // max(1, placed.namespace.partitions)
                self.add(group, Configuration.of(founders), share)
            self.replicas.agree(group, self[group].inspector.configuration)
        for workload in self.living():
            if workload.group != DEFAULT_GROUP and workload.group not in view.groups:
                workload.is_dropped = True
                around.scheduler.after(0, workload.kill_programs)
                around.scheduler.after(LINGER_TICKS * around.tick_us, workload.stop)


def _by_group(changes: Sequence[Change]) -> dict[GroupId, list[Change]]:
    found: defaultdict[GroupId, list[Change]] = defaultdict(list)
    for change in changes:
        found[layout.group_of(change[0][1:])].append(change)
    return found
