"""Formats the status of nodes for tables."""

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Final

from rich.markup import escape

from kvorum._programs.cli_base import console
from kvorum._programs.monitoring import node_status, transfers
from kvorum.units import format_duration, format_size

if TYPE_CHECKING:
    from kvorumpb.v1 import cluster_pb2

_HIGH_LOAD: Final = 0.9
"""The threshold of the alert KvorumNodeOverloaded."""

COUNTER_HEADINGS: Final = ("term", "last", "commit", "applied", "revision")

SPACE_HEADINGS: Final = (
    "name",
    "oldest revision",
    "store",
    "quota",
    "free on disk",
    "files",
    "alarms",
)


def role_markup(name: str | None) -> str:
    """Return the role for a table. The leader is highlighted."""
    return "[bold green]leader[/]" if name == "leader" else escape(name or "")


def print_alarms(statuses: Iterable[cluster_pb2.GetStatusResponse | None]) -> None:
    """Print the alarms below a table."""
    for _, effect, text in node_status.alarm_advice(statuses):
        console.out().print(f"[bold red]{escape(effect)}[/]: {escape(text)}", soft_wrap=True)


def print_history(statuses: Iterable[cluster_pb2.GetStatusResponse]) -> None:
    """Print how far back the history of the leader goes, if it has any."""
    for status in statuses:
        if node_status.role(status) == "leader" and status.history_ms:
            seconds = -(-status.history_ms // 1000)
            console.out().print(f"the history goes back {format_duration(seconds)}")


def print_security_warnings(
    statuses: Iterable[cluster_pb2.GetStatusResponse | None],
) -> None:
    """Print the security warnings below a table."""
    for message in node_status.security_warnings(statuses):
        console.out().print(f"[yellow]security:[/] {escape(message)}", soft_wrap=True)


def print_feature_level(statuses: Collection[cluster_pb2.GetStatusResponse]) -> None:
    """Print the feature level below a table, and why it is not higher."""
    level = max((status.feature_level for status in statuses), default=0)
    if level:
        supported = max(status.supported_feature_level for status in statuses)
        obstacles = sorted(
            {obstacle for status in statuses for obstacle in status.feature_level_obstacles}
        )
        line = f"feature level {level}" + (f" of {supported}" if level < supported else "")
        line += f": {'; '.join(obstacles)}" if obstacles else ""
        console.out().print(escape(line), soft_wrap=True)


def print_problems(statuses: Collection[cluster_pb2.GetStatusResponse | None]) -> None:
    """Print the problems of nodes and the stalled members below a table."""
    for problem in node_status.problems(statuses):
        console.out().print(
            f"[bold red]{escape(problem['kind'])}[/]: {escape(problem['message'])}. See"
            " docs/operations/monitoring.md#problems",
            soft_wrap=True,
        )
    for name in transfers.unexplained_stalls(statuses):
        console.out().print(
            f"[bold red]{escape(name)} is stalled[/]: it answers, but stores no entries. Check its"
            " log output and its disk. If you replace it, keep its data directory until it has been"
            " removed: docs/operations/members.md#replace-a-node",
            soft_wrap=True,
        )


def print_high_loads(statuses: Collection[cluster_pb2.GetStatusResponse]) -> None:
    """Warn of nodes without spare capacity. This is no problem if it is brief, as in an import."""
    for name, load in node_status.loads(statuses).items():
        if load > _HIGH_LOAD:
            console.warn(
                f"{name} has a load of {load:.0%}. If this lasts, it is overloaded, and calls wait"
                " or fail. See docs/operations/troubleshooting.md"
            )


def space_row(status: cluster_pb2.GetStatusResponse) -> list[str]:
    """Return the row for a table with SPACE_HEADINGS. Sizes are rounded."""
    from kvorumpb.v1 import cluster_pb2  # noqa: PLC0415 - loaded already if there is a status

    kinds = {alarm.kind for alarm in status.alarms if alarm.node == status.name}
    names = [cluster_pb2.Alarm.Kind.Name(kind).lower().replace("_", " ") for kind in sorted(kinds)]
    free = node_status.free_bytes(status)
    return [
        escape(status.name),
        str(status.oldest_revision),
        store_size(status),
        format_size(status.quota_bytes) if status.quota_bytes else "none",
        "" if free is None else format_size(free),
        f"{status.open_files}/{_short(status.max_open_files)}" if status.max_open_files else "",
        f"[bold red]{', '.join(names)}[/]" if names else "none",
    ]


def store_size(status: cluster_pb2.GetStatusResponse) -> str:
    """Empty if the node hides the size from this user."""
    is_hidden = not (status.store_bytes or status.HasField("activity"))
    return "" if is_hidden else format_size(status.store_bytes)


def _short(count: int) -> str:
    """Shorten a limit for a narrow column: 1024, 524k, 1M."""
    if count >= 1_000_000:
        return f"{count // 1_000_000}M"
    return f"{count // 1000}k" if count >= 100_000 else str(count)


def cell(value: object) -> str:
    """Format a value for a table. None becomes an empty cell."""
    return "" if value is None else escape(str(value))
