"""Formats queues and jobs for terminals and `--json`."""

import shlex
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Any, Final

from rich.text import Text

from kvorum._programs.cli_base import console
from kvorum._programs.json_lines import json_text
from kvorum.patterns import JobInfo, JobState, QueueStatistics
from kvorum.patterns.pattern_search import Place
from kvorum.units import format_duration, format_size

_PREVIEW_BYTES: Final = 200
_SHOWN_BYTES: Final = 10_000
"""Of the value of a single job. --json prints the whole value."""

_COLUMNS: Final[Mapping[JobState, tuple[str, ...]]] = {
    "running": ("worker", "for", "attempt"),
    "waiting": ("for", "priority"),
    "delayed": ("due in", "reason"),
}
"""The columns between the ID and the value."""


def describe_queue(queue: Place, counts: QueueStatistics) -> dict[str, Any]:
    return {"name": queue.name, "partition": queue.partition or None, **asdict(counts)}


def label(queue: Place) -> str:
    return f"{queue.name} ({queue.partition})" if queue.partition else queue.name


def describe_job(job: JobInfo[Any], *, with_value: bool = False) -> dict[str, Any]:
    times = {"due_at": job.due_at, "started_at": job.started_at, "died_at": job.died_at}
    return {
        "id": job.id,
        "run_id": job.run_id,
        "state": job.state,
        "attempts": job.attempts,
        "priority": job.priority,
        "key": job.key,
        "group": job.group,
        "schedule": job.schedule,
        "worker": job.worker,
        **{name: at and at.isoformat(timespec="milliseconds") for name, at in times.items()},
        "errors": list(job.errors),
        "traceback": job.traceback,
        "bytes": len(job.data),
        **(json_text.describe_value(job.data) if with_value else {}),
    }


def print_queues(queues: Sequence[tuple[Place, QueueStatistics]]) -> None:
    numbers = ("waiting", "delayed", "running", "dead", "oldest")
    table = console.new_table("queue", *numbers, numbers=numbers)
    for queue, counts in queues:
        table.add_row(
            console.line(label(queue)),
            *(f"{count:,}" for count in (counts.waiting, counts.delayed, counts.running)),
            Text(f"{counts.dead:,}", "red" if counts.dead else ""),
            _oldest(counts) if counts.waiting else "-",
        )
    console.out().print(table)


def _oldest(counts: QueueStatistics) -> str:
    seconds = "at least " * counts.has_more_groups + format_duration(int(counts.oldest_seconds))
    return seconds + " (paused)" * counts.is_oldest_paused


def print_groups(counts: QueueStatistics, limit: int) -> None:
    """Print the largest groups, and up to `limit` paused ones."""
    groups = dict.fromkeys(counts.largest_groups[:limit] + counts.paused_groups[:limit])
    if not groups:
        return
    table = console.new_table("group", "jobs", "state", "oldest", numbers=["jobs", "oldest"])
    for group in groups:
        state = Text("paused", "yellow") if group.is_paused else Text("active")
        oldest = format_duration(int(group.oldest_seconds)) if group.oldest_seconds else "-"
        table.add_row(console.line(group.name), f"{group.jobs:,}", state, oldest)
    out = console.out()
    out.print()
    out.print(table)
    if hidden := sum(group not in groups for group in counts.paused_groups):
        out.print(f"and {hidden:,} more that are paused", style="dim")
    if counts.has_more_groups:
        out.print("the queue has more groups, which may be larger", style="dim")


def row(job: JobInfo[Any]) -> list[Text]:
    """Return the cells for `print_section`. They do not keep a large value in memory."""
    if job.started_at is not None:
        cells = [job.worker or "", _since(job.started_at), str(job.attempts)]
    elif job.state == "waiting":
        cells = [_since(job.due_at), str(job.priority)]
    else:
        reason = f"attempt {job.attempts} failed" if job.attempts else job.schedule or "delay"
        cells = [format_duration(int((job.due_at - datetime.now(UTC)).total_seconds())), reason]
    return [console.line(cell) for cell in (job.id, *cells, _value(job, _PREVIEW_BYTES))]


def print_section(state: JobState, rows: Sequence[list[Text]], total: int) -> None:
    """Print the first jobs in a state."""
    if not rows:
        return
    table = console.new_table(state, *_COLUMNS[state], "value", cut=["value"])
    for cells in rows:
        cells[-1].no_wrap = True
        table.add_row(*cells)
    out = console.out()
    out.print()
    out.print(table)
    if total > len(rows):
        out.print(f"and {total - len(rows):,} more", style="dim")


def print_schedules(scheduled: Sequence[JobInfo[Any]]) -> None:
    table = console.new_table("key", "schedule", "state", "due", "value", cut=["value"])
    for job in scheduled:
        cells = (job.key, job.schedule, job.state, _moment(job.due_at), _value(job, _PREVIEW_BYTES))
        table.add_row(*(console.line(cell or "") for cell in cells))
    console.out().print(table)


def print_dead_job(job: JobInfo[Any]) -> None:
    out, attempts = console.out(), f"{job.attempts} attempt{'s' * (job.attempts != 1)}"
    died = f"  died {_since(job.died_at)} ago, after {attempts}" if job.died_at else ""
    out.print(console.line(job.id, "bold") + died)
    out.print(
        "  value: ",
        console.line(_value(job, _PREVIEW_BYTES)),
        sep="",
        no_wrap=True,
        overflow="ellipsis",
    )
    for error in job.errors[-1:]:
        out.print("  error: ", console.line(error, "red"), sep="", soft_wrap=True)


def print_job(job: JobInfo[Any], *, is_paused: bool) -> None:
    facts = [
        ("id", job.id),
        ("state", job.state),
        ("worker", job.worker),
        ("started", _moment(job.started_at)),
        ("died", _moment(job.died_at)),
        ("due", _moment(job.due_at) if job.state in ("waiting", "delayed") else None),
        ("schedule", job.schedule),
        ("attempts", str(job.attempts)),
        ("priority", str(job.priority)),
        ("key", job.key),
        ("group", f"{job.group} (paused)" if is_paused else job.group),
        ("value", _value(job, _SHOWN_BYTES)),
        *(("error", error) for error in job.errors),
    ]
    for title, text in facts:
        if text is not None:
            console.out().print(Text(f"{title:8}", "bold"), console.line(text), soft_wrap=True)
    if job.traceback is not None:
        console.out().print(f"\n{job.traceback}", markup=False, soft_wrap=True)


@contextmanager
def progress(verb: str) -> Iterator[Callable[[int], Awaitable[None]]]:
    """Show a spinner in a terminal. The function adds the number of jobs so far."""
    with console.err().status(verb) as spinner:

        async def show(count: int) -> None:
            spinner.update(f"{verb}: {jobs(count)}")

        yield show


def command(verb: str, name: str) -> str:
    return f"`kvorum queue {verb} {shlex.quote(name)}`"


def jobs(count: int) -> str:
    return f"{count:,} job{'s' * (count != 1)}"


def _value(job: JobInfo[Any], limit: int) -> str:
    shown = job.data[:limit].decode(errors="backslashreplace")
    return shown if len(job.data) <= limit else f"({format_size(len(job.data))}) {shown}..."


def _since(at: datetime) -> str:
    return format_duration(int((datetime.now(UTC) - at).total_seconds()))


def _moment(at: datetime | None) -> str | None:
    return None if at is None else at.astimezone().isoformat(" ", "seconds")
