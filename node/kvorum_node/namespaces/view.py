"""One version of the namespace map, with lookups. Nothing may change its messages."""

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from kvorum._base.protocol import namespaces
from kvorum.errors import NamespaceNotFound
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId, NodeId, node_of
from kvorumpb.v1.namespace_pb2 import Catalogue, CatalogueGroup, CatalogueNamespace

_GROUP: Final = re.compile(r"@([1-9][0-9]{0,9})")
_PARTITION: Final = re.compile(r"([^/]+)/(0|[1-9][0-9]{0,9})")


class Placed(NamedTuple):
    """A group, and its place in a namespace."""

    namespace: CatalogueNamespace
    partition: int
    entry: CatalogueGroup

    def __str__(self) -> str:
        return namespaces.group_name(self.namespace, self.partition)

    @property
    def members(self) -> tuple[NodeId, ...]:
        """The member IDs of all its replicas."""
        return tuple(map(NodeId, (*self.entry.active, *self.entry.joining, *self.entry.leaving)))


class View:
    """The namespaces and groups of a namespace map."""

    def __init__(self, data: bytes = b"") -> None:
        """`data` is the serialized message."""
        self.message: Final = Catalogue.FromString(data)
        self.namespaces: Final[Mapping[str, CatalogueNamespace]] = {
            namespaces.DEFAULT: CatalogueNamespace(name=namespaces.DEFAULT),
            **{namespace.name: namespace for namespace in self.message.namespaces},
        }
        self.groups: Final[Mapping[GroupId, Placed]] = {
            GroupId(entry.id): Placed(namespace, partition, entry)
            for namespace in self.message.namespaces
            for partition, entry in enumerate(namespace.groups)
        }
        """All groups except DEFAULT_GROUP, which is on every node."""
        self.has_had_groups: Final = bool(self.message.last_group)
        """Whether the cluster has ever had another namespace than `default`."""

    def namespace(self, name: str) -> CatalogueNamespace:
        """Return the namespace with this name. Raises NamespaceNotFound."""
        found = self.namespaces.get(name or namespaces.DEFAULT)
        if found is None:
            raise not_found(name)
        return found

    def namespace_of(self, group: GroupId) -> CatalogueNamespace:
        """Return the namespace that the group belongs to. Raises NamespaceNotFound."""
        if group == DEFAULT_GROUP:
            return self.namespaces[namespaces.DEFAULT]
        if group not in self.groups:
            raise not_found(namespaces.group_reference(group))
        return self.groups[group].namespace

    def resolve(self, reference: str) -> tuple[GroupId, ...]:
        """The groups that the field `namespace` of a request selects. Raises NamespaceNotFound."""
        if match := _GROUP.fullmatch(reference):
            group = GroupId(int(match[1]))
            self.namespace_of(group)
            return (group,)
        if match := _PARTITION.fullmatch(reference):
            namespace, partition = self.namespace(match[1]), int(match[2])
            if partition >= namespace.partitions:
                raise NamespaceNotFound(
                    f"the namespace {match[1]!r} has no partition {partition}", namespace=reference
                )
            return (GroupId(namespace.groups[partition].id),)
        return groups_of(self.namespace(reference))

    def name_in(self, reference: str) -> str:
        """The name of the namespace that a reference means, even if there is none with this name.

        Raises NamespaceNotFound for an unknown group ID.
        """
        if match := _GROUP.fullmatch(reference):
            return self.namespace_of(GroupId(int(match[1]))).name
        return reference.partition("/")[0] or namespaces.DEFAULT

    def was_dropped(self, reference: str) -> bool:
        """Whether `resolve` fails for the reference in this and in all later versions."""
        match = _GROUP.fullmatch(reference)
        group = GroupId(int(match[1])) if match else DEFAULT_GROUP
        if not DEFAULT_GROUP < group <= self.message.last_group or group in self.groups:
            return False
        return all(entry.id != group for one in self.message.restores for entry in one.groups)

    def replicas_on(self, node: NodeId) -> dict[GroupId, NodeId]:
        """The member ID that the node has in each of its groups."""
        return {
            group: member
            for group, placed in self.groups.items()
            for member in placed.members
            if node_of(member) == node
        }

    def name_of(self, group: GroupId) -> str:
        """The name of a group in all texts: `shop`, `cache/3`, or `@17` after it was dropped."""
        if group == DEFAULT_GROUP:
            return namespaces.DEFAULT
        return str(self.groups.get(group) or namespaces.group_reference(group))


def groups_of(namespace: CatalogueNamespace) -> tuple[GroupId, ...]:
    """Return the groups of the namespace, in the order of its partitions."""
    return tuple(GroupId(entry.id) for entry in namespace.groups) or (DEFAULT_GROUP,)


def not_found(reference: str) -> NamespaceNotFound:
    if not _GROUP.fullmatch(reference):
        return namespaces.not_found(reference)
    text = f"the namespace with the group {reference} was dropped, or has never existed"
    return NamespaceNotFound(text, namespace=reference)
