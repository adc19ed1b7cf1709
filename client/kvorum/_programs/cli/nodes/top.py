"""`kvorum top`: shows the activity of all nodes continuously.

Rules of this module: a terminal is updated in place, and always restored at the end. A pipe gets
plain text for each reading, or one JSON object per line. Lines that are too long are truncated, not
wrapped. A node that does not answer is still listed, with the reason.
"""

import asyncio
import json
import signal
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict
from datetime import datetime
from typing import Annotated, Any, Final

import typer
from rich.console import Group, RenderableType
from rich.live import Live
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from kvorum._base.platform import system
from kvorum._programs.cli_base import console, namespace_view, node_view
from kvorum._programs.cli_base.durations import METAVAR, seconds
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import FAILED, ClusterOption, JsonOption
from kvorum._programs.cli_base.store import choose_namespace, choose_target, cluster_addresses
from kvorum._programs.monitoring import node_status, placement
from kvorum._programs.monitoring.busiest import TABLES, Busiest, Row, find_busiest
from kvorum._programs.monitoring.placement import ClusterState
from kvorum._programs.monitoring.readings import LATENCIES, RATES, Node, Reading, problems, read
from kvorum.units import format_size

STATUS_TIMEOUT_SECONDS: Final = 1.0
"""The timeout for each node. Nodes that do not answer can delay a reading by twice this time."""

MAX_SAMPLE_SECONDS: Final = 10.0
"""The nodes sample their calls only in this last part of a longer interval."""

WIDE: Final = 100
"""The minimum terminal width for the table with all quantiles."""

NARROW_LATENCIES: Final = (
    ("read", 0.5),
    ("read", 0.99),
    ("write", 0.5),
    ("write", 0.99),
    ("sync", 0.99),
    ("apply", 0.99),
)
WIDE_LATENCIES: Final = tuple((kind, share) for kind in LATENCIES for share in (0.5, 0.99))
HEADINGS: Final = {"read": "read", "write": "write", "sync": "fsync", "apply": "apply"}

type _Update = tuple[Reading, ClusterState, Busiest]


def top(
    *,
    interval: Annotated[
        float,
        typer.Option(
            parser=seconds(0.1),
            metavar=METAVAR,
            help="The time between two readings.",
        ),
    ] = 2.0,
    once: Annotated[
        bool, typer.Option("--once", help="Print the activity of one interval, and exit.")
    ] = False,
    busiest: Annotated[
        int,
        typer.Option(
            min=0,
            max=100,
            metavar="N",
            help="How many keys, prefixes and clients to show. With 0, the nodes sample nothing.",
        ),
    ] = 5,
    full_keys: Annotated[
        bool,
        typer.Option("--full-keys", help="Do not shorten the parts of keys that look like tokens."),
    ] = False,
    as_json: JsonOption = False,
    target: ClusterOption = None,
    namespace: NamespaceOption = None,
) -> None:
    """Show the roles, rates, latencies and disk usage of all nodes continuously.

    Administrators also see the busiest keys, prefixes and clients, by calls and by bytes, added up
    over the listed nodes. A client is a connection and its user. On its machine, `ss -tnp` shows
    the process of the port. Behind a proxy, the address is that of the proxy.

    The nodes sample calls only while this command runs, and each sample is a line in the audit log.
    Above 1,000 keys per node and interval, the figures are estimates, and can miss rare calls. The
    keys of a transaction share its bytes equally. Watches are not counted. Values never appear, and
    a part of a key that looks like a token, with 20 characters or more, needs --full-keys.

    Rates, latencies and keys include all namespaces. Roles and log positions are those of
    `default`, or of the group that --namespace names. The latencies are estimates, which can be
    wrong by a factor of two.

    Press q or Ctrl-C to exit. With --once, the exit status is 1 if no node answers.
    """
    addresses = cluster_addresses(choose_target(target))
    name = choose_namespace(choose_target(target), namespace)
    updates = _readings(addresses, name, interval, once=once, rows=busiest, full_keys=full_keys)
    try:
        reading = asyncio.run(_run(updates, once=once, as_json=as_json))
    except KeyboardInterrupt:
        return  # Ctrl-C before the event loop has started
    if once and (reading is None or not reading.answers):
        raise typer.Exit(FAILED)


