"""Reads lists, which can need several messages.

Rule of this file: a list has `limit` entries, or all that exist, or it raises an error. A message
ends at `MAX_PAGE_RECORDS` or `MAX_PAGE_BYTES`. The client then continues at the revision of the
first message, up to `MAX_LIST_BYTES`. Partitions have no common revision, so a list over several
of them continues with the newest data.
"""

import asyncio
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from types import EllipsisType
from typing import Any, Final, NamedTuple

from kvorum import limits
from kvorum._base.protocol.merged_list import NO_REVISION
from kvorum._base.threads.caller import enter_event_loop
from kvorum._calls import arguments
from kvorum._calls.deadline import Deadline
from kvorum._calls.instant import Instant
from kvorum.codecs import Key
from kvorum.entry import UpTo
from kvorum.errors import Compacted, FutureRevision, LimitExceeded
from kvorumpb.v1.kv_pb2 import Call, ListRequest, ListResponse, Reply

ALL: Final = sys.maxsize
"""The limit of a list that has none."""

_PAGE_ENTRIES: Final = 100
"""The size of a page for a caller that passes only a cursor."""
ENTRY_BYTES: Final = 500
"""About the memory of an `Entry` without its key and its value."""


class Paging(NamedTuple):
    """The page to request."""

    size: int
    cursor: str | None
    must_be_complete: bool


def paging(limit: int | None, cursor: str | EllipsisType | None) -> Paging:
    """Return the page for the arguments of a list. `...` stands for a missing cursor."""
    if cursor is ... and limit is None:
        return Paging(ALL, None, must_be_complete=True)
    size = _PAGE_ENTRIES if limit is None else limit
    if size is not ALL:
        arguments.check_limit(size)
    return Paging(size, None if cursor is ... else cursor, must_be_complete=False)


def list_call(
    prefix: Key = "",
    *,
    start: Key | None = None,
    end: Key | None = None,
    index: str | None = None,
    value: Key | None = None,
    distinct: bool = False,
    limit: int,
    cursor: str | None = None,
    revision: int | None = None,
    **flags: bool,
) -> Call:
    """Return the first call of a list. `flags` are fields of the request, such as `reverse`."""
    call = Call()
    request = call.list
    arguments.select(request, prefix, start=start, end=end, index=index, value=value)
    if arguments.check_bool("distinct", distinct) and index is not None and value is None:
        request.index.distinct = True
    request.page_size = limits.MAX_PAGE_RECORDS if limit is ALL else arguments.check_limit(limit)
    request.page_token = arguments.check_cursor(cursor)
    request.revision = arguments.check_past_revision(revision)
    for name, flag in flags.items():
        setattr(request, name, arguments.check_bool(name, flag))
    return call


async def read_list(
    send: Callable[[Call, float], Awaitable[Reply]], call: Call, limit: int, seconds: float
) -> ListResponse:
    """Send the result of `list_call`, and further calls until the list has reached its limit."""
    deadline = Deadline(seconds)
    found = (await send(call, seconds)).list
    while found.next_page_token and len(found.records) < limit and not isinstance(limit, UpTo):
        if await _continue(lambda one: send(one, deadline.left()), call.list, found, limit):
            break
        await deadline.back_off()
        found = (await send(call, deadline.left())).list
    return found


async def _continue(
    send: Callable[[Call], Awaitable[Reply]], first: ListRequest, found: ListResponse, limit: int
) -> bool:
    """Add the rest of a list to its first response. Return False if it has to begin again."""
    request = ListRequest()
    request.CopyFrom(first)
    request.count = False
    if request.revision or request.snapshot:
        await fill(send, request, found, limit)
        return True
    if found.revision == NO_REVISION:
        return await fill(send, request, found, limit)
    request.revision = found.revision
    if request.index.companion_key:
        request.index.companion_key = b""
    instant = Instant(found.log_time_ms, found.now_ms)
    for record in found.records:
        instant.shows(record)
    try:
        return await fill(send, request, found, limit, instant)
    except Compacted, FutureRevision:  # A stale read can continue on a node that is further behind.
        return False


async def fill(
    send: Callable[[Call], Awaitable[Reply]],
    request: ListRequest,
    found: ListResponse,
    limit: int,
    instant: Instant | None = None,
) -> bool:
    """Follow the cursor of `found`, and add records until it has `limit` of them, or all.

    `instant` decides which records have expired. The result is False if the companion has changed,
    which only a list over several partitions can see.
    """
    size = 0
    while found.next_page_token and (missing := limit - len(found.records)):
        size = size or found.ByteSize() + ENTRY_BYTES * len(found.records)
        call = Call(list=request)
        call.list.page_token = found.next_page_token
        call.list.page_size = min(missing, limits.MAX_PAGE_RECORDS)
        part = (await send(call)).list
        if part.HasField("companion") and part.companion != found.companion:
            return False
        size += part.ByteSize() + ENTRY_BYTES * len(part.records)
        if size > limits.MAX_LIST_BYTES:
            raise too_large(len(found.records))
        values = part.index_values[:]
        if instant is not None:
            instant.confirm(part.log_time_ms)
        for position, record in enumerate(part.records[:]):
            if instant is None or instant.shows(record):
                found.records.add().CopyFrom(record)  # `append` would serialize and parse it.
                found.index_values.extend(values[position : position + 1])
        found.next_page_token = part.next_page_token
    return True


def too_large(fitting: int) -> LimitExceeded:
    """Return the error for a list that exceeds the memory limit after so many entries."""
    return LimitExceeded(
        f"the list needs more than {limits.MAX_LIST_BYTES // limits.MIB} MiB of memory after"
        f" {fitting:,} entries: pass a smaller limit and the cursor of each page, or use scan()",
        limit="MAX_LIST_BYTES",
        maximum=limits.MAX_LIST_BYTES,
    )


async def pages_ahead[P: Any](
    read: Callable[[str | None], Coroutine[Any, Any, P]],
) -> AsyncGenerator[P]:
    """Read all pages of a list. Each page is requested while the caller uses the previous one."""
    page = await read(None)
    while page.cursor is not None:
        await enter_event_loop()
        following = asyncio.create_task(read(page.cursor), name="kvorum scan")
        following.add_done_callback(_retrieve_error)
        try:
            yield page
            page = await following
        finally:
            following.cancel()
    yield page


def _retrieve_error(task: asyncio.Task[Any]) -> None:
    """Retrieve the error, so that asyncio does not log it if the scan has ended early."""
    if not task.cancelled():
        task.exception()
