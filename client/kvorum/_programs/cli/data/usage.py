"""`kvorum usage`: shows which keys use the space of a namespace."""

from dataclasses import asdict
from typing import Annotated

import typer

from kvorum import limits
from kvorum._programs.cli.data import entry_view
from kvorum._programs.cli_base import console
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import JsonOption, TargetOption, TimeoutOption
from kvorum._programs.cli_base.store import with_store
from kvorum._programs.json_lines import json_text
from kvorum.units import format_size


def usage(
    prefix: Annotated[str, typer.Argument(help="Measure only the keys with this prefix.")] = "",
    *,
    top: Annotated[
        int, typer.Option(metavar="N", min=0, help="The number of prefixes, and of keys.")
    ] = 10,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Show the size of live data and history, and the largest prefixes and keys.

    The sizes are estimates for one replica of one namespace, before compression and without the
    Raft log. The command reads all selected keys in small steps, and also works at a full quota.
    """
    with console.err().status("measuring"):
        found = with_store(target, namespace, timeout, lambda kv: kv.usage(prefix, top=top))
    if as_json:
        console.write(json_text.dump_line(asdict(found)))
        return
    numbers = ("live", "history", "keys", "old versions")
    table = console.new_table("", *numbers, "name", numbers=numbers)
    for kind, sizes in (("total", (found.total,)), ("prefix", found.prefixes), ("key", found.keys)):
        for size in sizes:
            table.add_row(
                kind,
                format_size(size.live_bytes),
                format_size(size.history_bytes),
                f"{size.live_keys:,}",
                f"{size.old_versions:,}",
                console.line(entry_view.show_key(size.name)),
            )
    console.out().print(table)
    if found.total.history_bytes > found.total.live_bytes:
        console.hint("most of the space is history: see docs/operations/disk-space.md#history")
    elif not found.total.total_bytes:
        entry_view.hint_if_pattern(prefix)
