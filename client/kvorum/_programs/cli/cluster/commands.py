"""`kvorum cluster ...`: the arguments and help texts."""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer
from rich.markup import escape

from kvorum._programs.cli.cluster import output
from kvorum._programs.cli.cluster.logs import print_logs
from kvorum._programs.cli_base import console, membership, namespace_view, paths
from kvorum._programs.cli_base.durations import METAVAR, seconds
from kvorum._programs.cli_base.options import FAILED, INTERRUPTED, JsonOption
from kvorum._programs.cli_base.transfer_view import Look, waiting
from kvorum._programs.local_cluster.cluster_file import (
    DEFAULT_DIRECTORY,
    DIRECTORY_VARIABLE,
    FILE_NAME,
    LocalClusterError,
)
from kvorum._programs.local_cluster.local_tls import create_certificates, variables_of
from kvorum._programs.monitoring import transfers
from kvorum.errors import MembershipChangeRefused, how_to_install

if TYPE_CHECKING:
    from kvorum._programs.local_cluster.cluster import LocalCluster, NodeReport
    from kvorumpb.v1 import cluster_pb2


MAX_NODES: Final = 9

app = typer.Typer(help="Run a cluster on this machine, and simulate failures.")

DirectoryOption = Annotated[
    Path,
    typer.Option(
        "--dir",
        envvar=DIRECTORY_VARIABLE,
        parser=paths.directory,
        metavar=paths.METAVAR,
        help="The directory of the cluster.",
    ),
]
StartTimeoutOption = Annotated[
    float,
    typer.Option(parser=seconds(0.1), metavar=METAVAR, help="How long a node may take to start."),
]
START_SECONDS: Final = 30.0
NodeArgument = Annotated[str, typer.Argument(help="The node: n1, n2, ..., or `leader`.")]


@app.command()
def up(
    *,
    nodes: Annotated[
        int | None,
        typer.Option(metavar="N", min=1, max=MAX_NODES, help="The number of nodes. Default: 3."),
    ] = None,
    directory: DirectoryOption = DEFAULT_DIRECTORY,
    base_port: Annotated[
        int | None,
        typer.Option(
            metavar="PORT",
            min=0,
            max=65535,
            envvar="KVORUM_CLUSTER_BASE_PORT",
            help="The port of n1. The other nodes use the next ports. The admin port of a node is"
            " its port plus 80. 0 selects free ports. Default: 7101.",
        ),
    ] = None,
    tls: Annotated[
        bool, typer.Option("--tls", help="Create certificates and require TLS.")
    ] = False,
    start_timeout: StartTimeoutOption = START_SECONDS,
    as_json: JsonOption = False,
) -> None:
    """Start a new cluster, or the stopped nodes of an existing cluster.

    The command ends after the first successful write. Running nodes are not restarted, and data is
    kept.
    """
    cluster = _cluster(directory, start_timeout)

    async def start() -> tuple[list[str], list[NodeReport]]:
        flags = _prepare_tls(directory) if tls or variables_of(directory) else ()
        started = await cluster.up(nodes=nodes, base_port=base_port, flags=flags)
        return started, await cluster.status()

    started, reports = _run_with_spinner("starting the nodes", start)
    if as_json:
        output.print_json(cluster, reports, started=started)
    else:
        output.print_started(cluster, reports, started)


def _prepare_tls(directory: Path) -> tuple[str, ...]:
    """Create or renew the certificates, and return the TLS arguments for `kvorum node`."""
    if (directory / FILE_NAME).exists() and not variables_of(directory):
        raise LocalClusterError(
            f"the cluster in {directory} was created without TLS: remove it with"
            " `kvorum cluster down --wipe`, or start another one with --dir"
        )
    with console.require_node_extra("TLS"):
        return create_certificates(directory)


@app.command()
def status(*, directory: DirectoryOption = DEFAULT_DIRECTORY, as_json: JsonOption = False) -> None:
    """Show the state of each node.

    The roles and the indexes are those of `default`. Other namespaces follow in a summary.
    """
    cluster = _cluster(directory)
    from kvorum._programs.local_cluster.replicas import look_at  # noqa: PLC0415 - psutil and grpc

    reports = asyncio.run(cluster.status())
    look = asyncio.run(look_at(cluster, reports))
    if as_json:
        found = transfers.collect(report.status for report in reports)
        facts = {"transfers": [*map(transfers.describe, found)]}
        output.print_json(cluster, reports, **facts, **namespace_view.describe_summary(look))
    else:
        output.print_status(cluster, reports)
        for part in namespace_view.summary(look):
            console.out().print(part)


