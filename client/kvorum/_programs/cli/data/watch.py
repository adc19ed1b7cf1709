"""`kvorum watch`: prints changes, one per line."""

import sys
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvorum import limits
from kvorum._programs.cli.data import entry_view
from kvorum._programs.cli_base import console
from kvorum._programs.cli_base.following import follow, until_first_ends
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import JsonOption, TargetOption, TimeoutOption
from kvorum._programs.json_lines import json_text
from kvorum.errors import CrossPartition

if TYPE_CHECKING:
    from kvorum import KV, Change, Entry, Watch


def watch(
    prefix: Annotated[
        str, typer.Argument(help="Print only changes of keys with this prefix.")
    ] = "",
    *,
    since: Annotated[
        int | None,
        typer.Option(metavar="N", min=0, help="Begin after this revision. Default: the current."),
    ] = None,
    previous: Annotated[
        bool, typer.Option("--previous", help="Also print the previous value.")
    ] = False,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Print changes of keys as they happen, until you press Ctrl-C.

    Each line contains the revision, the time, the kind of change, the key and the value. If a node
    fails, the command reconnects and continues without missing a change.

    In a partitioned namespace, each partition has its own revisions and its own order. A line then
    begins with the partition: 3/120.
    """

    async def print_changes(kv: KV) -> None:
        from kvorum.toolkit import has_hash_tag  # noqa: PLC0415 - imports the whole client

        stores = [kv] if has_hash_tag(prefix) else await kv.partitions()
        if since is not None and len(stores) > 1:
            raise CrossPartition(
                "each partition has its own revisions: leave out --since, or watch one partition"
                f" with --namespace {kv.namespace_name}/NUMBER"
            )
        async with AsyncExitStack() as blocks:
            watches = [
                await blocks.enter_async_context(
                    store.watch(prefix, since=since, previous=previous, type="bytes")
                )
                for store in stores
            ]
            shown = repr(prefix) if prefix else "all keys"
            is_one = len(watches) == 1
            where = f"after revision {watches[0].revision}" if is_one else "in all partitions"
            console.hint(f"watching {shown} {where}; press Ctrl-C to exit")
            entry_view.hint_if_pattern(prefix)
            await until_first_ends(
                _print(one, None if is_one else number, _as_json if as_json else _as_line)
                for number, one in enumerate(watches)
            )

    follow(target, namespace, timeout, print_changes)


async def _print(
    watch: Watch[bytes],
    partition: int | None,
    show: Callable[[Change[bytes], int | None], bytes],
) -> None:
    # Print all changes of a revision together. A user who continues after the last printed
    # revision with --since then misses no change.
    async for changes in watch.revisions():
        sys.stdout.buffer.write(b"".join(show(change, partition) for change in changes))
        sys.stdout.buffer.flush()


def _as_json(change: Change[bytes], partition: int | None) -> bytes:
    content: dict[str, Any] = {
        "revision": change.revision,
        "at": console.show_instant(change.at),
        "kind": change.kind,
        "key": change.key,
    }
    if partition is not None:
        content["partition"] = partition
    for name, entry in (("entry", change.entry), ("previous", change.previous)):
        if entry is not None:
            content[name] = entry_view.describe(entry)
    return json_text.dump_line(content)


def _as_line(change: Change[bytes], partition: int | None) -> bytes:
    parts = [
        str(change.revision) if partition is None else f"{partition}/{change.revision}",
        console.show_instant(change.at),
        f"{change.kind:6}",
        entry_view.show_key(change.key),
    ]
    if change.entry is not None:
        parts.append(_shown_value(change.entry))
    if change.previous is not None:
        parts.append(f"(was {_shown_value(change.previous)})")
    return "  ".join(parts).encode(errors="backslashreplace") + b"\n"


def _shown_value(entry: Entry[bytes]) -> str:
    return entry_view.preview(entry).replace("\n", "\\n")
