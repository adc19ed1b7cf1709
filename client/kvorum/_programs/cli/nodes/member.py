"""`kvorum member list | add | promote | remove | move-leader`: the members of a cluster.

The command asks the nodes of the target for the leader, and the leader for the change. If the
command is interrupted, a change that has started continues without it. A message tells the user so.
"""

import asyncio
import json
import shlex
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer
from rich.markup import escape

from kvorum._base.protocol.exposure import OPEN_WARNING, is_loopback
from kvorum._programs.cli.nodes import node_commands
from kvorum._programs.cli_base import console, node_view
from kvorum._programs.cli_base.durations import METAVAR, seconds
from kvorum._programs.cli_base.membership import (
    NOT_STARTED,
    ForceOption,
    explain_continued_join,
    explain_refusal,
    explain_waiting_moves,
    has_not_started,
    showing_removal,
    waiting_text,
)
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import FAILED, INTERRUPTED, ClusterOption, JsonOption
from kvorum._programs.cli_base.store import choose_namespace, choose_target, with_admin
from kvorum._programs.cli_base.transfer_view import look_with, waiting
from kvorum._programs.monitoring import node_status
from kvorum.errors import KvorumError, MembershipChangeRefused

if TYPE_CHECKING:
    from kvorum._programs.admin.cluster import ClusterAdmin, Survey
    from kvorumpb.v1 import cluster_pb2


app = typer.Typer(help="Show and change the members of a cluster.")
app.command("set-address")(node_commands.set_address)

NameArgument = Annotated[str, typer.Argument(help="The name of the member, such as n4.")]
TimeoutOption = Annotated[
    float,
    typer.Option(parser=seconds(0.1), metavar=METAVAR, help="The timeout of the change."),
]
TIMEOUT_SECONDS: Final = 30.0


@app.command("list")
def list_(*, as_json: JsonOption = False, target: ClusterOption = None) -> None:
    """Show the members of the cluster, as reported by the leader.

    The exit status is 1 if no node answers.
    """
    survey = with_admin(target, lambda admin: admin.survey())
    survey.refuse_several_clusters()
    view = survey.best
    if view is None:
        for problem in survey.outcomes.values():
            console.print_error(str(problem))
        raise typer.Exit(FAILED)
    rows = [_row(member, view, survey) for member in view.members]
    missing = {
        member.name: NOT_STARTED if survey.leader and has_not_started(member) else "unreachable"
        for member in view.members
    }
    if as_json:
        facts = {"cluster_id": view.cluster_id, "leader": view.leader or None, "term": view.term}
        print(json.dumps({**facts, "members": rows}, indent=2))
        return
    numbers = ("match", "lag")
    table = console.new_table(
        "name", "address", "kind", "role", *numbers, "active", numbers=numbers, cut=["address"]
    )
    for row in rows:
        table.add_row(
            row["name"],
            escape(row["address"]),
            "learner, joining" if row["joining"] else row["kind"],
            node_view.role_markup(row["role"]) or f"[red]{missing[row['name']]}[/]",
            node_view.cell(row["match_index"]),
            node_view.cell(row["lag"]),
            _activity(row),
        )
    console.out().print(table)
    if not survey.leader:
        console.err().print(f"no leader answers: these are the members according to {view.name}")


def _activity(row: dict[str, Any]) -> str:
    if row["stalled"]:
        return "[red]stalled[/]"
    return {True: "yes", False: "[red]no[/]", None: ""}[row["active"]]


