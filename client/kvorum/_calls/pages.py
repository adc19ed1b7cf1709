"""Requests the pages of a list, and decides whether its caller has asked for all entries.

Rule of this file: a caller that passes neither `limit` nor `cursor` gets all entries, or an error.
A caller that passes `cursor=None` continues with the cursor, and has asked for the first page.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine
from types import EllipsisType
from typing import Any, Final, NamedTuple, TypeVar

from kvorum import limits
from kvorum._base.threads.caller import enter_event_loop
from kvorum._calls import arguments
from kvorum.codecs import Key
from kvorum.errors import LimitExceeded
from kvorumpb.v1.kv_pb2 import Call

P = TypeVar("P", bound=Any)
"""A page: it has a `cursor`."""

_PAGE_ENTRIES: Final = 100
"""The size of a page for a caller that passes only a cursor."""


class Paging(NamedTuple):
    """The page to request."""

    size: int
    cursor: str | None
    must_be_complete: bool


def paging(limit: int | None, cursor: str | EllipsisType | None) -> Paging:
    """Return the page for the arguments of a list. `...` stands for a missing cursor."""
    if cursor is ... and limit is None:
        return Paging(limits.MAX_PAGE_RECORDS, None, must_be_complete=True)
    size = _PAGE_ENTRIES if limit is None else arguments.check_limit(limit)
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
    """Return the call for one page. `flags` are fields of the request, such as `reverse`."""
    call = Call()
    request = call.list
    arguments.select(request, prefix, start=start, end=end, index=index, value=value)
    if arguments.check_bool("distinct", distinct) and index is not None and value is None:
        request.index.distinct = True
    request.page_size = arguments.check_limit(limit)
    request.page_token = arguments.check_cursor(cursor)
    request.revision = arguments.check_past_revision(revision)
    for name, flag in flags.items():
        setattr(request, name, arguments.check_bool(name, flag))
    return call


async def pages_ahead(read: Callable[[str | None], Coroutine[Any, Any, P]]) -> AsyncGenerator[P]:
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


def too_long(advice: str) -> LimitExceeded:
    """Return the error for a list that must be complete, and does not fit into one page."""
    return LimitExceeded(
        f"the list does not fit into one page of {limits.MAX_PAGE_RECORDS:,} entries and"
        f" {limits.MAX_PAGE_BYTES // limits.MIB} MiB: {advice}",
        limit="MAX_PAGE_RECORDS",
        maximum=limits.MAX_PAGE_RECORDS,
    )