@app.command()
def add(
    *,
    directory: DirectoryOption = DEFAULT_DIRECTORY,
    start_timeout: StartTimeoutOption = START_SECONDS,
    as_json: JsonOption = False,
) -> None:
    """Add a node, start it, and wait until it is a voter."""
    cluster = _cluster(directory, start_timeout)
    before = {node.name for node in cluster.nodes}

    def report(member: cluster_pb2.Member, lag: int) -> None:
        display.update(membership.waiting_text(member, lag))

    with waiting("adding a node") as display:
        try:
            name = asyncio.run(display.during(cluster.add(report), _look_at(cluster)))
        except KeyboardInterrupt:
            display.spinner.stop()
            output.explain_interrupted_add(cluster, before)
            raise typer.Exit(INTERRUPTED) from None
    if as_json:
        output.print_json(cluster, asyncio.run(cluster.status()), added=name)
        return
    node = cluster.node(name)
    out = console.out()
    out.print(f"[green]{name}[/] runs at {node.address}, and is a voter")


@app.command()
def remove(
    node: NodeArgument,
    *,
    keep_data: Annotated[
        bool, typer.Option("--keep-data", help="Keep the data directory and the log file.")
    ] = False,
    force: membership.ForceOption = False,
    directory: DirectoryOption = DEFAULT_DIRECTORY,
) -> None:
    """Remove a node from the cluster, stop it, and delete its data.

    Its replicas move to other nodes first. This also works for a dead node. To replace a node,
    first add a new one with `kvorum cluster add`.
    """
    cluster = _cluster(directory)
    name = _resolve(cluster, node) if node == "leader" else node
    is_here = any(local.name == name for local in cluster.nodes)
    try:
        with membership.showing_removal(name) as (display, report):
            removal = cluster.remove(name, force=force, keep_data=keep_data, report=report)
            obeyed = asyncio.run(display.during(removal, _look_at(cluster)))
    except MembershipChangeRefused as error:
        membership.explain_refusal(error)
        raise typer.Exit(FAILED) from None
    if not obeyed:
        console.err().print(f"{name} did not end after its removal, and was stopped")
    data = "data kept" if keep_data else "data deleted"
    done = data if is_here else "which did not run on this machine"
    console.out().print(f"removed {escape(name)}, {done}")


@app.command()
def kill(node: NodeArgument, *, directory: DirectoryOption = DEFAULT_DIRECTORY) -> None:
    """Kill a node with SIGKILL, to simulate a crash."""
    cluster = _cluster(directory)
    name = _resolve(cluster, node)
    cluster.kill(name)
    console.out().print(f"killed {name}; start it again with `kvorum cluster restart {name}`")


@app.command()
def pause(node: NodeArgument, *, directory: DirectoryOption = DEFAULT_DIRECTORY) -> None:
    """Pause a node with SIGSTOP. The other nodes cannot distinguish this from a network failure."""
    cluster = _cluster(directory)
    name = _resolve(cluster, node)
    cluster.pause(name)
    console.out().print(f"paused {name}; continue it with `kvorum cluster resume {name}`")


@app.command()
def resume(node: NodeArgument, *, directory: DirectoryOption = DEFAULT_DIRECTORY) -> None:
    """Resume a paused node with SIGCONT."""
    cluster = _cluster(directory)
    name = _resolve(cluster, node)
    cluster.resume(name)
    console.out().print(f"resumed {name}")


@app.command()
def restart(
    node: NodeArgument,
    *,
    directory: DirectoryOption = DEFAULT_DIRECTORY,
    start_timeout: StartTimeoutOption = START_SECONDS,
) -> None:
    """Restart a node, or start a dead node, and wait until it answers."""
    cluster = _cluster(directory, start_timeout)
    name = _resolve(cluster, node)
    _run_with_spinner(f"restarting {name}", lambda: cluster.restart(name))
    console.out().print(f"restarted {name}")


@app.command("rolling-restart")
def rolling_restart(
    *,
    directory: DirectoryOption = DEFAULT_DIRECTORY,
    start_timeout: StartTimeoutOption = START_SECONDS,
) -> None:
    """Restart all nodes, one after the other, while the cluster stays available.

    Each restart waits until all nodes are running and have caught up in all namespaces. The leader
    is restarted last.
    """
    cluster = _cluster(directory, start_timeout)
    from kvorum._programs.local_cluster import rolling_restart as rolling  # noqa: PLC0415 - psutil and grpc

    def report(name: str, is_ready: bool) -> None:
        if is_ready:
            display.spinner.stop()  # the next line goes to stdout, but the spinner uses stderr
            console.out().print(f"restarted {name}, and it has caught up")
        else:
            display.update(f"restarting {name}")
            display.spinner.start()

    with waiting("waiting until every node has caught up") as display:
        asyncio.run(display.during(rolling.rolling_restart(cluster, report), _look_at(cluster)))


