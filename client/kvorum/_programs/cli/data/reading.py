"""`kvorum get | list | history`."""

import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.highlighter import JSONHighlighter
from rich.markup import escape
from rich.text import Text

from kvorum import codecs, limits
from kvorum._base.protocol.namespaces import partition_of
from kvorum._programs.cli.data.entry_view import (
    describe,
    hint_if_pattern,
    preview,
)
from kvorum._programs.cli_base import console
from kvorum._programs.cli_base.completion import complete_key
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import (
    FAILED,
    JsonOption,
    TargetOption,
    TimeoutOption,
)
from kvorum._programs.cli_base.store import with_store
from kvorum._programs.json_lines import json_text
from kvorum.errors import CrossPartition, DecodeError

if TYPE_CHECKING:
    from kvorum import KV, Entry, Page


RevisionOption = Annotated[
    int | None, typer.Option(metavar="N", min=1, help="Read the store at this earlier revision.")
]


def get(
    keys: Annotated[
        list[str],
        typer.Argument(metavar="KEY", help="One or more keys.", autocompletion=complete_key),
    ],
    *,
    revision: RevisionOption = None,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print each complete entry as a line of JSON.")
    ] = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Print the value of a key, or the values of several keys.

    If the output goes to a pipe or a file, it consists of the stored bytes, without a newline.
    Several keys are read at one revision, and printed as by `kvorum list`. The exit status is 1 if
    a key does not exist.
    """
    results = with_store(target, namespace, timeout, lambda kv: _get_all(kv, keys, revision))
    found = [entry for entry in results if entry is not None]
    if as_json:
        console.write(b"".join(json_text.dump_line(describe(entry)) for entry in found))
    elif found and len(keys) > 1:
        _print_entries(found)
    elif found and sys.stdout.isatty():
        _print_value(found[0])
    elif found:
        console.write(found[0].value)
    for key, entry in zip(keys, results, strict=True):
        if entry is None:
            console.err().print(f"no key {escape(repr(key))}", soft_wrap=True)
    if len(found) < len(keys):
        raise typer.Exit(FAILED)


async def _get_all(kv: KV, keys: list[str], revision: int | None) -> list[Entry[bytes] | None]:
    if revision is None and len(keys) > 1:
        reading = kv.atomic()
        for key in keys:
            reading.get(key, type="bytes")
        try:
            return list((await reading.commit()).results)
        except CrossPartition:
            console.hint("the keys are in several partitions, so they are not read at one revision")
    elif len(keys) > 1:
        total = len(await kv.partitions())
        if len({partition_of(codecs.encode_key(key), total) for key in keys}) > 1:
            raise CrossPartition(
                "the keys are in several partitions, and each partition has its own revisions:"
                " leave out --revision, or read one key at a time"
            )
    return [await kv.get(key, revision=revision, type="bytes") for key in keys]


def history(
    key: Annotated[str, typer.Argument(help="The key.", autocompletion=complete_key)],
    *,
    limit: Annotated[
        int,
        typer.Option("--limit", "-n", metavar="N", min=1, help="The maximum number of values."),
    ] = 20,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print each complete entry as a line of JSON.")
    ] = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Print the values that a key has had, the newest one first.

    A store keeps replaced and deleted values for one hour by default. `kvorum get KEY --revision N`
    prints one of them completely. The exit status is 1 if the history has no value of the key.
    """
    table = console.new_table("revision", "written", "value", numbers=["revision"])

    async def read(kv: KV) -> int:
        count, is_gone = 0, not await kv.exists(key)
        async for entry in kv.history(key, type="bytes", limit=limit + 1):
            if (count := count + 1) > limit:
                break
            if as_json:
                console.write(json_text.dump_line({**describe(entry), "removed": is_gone}))
            elif is_gone:
                table.add_row("", "", "[dim](deleted or expired)")
            written = entry.updated_at.astimezone().isoformat(" ", "seconds")
            table.add_row(str(entry.revision), written, Text(preview(entry)))
            is_gone = entry.version == 1
        return count

    count = with_store(target, namespace, timeout, read)
    if not count:
        console.err().print(f"no key {escape(repr(key))}, also not in the history", soft_wrap=True)
        raise typer.Exit(FAILED)
    if not as_json:
        console.out().print(table)
    if count > limit:
        console.hint("there are more values: raise --limit")


