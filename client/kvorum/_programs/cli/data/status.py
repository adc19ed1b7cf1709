"""`kvorum status`: shows the status of every node, or the owner of an embedded store."""

import json
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.markup import escape

from kvorum._calls.target import Directory, parse_target
from kvorum._programs.cli_base import console, namespace_view, node_view, transfer_view
from kvorum._programs.cli_base.durations import METAVAR, seconds
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import (
    FAILED,
    JsonOption,
    TargetOption,
)
from kvorum._programs.cli_base.store import choose_namespace, choose_target, with_admin
from kvorum._programs.monitoring import node_status, placement, transfers
from kvorum.errors import KvorumError, PermissionDenied

if TYPE_CHECKING:
    from kvorum._programs.admin.cluster import ClusterAdmin, Status, Survey


def status(
    *,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: Annotated[
        float,
        typer.Option(
            parser=seconds(0.001),
            metavar=METAVAR,
            help="The timeout for each node.",
        ),
    ] = 2.0,
) -> None:
    """Show the status of every node of the cluster, or the owner of an embedded store.

    Roles and log positions are those of the namespace `default`, or of the group that --namespace
    names. For a partitioned namespace, that is its first partition. If there are other namespaces,
    a summary of them follows. The last table shows the replicas that receive a snapshot, in all
    namespaces, and says why a replica cannot catch up.

    The exit status is 1 if no node answers.
    """
    if isinstance(place := parse_target(choose_target(target)), Directory):
        from kvorum._programs.cli.data import directory_status  # noqa: PLC0415 - imports the node

        directory_status.show(place.path, as_json=as_json)
        return
    name = choose_namespace(choose_target(target), namespace)

    async def ask(admin: ClusterAdmin) -> tuple[placement.ClusterState, list[str]]:
        look = await placement.look(admin, name, timeout=timeout)
        return look, await admin.broken_paths(look.survey, timeout=timeout)

    look, broken_paths = with_admin(target, ask)
    survey = look.survey
    if as_json:
        rows = [_status_row(address, outcome) for address, outcome in survey.outcomes.items()]
        facts = {
            "nodes": rows,
            "loads": node_status.loads(survey.answers.values()),
            "transfers": [*map(transfers.describe, transfers.collect(survey.answers.values()))],
        }
        print(json.dumps({**facts, **namespace_view.describe_summary(look)}, indent=2))
    else:
        if look.group:
            console.out().print(f"roles and positions in {look.group}:")
        _print_survey(survey)
        for part in namespace_view.summary(look):
            console.out().print(part)
        transfer_view.print_transfers(survey.answers.values())
    for address in broken_paths:
        console.err().print(
            f"{escape(survey.answers[address].name)} runs, but does not answer this client at"
            f" {escape(address)}: another node relays the calls. Check the network on this path",
            soft_wrap=True,
        )
    if not survey.answers:
        raise typer.Exit(FAILED)


def _status_row(address: str, outcome: Status | KvorumError) -> dict[str, Any]:
    problem = str(outcome) if isinstance(outcome, KvorumError) else None
    status = None if isinstance(outcome, KvorumError) else outcome
    return {
        "address": address,
        "name": status.name if status else None,
        "role": node_status.role(status),
        "leader": status.leader or None if status else None,
        **node_status.counters(status),
        "log_bytes": status.log_bytes if status else None,
        **node_status.space(status),
        "version": status.version if status else None,
        **node_status.feature_level(status),
        "stalled_members": node_status.stalled(status) if status else None,
        "found_problems": node_status.problems([status]) if status else None,
        "problem": problem,
    }


def _print_survey(survey: Survey) -> None:
    numbers = node_view.COUNTER_HEADINGS
    table = console.new_table(
        "address", "name", "role", *numbers, "version", numbers=numbers, cut=["address"]
    )
    problems = []
    for address, outcome in survey.outcomes.items():
        if isinstance(outcome, KvorumError):
            state = "denied" if isinstance(outcome, PermissionDenied) else "unreachable"
            table.add_row(address, "", f"[red]{state}[/]")
            problems.append(str(outcome))
            continue
        table.add_row(
            address,
            outcome.name,
            node_view.role_markup(node_status.role(outcome)),
            *map(node_view.cell, node_status.counters(outcome).values()),
            outcome.version,
        )
    console.out().print(table)
    if survey.answers:
        sizes = node_view.SPACE_HEADINGS[1:-1]
        room = console.new_table(*node_view.SPACE_HEADINGS, numbers=sizes)
        for status in survey.answers.values():
            room.add_row(*node_view.space_row(status))
        console.out().print()
        console.out().print(room)
    node_view.print_history(survey.answers.values())
    node_view.print_feature_level(survey.answers.values())
    node_view.print_alarms(survey.answers.values())
    node_view.print_security_warnings(survey.answers.values())
    node_view.print_problems(survey.answers.values())
    node_view.print_high_loads(survey.answers.values())
    for problem in problems:
        console.err().print(escape(problem), soft_wrap=True)
