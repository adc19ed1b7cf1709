"""The page "Keys": the tree, the searches, and the export of a prefix."""

import asyncio
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from kvorum import KV, limits
from kvorum._programs.console import text
from kvorum._programs.console.context import REFRESH_HEADER, console_of, render, url
from kvorum._programs.console.pages import prefix_deletion
from kvorum._programs.console.pages.addresses import (
    SEPARATORS,
    attachment,
    bytes_in,
    folder_of,
    foreign_partition,
    trail,
)
from kvorum._programs.console.records import indexes, listing
from kvorum._programs.console.records.listing import Count, Row
from kvorum._programs.json_lines import records
from kvorum._programs.json_lines.export import Export
from kvorum.codecs import encode_key
from kvorum.errors import InvalidArgument, PermissionDenied, ResultTooLarge
from kvorum.patterns.collection import StoredIndex

SPLITS: Final = {"": SEPARATORS, ":": b":", "/": b"/", "none": b""}
"""The separators for each value of the parameter `by`."""

_PREVIEW_BYTES: Final = limits.MAX_RESULT_BYTES
"""After values of this size, a page reads no further partition."""
_NOT_LOADED: Final = "(not loaded: this page has large values)"
_MAX_SUGGESTED_ROLES: Final = 4
_REMEMBERED_PAGES: Final = 1_000


class _Pages(NamedTuple):
    """The addresses of the other pages of a list, or ""."""

    first: str
    previous: str
    next: str


async def show(request: Request) -> Response:
    query, kv = request.query_params, console_of(request).kv
    if "index" in query:
        return await _find(request)
    by = query.get("by", "") if query.get("by") in SPLITS else ""
    prefix, part = bytes_in(query, "prefix"), bytes_in(query, "part")
    folder = folder_of(prefix, SPLITS[by])
    # `from` does not repeat the folder, because two long keys would not fit into an address.
    start = folder + text.parse(query["from"]) if "from" in query else b""
    partitions = await kv.partitions()
    try:
        if part:
            found = await listing.search(partitions, prefix, part, start)
        else:
            found = await listing.read_level(partitions, prefix, SPLITS[by], start)
    except PermissionDenied:
        return await _show_readable_prefixes(request, prefix)
    counts = await listing.estimate_folders(partitions, found.rows)
    keys = sum(row.entry is not None for row in found.rows)
    total = sum(counts.values(), Count(keys, is_exact=not start and found.following is None))
    if "count" in query and not total.is_exact:
        total = await listing.count_keys(partitions, prefix)
        for path in [path for path, count in counts.items() if not count.is_exact]:
            counts[path] = await listing.count_keys(partitions, path)
    previews, is_cheap = await _previews(partitions, found.rows)
    following = text.address(found.following, skip=len(folder)) if found.following else None
    has_key = any(row.path == prefix for row in found.rows)
    is_refresh = REFRESH_HEADER in request.headers  # It does not replace the forms.
    return render(
        request,
        "keys.html",
        prefix=prefix,
        part=part,
        folder=folder,
        by=by,
        trail=trail(prefix[:-1], SPLITS[by], by) if prefix else (),
        found=found,
        counts=counts,
        total=total,
        foreign=lambda row: foreign_partition(
            request, row.path, row.partitions[0], len(partitions)
        ),
        previews=previews,
        is_cheap=is_cheap,
        is_live=not part and "count" not in query,
        interval=len(partitions) // 2 + sum(count.keys for count in counts.values()) // 1_000,
        is_first_page=not start,
        may_be_deleted=prefix != folder and not start and not has_key,
        inputs={} if is_refresh else await _inputs(kv, await _indexes(kv, prefix)),
        pages=_pages(request, following, prefix=text.address(prefix), by=by, part=text.show(part)),
    )


async def _find(request: Request) -> Response:
    """The records of a collection that have a value in an index."""
    query, kv = request.query_params, console_of(request).kv
    prefix, name = bytes_in(query, "prefix"), text.parse_name(query["index"])
    known = await _indexes(kv, prefix)
    inputs = await _inputs(kv, known)
    page = partial(
        render, request, "keys_found.html", prefix=prefix, trail=trail(prefix), inputs=inputs
    )
    if (index := known.get(name)) is None:
        return page(status=404, problem="the collection has no such index, or you may not read it")
    typed, match = query.getlist("value"), query.get("match", "")
    try:
        found = await indexes.search(
            kv, index, typed, is_beginning=match == "beginning", cursor=query.get("from", "")
        )
    except InvalidArgument as error:
        return page(status=400, problem=str(error))
    rows = [Row(encode_key(entry.key), entry, (0,)) for entry in found.entries]
    previews, _ = await _previews([kv.partition(name)], rows)
    secret = indexes.hidden(index)
    values = (
        text.hidden(secret) if secret else indexes.show(index, entry.index_value or "")
        for entry in found.entries
    )
    search = {"prefix": text.address(prefix), "index": query["index"], "match": match}
    return page(
        problem="",
        index=index,
        entries=list(
            zip(found.entries, values, (previews[row.path, 0] for row in rows), strict=True)
        ),
        pages=_pages(request, found.cursor, **search, value=typed),
    )


