"""Decides whether the caller of a list has asked for a page, or for all entries.

Rule of this file: a caller that passes neither `limit` nor `cursor` gets all entries, or an error.
A caller that passes `cursor=None` continues with the cursor, and has asked for the first page.
"""

from types import EllipsisType
from typing import Final, NamedTuple

from kvorum import limits
from kvorum._calls.arguments import check_limit
from kvorum.errors import LimitExceeded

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
    size = _PAGE_ENTRIES if limit is None else check_limit(limit)
    return Paging(size, None if cursor is ... else cursor, must_be_complete=False)


def too_long(advice: str) -> LimitExceeded:
    """Return the error for a list that must be complete, and does not fit into one page."""
    return LimitExceeded(
        f"the list does not fit into one page of {limits.MAX_PAGE_RECORDS:,} entries and"
        f" {limits.MAX_PAGE_BYTES // limits.MIB} MiB: {advice}",
        limit="MAX_PAGE_RECORDS",
        maximum=limits.MAX_PAGE_RECORDS,
    )
