"""`kvorum cache`: invalidates the tags of a `Cache`."""

from typing import Annotated, Final

import typer

from kvorum import KV, limits
from kvorum._programs.cli.patterns.json_view import print_json
from kvorum._programs.cli_base import console
from kvorum._programs.cli_base.durations import METAVAR, seconds
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import FAILED, JsonOption, TargetOption, TimeoutOption
from kvorum._programs.cli_base.store import with_store
from kvorum.patterns import Cache

_YEAR_SECONDS: Final = 365 * 86_400
"""An entry that version 0.5.0 has stored becomes valid again if it outlives its invalidation. The
store does not know the `max_ttl` of the program, so the default is generous."""

app = typer.Typer(help="Invalidate the entries of a cache by their tags.", no_args_is_help=True)


@app.command()
def invalidate(
    name: Annotated[str, typer.Argument(help="The name of the Cache.")],
    tags: Annotated[list[str], typer.Argument(help="One or more tags.")],
    *,
    max_ttl: Annotated[
        float | None,
        typer.Option(
            parser=seconds(0.001),
            metavar=METAVAR,
            help="The max_ttl in the program, for which the tags are stored. Default: a year.",
        ),
    ] = None,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Invalidate all entries that have one of the tags.

    The command does not read the entries, so it cannot tell whether any of them has such a tag. The
    exit status is 1 if the cache is empty.
    """

    async def write(kv: KV) -> bool:
        cache = Cache(kv, name, ttl=max_ttl or _YEAR_SECONDS)
        async for _ in kv.scan(f"cache:{name}:", page_size=1, keys_only=True):
            await cache.invalidate(*tags)
            return True
        return False

    exists = with_store(target, namespace, timeout, write)
    if as_json:
        print_json({"invalidated": exists})
    elif exists:
        console.out().print("invalidated")
    if not exists:
        console.hint(
            f"the cache {name!r} is empty. If you expected entries, compare the name and"
            " --namespace with those of the program"
        )
        raise typer.Exit(FAILED)