@app.command()
def add(
    address: Annotated[str, typer.Argument(help="The address of the new node, host:port.")],
    *,
    name: Annotated[
        str | None, typer.Option(help="The name of the member. Default: the next unused name.")
    ] = None,
    learner: Annotated[
        bool, typer.Option("--learner", help="Keep the member a learner until it is promoted.")
    ] = False,
    force: ForceOption = False,
    wait: Annotated[
        bool, typer.Option("--wait", help="Wait until the node was started and is a voter.")
    ] = False,
    as_json: JsonOption = False,
    target: ClusterOption = None,
    timeout: TimeoutOption = TIMEOUT_SECONDS,
) -> None:
    """Add a member, and print the command that starts it.

    The new member begins as a learner. It becomes a voter automatically when it has caught up.
    """
    if learner and wait:
        raise typer.BadParameter("--wait waits for a voter: it cannot be used with --learner")

    async def make(admin: ClusterAdmin) -> tuple[str, list[str]]:
        given = await admin.add_member(
            address, name=name or "", learner=learner, force=force, timeout=timeout
        )
        return given, start_command(given, address, await admin.survey())

    given, command = _change(target, f"adding {address}", make)
    if as_json:
        facts = {"name": given, "address": address, "joining": not learner}
        print(json.dumps({**facts, "start_command": command}, indent=2))
    else:
        next_role = (
            "remains a learner until you promote it"
            if learner
            else "becomes a voter automatically when it has caught up"
        )
        console.out().print(
            f"{given} is a member. It {next_role}. Start it with\n\n"
            f"  {escape(shlex.join(command))}\n",
            soft_wrap=True,
        )
    if wait:
        _wait_until_voter(target, given)
        if not as_json:
            console.out().print(f"{given} is a voter")


@app.command()
def promote(
    name: NameArgument,
    *,
    force: ForceOption = False,
    target: ClusterOption = None,
    timeout: TimeoutOption = TIMEOUT_SECONDS,
) -> None:
    """Make a learner a voter, or cancel the removal of a node."""
    _change(
        target,
        f"promoting {name}",
        lambda admin: admin.promote_member(name, force=force, timeout=timeout),
    )
    console.out().print(f"{escape(name)} is a voter")


@app.command()
def remove(
    name: NameArgument,
    *,
    force: ForceOption = False,
    target: ClusterOption = None,
    timeout: TimeoutOption = TIMEOUT_SECONDS,
) -> None:
    """Remove a member. Its process stops automatically.

    Its replicas of namespaces are moved to other nodes first, however long that takes. The name of
    the member is never used again. You can delete its data directory, but after --force only when
    all namespaces have a leader and you have checked their data.

    The removal is refused if moves are paused, or if no running node can take a replica. If fewer
    nodes remain than a namespace has replicas, it keeps one on each node.

    If the node has a replica of a namespace without a running majority, the removal needs --force.
    With --force, the command waits only for the moves of namespaces that would otherwise lose their
    majority. The other namespaces have one replica less until the cluster has rebuilt it, which it
    does not do while moves are paused. A node that joins automatically after the loss of its disk
    removes its former member in the same way.
    """

    async def remove_and_explain(admin: ClusterAdmin) -> None:
        explaining = asyncio.create_task(explain_waiting_moves(admin, name))
        try:
            removal = admin.remove_member(name, force=force, timeout=timeout, report=report)
            await display.during(removal, look_with(admin))
        finally:
            explaining.cancel()

    with _explaining_errors(), showing_removal(name) as (display, report):
        with_admin(target, remove_and_explain)
    advice = (
        "keep its data directory until all namespaces have a leader and you have checked their data"
        if force
        else "you can delete its data directory"
    )
    console.out().print(f"{escape(name)} was removed; {advice}", soft_wrap=True)


@app.command("move-leader")
def move_leader(
    name: Annotated[
        str,
        typer.Argument(
            help="The next leader, such as n2. Default: the leader chooses one.", show_default=False
        ),
    ] = "",
    *,
    target: ClusterOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = TIMEOUT_SECONDS,
) -> None:
    """Transfer the leadership of `default`, or of the group that --namespace names.

    In a partitioned namespace, name one partition: --namespace cache/3. In a namespace other than
    `default`, the cluster reverts the leadership transfer after ten seconds, unless you run
    `kvorum namespace pause`. If the new leader is degraded by a slow disk or damaged data, it
    transfers the leadership to another voter.
    """
    group = choose_namespace(choose_target(target), namespace)

    async def move(admin: ClusterAdmin) -> str:
        address = await admin.find_leader(timeout=timeout, namespace=group)
        if (await admin.status(address, namespace=group)).name == name:
            return name
        return await admin.transfer_leadership(address, name, timeout=timeout, namespace=group)

    leader = _change(target, "moving the leader", move)
    if name not in ("", leader):
        console.print_error(f"{leader} has become the leader instead of {name}")
        raise typer.Exit(FAILED)
    console.out().print(escape(f"{leader} leads {group or 'default'}"))