async def _indexes(kv: KV, prefix: bytes) -> dict[str, StoredIndex]:
    """Return the indexes of the collection that a prefix names, with or without its colon."""
    return await indexes.indexes_of(kv, prefix and prefix[: limits.MAX_KEY_BYTES - 1] + b":")


async def _inputs(kv: KV, known: dict[str, StoredIndex]) -> dict[str, list[str]]:
    return {name: await indexes.inputs_of(kv, index) for name, index in known.items()}


def _pages(request: Request, following: str | None, **search: object) -> _Pages:
    """Return the other pages of a search. `following` is the parameter `from` of the next one.

    The tree and the searches read only forwards, so the console remembers the way back.
    """
    previous = console_of(request).previous_pages
    first, here, after = (
        url("/keys", **search, **{"from": start})
        for start in (None, request.query_params.get("from"), following)
    )
    if following:
        previous[after] = here
        if len(previous) > _REMEMBERED_PAGES:
            del previous[next(iter(previous))]
    return _Pages(
        first if here != first else "", previous.get(here, ""), after if following else ""
    )


async def _previews(
    partitions: Sequence[KV], rows: list[Row]
) -> tuple[dict[tuple[bytes, int], str], bool]:
    """Return the previews by key and partition, and whether they can be read again and again.

    A list does not tell the sizes of values. A transaction limits what one partition transfers.
    """
    previews: dict[tuple[bytes, int], str] = {}
    size = 0
    for number, kv in enumerate(partitions):
        keys = [row.path for row in rows if row.entry is not None and number in row.partitions]
        wanted = [key for key in keys if not text.secret_name(key)]
        previews |= {(key, number): text.hidden(text.secret_name(key)) for key in keys}
        previews |= {(key, number): _NOT_LOADED for key in wanted}
        if not wanted or size >= _PREVIEW_BYTES:
            continue
        atomic = kv.atomic()
        for key in wanted:
            atomic.get(key, type="bytes")
        try:
            entries = (await atomic.commit()).results
        except ResultTooLarge:
            size += _PREVIEW_BYTES
            continue
        for key, entry in zip(wanted, entries, strict=True):
            previews[key, number] = text.preview(key, entry.value) if entry else "(deleted)"
        size += sum(len(entry.value) for entry in entries if entry)
    return previews, size <= limits.MIB


async def _show_readable_prefixes(request: Request, prefix: bytes) -> Response:
    """The page for a prefix that the user may not list.

    Only administrators can read the permissions of a role. Roles are often named after their
    prefix, so this page offers such prefixes. It tries few, because nodes log each denied call.
    """
    console = console_of(request)
    caller = console.monitor.caller if console.monitor else None
    user, roles = (caller.name, caller.roles) if caller else ("", ())
    words = [re.split("[-_.]", role)[0].encode() for role in roles[:_MAX_SUGGESTED_ROLES]]
    guesses = {
        stem + bytes([separator])
        for stem in ([prefix] if prefix else words)
        for separator in SEPARATORS
        if len(stem) < limits.MAX_KEY_BYTES and stem != folder_of(stem)
    }
    readable = []
    for guess in sorted(guesses):
        with suppress(PermissionDenied):
            await console.kv.partition(guess).list(guess, limit=1, keys_only=True)
            readable.append(guess)
    return render(
        request,
        "keys_denied.html",
        status=403 if prefix else 200,
        prefix=prefix,
        user=user,
        roles=roles,
        readable=readable,
    )


async def export(request: Request) -> Response:
    prefix = text.parse(request.query_params.get("prefix", ""))
    pages = Export(console_of(request).kv, prefix).pages()
    # An error of the first page can still be shown. A later one aborts the download.
    first = await anext(pages)

    async def lines() -> AsyncIterator[bytes]:
        page: list[records.Record] | None = first
        while page is not None:
            yield await asyncio.to_thread(b"".join, map(_line, page))
            page = await anext(pages, None)

    headers = attachment(prefix, ".jsonl")
    return StreamingResponse(lines(), headers=headers, media_type="application/x-ndjson")


def _line(record: records.Record) -> bytes:
    # Python holds the GIL while it converts JSON, which would stop all pages for seconds.
    return records.format_record(record, parse=len(record.value) <= limits.MIB)


routes = [Route("/keys", show), Route("/keys/export", export), *prefix_deletion.routes]