async def _run(updates: AsyncIterator[_Update], *, once: bool, as_json: bool) -> Reading | None:
    """Show readings until the user ends the command. Returns the last reading."""
    last: Reading | None = None

    async def show_all() -> None:
        nonlocal last
        with _display(once=once, as_json=as_json) as show:
            async for last, look, busiest in updates:
                show((last, look, busiest))

    with _end_requested() as ended:
        showing, ending = asyncio.ensure_future(show_all()), asyncio.ensure_future(ended.wait())
        await asyncio.wait((showing, ending), return_when=asyncio.FIRST_COMPLETED)
        for task in (showing, ending):
            task.cancel()
        await asyncio.wait((showing, ending))
        if not showing.cancelled():
            showing.result()
    return last


async def _readings(
    addresses: tuple[str, ...],
    namespace: str,
    interval: float,
    *,
    once: bool,
    rows: int,
    full_keys: bool,
) -> AsyncIterator[_Update]:
    """Yield readings in a loop. With `once`, yield only the second one, because rates need two."""
    from kvorum._programs.admin.cluster import ClusterAdmin  # noqa: PLC0415 - imports grpc

    loop = asyncio.get_running_loop()
    before: Reading | None = None
    busiest = Busiest()
    async with ClusterAdmin(addresses) as admin:
        while True:
            began = loop.time()
            look = await placement.look(admin, namespace, timeout=STATUS_TIMEOUT_SECONDS)
            reading = read(look.survey, before)
            if before is not None or not once:
                yield reading, look, busiest
            if before is not None and once:
                return
            before = reading
            if rows and not busiest.is_denied:  # Each denial is a line in the audit log.
                # Nodes that do not answer can use up the interval.
                rest = max(interval / 2, began + interval - loop.time())
                sampled = min(rest, MAX_SAMPLE_SECONDS)
                await asyncio.sleep(rest - sampled)
                busiest = await find_busiest(
                    admin, look.survey, sampled, rows=rows, full_keys=full_keys
                )
            await asyncio.sleep(max(0.0, began + interval - loop.time()))


@contextmanager
def _end_requested() -> Iterator[asyncio.Event]:
    """Return an event that q, Ctrl-C or SIGTERM sets. Restores the terminal at the end."""
    ended = asyncio.Event()
    with (
        system.on_signals((signal.SIGINT, signal.SIGTERM), ended.set),
        system.on_keys(lambda keys: ended.set() if not keys or keys in b"qQ" else None),
    ):
        yield ended


@contextmanager
def _display(*, once: bool, as_json: bool) -> Iterator[Callable[[_Update], None]]:
    """Return the function that shows a reading."""
    out = console.out()
    if as_json:
        yield lambda update: print(json.dumps(_describe(*update)), flush=True)
    elif once or not out.is_terminal:

        def print_frame(update: _Update) -> None:
            out.print(_frame(*update, out.width))
            sys.stdout.flush()

        yield print_frame
    else:
        with Live(console=out, screen=True, auto_refresh=False) as live:
            yield lambda update: live.update(_frame(*update, out.width), refresh=True)


def _describe(reading: Reading, look: ClusterState, busiest: Busiest) -> dict[str, Any]:
    return {
        "at": _now().isoformat(timespec="milliseconds"),
        "leader": reading.leader,
        "term": reading.term,
        "nodes": [node.describe() for node in reading.nodes],
        "busiest": {
            **{table: list(map(asdict, busiest.tables.get(table, ()))) for table in TABLES},
            "problems": busiest.problems,
            "denied": busiest.is_denied,
        },
        **namespace_view.describe_summary(look),
    }


def _now() -> datetime:
    return datetime.now().astimezone()


