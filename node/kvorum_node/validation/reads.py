"""Validates reads."""

from typing import Final, assert_never

from kvorum import limits
from kvorum.errors import InvalidArgument, LimitExceeded
from kvorum_node.validation.parts import (
    shown,
    validate_bound,
    validate_index_name,
    validate_index_value,
    validate_key,
    validate_range,
)
from kvorumpb.v1.kv_pb2 import Consistency, GetRequest, IndexSelection, KeySize, ListRequest

_CONSISTENCIES: Final = frozenset(Consistency.values())


def validate_get(request: GetRequest) -> None:
    """Raises InvalidArgument or LimitExceeded if the request is not valid."""
    validate_key(request.key)
    _validate_reading(request)


def validate_list(request: ListRequest) -> None:
    """Raises InvalidArgument or LimitExceeded if the request is not valid.

    kvorum_node.machine.cursor validates the page token.
    """
    match request.WhichOneof("selection"):
        case "prefix":
            validate_bound("the prefix", request.prefix)
        case "range":
            validate_range(request.range)
        case "index":
            _validate_index_selection(request.index)
            if request.snapshot or (request.revision and not request.page_token):
                raise InvalidArgument(
                    "a list by index begins at the newest state only: leave out revision and"
                    " snapshot"
                )
            if request.revision and (request.count or request.index.companion_key):
                raise InvalidArgument("a list by index at a revision has no count or companion_key")
        case None:
            pass
        case unexpected:
            assert_never(unexpected)
    if request.HasField("touched_after") and (
        not request.HasField("prefix") or request.revision or request.page_token or request.count
    ):
        raise InvalidArgument("touched_after needs a prefix, and no revision, page_token or count")
    if request.count_collection and (
        not request.HasField("prefix") or request.count or request.HasField("touched_after")
    ):
        raise InvalidArgument("count_collection needs a prefix, and no count or touched_after")
    if request.sizes:
        _validate_sizes(request)
    if request.HasField("after"):
        if request.page_token:
            raise InvalidArgument("give `after` or a page_token, but not both")
        validate_key(request.after.key)
        validate_index_value(request.after.index_value)
    _validate_reading(request)
    validate_page_size(request.page_size)


def validate_page_size(page_size: int) -> None:
    """Raises InvalidArgument or LimitExceeded unless it is 0 to MAX_PAGE_RECORDS."""
    if page_size < 0:
        raise InvalidArgument(
            f"the page size is {page_size}: give 1 to {limits.MAX_PAGE_RECORDS:,} "
            f"records, or 0 for {limits.DEFAULT_PAGE_RECORDS:,}"
        )
    if page_size > limits.MAX_PAGE_RECORDS:
        raise LimitExceeded(
            f"the page size is {page_size:,} records, more than "
            f"{limits.MAX_PAGE_RECORDS:,}: ask for less and follow the cursor (page_token)",
            limit="MAX_PAGE_RECORDS",
            maximum=limits.MAX_PAGE_RECORDS,
            actual=page_size,
        )


def validate_revision(revision: int) -> None:
    if revision < 0:
        raise InvalidArgument(
            f"the revision is {revision}: give a revision of the store, or 0 for the newest"
        )


def _validate_reading(request: GetRequest | ListRequest) -> None:
    """Validate the revision, the consistency and the staleness of a read."""
    if request.revision:
        validate_revision(request.revision)
    if request.consistency not in _CONSISTENCIES:
        raise InvalidArgument(
            f"the consistency is {request.consistency}, which this node does not know"
        )
    if request.max_staleness_ms < 0:
        raise InvalidArgument(
            f"max_staleness_ms is {request.max_staleness_ms}: give at least 1, or 0 for no limit"
        )
    if request.max_staleness_ms and request.consistency != Consistency.STALE:
        raise InvalidArgument("max_staleness_ms is only allowed with the consistency STALE")


def _validate_sizes(request: ListRequest) -> None:
    if request.sizes not in KeySize.Kind.values():
        raise InvalidArgument(f"sizes is {request.sizes}, which this node does not know")
    optional = {"namespace", "page_token", "consistency", "max_staleness_ms"}
    if {field.name for field, _ in request.ListFields()} - optional != {"sizes", "prefix"}:
        raise InvalidArgument(f"sizes needs a prefix, and allows {', '.join(sorted(optional))}")


def _validate_index_selection(selected: IndexSelection) -> None:
    validate_index_name(selected.index)
    if companion := selected.companion_key:
        validate_key(companion)
    if selected.HasField("moved_since"):
        validate_revision(selected.moved_since)
        if not companion:
            raise InvalidArgument("moved_since needs a companion_key")
    match selected.WhichOneof("values"):
        case "value":
            validate_index_value(selected.value)
        case "prefix":
            validate_index_value(selected.prefix)
        case "range":
            start, end = selected.range.start, selected.range.end
            validate_index_value(start)
            validate_index_value(end)
            if end and end < start:
                raise InvalidArgument(
                    f"the range of values ends at {shown(end)}, before its start {shown(start)}:"
                    " swap them, or leave the end empty to list to the last value"
                )
        case None:
            pass
        case unexpected:
            assert_never(unexpected)
