"""Writes the report of a run: report.json for programs, report.txt and the console for people."""

import io
import json
import platform
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, astuple
from pathlib import Path
from typing import Any, Final

from rich.console import Console
from rich.table import Table

from tools.chaos.groups import ALL_GROUPS
from tools.chaos.judge import Evidence, Judgement, Stall
from tools.chaos.run import MOVES, Options, Outcome

type Judgements = Mapping[str, Judgement]
"""By the name of the group."""


def findings(judgements: Judgements) -> list[str]:
    """Everything that is wrong. Empty if the run has passed."""
    return [f"{name}: {text}" for name, one in judgements.items() for text in one.findings]


def _stalls(judgements: Judgements) -> dict[str, Stall]:
    """For each fault, the longest times of all groups."""
    return {
        fault: Stall(
            *map(
                max, zip(*(astuple(one.stalls[fault]) for one in judgements.values()), strict=True)
            )
        )
        for fault in next(iter(judgements.values())).stalls
    }


def as_json(options: Options, outcome: Outcome, judgements: Judgements) -> dict[str, Any]:
    """The times of events are seconds since the start of the run."""
    events = [
        {
            **asdict(event),
            **{
                name: round(getattr(event, name) - outcome.started, 3)
                for name in ("struck", "repaired", "recovered")
            },
        }
        for event in outcome.events
    ]
    return {
        "passed": not findings(judgements),
        "findings": findings(judgements),
        "seed": options.seed,
        "seconds": options.seconds,
        "nodes": options.nodes,
        "network": outcome.network,
        "node_flags": list(options.node_flags),
        "system": f"{platform.system()} {platform.release()}, Python {platform.python_version()}",
        "log_lines": outcome.log_lines,
        "left_out": outcome.left_out,
        "moves": outcome.log_lines[MOVES],
        "dropped_namespaces": outcome.changes.dropped,
        "groups": {
            name: _group_as_json(outcome.evidence[name], one) for name, one in judgements.items()
        },
        "stalls": {fault: asdict(stall) for fault, stall in _stalls(judgements).items()},
        "events": events,
    }


def _group_as_json(evidence: Evidence, judgement: Judgement) -> dict[str, Any]:
    return {
        "calls": judgement.calls,
        "errors": judgement.errors,
        "acknowledged_ledger_writes": judgement.acknowledged_writes,
        "lost_ledger_writes": judgement.lost_writes,
        "counters": asdict(judgement.counters),
        "leases": asdict(judgement.leases),
        "watches": asdict(judgement.watches),
        "near_cache": asdict(judgement.near_cache),
        "checker": {
            "outcome": judgement.verdict.outcome.value,
            "operations": judgement.verdict.operations,
            "partitions": judgement.verdict.partitions,
            "steps": judgement.verdict.steps,
        },
        "contents": {name: asdict(content) for name, content in evidence.contents.items()},
    }


def write(options: Options, outcome: Outcome, judgements: Judgements) -> str:
    """Write both files, and return the text for people."""
    content = as_json(options, outcome, judgements)
    text = as_text(options, outcome, judgements)
    (options.directory / "report.json").write_text(json.dumps(content, indent=2) + "\n")
    (options.directory / "report.txt").write_text(text)
    return text


def as_text(options: Options, outcome: Outcome, judgements: Judgements) -> str:
    console = Console(file=io.StringIO(), width=100)
    table = Table(title=_title(options, outcome))
    table.add_column("fault")
    for column in ("times", "lasted up to", "longest stall", "after the repair"):
        table.add_column(column, justify="right")
    for fault, stall in _stalls(judgements).items():
        seconds = (
            stall.longest_fault_seconds,
            stall.longest_seconds,
            stall.longest_after_repair_seconds,
        )
        table.add_row(fault, str(stall.times), *(f"{value:.2f} s" for value in seconds))
    console.print(table)
    for line in _summary(outcome, judgements):
        console.print(line, highlight=False, markup=False)
    assert isinstance(console.file, io.StringIO)
    return console.file.getvalue()


def _title(options: Options, outcome: Outcome) -> str:
    return (
        f"{options.nodes} nodes, {options.seconds:.0f} s of faults, seed {options.seed},"
        f" network: {outcome.network}"
    )


def _summary(outcome: Outcome, judgements: Judgements) -> Sequence[str]:
    lines: list[str] = []
    for name, judgement in judgements.items():
        lines += [name, *(f"  {line}" for line in _summary_of(outcome.evidence[name], judgement))]
    changes, wrong = outcome.changes, findings(judgements)
    return [
        *lines,
        f"created and dropped: {changes.dropped} namespaces, {changes.acknowledged} writes",
        f"logs: {', '.join(f'{count} {what}' for what, count in outcome.log_lines.items())}",
        *(f"left out: {fault}, {reason}" for fault, reason in outcome.left_out.items()),
        *(f"WRONG: {finding}" for finding in wrong),
        "FAILED" if wrong else "passed",
    ]


def _summary_of(evidence: Evidence, judgement: Judgement) -> Sequence[str]:
    verdict = judgement.verdict
    errors = ", ".join(
        f"{count} {error}" for error, count in Counter(judgement.errors).most_common()
    )
    calls = ", ".join(f"{count} {name}" for name, count in judgement.calls.items())
    checked = f"{verdict.operations} operations in {verdict.partitions} partitions"
    contents = evidence.contents.values()
    writes, lost = judgement.acknowledged_writes, judgement.lost_writes
    counters, leases, watches = judgement.counters, judgement.leases, judgement.watches
    counted = (
        f"counters: {counters.counters}, {counters.acknowledged} adds acknowledged,"
        f" {counters.in_doubt} in doubt"
    )
    leased = (
        f"leases: {leases.writes} times set, {leases.found} found, {leases.expired} expired; up to"
        f" {leases.most_early_seconds:.3f} s early and {leases.most_late_seconds:.3f} s late"
    )
    near = judgement.near_cache
    cached = (
        f"near cache: {near.reads} reads, {near.hits} hits, up to {near.oldest_seconds:.3f} s old"
    )
    revisions = ", ".join(f"{name} {count}" for name, count in watches.revisions.items())
    watched = (
        f"watches: {watches.changes} changes, {watches.expiries} expiries,"
        f" {watches.writes} acknowledged writes; revisions told: {revisions}"
    )
    return [
        f"calls: {calls}" + (f" ({errors})" if errors else ""),
        f"history: {verdict.outcome.value}, {checked}, {verdict.steps} steps",
        f"ledger: {writes} writes acknowledged, {lost} lost",
        counted,
        leased,
        watched,
        cached,
        f"log time: strayed by {watches.log_time_stray_seconds:.3f} s",
        f"replicas: {len(contents)} compared, "
        + ("all hold the same" if len(set(contents)) == 1 else f"{len(set(contents))} contents"),
    ]


def remove(directory: Path, *patterns: str) -> None:
    """Delete the files that a run has written to its directory. Other files remain."""
    for pattern in patterns:
        for path in directory.glob(pattern):
            path.unlink()


def remove_histories(directory: Path) -> None:
    remove(directory, "c*.log", "w*.log", "n*.log")
    for group in ALL_GROUPS:
        folder = group.folder(directory)
        remove(folder, "*.jsonl")
        with suppress(OSError):  # it has other files
            folder.rmdir()


REPORTS: Final = ("report.json", "report.txt")
