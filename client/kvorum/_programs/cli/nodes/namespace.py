"""`kvorum namespace`: creates, shows, changes and drops the namespaces of any store."""

import json
import sys
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Annotated, Final

import typer

from kvorum import codecs, limits
from kvorum._base.protocol import namespaces
from kvorum._programs.cli.nodes import namespace_repair
from kvorum._programs.cli_base import console, namespace_view
from kvorum._programs.cli_base.durations import METAVAR
from kvorum._programs.cli_base.namespace_option import complete_namespace
from kvorum._programs.cli_base.namespace_settings import parse_history, parse_quota
from kvorum._programs.cli_base.options import JsonOption, TargetOption, TimeoutOption
from kvorum._programs.cli_base.store import choose_target, with_path, with_store
from kvorum._programs.monitoring import placement
from kvorum.errors import InvalidArgument

if TYPE_CHECKING:
    from kvorum.namespaces import NamespaceInfo, Namespaces, Overview


app = typer.Typer(help="Manage namespaces: separate stores in one cluster.", no_args_is_help=True)

_TIMEOUT: Final = limits.DEFAULT_TIMEOUT_SECONDS


NameArgument = Annotated[
    str, typer.Argument(help="The name of the namespace.", autocompletion=complete_namespace)
]
ReplicasOption = Annotated[
    int | None,
    typer.Option(
        metavar="N",
        min=1,
        max=limits.MAX_REPLICAS,
        help=f"The number of copies. A new namespace has {limits.DEFAULT_REPLICAS}.",
    ),
]
HistoryOption = Annotated[
    float | None,
    typer.Option(
        parser=parse_history,
        metavar=METAVAR,
        help="How long old revisions remain readable: 10m, 1h30m, `forever` (until they are"
        " compacted), or `default` for the setting of the nodes.",
    ),
]
QuotaOption = Annotated[
    int | None,
    typer.Option(
        parser=parse_quota,
        metavar="SIZE",
        help="Refuse writes above this size: 2GiB, 500MB, or `none`.",
    ),
]


@app.command()
def create(
    name: Annotated[str, typer.Argument(help="Lowercase letters, digits, `-` and `_`.")],
    *,
    replicas: ReplicasOption = None,
    partitions: Annotated[
        int,
        typer.Option(
            metavar="N",
            min=0,
            max=limits.MAX_PARTITIONS,
            show_default=False,
            help="Spread the keys over N groups. This cannot be changed later.",
        ),
    ] = 0,
    history: HistoryOption = None,
    quota: QuotaOption = None,
    evict: Annotated[
        bool,
        typer.Option(
            "--evict",
            help="Make it a cache: near the quota, delete records instead of refusing writes."
            " This cannot be changed later.",
        ),
    ] = False,
    as_json: JsonOption = False,
    target: TargetOption = None,
    timeout: TimeoutOption = _TIMEOUT,
) -> None:
    """Create a namespace."""
    namespaces.check_name(name)  # before a directory gets a store
    if evict and not quota:
        raise typer.BadParameter("--evict needs a --quota, such as 1GiB")

    async def work(api: Namespaces) -> tuple[NamespaceInfo, Overview]:
        created = await api.create(
            name,
            replicas=replicas,
            partitions=partitions,
            history=history,
            quota=quota,
            evict=evict,
        )
        return created, await api.overview()

    _print_result("created", *_run(target, timeout, work, create=True), as_json=as_json)


@app.command("list")
def list_(
    *, as_json: JsonOption = False, target: TargetOption = None, timeout: TimeoutOption = _TIMEOUT
) -> None:
    """List the namespaces in which you have a permission, with their settings and health."""
    overview = _run(target, timeout, lambda api: api.overview())
    if as_json:
        found = [namespace_view.describe(one, overview) for one in overview.namespaces]
        _print_json({"namespaces": found, **namespace_view.describe_nodes(overview)})
        return
    console.out().print(namespace_view.namespaces_table(overview))
    if overview.moves_paused:
        console.hint(namespace_view.PAUSED)


@app.command()
def show(
    name: NameArgument,
    *,
    key: Annotated[str | None, typer.Option(help="Show only the partition of this key.")] = None,
    as_json: JsonOption = False,
    target: TargetOption = None,
    timeout: TimeoutOption = _TIMEOUT,
) -> None:
    """Show the leaders, replicas and moves of a namespace, and the hosts and zones of its nodes."""

    async def work(api: Namespaces) -> tuple[NamespaceInfo, Overview]:
        return await api.get(name), await api.overview()

    namespace, overview = _run(target, timeout, work)
    groups = namespace.groups
    if key is not None:
        groups = (placement.group_of(codecs.encode_key(key), namespace),)
    if as_json:
        facts = namespace_view.describe(namespace, overview, groups)
        _print_json(facts | namespace_view.describe_nodes(overview))
        return
    out = console.out()
    settings = namespace_view.settings_text(namespace, overview)
    out.print(console.line(f"{name}: {settings}"), "", sep="\n")
    out.print(namespace_view.groups_table(groups, namespace, overview))
    if any(node.address for node in overview.nodes):  # an embedded store has no addresses
        holders = {replica.node for group in groups for replica in group.replicas}
        out.print("", namespace_view.nodes_table(overview, holders))
    if overview.moves_paused:
        console.hint(namespace_view.PAUSED)