def list_(
    prefix: Annotated[
        str, typer.Argument(help="Select keys with this prefix, or index values with --index.")
    ] = "",
    *,
    index: Annotated[
        str | None,
        typer.Option(help="List the records of this index. For a collection: COLLECTION:INDEX."),
    ] = None,
    value: Annotated[
        str | None, typer.Option(help="Select exactly this value of the index.")
    ] = None,
    limit: Annotated[
        int,
        typer.Option(
            "--limit",
            "-n",
            metavar="N",
            min=1,
            max=limits.MAX_PAGE_RECORDS,
            help="The maximum number of records.",
        ),
    ] = 100,
    cursor: Annotated[str | None, typer.Option(help="Continue after a previous page.")] = None,
    reverse: Annotated[bool, typer.Option("--reverse", help="Reverse the order.")] = False,
    keys_only: Annotated[
        bool, typer.Option("--keys-only", "--keys", help="Print only the keys.")
    ] = False,
    count: Annotated[
        bool, typer.Option("--count", help="Also print the total number of records, to stderr.")
    ] = False,
    revision: RevisionOption = None,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Print keys and their values, one page at a time.

    The records are sorted by key, or by index value with --index. If the output goes to a pipe or a
    file, each line consists of the key, a tab and the value.
    """

    async def read(kv: KV) -> tuple[Page[Any], list[str]]:
        if index is None:
            return await read_page(kv, prefix, value), []
        # The patterns would slow down the start of each command.
        from kvorum._programs.cli.data import index_bounds  # noqa: PLC0415 - see above
        from kvorum.patterns.collection.listing import stored_names  # noqa: PLC0415 - as above

        start, exact = prefix, value
        if prefix or value is not None:
            start, exact = await index_bounds.stored_bounds(kv, index, prefix, value, revision)
        page = await read_page(kv, start, exact)
        return page, [] if page.entries or cursor else await stored_names(kv, index)

    async def read_page(kv: KV, start: str, exact: str | None) -> Page[Any]:
        return await kv.list(
            start,
            index=index,
            value=exact,
            limit=limit,
            cursor=cursor,
            reverse=reverse,
            keys_only=keys_only,
            count=count,
            revision=revision,
            type="bytes",
        )

    with console.without_warnings("kvorum.prefixes"):
        page, similar = with_store(target, namespace, timeout, read)
    if as_json:
        _print_page_as_json(page, keys_only=keys_only)
    else:
        _print_page(page, keys_only=keys_only)
    if not page.entries and cursor is None:
        hint_if_pattern(prefix)
    for name in similar:
        console.hint(f"the index of a collection begins with its name: try --index {name!r}")


def _print_page_as_json(page: Page[Any], *, keys_only: bool) -> None:
    entries = [{"key": entry.key} if keys_only else describe(entry) for entry in page.entries]
    facts: dict[str, Any] = {
        "cursor": page.cursor,
        "complete": page.complete,
        "revision": page.revision,
    }
    if page.count is not None:
        facts["count"] = page.count
    console.write(json_text.dump_line({"entries": entries, **facts}))


def _print_page(page: Page[Any], *, keys_only: bool) -> None:
    if keys_only and sys.stdout.isatty():
        for entry in page.entries:
            print(console.show_bytes(codecs.encode_key(entry.key), keep=""))
    elif keys_only:
        console.write(b"".join(codecs.encode_key(entry.key) + b"\n" for entry in page.entries))
    else:
        _print_entries(page.entries)
    if page.count is not None:
        console.err().print(f"count: {page.count}")
    if not page.complete:
        console.err().print(f"more: --cursor {page.cursor}", soft_wrap=True)


def _print_entries(entries: Iterable[Entry[bytes]]) -> None:
    if sys.stdout.isatty():
        table = console.new_table("key", "value", "revision", numbers=["revision"])
        for entry in entries:
            table.add_row(
                Text(console.show_bytes(codecs.encode_key(entry.key), keep="")),
                Text(preview(entry)),
                str(entry.revision),
            )
        console.out().print(table)
    else:
        for entry in entries:
            console.write(codecs.encode_key(entry.key) + b"\t" + entry.value + b"\n")


def _print_value(entry: Entry[bytes]) -> None:
    """Print a value to a terminal."""
    try:
        value = codecs.decode_value(entry.value, json_text.VALUE, entry.key)
        indented = json_text.dumps(value, indent=2)
    except DecodeError, RecursionError:
        console.out().print(Text(console.show_bytes(entry.value)), soft_wrap=True)
    else:
        console.out().print(
            JSONHighlighter()(console.show_bytes(indented.encode())), soft_wrap=True
        )
