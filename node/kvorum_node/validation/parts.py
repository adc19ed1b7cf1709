"""Validates the parts of requests: fields, namespaces, keys, values, ranges and index entries.

All checks of these parts are in this module, so that the same mistake always gives the same error.
"""

from collections.abc import Sequence
from typing import Final

from google.protobuf.message import Message

from kvorum import limits
from kvorum._base.protocol import namespaces
from kvorum.errors import InvalidArgument, LimitExceeded, NamespaceNotFound
from kvorum_node.unknown_fields import has_unknown_fields
from kvorumpb.v1.command_pb2 import IndexEntry, KeyRange

SHOWN_CHARACTERS: Final = 48
"""How many characters of a key or a name an error message shows."""


def validate_known(request: Message, what: str) -> None:
    """Raises InvalidArgument if the request, or a message in it, has an unknown field.

    A newer version may add a condition to a put, which this version would otherwise ignore.
    """
    if has_unknown_fields(request):
        raise InvalidArgument(f"{what} has a field that this version does not know")


def validate_namespace(name: str) -> None:
    """Raises NamespaceNotFound for a request that was not routed to its namespace."""
    if name not in ("", namespaces.DEFAULT):
        shown = name[:SHOWN_CHARACTERS]
        raise NamespaceNotFound(
            f"there is no namespace {shown!r} for this request", namespace=shown
        )


def validate_key(key: bytes) -> None:
    """Raises InvalidArgument if the key is empty, LimitExceeded if it is too long."""
    if not key:
        raise InvalidArgument("a key is empty: it must have at least one byte")
    if len(key) > limits.MAX_KEY_BYTES:
        raise too_long("the key", key)


def validate_value(value: bytes, *, key: bytes) -> None:
    """Raises LimitExceeded, naming `key`, if the value is too large."""
    if len(value) > limits.MAX_VALUE_BYTES:
        raise LimitExceeded(
            f"the value of {shown(key)} has {len(value):,} bytes, more than the "
            f"{limits.MAX_VALUE_BYTES:,} of a record: split it over several keys",
            limit="MAX_VALUE_BYTES",
            maximum=limits.MAX_VALUE_BYTES,
            actual=len(value),
        )


def validate_range(selected: KeyRange) -> None:
    """Raises InvalidArgument if the end is before the start, LimitExceeded for a long bound."""
    start, end = selected.start, selected.end
    validate_bound("the start of the range", start)
    validate_bound("the end of the range", end)
    if end and end < start:
        raise InvalidArgument(
            f"the range ends at {shown(end)}, before its start {shown(start)}: "
            "swap them, or leave the end empty to go to the last key"
        )


def validate_bound(what: str, key: bytes) -> None:
    if len(key) > limits.MAX_KEY_BYTES:
        raise too_long(what, key)


def validate_index_entries(entries: Sequence[IndexEntry], *, key: bytes) -> None:
    if len(entries) > limits.MAX_INDEX_ENTRIES:
        raise LimitExceeded(
            f"the record {shown(key)} has {len(entries):,} index entries, more than "
            f"{limits.MAX_INDEX_ENTRIES}: leave some out",
            limit="MAX_INDEX_ENTRIES",
            maximum=limits.MAX_INDEX_ENTRIES,
            actual=len(entries),
        )
    seen: set[tuple[str, bytes]] = set()
    for entry in entries:
        validate_index_name(entry.index)
        validate_index_value(entry.value)
        if (entry.index, entry.value) in seen:
            raise InvalidArgument(
                f"the record {shown(key)} has the same entry of the index {entry.index!r} twice"
            )
        seen.add((entry.index, entry.value))


def validate_index_name(name: str) -> None:
    """Raises InvalidArgument if the name is empty, LimitExceeded if it is too long."""
    if not name:
        raise InvalidArgument("the name of an index is empty: it must have at least one character")
    if (size := len(name.encode())) > limits.MAX_INDEX_NAME_BYTES:
        raise LimitExceeded(
            f"the name of the index {name[:SHOWN_CHARACTERS]!r}… has {size:,} bytes, more than "
            f"{limits.MAX_INDEX_NAME_BYTES}: shorten it",
            limit="MAX_INDEX_NAME_BYTES",
            maximum=limits.MAX_INDEX_NAME_BYTES,
            actual=size,
        )


def validate_index_value(value: bytes) -> None:
    """Raises LimitExceeded if the value is too long. It may be empty."""
    if len(value) > limits.MAX_INDEX_VALUE_BYTES:
        raise LimitExceeded(
            f"the index value {shown(value)} has {len(value):,} bytes, more than "
            f"{limits.MAX_INDEX_VALUE_BYTES:,}: use a hash of it",
            limit="MAX_INDEX_VALUE_BYTES",
            maximum=limits.MAX_INDEX_VALUE_BYTES,
            actual=len(value),
        )


def too_long(what: str, key: bytes) -> LimitExceeded:
    return LimitExceeded(
        f"{what} {shown(key)} has {len(key):,} bytes, more than the "
        f"{limits.MAX_KEY_BYTES:,} of a key: shorten it, or use a hash of it",
        limit="MAX_KEY_BYTES",
        maximum=limits.MAX_KEY_BYTES,
        actual=len(key),
    )


def shown(key: bytes) -> str:
    """Return the key as text for an error message: in quotes, and shortened if it is long."""
    text = key.decode(errors="surrogateescape")
    shown = repr(text[:SHOWN_CHARACTERS])
    return shown if len(text) <= SHOWN_CHARACTERS else shown + "…"