@app.command()
def partition(
    nodes: Annotated[
        list[str], typer.Argument(help="The nodes to separate: n1, n2, ..., or `leader`.")
    ],
    *,
    directory: DirectoryOption = DEFAULT_DIRECTORY,
) -> None:
    """Simulate a network partition: the given nodes cannot reach the other nodes.

    Clients can still reach all nodes. Each namespace continues on the side that has most of its
    replicas. The other side answers only stale reads. A node that you add meanwhile can reach both
    sides.

    The command replaces an existing partition. The partition also remains when nodes restart, until
    `heal` or `down`.

    The command needs Linux, root permissions, nftables and cgroup2. During a partition, `up`,
    `restart` and `down` also need root, and only root can stop nodes that root has started. Without
    root, use `pause`, but a paused node does not answer clients either.
    """
    cluster = _cluster(directory)
    names = [_resolve(cluster, node) for node in nodes]
    others = cluster.partition(names)
    console.out().print(
        f"{_join_names(names)} cannot reach {_join_names(others)};"
        " end the partition with `kvorum cluster heal`"
    )


@app.command()
def heal(*, directory: DirectoryOption = DEFAULT_DIRECTORY) -> None:
    """End the network partition."""
    healed = _cluster(directory).heal()
    console.out().print(
        f"healed: {_join_names(healed)} can reach the others again"
        if healed
        else "there was no partition"
    )


@app.command()
def down(
    *,
    wipe: Annotated[
        bool, typer.Option("--wipe", help="Also delete the data, the logs and the cluster.")
    ] = False,
    directory: DirectoryOption = DEFAULT_DIRECTORY,
) -> None:
    """End a network partition and shut down all nodes.

    Nodes that do not end within 25 seconds are killed.
    """
    cluster = _cluster(directory)
    names = [node.name for node in cluster.nodes]
    killed = _run_with_spinner("stopping the nodes", lambda: cluster.down(wipe=wipe))
    if killed:
        console.err().print(f"killed after a timeout: {', '.join(killed)}")
    done = "stopped, data removed" if wipe else "stopped, data kept"
    console.out().print(f"{', '.join(names)}: {done}")


@app.command()
def logs(
    node: Annotated[
        str | None, typer.Argument(help="n1, n2, ..., or `leader`. Default: all.")
    ] = None,
    *,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Also print new lines.")] = False,
    lines: Annotated[
        int, typer.Option("--lines", "-n", metavar="N", min=0, help="Lines per node.")
    ] = 20,
    directory: DirectoryOption = DEFAULT_DIRECTORY,
) -> None:
    """Print the last log lines of one node or of all nodes."""
    cluster = _cluster(directory)
    chosen = list(cluster.nodes) if node is None else [cluster.node(_resolve(cluster, node))]
    print_logs(cluster, chosen, lines, follow=follow, label=node is None)


def _cluster(directory: Path, start_seconds: float = START_SECONDS) -> LocalCluster:
    try:
        from kvorum._programs.local_cluster.cluster import LocalCluster  # noqa: PLC0415 - psutil and grpc
    except ModuleNotFoundError as error:
        raise LocalClusterError(
            f"a local cluster needs {error.name}: {how_to_install('node')}"
        ) from None
    return LocalCluster(directory, start_seconds=start_seconds)


def _look_at(cluster: LocalCluster) -> Look:
    async def look() -> list[cluster_pb2.GetStatusResponse | None]:
        return [report.status for report in await cluster.status()]

    return look


def _resolve(cluster: LocalCluster, name: str) -> str:
    """Return the name of an existing node. `leader` selects the current leader."""
    return asyncio.run(cluster.leader()) if name == "leader" else cluster.node(name).name


def _join_names(names: Sequence[str]) -> str:
    """Format names as `n1`, `n1 and n2`, or `n1, n2 and n3`."""
    *first, last = dict.fromkeys(names)
    return f"{', '.join(first)} and {last}" if first else last


def _run_with_spinner[T](message: str, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
    with console.err().status(message):
        return asyncio.run(work())
