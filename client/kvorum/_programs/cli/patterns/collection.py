"""`kvorum collection`: finds the indexes that need `reindex`.

The command is a step of an upgrade, so it makes only calls that nodes of the previous release know.
"""

from dataclasses import asdict, dataclass

import typer

from kvorum import KV, limits
from kvorum._programs.cli.patterns.json_view import print_json
from kvorum._programs.cli_base import console
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import FAILED, JsonOption, TargetOption, TimeoutOption
from kvorum._programs.cli_base.store import choose_namespace, choose_target, with_store
from kvorum.patterns.collection.coverage import reason_to_reindex
from kvorum.patterns.collection.listing import catalogs

app = typer.Typer(help="Find the collections that need reindex.", no_args_is_help=True)


@dataclass(frozen=True, slots=True)
class _Finding:
    namespace: str
    collection: str
    index: str
    reason: str


@app.command()
def check(
    *,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """List the indexes that refuse some searches until their program calls reindex.

    Without a namespace in the option or in the target, this checks all namespaces. It changes
    nothing, and also works with nodes of the previous release. The exit status is 1 if an index
    needs reindex.
    """
    chosen = choose_namespace(choose_target(target), namespace)

    async def find(kv: KV) -> list[_Finding]:
        names = [chosen] if chosen else [one.name for one in await kv.namespaces.list()]
        return [
            _Finding(name, collection, index, reason)
            for name in names
            for partition in await kv.namespace(name).partitions()
            async for collection, version in catalogs(partition)
            for index, definition in version.indexes.items()
            if (reason := reason_to_reindex(definition))
        ]

    found = with_store(target, namespace, timeout, find)
    if as_json:
        print_json({"indexes": [asdict(one) for one in found]})
    else:
        for one in found:
            console.out().print(
                f"{one.namespace}: the index {one.index!r} of {one.collection!r} {one.reason}",
                markup=False,
                soft_wrap=True,
            )
        where = f"the namespace {chosen}" if chosen else "any namespace"
        console.hint(
            "call reindex() of these collections, in a Python program that declares the index"
            if found
            else f"no index in {where} needs reindex"
        )
    if found:
        raise typer.Exit(FAILED)
