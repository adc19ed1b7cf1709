"""The rules of the namespace map and of replicas. They follow the rules of ../checkers.py.

NamespaceMaps  a change is based on the version before it. IDs of groups never return. A member
            only moves from joining to active to leaving, and a move does not reduce the number
            of active members
Replicas    only voters are active, only leaving members are removed, and only voters serve
            clients. No voter is deleted, and a deleted replica never returns
"""

from collections import Counter, defaultdict
from collections.abc import Callable

from kvorum_node.namespaces.view import View
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.types import Entry, EntryKind, GroupId, Index, NodeId, node_name, node_of
from kvorumpb.v1.command_pb2 import CommandBatch
from kvorumpb.v1.namespace_pb2 import CatalogueGroup

type Report = Callable[[str], None]

_STAGES = ("joining", "active", "leaving", "gone")


class NamespaceMaps:
    """A model of the namespace map, which applies the committed log of the default group."""

    def __init__(self, report: Report, founders: Configuration) -> None:
        self.current = View()
        self.counts: Counter[str] = Counter()
        self.requests: set[int] = set()
        """The request IDs of all namespaces that have been created."""
        self._nodes = self._lasting = founders.voters
        """The voters of the default group, and those that it has had since the last change."""
        self._report = report
        self._by_index = [b""]
        self._stages: defaultdict[GroupId, dict[int, int]] = defaultdict(dict)
        """The position in _STAGES of every member that a group has had."""
        self._names: set[str] = set()

    def commits(self, entry: Entry) -> bool:
        """Apply the next committed entry. Returns whether it has changed the namespace map."""
        data = before = self._by_index[-1]
        if entry.kind is EntryKind.CONFIGURATION:
            self._nodes = Configuration.decode(entry.data).voters
            self._lasting &= self._nodes
        elif entry.kind is EntryKind.COMMANDS:
            for command in CommandBatch.FromString(entry.data).commands:
                if not command.HasField("set_catalogue"):
                    continue
                if command.set_catalogue.previous_version == self.current.message.version:
                    data = command.set_catalogue.catalogue
                    self._replace(View(data))
                else:
                    self.counts["conflicts"] += 1
        self._by_index.append(data)
        return data is not before

    def holds(self, node: NodeId, applied: Index, data: bytes) -> None:
        """A node has this namespace map after the entry."""
        if applied < len(self._by_index) and data != self._by_index[applied]:
            self._report(
                f"namespace map: {node_name(node)} has another one after the entry {applied}"
            )

    def _replace(self, view: View) -> None:
        before, self.current = self.current, view
        staying = self._lasting - {node.id for node in view.message.nodes if node.draining}
        self._lasting = self._nodes
        self.counts["dropped"] += len(before.namespaces.keys() - view.namespaces.keys())
        for name in view.namespaces.keys() - before.namespaces.keys():
            self.counts["created again" if name in self._names else "created"] += 1
            self._names.add(name)
        for group, placed in view.groups.items():
            if group in self._stages and group not in before.groups:
                self._report(f"group IDs: {group} returns as {placed}")
            self.requests.add(placed.namespace.request_id)
            active, wanted = len(placed.entry.active), placed.namespace.settings.replicas
            had = len(before.groups[group].entry.active) if group in before.groups else 0
            if active < min(had, wanted, len(staying)):
                self._report(f"enough replicas: {placed} had {had} active ones, and keeps {active}")
            self._follow_members(group, placed.entry)

    def _follow_members(self, group: GroupId, entry: CatalogueGroup) -> None:
        stages = self._stages[group]
        listed = [(m, stage) for stage in range(3) for m in getattr(entry, _STAGES[stage])]
        if len({node_of(NodeId(member)) for member, _ in listed}) < len(listed):
            self._report(f"member IDs: a node is listed twice in the group {group}")
        for member, stage in (dict.fromkeys(stages, 3) | dict(listed)).items():
            before = stages.get(member)
            if before is not None and stage < before:
                self._report(
                    f"member IDs: {member} of the group {group} was {_STAGES[before]}, and is"
                    f" {_STAGES[stage]} again"
                )
            if before is None and any(node_of(NodeId(old)) == node_of(member) for old in stages):
                self.counts["nodes that return to a group"] += 1
            if before is not None and stage != before:
                self.counts[f"members {_STAGES[before]} to {_STAGES[stage]}"] += 1
            stages[member] = stage


class Replicas:
    def __init__(self, report: Report, namespace_maps: NamespaceMaps) -> None:
        self._deleted: set[tuple[GroupId, NodeId]] = set()
        self._report = report
        self._maps = namespace_maps

    def opens(self, group: GroupId, member: NodeId) -> None:
        if (group, member) in self._deleted:
            self._report(f"deleted is forever: {_name(group, member)} returns without its data")

    def deletes(self, group: GroupId, member: NodeId, committed: Configuration) -> None:
        """A node deletes the databases or the log of a replica."""
        self._deleted.add((group, member))
        self.agree(group, committed)

    def agree(self, group: GroupId, committed: Configuration) -> None:
        """The namespace map or the committed configuration of a group has changed."""
        placed = self._maps.current.groups.get(group)
        if placed is None:
            return
        for voter in sorted(committed.all_voters):
            if (group, voter) in self._deleted:
                self._report(f"needed replica: {_name(group, voter)} votes, and is deleted")
        for member in map(NodeId, placed.entry.active):
            if member not in committed.voters:
                self._report(f"active replica: {_name(group, member)} is no voter of {committed}")

    def serves(self, group: GroupId, member: NodeId, own: Configuration) -> None:
        """A replica with this configuration gets calls of clients."""
        if member not in own.all_voters:
            self._report(f"only voters serve: {_name(group, member)} gets calls, and has {own}")


def _name(group: GroupId, member: NodeId) -> str:
    return f"the member {member} of the group {group} on {node_name(member)}"
