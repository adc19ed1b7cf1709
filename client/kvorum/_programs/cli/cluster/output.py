"""Prints the state of a local cluster as tables and JSON, and hints about the next steps."""

import json
import shlex
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any, Final

from rich.markup import escape

from kvorum._programs.cli_base import console, membership, node_view, transfer_view
from kvorum._programs.local_cluster.cluster_file import (
    default_directory,
)
from kvorum._programs.local_cluster.local_tls import variables_of
from kvorum._programs.monitoring import node_status

if TYPE_CHECKING:
    from kvorum._programs.local_cluster.cluster import LocalCluster, NodeReport

CUT_OFF: Final = "cut off"
STATE_STYLES: Final = {"running": "green", "paused": "yellow", "dead": "red", CUT_OFF: "yellow"}


def print_started(
    cluster: LocalCluster, reports: Sequence[NodeReport], started: Sequence[str]
) -> None:
    """Print the result of `kvorum cluster up`."""
    out = console.out()
    before = [report for report in reports if report.node.name not in started]
    if started:
        out.print(f"[green]started[/] {', '.join(started)}")
    for report in before:
        out.print(f"{report.node.name} was already {report.state.value}")
    table = console.new_table("name", "address", "admin", "role", "pid", "data dir", "log file")
    for report in reports:
        node = report.node
        table.add_row(
            node.name,
            node.address,
            node.admin,
            node_view.role_markup(node_status.role(report.status)) or _state_markup(report),
            node_view.cell(report.pid),
            escape(console.show_path(node.data_dir)),
            escape(console.show_path(node.log_file)),
        )
    out.print()
    out.print(table)
    _print_next_steps(cluster)


def print_status(cluster: LocalCluster, reports: Sequence[NodeReport]) -> None:
    """Print the result of `kvorum cluster status`."""
    cut_off = cluster.cut_off
    numbers = (*node_view.COUNTER_HEADINGS, "pid")
    table = console.new_table(
        "name", "address", "state", "role", *numbers, numbers=numbers, cut=["address"]
    )
    for report in reports:
        table.add_row(
            report.node.name,
            report.node.address,
            _state_markup(report, cut_off),
            node_view.role_markup(node_status.role(report.status)),
            *map(node_view.cell, node_status.counters(report.status).values()),
            node_view.cell(report.pid),
        )
    console.out().print(table)
    node_view.print_alarms(report.status for report in reports)
    node_view.print_security_warnings(report.status for report in reports)
    node_view.print_problems([report.status for report in reports])
    transfer_view.print_transfers([report.status for report in reports])
    for report in reports:
        if report.problem:
            console.err().print(f"{report.node.name}: {escape(report.problem)}", soft_wrap=True)


def print_json(cluster: LocalCluster, reports: Sequence[NodeReport], **more: Any) -> None:
    """Print the target, the additional fields, the variables for TLS, and the nodes."""
    if variables := variables_of(cluster.directory):
        more["variables"] = variables
    cut_off = cluster.cut_off
    rows = [_row(report, cut_off) for report in reports]
    print(json.dumps({"target": cluster.target, **more, "nodes": rows}, indent=2))


def explain_interrupted_add(cluster: LocalCluster, before: Collection[str]) -> None:
    """After `add` was interrupted, print the state of the new node and how to continue."""
    added = next((node for node in cluster.nodes if node.name not in before), None)
    if added is None:
        console.err().print(
            "interrupted. If a member was already added, `kvorum member list` shows it as"
            f" {membership.NOT_STARTED}: remove it with `kvorum cluster remove NAME`",
            soft_wrap=True,
        )
    elif cluster.state(added.name).value == "dead":
        console.err().print(
            f"interrupted. {added.name} is a member, but is not running: start it with"
            f" `kvorum cluster restart {added.name}`, or remove it with"
            f" `kvorum cluster remove {added.name}`",
            soft_wrap=True,
        )
    else:
        membership.explain_continued_join(added.name)


def _row(report: NodeReport, cut_off: Collection[str]) -> dict[str, Any]:
    """Return the node for `--json`. Unknown values are None."""
    node = report.node
    return {
        "name": node.name,
        "address": node.address,
        "admin": node.admin,
        "cut_off": node.name in cut_off,
        "state": report.state.value,
        "role": node_status.role(report.status),
        **node_status.counters(report.status),
        **node_status.space(report.status),
        "pid": report.pid,
        "data_dir": str(node.data_dir.absolute()),
        "log_file": str(node.log_file.absolute()),
        "problem": report.problem or None,
    }


def _state_markup(report: NodeReport, cut_off: Collection[str] = ()) -> str:
    is_cut_off = report.node.name in cut_off and report.state.value == "running"
    state = CUT_OFF if is_cut_off else report.state.value
    return f"[{STATE_STYLES[state]}]{state}[/]"


def _print_next_steps(cluster: LocalCluster) -> None:
    here = cluster.directory.absolute() == default_directory().absolute()
    target = "" if here else f" --target {cluster.target}"
    directory = "" if here else f" --dir {console.show_path(cluster.directory)}"
    console.out().print(
        "\nTry:\n"
        f"  kvorum put greeting hello{escape(target)}\n"
        f"  kvorum get greeting{escape(target)}\n"
        f"  kvorum cluster kill leader{escape(directory)}\n"
        f"  kvorum cluster status{escape(directory)}\n"
        "From Python:\n"
        f'  kv = await kvorum.open("{escape(cluster.target)}")',
        soft_wrap=True,
    )
    variables = variables_of(cluster.directory)
    if variables:
        console.out().print("Programs, and commands with --target, need these variables:")
        for name, value in variables.items():
            console.out().print(f"  export {name}={escape(shlex.quote(value))}", soft_wrap=True)
