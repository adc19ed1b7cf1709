"""Creates, changes and drops namespaces in a namespace map. The functions are pure.

Each one raises InvalidArgument, or one of its subclasses, if it refuses the request. A request that
is repeated because its answer was lost changes nothing.
"""

import math
from collections.abc import Iterable

from kvorum import limits
from kvorum._base.protocol import namespaces
from kvorum.errors import InvalidArgument, KvorumError, NamespaceExists, Overloaded, QuotaExceeded
from kvorum_node.namespaces.leaders import choose_first_leaders
from kvorum_node.namespaces.placement import Layout, Nodes, wanted_replicas
from kvorum_node.namespaces.view import groups_of, not_found
from kvorum_node.raft.types import DEFAULT_GROUP
from kvorumpb.v1.namespace_pb2 import (
    Catalogue,
    CatalogueNamespace,
    CreateNamespace,
    DropNamespace,
    NamespaceSettings,
    SetNamespace,
)


def create(namespace_map: Catalogue, request: CreateNamespace, nodes: Nodes) -> None:
    """Add a namespace, with its replicas on some of the nodes.

    Raises:
        QuotaExceeded: all nodes that run have an alarm.
        Overloaded: the nodes that have room for the replicas are down.
    """
    name = namespaces.check_name(request.name)
    existing = _find(namespace_map, name)
    if existing is not None and existing.request_id == request.request_id != 0:
        return
    if existing is not None or name == namespaces.DEFAULT:
        its_id = DEFAULT_GROUP if existing is None else groups_of(existing)[0]
        raise NamespaceExists(f"the namespace {name!r} exists already", namespace=name, id=its_id)
    if any(restore.name == name for restore in namespace_map.restores):
        raise NamespaceExists(f"the namespace {name!r} is being restored", namespace=name)
    check_settings(request.settings)
    namespaces.check_limit("partitions", request.partitions, "MAX_PARTITIONS")
    count = max(1, request.partitions)
    before = sum(len(one.groups) for one in (*namespace_map.namespaces, *namespace_map.restores))
    namespaces.check_limit("namespaces and partitions", before + count, "MAX_GROUPS")
    namespace = namespace_map.namespaces.add(
        name=name, partitions=request.partitions, request_id=request.request_id
    )
    namespace.settings.replicas = limits.DEFAULT_REPLICAS
    namespace.settings.MergeFrom(request.settings)
    layout = Layout(namespace_map, nodes, sizes={})
    replicas = wanted_replicas(namespace.settings.replicas, nodes)
    check_room(namespace_map, nodes, further=[replicas] * count)
    for _ in range(count):
        chosen = layout.place_new(name, replicas)
        if not chosen:
            raise _no_room(nodes)
        namespace_map.last_group = max(namespace_map.last_group, DEFAULT_GROUP) + 1
        namespace.groups.add(id=namespace_map.last_group, founders=chosen, active=chosen)
    choose_first_leaders(namespace_map, name, nodes)


def set_settings(namespace_map: Catalogue, request: SetNamespace, nodes: Nodes) -> None:
    """Change the settings that are present in the request."""
    name = request.name or namespaces.DEFAULT
    namespace = _find(namespace_map, name)
    if name == namespaces.DEFAULT and request.settings.HasField("replicas"):
        raise InvalidArgument(
            "the namespace 'default' has a replica on every node, because it also describes the"
            " cluster: use another namespace for data that needs fewer replicas"
        )
    if namespace is None and name != namespaces.DEFAULT:
        raise not_found(name)
    if request.settings.HasField("evict"):
        raise InvalidArgument("whether a namespace evicts can only be chosen when it is created")
    if namespace is None:
        namespace = namespace_map.namespaces.add(name=name)
    grows = request.settings.replicas > namespace.settings.replicas
    namespace.settings.MergeFrom(request.settings)
    check_settings(namespace.settings)
    if grows:
        check_room(namespace_map, nodes)


def drop(namespace_map: Catalogue, request: DropNamespace) -> None:
    """Remove a namespace. The nodes then delete its replicas."""
    if request.name in ("", namespaces.DEFAULT):
        raise InvalidArgument("the namespace 'default' cannot be dropped")
    namespace = _find(namespace_map, request.name)
    if namespace is not None and request.id in (0, namespace.groups[0].id):
        namespace_map.namespaces.remove(namespace)
    elif not request.id:
        raise not_found(request.name)


def check_room(namespace_map: Catalogue, nodes: Nodes, *, further: Iterable[int] = ()) -> None:
    """Raise LimitExceeded unless the nodes have room for all replicas.

    `further` has the number of replicas of each group that is about to be added.
    """
    staying = wanted_replicas(len(nodes), nodes)
    wanted = [*further]
    for namespace in (*namespace_map.namespaces, *namespace_map.restores):
        wanted += [min(namespace.settings.replicas, staying)] * len(namespace.groups)
    each = math.ceil(sum(wanted) / staying)
    namespaces.check_limit("replicas on each node", each, "MAX_NODE_REPLICAS")
    _check_files(wanted, nodes)


def _check_files(wanted: list[int], nodes: Nodes) -> None:
    """Raise LimitExceeded unless the limits on open files allow all wanted replicas.

    The sum of the limits is not enough. A node has only one replica of each group, however high its
    limit is, so the other replicas must fit on the nodes with lower limits.
    """
    rooms = {node: state.room for node, state in nodes.items() if not state.draining}
    ranked = sorted(rooms, key=lambda node: -rooms[node].max_replicas)
    for large in range(min(len(ranked), limits.MAX_REPLICAS)):
        small = ranked[large:]
        rest = sum(max(0, replicas - large) for replicas in wanted)
        missing = rest - sum(rooms[node].max_replicas for node in small)
        room = rooms[small[-1]]
        room.require_files(small[-1], room.max_replicas + math.ceil(missing / len(small)))


def _no_room(nodes: Nodes) -> KvorumError:
    alarms = [state.room.alarm for state in nodes.values() if state.takes_replicas]
    if alarms and all(alarms):
        return QuotaExceeded(f"no running node has space for a further namespace: {alarms[0]}")
    return Overloaded("no running node can take further replicas: see `kvorum status`")


def _find(namespace_map: Catalogue, name: str) -> CatalogueNamespace | None:
    return next((found for found in namespace_map.namespaces if found.name == name), None)


def check_settings(settings: NamespaceSettings) -> None:
    """Raise InvalidArgument unless a namespace can have these settings."""
    if settings.HasField("replicas") and not settings.replicas:
        raise InvalidArgument("a namespace needs at least one replica")
    namespaces.check_limit("replicas", settings.replicas, "MAX_REPLICAS")
    if settings.history_ms and settings.history_ms < 1000:
        raise InvalidArgument("the history of a namespace must be at least one second")
    if settings.quota_bytes < 0:
        raise InvalidArgument("the quota of a namespace must not be negative")
    if settings.evict and not settings.quota_bytes:
        raise InvalidArgument("a namespace that evicts needs a quota")
