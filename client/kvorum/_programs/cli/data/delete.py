"""`kvorum delete`: deletes a key, or any number of keys with a prefix."""

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Final

import typer
from rich.markup import escape

from kvorum import limits
from kvorum._base.task_groups import gather_to_end
from kvorum._calls.ranges import prefix_end
from kvorum._programs.cli.data import entry_view
from kvorum._programs.cli_base import console, infer_value
from kvorum._programs.cli_base.completion import complete_key
from kvorum._programs.cli_base.namespace_option import NamespaceOption
from kvorum._programs.cli_base.options import FAILED, JsonOption, TargetOption, TimeoutOption
from kvorum._programs.cli_base.progress import show_progress
from kvorum._programs.cli_base.store import with_store
from kvorum._programs.json_lines import json_text
from kvorum.codecs.codecs import encode_bound, encode_key
from kvorum.errors import InvalidArgument, RangeTooLarge

if TYPE_CHECKING:
    from kvorum import KV

BATCH_RECORDS: Final = 1_000
"""The keys in one of several transactions. Calls of other clients run between the transactions."""


def delete(
    key: Annotated[str | None, typer.Argument(help="The key.", autocompletion=complete_key)] = None,
    *,
    prefix: Annotated[str | None, typer.Option(help="Delete all keys with this prefix.")] = None,
    limit: Annotated[
        int | None,
        typer.Option(
            "--limit",
            "-n",
            metavar="N",
            min=1,
            help="The maximum number of keys to delete, with --prefix.",
        ),
    ] = None,
    if_revision: Annotated[
        int | None,
        typer.Option(metavar="REVISION", min=1, help="Delete only if the key has this revision."),
    ] = None,
    if_value: Annotated[
        str | None,
        typer.Option(
            metavar="VALUE",
            help="Delete only if the key has this value, as `get` prints it or `put` reads it.",
        ),
    ] = None,
    as_json: JsonOption = False,
    target: TargetOption = None,
    namespace: NamespaceOption = None,
    timeout: TimeoutOption = limits.DEFAULT_TIMEOUT_SECONDS,
) -> None:
    """Delete a key, or all keys with a prefix.

    Up to 10,000 small records are deleted in one transaction. More records are deleted in batches,
    in the order of their keys, and one partition after the other. If the command is interrupted,
    run it again.

    The exit status is 1 if no key was deleted, or if a condition is not met.
    """
    if (key is None) == (prefix is None):
        raise typer.BadParameter("give a KEY or --prefix")
    if if_revision is not None and if_value is not None:
        raise typer.BadParameter("give --if-revision or --if-value, not both")
    if key is not None:
        if limit is not None:
            raise typer.BadParameter("--limit needs --prefix")
        deleted = int(
            with_store(
                target, namespace, timeout, lambda kv: _delete_key(kv, key, if_revision, if_value)
            )
        )
        missing = f"no key {key!r}"
    else:
        if if_revision is not None or if_value is not None:
            raise typer.BadParameter("--if-revision and --if-value need a KEY, not --prefix")
        with console.without_warnings("kvorum.prefixes"):
            deleted = with_store(
                target, namespace, timeout, lambda kv: _delete_prefix(kv, prefix or "", limit)
            )
        missing = f"no key begins with {prefix!r}"
    if as_json:
        console.write(json_text.dump_line({"deleted": deleted}))
    elif deleted:
        console.out().print("deleted" if prefix is None else f"deleted {deleted}")
    else:
        console.err().print(escape(missing), soft_wrap=True)
    if not deleted:
        entry_view.hint_if_pattern(prefix or "")
        if (key or prefix or "").startswith("rate_limit:"):
            console.hint("a rate limit is not a record: use `kvorum rate-limit reset`")
        raise typer.Exit(FAILED)


async def _delete_key(kv: KV, key: str, revision: int | None, value: str | None) -> bool:
    if value is None:
        return await kv.delete(key, revision=revision)
    entry = await kv.get(key, type="bytes")
    if entry is None:
        return False
    expected = value.encode(errors="surrogateescape")
    if entry.value != expected:
        with suppress(InvalidArgument):  # The value is not text.
            expected = infer_value.encode(infer_value.read_typed(value), key)
    await kv.atomic().check(key, value=expected, type="bytes").delete(key).commit()
    return True


async def _delete_prefix(kv: KV, prefix: str, limit: int | None) -> int:
    """Return the number of deleted keys."""
    if not prefix:
        raise InvalidArgument("an empty prefix would delete every key: give a longer one")
    with show_progress("deleting", is_summary_needed=False) as progress:
        partitions = await kv.partitions()
        if limit is None:
            for partition in partitions:
                await _delete_all(partition, prefix, progress.count)
            return progress.records
        rest = _Remainder(kv, prefix)
        delete_first = rest.delete_first if len(partitions) == 1 else rest.delete_listed
        while (left := limit - progress.records) and (
            deleted := await delete_first(min(left, limits.MAX_RANGE_RECORDS))
        ):
            progress.count(deleted)
        return progress.records


async def _delete_all(kv: KV, prefix: str, count: Callable[[int], None]) -> None:
    # The last transaction deletes all remaining keys. Waiting for a batch without keys would
    # never end while another client keeps adding some.
    while True:
        with suppress(RangeTooLarge):
            return count(await kv.delete_range(encode_bound(prefix)))
        await _Remainder(kv, prefix).delete_all(count)


class _Remainder:
    """The keys with a prefix that the batches have not reached yet.

    A batch that began at the prefix would make the nodes read all deleted records again.
    """

    def __init__(self, kv: KV, prefix: str) -> None:
        self._kv = kv
        self._start = encode_key(prefix)
        self._end = prefix_end(self._start) or None

    async def delete_all(self, count: Callable[[int], None]) -> None:
        while True:
            count(deleted := await self.delete_first(BATCH_RECORDS))
            if deleted < BATCH_RECORDS:  # This is the end, or the records are large.
                with suppress(RangeTooLarge):
                    return count(await self._kv.delete_range(start=self._start, end=self._end))

    async def delete_first(self, limit: int) -> int:
        """Delete the first keys of a single partition."""
        await self._advance(1)
        return await self._kv.delete_range(start=self._start, end=self._end, limit=limit)

    async def delete_listed(self, limit: int) -> int:
        """Delete the first keys of all partitions together: those that `kvorum list` prints."""
        keys = await self._advance(min(limit, limits.MAX_PAGE_RECORDS))
        return sum(await gather_to_end(map(self._kv.delete, keys)))

    async def _advance(self, limit: int) -> list[str]:
        """Move the start to the first existing key, and return the first keys."""
        page = await self._kv.list(start=self._start, end=self._end, limit=limit, keys_only=True)
        keys = [entry.key for entry in page]
        if keys:
            self._start = encode_key(keys[0])
        return keys