@app.command("set")
def set_(
    name: NameArgument,
    *,
    replicas: ReplicasOption = None,
    history: HistoryOption = None,
    quota: QuotaOption = None,
    as_json: JsonOption = False,
    target: TargetOption = None,
    timeout: TimeoutOption = _TIMEOUT,
) -> None:
    """Change settings of a namespace. Replicas are added or removed in the background."""
    if (replicas, history, quota) == (None, None, None):
        raise typer.BadParameter("give --replicas, --history or --quota")

    async def work(api: Namespaces) -> tuple[NamespaceInfo, Overview]:
        changed = await api.set(name, replicas=replicas, history=history, quota=quota)
        return changed, await api.overview()

    _print_result("changed", *_run(target, timeout, work), as_json=as_json)


@app.command()
def drop(
    name: NameArgument,
    *,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for the name again.")] = False,
    keep_permissions: Annotated[
        bool,
        typer.Option(
            "--keep-permissions",
            help="Let roles keep their permissions, for the next namespace with this name.",
        ),
    ] = False,
    as_json: JsonOption = False,
    target: TargetOption = None,
    timeout: TimeoutOption = _TIMEOUT,
) -> None:
    """Delete a namespace with all its data. Only a backup can bring it back.

    Roles lose their permissions in the namespace. The command asks for the name again. Without a
    terminal, it needs --yes.
    """
    if name == namespaces.DEFAULT:
        raise InvalidArgument("the namespace 'default' cannot be dropped")
    if not yes and not sys.stdin.isatty():
        raise typer.BadParameter("there is no terminal to ask for the name again: give --yes")
    confirmed_id = None
    if not yes:
        shown = _run(target, timeout, lambda api: api.get(name))
        _confirm(shown, with_path(choose_target(target), ""))
        confirmed_id = shown.id
    _run(
        target,
        timeout,
        lambda api: api.drop(name, if_id=confirmed_id, keep_permissions=keep_permissions),
    )
    print(json.dumps({"dropped": name}) if as_json else f"dropped {name}")


def _confirm(namespace: NamespaceInfo, target: str) -> None:
    console.hint(f"This deletes the namespace {namespace.name} of {target} with all its data.")
    console.err().print("Type its name to continue: ", end="")
    if sys.stdin.readline().strip() != namespace.name:
        raise InvalidArgument(f"that is not {namespace.name!r}: nothing was dropped")


@app.command()
def pause(
    *, as_json: JsonOption = False, target: TargetOption = None, timeout: TimeoutOption = _TIMEOUT
) -> None:
    """Begin no further moves of replicas and leaders, in all namespaces.

    The replicas of a node that is down are then not rebuilt either.
    """
    _run(target, timeout, lambda api: api.pause_moves())
    print(json.dumps({"moves_paused": True}) if as_json else namespace_view.PAUSED)


@app.command()
def resume(
    *, as_json: JsonOption = False, target: TargetOption = None, timeout: TimeoutOption = _TIMEOUT
) -> None:
    """Continue to move replicas and leaders."""
    _run(target, timeout, lambda api: api.resume_moves())
    print(json.dumps({"moves_paused": False}) if as_json else "moves continue")


app.command()(namespace_repair.restore)
app.command()(namespace_repair.recover)


def _run[T](
    target: str | None,
    timeout: float,
    work: Callable[[Namespaces], Awaitable[T]],
    *,
    create: bool = False,
) -> T:
    """The commands concern the whole store, so they ignore the path of the target."""
    whole = with_path(choose_target(target), "")
    return with_store(whole, None, timeout, lambda kv: work(kv.namespaces), create=create)


def _print_result(
    verb: str, namespace: NamespaceInfo, overview: Overview, *, as_json: bool
) -> None:
    if as_json:
        _print_json(namespace_view.describe(namespace, overview))
        return
    print(f"{verb} {namespace.name}: {namespace_view.settings_text(namespace, overview)}")
    nodes = sum(bool(node.address) for node in overview.nodes)
    if 0 < nodes < namespace.replicas:
        console.hint(f"it has only {nodes} of these replicas until the cluster has more nodes")


def _print_json(facts: object) -> None:
    print(json.dumps(facts, indent=2))
