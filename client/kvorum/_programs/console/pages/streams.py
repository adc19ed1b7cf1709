"""The page "Streams": the list of streams, and the newest entries of one. It only reads."""

import asyncio
from typing import Final, NamedTuple

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from kvorum import KV, limits
from kvorum._base.task_groups import gather_or_cancel
from kvorum._programs.console import text
from kvorum._programs.console.context import console_of, render
from kvorum._programs.console.pages.addresses import foreign_partition
from kvorum.errors import DecodeError, PermissionDenied
from kvorum.patterns import Stream, StreamInfo, stream_names
from kvorum.patterns.stream.layout import prefix_of

PAGE_STREAMS: Final = 50
PAGE_ENTRIES: Final = 50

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
    name = _text(request, "name")
    stream = Stream(console_of(request).kv, name, type="bytes")
    # The entries are read last, so that a stream that has ended is shown with its last entry.
    info, entries = await stream.info(), await stream.last(PAGE_ENTRIES)
    values = [entry.value for entry in entries]
    return render(
        request,
        "stream.html",
        status=404 if info is None else 200,
        name=name,
        info=info,
        entries=entries,
        secret=await asyncio.to_thread(text.secret_of, name, *values),
        reveal="reveal" in request.query_params,
        interval=sum(map(len, values)) // _READ_BYTES_PER_SECOND,
    )


async def _info(kv: KV, name: str) -> StreamInfo | None:
    try:
        return await Stream(kv, name).info()
    except DecodeError:  # One damaged stream must not hide the others.
        return None


def _text(request: Request, parameter: str) -> str:
    return text.parse_name(request.query_params.get(parameter, "").strip())


routes = [Route("/streams", show_streams), Route("/streams/stream", show_stream)]
