"""Formats namespaces and their placement for tables and JSON.

Rule of this module: the length of a summary does not depend on the number of groups.
"""

import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final

from rich.console import RenderableType
from rich.table import Table
from rich.text import Text

from kvorum import limits
from kvorum._programs.cli_base import console
from kvorum._programs.monitoring import placement, transfers
from kvorum._programs.monitoring.placement import ClusterState, Health, NodeLoad
from kvorum.units import format_duration, format_size

if TYPE_CHECKING:
    from kvorum.namespaces import GroupInfo, NamespaceInfo, NodeInfo, Overview

PAUSED: Final = "moves are paused: `kvorum namespace resume` continues them"

_NAMED_GROUPS: Final = 5
_STYLES: Final = {
    Health.HEALTHY: "green",
    Health.MOVING: "cyan",
    Health.TOO_FEW_REPLICAS: "yellow",
    Health.NO_LEADER: "bold red",
}


def describe(
    namespace: NamespaceInfo, overview: Overview, only: Sequence[GroupInfo] = ()
) -> dict[str, Any]:
    """Return a namespace for JSON, with all its groups or `only` some."""
    return {
        "name": namespace.name,
        "id": namespace.id,
        "replicas": namespace.replicas or None,
        "partitions": namespace.partitions,
        "history_seconds": namespace.history and min(namespace.history, limits.MAX_HISTORY_SECONDS),
        "quota_bytes": namespace.quota,
        "evict": namespace.evict,
        "size_bytes": placement.size_of(namespace),
        "state": str(placement.worst_health(namespace, overview)),
        "groups": [
            asdict(group) | {"state": str(placement.health_of(group, namespace, overview))}
            for group in only or namespace.groups
        ],
    }


def describe_nodes(overview: Overview) -> dict[str, Any]:
    """Return the fields of JSON that describe the placement of all namespaces."""
    loads = placement.loads(overview)
    return {
        "nodes": [
            asdict(node) | asdict(loads.get(node.name, NodeLoad())) for node in overview.nodes
        ],
        "moves_paused": overview.moves_paused,
        "waiting_moves": [asdict(moves) for moves in overview.waiting_moves],
    }


def describe_summary(look: ClusterState) -> dict[str, Any]:
    """Return the additional field for `status` and `top`. It is absent without namespaces."""
    if look.problem is not None:
        return {"namespaces": {"problem": str(look.problem)}}
    if look.overview is None:
        return {}
    found = placement.groups_by_health(look.overview)
    facts = {
        "count": len(look.overview.namespaces),
        "groups": sum(len(one.groups) for one in look.overview.namespaces),
        **{health.name.lower(): found.get(health, []) for health in Health if health},
    }
    return {"namespaces": facts | describe_nodes(look.overview)}


def summary(look: ClusterState, *, is_brief: bool = False) -> Iterator[RenderableType]:
    """The lines for `status` and `top`. There are none without namespaces."""
    if look.problem is not None:
        yield console.line(f"the namespaces are unknown: {look.problem}", "red")
    if (overview := look.overview) is None:
        return
    if not is_brief:
        yield ""
        if overview.nodes:
            yield nodes_table(overview)
    found = placement.groups_by_health(overview)
    groups = sum(len(one.groups) for one in overview.namespaces)
    counts = f"{_counted(len(overview.namespaces), 'namespace')} in {_counted(groups, 'group')}"
    is_catching_up = bool(transfers.collect(look.survey.answers.values()))
    lacking = [one.name for one in overview.namespaces if placement.lacks_replicas(one)]
    yield Text(counts if found or is_catching_up or lacking else f"{counts}, all healthy")
    if lacking and not found and not placement.is_embedded(overview):
        nodes = _counted(len(overview.nodes), "node") if overview.nodes else "few nodes"
        text = f"fewer replicas than set, because the cluster has only {nodes}: {_some(lacking)}"
        yield console.line(text, "yellow")
    for health, names in found.items():
        yield console.line(f"{health}: {_some(names)}", _STYLES[health])
    for moves in overview.waiting_moves:
        yield waiting_line(moves.groups, moves.reason)
    if overview.moves_paused:
        yield Text(PAUSED, "yellow")


