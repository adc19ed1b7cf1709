"""`kvorum deletions`: finds the revisions in the history that have deleted keys."""

import shlex
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Annotated

import typer

from kvorum import limits
from kvorum._programs.cli.data import entry_view
from kvorum._programs.cli_base import console
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import FAILED, JsonOption, TargetOption, TimeoutOption
from kvorum._programs.cli_base.store import with_store
from kvorum._programs.json_lines import json_text
from kvorum.errors import Compacted

if TYPE_CHECKING:
    from kvorum import KV, Changes


def deletions(
    prefix: Annotated[str, typer.Argument(help="Count only the keys with this prefix.")] = "",
    *,
    at_least: Annotated[
        int, typer.Option(metavar="N", min=1, help="Leave out deletions of fewer keys.")
    ] = 1,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Print the revisions in the history that have deleted keys, the oldest one first.

    Each line contains the revision, the time, the number of deleted keys, and the first and the
    last of them. Expiries are left out. `kvorum export PREFIX --revision N` prints the deleted
    records, where N is the revision minus 1.

    In a partitioned namespace, a line begins with the partition: 3/120. The exit status is 1 if the
    history has no such deletion.
    """

    async def print_all(kv: KV) -> tuple[bool, int]:
        stores, is_found, left_out = await kv.partitions(), False, 0
        for number, store in enumerate(stores):
            async for deleted in _read(store, prefix):
                if len(deleted.changes) >= at_least:
                    show = _as_json if as_json else _as_line
                    console.write(show(deleted, number if len(stores) > 1 else None))
                    is_found = True
                else:
                    left_out += len(deleted.changes)
        return is_found, left_out

    is_found, left_out = with_store(target, namespace, timeout, print_all)
    if left_out:
        console.hint(f"keys in smaller deletions: {left_out:,}; omit --at-least to see them")
    elif not is_found:
        console.hint("the history has no such deletion; older ones need a backup")
        entry_view.hint_if_pattern(prefix)
    if not is_found:
        raise typer.Exit(FAILED)
    if not as_json:
        console.hint(
            f"to undo a deletion: kvorum export {shlex.quote(prefix)} --revision N --output FILE,"
            " where N is its revision minus 1, and then kvorum import FILE --keep-existing"
        )


async def _read(kv: KV, prefix: str) -> AsyncIterator[Changes[bytes]]:
    """Yield the deletions from the start of the history to the current revision."""
    since, newest = 0, await kv.revision()
    while since < newest:
        try:
            async with kv.watch(
                prefix,
                since=since,
                puts=False,
                expiries=False,
                keys_only=True,
                progress_interval=0.1,
                type="bytes",
            ) as watch:
                async for deleted in watch.revisions(progress=True):
                    since = deleted.revision
                    if deleted.changes:
                        yield deleted
                    if since >= newest:
                        return
        except Compacted as error:
            since = max(since + 1, int(error.metadata["oldest_revision"]))


def _as_json(deleted: Changes[bytes], partition: int | None) -> bytes:
    keys = [change.key for change in deleted.changes]
    content = {
        "revision": deleted.revision,
        "at": console.show_instant(deleted.at),
        "deleted": len(keys),
        "first": min(keys),
        "last": max(keys),
    }
    return json_text.dump_line(content if partition is None else content | {"partition": partition})


def _as_line(deleted: Changes[bytes], partition: int | None) -> bytes:
    keys = [change.key for change in deleted.changes]
    parts = [
        str(deleted.revision) if partition is None else f"{partition}/{deleted.revision}",
        console.show_instant(deleted.at),
        f"{len(keys):5}",
        " to ".join(map(entry_view.show_key, sorted({min(keys), max(keys)}))),
    ]
    return "  ".join(parts).encode(errors="backslashreplace") + b"\n"
