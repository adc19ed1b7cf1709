"""`kvorum stream`: appends, reads and follows the entries of a `Stream`, and finds streams."""

from itertools import batched
from typing import Annotated, Any, Final

import typer

from kvorum import KV, limits
from kvorum._base.task_groups import gather_or_cancel
from kvorum._programs.cli.patterns.json_view import print_json
from kvorum._programs.cli_base import console, infer_value
from kvorum._programs.cli_base.durations import METAVAR, seconds
from kvorum._programs.cli_base.following import follow
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import FAILED, JsonOption, TargetOption, TimeoutOption
from kvorum._programs.cli_base.partitions import ForeignOption, require_own_partition
from kvorum._programs.cli_base.store import with_store
from kvorum._programs.json_lines import json_text
from kvorum.errors import StreamFailed
from kvorum.patterns import Stream, StreamEntry, StreamInfo, stream_names
from kvorum.patterns.stream.layout import Position, prefix_of

_NAMES_AT_A_TIME: Final = 100

app = typer.Typer(help="Append, read and follow the entries of streams.", no_args_is_help=True)

NameArgument = Annotated[str, typer.Argument(help="The name of the Stream.")]


@app.command()
def append(
    name: NameArgument,
    value: Annotated[str, typer.Argument(help="The value, as for `kvorum put`. `-` reads stdin.")],
    *,
    as_text: infer_value.TextOption = False,
    as_bytes: infer_value.BytesOption = False,
    ttl: Annotated[
        float | None,
        typer.Option(
            parser=seconds(0.001),
            metavar=METAVAR,
            help="When the whole stream expires: 90, 5m, 7d. Default: it no longer expires.",
        ),
    ] = None,
    max_length: Annotated[
        int | None,
        typer.Option(metavar="N", min=1, help="Delete the oldest entries beyond this number."),
    ] = None,
    foreign: ForeignOption = False,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Append an entry, and print its ID. The first entry creates the stream."""
    data = infer_value.read_argument(value, name, as_text=as_text, as_bytes=as_bytes)

    async def write(kv: KV) -> str:
        if not foreign:
            await require_own_partition(kv, prefix_of(name))
        return await Stream(kv, name, ttl=ttl, max_length=max_length, type="bytes").append(data)

    entry_id = with_store(target, namespace, timeout, write, create=True)
    if as_json:
        print_json({"id": entry_id})
    else:
        console.out().print(entry_id)


@app.command()
def read(
    name: NameArgument,
    *,
    after: Annotated[
        str | None, typer.Option(metavar="ID", help="Begin after the entry with this ID.")
    ] = None,
    last: Annotated[
        int | None, typer.Option(metavar="N", min=1, help="Begin with the newest N entries.")
    ] = None,
    follows: Annotated[
        bool, typer.Option("--follow", "-f", help="Also print new entries, until the stream ends.")
    ] = False,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Print the stored entries, the oldest first. Each line has the ID, the time and the value.

    With --follow, the command waits for new entries, also if the stream does not exist yet. It ends
    when a writer has ended the stream, or when you press Ctrl-C.

    The exit status is 1 if entries after --after are gone, if the writer of the stream has failed,
    or if there is no such stream to read.
    """
    if after and last:
        raise typer.BadParameter("give --after or --last, not both")

    async def print_entries(kv: KV) -> None:
        stream, start = Stream(kv, name, type="bytes"), after
        info = None if follows else await stream.info()
        if not follows and info is None:
            raise _not_found(name)
        for entry in await stream.last(last) if last else ():
            _print_entry(entry, as_json=as_json)
            start = entry.id
        if follows:
            await _print_after(stream, start, None, as_json=as_json)
        elif not last and (newest := await stream.last(1)) and newest[0].id != after:
            await _print_after(stream, after, newest[0].id, as_json=as_json)
        if info and info.status == "failed":
            raise StreamFailed(f"the writer of {stream!r} has failed before the end of the stream")

    if follows:
        follow(target, namespace, timeout, print_entries)
    else:
        with_store(target, namespace, timeout, print_entries)


@app.command("list")
def list_(
    prefix: Annotated[str, typer.Argument(help="Show only names with this prefix.")] = "",
    *,
    limit: Annotated[
        int, typer.Option(metavar="N", min=1, help="The maximum number of streams.")
    ] = 1000,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Show the streams with their length, their status and their expiry."""

    async def find(kv: KV) -> tuple[list[dict[str, Any]], bool]:
        names, rows = await stream_names(kv, prefix, limit=limit + 1), list[dict[str, Any]]()
        for some in batched(names[:limit], _NAMES_AT_A_TIME, strict=False):
            infos = await gather_or_cancel(Stream(kv, name).info() for name in some)
            rows += (_describe(name, info) for name, info in zip(some, infos, strict=True) if info)
        return rows, len(names) <= limit

    rows, is_complete = with_store(target, namespace, timeout, find)
    if as_json:
        print_json({"streams": rows, "complete": is_complete})
    elif rows:
        numbers = ("length", "appended")
        table = console.new_table("name", *numbers, "status", "updated", "expires", numbers=numbers)
        for row in rows:
            table.add_row(*(console.line("" if one is None else str(one)) for one in row.values()))
        console.out().print(table)
    else:
        console.hint("no stream was found")
    if not is_complete:
        console.hint("there are more streams: give a longer prefix, or a higher --limit")


@app.command()
def delete(
    name: NameArgument,
    *,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Delete a stream with all its entries. The exit status is 1 if it does not exist."""

    async def remove(kv: KV) -> bool:
        stream = Stream(kv, name)
        exists = await stream.info() is not None
        await stream.delete()  # An interrupted import can leave entries without a state.
        return exists

    exists = with_store(target, namespace, timeout, remove)
    if as_json:
        print_json({"deleted": exists})
    elif exists:
        console.out().print("deleted")
    if not exists:
        raise _not_found(name)


async def _print_after(
    stream: Stream[bytes], after: str | None, until: str | None, *, as_json: bool
) -> None:
    """Print the entries up to the ID `until`, or else to the end of the stream."""
    end = Position.parse(until or "")
    async with stream.read(after=after) as entries:
        async for entry in entries:
            _print_entry(entry, as_json=as_json)
            if end and (Position.parse(entry.id) or end) >= end:
                return


def _print_entry(entry: StreamEntry[bytes], *, as_json: bool) -> None:
    at = console.show_instant(entry.at)
    if as_json:
        print_json({"id": entry.id, "at": at, **json_text.describe_value(entry.value)})
    else:
        console.write(f"{entry.id}  {at}  {console.show_bytes(entry.value, keep='')}\n".encode())


def _describe(name: str, info: StreamInfo) -> dict[str, Any]:
    return {
        "name": name,
        "length": info.length,
        "appended": info.appended,
        "status": info.status,
        "updated_at": console.show_instant(info.updated_at),
        "expires_at": None if info.expires_at is None else console.show_instant(info.expires_at),
    }


def _not_found(name: str) -> typer.Exit:
    console.hint(f"there is no stream {name!r:.80}: `kvorum stream list` shows the streams")
    return typer.Exit(FAILED)