def waiting_line(groups: Sequence[str], reason: str) -> RenderableType:
    """Return the line that says why the moves of these groups wait."""
    return console.line(f"moves of {_some(groups)} wait: {reason}", "yellow")


def settings_text(namespace: NamespaceInfo, overview: Overview) -> str:
    """Such as `12 partitions, 3 replicas, history 10m, quota 2 GiB`."""
    parts = [_counted(namespace.partitions, "partition")] if namespace.partitions else []
    replicas = placement.replicas_of(namespace, overview)
    parts.append(f"{replicas} replica{'s' * (replicas != '1')}" if replicas else "on all nodes")
    parts.append(f"history {_history(namespace)}")
    parts.append(f"quota {_quota(namespace)}")
    return ", ".join(parts)


def namespaces_table(overview: Overview) -> Table:
    numbers = ("partitions", "replicas", "history", "size", "quota")
    table = console.new_table("name", *numbers, "state", numbers=numbers)
    for one in overview.namespaces:
        table.add_row(
            console.line(one.name),
            str(one.partitions or "-"),
            placement.replicas_of(one, overview) or "all",
            _history(one),
            "" if (size := placement.size_of(one)) is None else format_size(size),
            _quota(one),
            _state(placement.worst_health(one, overview)),
        )
    return table


def groups_table(
    groups: Sequence[GroupInfo], namespace: NamespaceInfo, overview: Overview
) -> Table:
    numbers = ("revision", "size")
    table = console.new_table("group", "leader", "replicas", *numbers, "state", numbers=numbers)
    down = {node.name: [_absence(node)] for node in overview.nodes if not node.up}
    for group in groups:
        replicas = []
        for one in group.replicas:
            notes = [one.state] * (one.state != "active") + down.get(one.node, [])
            replicas.append(f"{one.node} ({', '.join(notes)})" if notes else one.node)
        table.add_row(
            console.line(group.name),
            console.line(group.leader or "none"),
            console.line(", ".join(replicas)),
            str(group.revision) if group.leader else "",
            format_size(group.size_bytes) if group.leader else "",
            _state(placement.health_of(group, namespace, overview)),
        )
    return table


def nodes_table(overview: Overview, only: Collection[str] | None = None) -> Table:
    """The numbers include all namespaces, also with `only` some nodes."""
    numbers, loads = ("replicas", "leaders"), placement.loads(overview)
    table = console.new_table("name", "host", "zone", *numbers, "state", numbers=numbers)
    for node in overview.nodes:
        if only is None or node.name in only:
            load = loads.get(node.name, NodeLoad())
            state = "up" if node.up else f"[red]{_absence(node)}[/]"
            state += ", draining" if node.draining else ""
            texts = map(console.line, (node.name, node.host, node.zone or "-"))
            table.add_row(*texts, str(load.replicas), str(load.leaders), state)
    return table


def _absence(node: NodeInfo) -> str:
    return "broken link" if node.broken_link else "down"


def _some(names: Sequence[str]) -> str:
    more = f" and {len(names) - _NAMED_GROUPS} more" if len(names) > _NAMED_GROUPS else ""
    return ", ".join(names[:_NAMED_GROUPS]) + more


def _state(health: Health) -> Text:
    return Text(str(health), _STYLES[health])


def _history(namespace: NamespaceInfo) -> str:
    if namespace.history == math.inf:
        return "forever"
    if namespace.history:
        return format_duration(namespace.history)
    return "short" if namespace.evict else "default"


def _quota(namespace: NamespaceInfo) -> str:
    size = format_size(namespace.quota) if namespace.quota else "none"
    return f"{size} (evicts)" if namespace.evict else size


def _counted(count: int, word: str) -> str:
    return f"{count:,} {word}{'' if count == 1 else 's'}"
