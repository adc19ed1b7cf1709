"""Shows the contents of a snapshot file, and the progress of a command that works on it."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from datetime import UTC, datetime, timedelta
from itertools import groupby
from typing import TYPE_CHECKING, Any

from kvorum._programs.cli_base import console
from kvorum.units import format_size

if TYPE_CHECKING:
    from rich.progress import Progress

    from kvorum._base.protocol.snapshot_file import Section


@contextmanager
def progress(what: str, total_bytes: int | None = None) -> Iterator[Progress]:
    """Show a progress bar for bytes, if stderr is a terminal."""
    from rich import progress as bars  # noqa: PLC0415 - would delay the start of a node

    class SpeedColumn(bars.ProgressColumn):  # That of rich has only decimal units.
        def render(self, task: bars.Task) -> str:
            return f"{format_size(int(task.speed or 0))}/s"

    terminal = console.err()
    display = bars.Progress(
        bars.TextColumn("{task.description}"),
        bars.BarColumn(),
        bars.DownloadColumn(binary_units=True),
        SpeedColumn(),
        bars.TimeElapsedColumn(),
        console=terminal,
        transient=True,
        disable=not terminal.is_terminal,
    )
    display.add_task(what, total=total_bytes)
    with nullcontext() if display.disable else display:  # as in progress.py
        yield display


def describe(sections: Sequence[Section], file_format: int, file_bytes: int) -> dict[str, Any]:
    """Return the fields for `--json`. Except for the sizes, they describe the first state."""
    from kvorum._base.protocol.snapshot_file import NAMESPACES  # noqa: PLC0415 - imports protobuf

    states = [_describe_state(section) for section in sections]
    facts: dict[str, Any] = {**states[0], **_sizes(states)}
    facts.update(format=file_format, file_bytes=file_bytes)
    if file_format == NAMESPACES:
        by_name = groupby(sections, key=lambda section: section.namespace.name)
        facts["namespaces"] = [_describe_namespace([*some]) for _, some in by_name]
    return facts


def _describe_namespace(sections: Sequence[Section]) -> dict[str, Any]:
    namespace = sections[0].namespace
    groups = [{"name": str(section), **_describe_state(section)} for section in sections]
    return {
        "name": namespace.name,
        "partitions": namespace.partitions,
        "replicas": namespace.settings.replicas or None,
        **_sizes(groups),
        "groups": groups,
    }


def _sizes(states: Sequence[dict[str, Any]]) -> dict[str, int]:
    return {key: sum(state[key] for state in states) for key in ("record_count", "content_bytes")}


def _describe_state(section: Section) -> dict[str, Any]:
    from kvorum._base.protocol.snapshot_file import format_of  # noqa: PLC0415 - imports protobuf

    header, trailer = section.header, section.trailer
    return {
        "format": format_of(header),
        "cluster_id": header.cluster_id,
        "node": header.node,
        "version": header.version,
        "index": header.index,
        "term": header.term,
        "revision": header.revision,
        "log_time": _time(header.log_time_ms),
        "taken_at": _time(header.taken_at_ms),
        "record_count": trailer.record_count,
        "content_bytes": trailer.content_bytes,
        "hash": trailer.content_hash.hex() or None,
        "checksum": trailer.checksum.hex(),
    }


def _time(ms: int) -> str:
    try:
        time = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=ms)
    except OverflowError:  # a node with a wrong clock must not make the file unreadable
        time = datetime.max.replace(tzinfo=UTC)
    return time.isoformat(timespec="milliseconds")


def summary(facts: dict[str, Any]) -> str:
    """Return one line about a snapshot with the fields from `describe`."""
    size = f"{facts['record_count']:,} records, {format_size(facts['content_bytes'])}"
    match [namespace["name"] for namespace in facts.get("namespaces", ())]:
        case []:
            position = f"{facts['index']}@{facts['term']}"
            return f"revision {facts['revision']:,} of {facts['node']} at {position}: {size}"
        case [name]:
            return f"only the namespace {name}: {size}"
        case names:
            return f"{len(names):,} namespaces: {size}"