def _frame(reading: Reading, look: ClusterState, busiest: Busiest, width: int) -> RenderableType:
    nodes = reading.nodes
    leader = f"leader {reading.leader}" if reading.leader else "no leader"
    title = Text.assemble(
        ("kvorum top", "bold"),
        f"  {_now():%H:%M:%S}  ",
        f"{look.group}: " if look.group else "",
        (leader, "green" if reading.leader else "bold red"),
        "" if reading.term is None else f"  term {reading.term}",
        f"  {len(reading.answers)} of {len(nodes)} nodes answer",
    )
    parts: list[RenderableType] = [
        title,
        *namespace_view.summary(look, is_brief=True),
        "",
        _positions(nodes, placement.loads(look.overview) if look.overview else {}),
        "",
        _activity(nodes, WIDE_LATENCIES if width >= WIDE else NARROW_LATENCIES),
        Text("latencies during the interval, in ms", style="dim"),
        "",
    ]
    parts += [
        Text(f"alarm: {alarm}", style="bold red") for alarm in node_status.alarms(reading.answers)
    ]
    parts += [Text(one["message"], style="red") for one in node_status.problems(reading.answers)]
    parts += [Text(problem, style="red") for problem in problems(nodes)]
    warnings = node_status.security_warnings(reading.answers)
    parts += [Text(f"security: {warning}", style="yellow") for warning in warnings]
    parts += _busiest(busiest, has_namespaces=look.overview is not None)
    for part in parts:
        if isinstance(part, Text):
            part.no_wrap, part.overflow = True, "ellipsis"
    return Group(*parts)


def _positions(nodes: tuple[Node, ...], loads: Mapping[str, placement.NodeLoad]) -> Table:
    """With namespaces, the size of the log makes room for the leaders and replicas of each node."""
    last = "leads" if loads else "log"
    numbers = ("term", "commit", "to apply", "behind", "watches", "store", last)
    table = console.new_table("name", "role", *numbers, "alarms", numbers=numbers, cut=["name"])
    for node in nodes:
        status = node.status
        if status is None:
            name = escape(node.name or node.address)
            behind = node_view.cell(node.behind)
            state = "denied" if node.is_denied else "unreachable"
            table.add_row(name, f"[red]{state}[/]", "", "", "", behind, "", "", "", "")
            continue
        load = loads.get(node.name, placement.NodeLoad())
        own = [alarm for alarm in status.alarms if alarm.node == status.name]
        table.add_row(
            escape(node.name),
            node_view.role_markup(node_status.role(status)),
            str(status.term),
            f"{status.commit_index:,}",
            f"{node.to_apply:,}",
            "" if node.behind is None else f"{node.behind:,}",
            f"{status.watches:,}",
            node_view.store_size(status),
            f"{load.leaders} of {load.replicas}" if loads else format_size(status.log_bytes),
            "[bold red]yes[/]" if own else "none",
        )
    return table


def _activity(nodes: tuple[Node, ...], latencies: tuple[tuple[str, float], ...]) -> Table:
    rates = ("reads/s", "writes/s", "changes/s", "errors/s")
    headings = [f"{HEADINGS[kind]}\np{round(share * 100)}" for kind, share in latencies]
    table = console.new_table("name", *rates, *headings, numbers=(*rates, *headings), cut=["name"])
    for node in nodes:
        if node.status is not None:
            table.add_row(
                escape(node.name),
                *(_rate(node.rate(counter)) for counter in RATES),
                *(_milliseconds(node.latency_ms(kind, share)) for kind, share in latencies),
            )
    return table


def _busiest(busiest: Busiest, *, has_namespaces: bool) -> Iterator[RenderableType]:
    if busiest.is_denied:
        yield Text("only administrators see the busiest keys and clients", style="dim")
    for node, problem in sorted(busiest.problems.items()):
        yield console.line(f"the clients of {node} are missing: {problem}", "yellow")
    for name, rows in busiest.tables.items():
        if rows:
            yield _traffic(name, rows, has_namespaces=has_namespaces)
            yield ""


def _traffic(name: str, rows: list[Row], *, has_namespaces: bool) -> Table:
    title, numbers = f"busiest {name}", ("calls/s", "bytes/s")
    more = [] if name == "clients" else ["main client", *["namespace"] * has_namespaces]
    table = console.new_table(title, *numbers, *more, numbers=numbers, cut=[title])
    for row in rows:
        rates = _rate(row.calls_per_second), format_size(round(row.bytes_per_second))
        details = f"{row.main_client} {row.main_client_share:.0%}", row.namespace or ""
        table.add_row(*map(console.line, (row.name, *rates, *details[: len(more)])))
    return table


def _rate(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:,.0f}" if value >= 10 or value == 0 else f"{value:.1f}"


def _milliseconds(value: float | None) -> str:
    if value is None:
        return "-"
    if value == float("inf"):
        return ">13 s"
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}"