def start_command(name: str, address: str, survey: Survey) -> list[str]:
    """Return the command that starts the node for the first time."""
    from kvorum._base.security.connection import Security  # noqa: PLC0415 - imports grpc

    others = [known for known in known_addresses(survey) if known != address]
    command = [
        *("kvorum", "node", name, "--data-dir", f"./{name}"),
        *("--listen", address, "--join", ",".join(others)),
    ]
    tls = Security.from_environment().tls
    if tls is not None:  # the members use TLS, too
        command += ["--tls-ca", "ca.crt", "--tls-cert", f"{name}.crt", "--tls-key", f"{name}.key"]
        command += ["--peer-port", str(tls.port)] if tls.port else []
    warnings = node_status.security_warnings(survey.answers.values())
    is_open = tls is None or any(warning.startswith(OPEN_WARNING) for warning in warnings)
    if is_open and not is_loopback(address):  # like the other members
        command += ["--insecure", "on"]
    return command


def known_addresses(survey: Survey) -> list[str]:
    """Return the addresses of the members, as reported by the node with the latest information."""
    return [] if survey.best is None else [member.address for member in survey.best.members]


def _wait_until_voter(target: str | None, name: str) -> None:
    started = False

    def report(member: cluster_pb2.Member, lag: int) -> None:
        nonlocal started
        started = not has_not_started(member)
        display.update(waiting_text(member, lag))

    async def wait(admin: ClusterAdmin) -> None:
        await display.during(admin.wait_until_voter(name, report), look_with(admin), member=name)

    with waiting(f"waiting for {name}") as display:
        try:
            with_admin(target, wait)
        except KeyboardInterrupt:
            display.spinner.stop()
            if started:
                explain_continued_join(name)
            else:
                console.err().print(
                    f"{name} is a member, {NOT_STARTED}: `kvorum member list` shows its state,"
                    f" `kvorum member remove {name}` removes it",
                    soft_wrap=True,
                )
            raise typer.Exit(INTERRUPTED) from None


def _change[T](target: str | None, message: str, make: Callable[[ClusterAdmin], Awaitable[T]]) -> T:
    with _explaining_errors(), console.err().status(message):
        return with_admin(target, make)


@contextmanager
def _explaining_errors() -> Generator[None]:
    """Explain the error if a membership change is refused or its outcome is unknown."""
    try:
        yield
    except MembershipChangeRefused as error:
        explain_refusal(error)
        raise typer.Exit(FAILED) from None
    except KvorumError as error:
        if not error.maybe_applied:
            raise
        why = str(error).removeprefix("outcome unknown: ")
        console.print_error(f"outcome unknown: {why}: see `kvorum member list`")
        raise typer.Exit(FAILED) from None
    except KeyboardInterrupt:
        console.err().print(
            "interrupted: a change that has started continues; see `kvorum member list`"
        )
        raise typer.Exit(INTERRUPTED) from None


def _row(
    member: cluster_pb2.Member, view: cluster_pb2.GetStatusResponse, survey: Survey
) -> dict[str, Any]:
    """Return the member for `--json`. Unknown values are None."""
    led = survey.leader is not None
    return {
        "name": member.name,
        "address": member.address,
        "kind": node_status.kind(member),
        "joining": member.joining,
        "role": node_status.role(survey.view_of(member.name)),
        "match_index": member.match_index if led else None,
        "lag": node_status.lag(member, view) if led else None,
        "active": member.active if led else None,
        "stalled": member.stalled if led else None,
    }
