"""`kvorum watch`: prints changes, one per line."""

import asyncio
import errno
import os
import stat
import sys
from collections.abc import Callable, Coroutine, Iterable
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvorum import limits
from kvorum._base.platform import system
from kvorum._tools.cli.data import entry_view
from kvorum._tools.cli_base import console
from kvorum._tools.cli_base.namespace_option import NamespaceOption
from kvorum._tools.cli_base.options import INTERRUPTED, JsonOption, TargetOption, TimeoutOption
from kvorum._tools.cli_base.store import with_store
from kvorum._tools.json_lines import json_text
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
            await _until_first_ends(
                _print(one, None if is_one else number, _as_json if as_json else _as_line)
                for number, one in enumerate(watches)
            )

    async def print_until_pipe_closes(kv: KV) -> None:
        await _until_first_ends([print_changes(kv), _raise_when_pipe_closes()])

    try:
        with_store(target, namespace, timeout, print_until_pipe_closes, helper=True)
    except KeyboardInterrupt:
        raise typer.Exit(INTERRUPTED) from None
    except asyncio.CancelledError:  # an interrupt can also appear in this form
        raise typer.Exit(INTERRUPTED) from None


async def _until_first_ends(work: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Run the coroutines until one of them ends, and raise its error."""
    tasks = list(map(asyncio.create_task, work))
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        await next(task for task in tasks if task.done())
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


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


async def _raise_when_pipe_closes() -> None:
    """Raise `BrokenPipeError` when stdout is a pipe whose reader has closed it.

    Writing to the pipe would also detect this, but the next change may be far in the future.
    """
    loop, gone = asyncio.get_running_loop(), asyncio.Event()
    output = _pipe()
    if output is None or not system.IS_LINUX:
        await gone.wait()
        return
    # The write end of a pipe never has data to read. On Linux, it becomes readable only when the
    # reader closes the pipe.
    loop.add_reader(output, gone.set)
    try:
        await gone.wait()
    finally:
        loop.remove_reader(output)
    raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE))


def _pipe() -> int | None:
    """Return the file descriptor of stdout if it is a pipe."""
    try:
        output = sys.stdout.fileno()
    except OSError:  # stdout is not a file, for example in a test
        return None
    return output if stat.S_ISFIFO(os.fstat(output).st_mode) else None


def _as_json(change: Change[bytes], partition: int | None) -> bytes:
    content: dict[str, Any] = {
        "revision": change.revision,
        "at": entry_view.show_instant(change.at),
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
        entry_view.show_instant(change.at),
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
