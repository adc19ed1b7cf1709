"""The option --namespace. store.choose_namespace combines it with the path of the target."""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated

import typer

from kvorum._programs.cli_base.completion import from_store
from kvorum._programs.cli_base.option_names import NAMESPACE_OPTION, NAMESPACE_VARIABLE

if TYPE_CHECKING:
    from kvorum import KV


@from_store
async def complete_namespace(kv: KV, _context: typer.Context, _beginning: str) -> Iterable[str]:
    return [namespace.name for namespace in (await kv.namespaces.overview()).namespaces]


NamespaceOption = Annotated[
    str | None,
    typer.Option(
        NAMESPACE_OPTION,
        envvar=NAMESPACE_VARIABLE,
        metavar="NAME",
        autocompletion=complete_namespace,
        help="A namespace, or a partition: cache/3. Default: the path of the target, or `default`.",
    ),
]
