"""The page "Streams": the list of streams, and the entries of one. It only reads.

The page of a stream follows the newest entries, unless its address has the number of its `first` or
its `last` entry. Each entry leads to the page of its record, which shows the whole value.
"""

import asyncio
from typing import Final, NamedTuple

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from kvorum import KV, Entry, UpTo, limits
from kvorum._base.task_groups import gather_or_cancel
from kvorum._programs.console import text
from kvorum._programs.console.context import console_of, render
from kvorum._programs.console.pages.addresses import foreign_partition, number_in
from kvorum._programs.console.records import values
from kvorum.errors import DecodeError, PermissionDenied
from kvorum.patterns import Stream, StreamInfo, stream_names
from kvorum.patterns.stream.layout import (
    Position,
    entry_key,
    number_of,
    numbers_of,
    prefix_of,
    read_state,
)

PAGE_STREAMS: Final = 50
PAGE_ENTRIES: Final = 50
ENTRY_CHARACTERS: Final = 2_000

_LIST_SECONDS: Final = 5
"""The time between two refreshes of the list, which needs up to two reads for each stream."""
_READ_BYTES_PER_SECOND: Final = limits.MIB
"""The load that the open page of a stream may cause."""


class _Row(NamedTuple):
    name: str
    partition: str
    """The partition of a stream that programs which use the whole namespace do not find, or ""."""
    info: StreamInfo | None
    """None if the state cannot be read."""


class _Entry(NamedTuple):
    record: Entry[bytes]
    position: Position
    start: values.Beginning
    secret: str
    """Why the page hides a part of the value, or ""."""


async def show_streams(request: Request) -> Response:
    prefix, after = _text(request, "prefix"), _text(request, "after")
    partitions = await console_of(request).kv.partitions()
    try:
        found = [
            (name, number)
            for number, kv in enumerate(partitions)
            for name in await stream_names(kv, prefix, after=after or None, limit=PAGE_STREAMS + 1)
        ]
    except PermissionDenied:
        return render(request, "streams.html", status=403, prefix=prefix, rows=None)
    # Streams with the same name in several partitions are on one page.
    names = sorted({name for name, _ in found}, key=prefix_of)
    shown = [
        (name, number) for one in names[:PAGE_STREAMS] for name, number in found if name == one
    ]
    infos = await gather_or_cancel(_info(partitions[number], name) for name, number in shown)
    rows = [
        _Row(name, foreign_partition(request, prefix_of(name), number, len(partitions)), info)
        for (name, number), info in zip(shown, infos, strict=True)
    ]
    return render(
        request,
        "streams.html",
        prefix=prefix,
        rows=rows,
        after=after,
        has_more=len(names) > PAGE_STREAMS,
        interval=_LIST_SECONDS * len(partitions),
    )


async def show_stream(request: Request) -> Response:
    kv, name, query = console_of(request).kv, _text(request, "name"), request.query_params
    first, last, reveal = number_in(query, "first"), number_in(query, "last"), "reveal" in query
    # The entries are read last, so that a stream that has ended is shown with its last entry.
    info = await Stream(kv, name).info()
    numbers, records = await _read_page(kv, prefix_of(name), first, last)
    entries = await asyncio.to_thread(lambda: [_describe(name, one, reveal) for one in records])
    return render(
        request,
        "stream.html",
        status=404 if info is None else 200,
        name=name,
        info=info,
        numbers=numbers,
        entries=entries,
        shown=[entry.position.number for entry in entries],
        entry_characters=ENTRY_CHARACTERS,
        place={"first": first or None, "last": last or None},
        is_live=not (first or last),
        secret=next((entry.secret for entry in entries if entry.secret), ""),
        reveal="1" if reveal else "",
        interval=sum(len(record.value) for record in records) // _READ_BYTES_PER_SECOND,
    )


async def _read_page(
    kv: KV, prefix: str, first: int, last: int
) -> tuple[range, list[Entry[bytes]]]:
    """Return the numbers of all entries, and the records of one page, the oldest first.

    If the entries are large, the page keeps those next to `first` or `last`.
    """
    kv = kv.partition(prefix)
    state, _, revision = await read_state(kv, prefix)
    numbers = range(1, 1) if state is None else numbers_of(state)
    if first:
        wanted = range(max(first, numbers.start), numbers.stop)[:PAGE_ENTRIES]
    else:
        wanted = range(numbers.start, min(last + 1, numbers.stop)) if last else numbers
        wanted = wanted[-PAGE_ENTRIES:]
    if not wanted:
        return numbers, []
    page = await kv.list(
        start=entry_key(prefix, wanted.start),
        end=entry_key(prefix, wanted.stop),
        limit=UpTo(PAGE_ENTRIES),
        reverse=not first,
        revision=revision,
        type="bytes",
    )
    return numbers, sorted(page, key=lambda record: record.key)


def _describe(name: str, record: Entry[bytes], reveal: bool) -> _Entry:
    return _Entry(
        record,
        Position.of_record(record, number_of(record.key) or 0),
        values.beginning(record.value, ENTRY_CHARACTERS),
        "" if reveal else text.secret_of(name, record.value),
    )


async def _info(kv: KV, name: str) -> StreamInfo | None:
    try:
        return await Stream(kv, name).info()
    except DecodeError:  # One damaged stream must not hide the others.
        return None


def _text(request: Request, parameter: str) -> str:
    return text.parse_name(request.query_params.get(parameter, "").strip())


routes = [Route("/streams", show_streams), Route("/streams/stream", show_stream)]
