"""Searches the indexes of a collection for text that a user has typed, and shows their values.

The text `42` can stand for a number or for text. The type of the index decides. If the catalog has
no type, the search returns the records of both.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from itertools import product, zip_longest
from typing import Any, Final

from kvorum import KV, Entry
from kvorum._programs.console import text
from kvorum._programs.console.records.tree import PAGE_CHILDREN
from kvorum.errors import InvalidArgument, PermissionDenied
from kvorum.patterns.collection import Catalogs, StoredIndex

_TYPES: Final = {
    None: "text or an integer",
    "text": "text",
    "integer": "an integer",
    "boolean": "true or false",
    "time": "a time like 2030-01-07T09:00:00Z",
    "date": "a date like 2030-01-07",
    "uuid": "a UUID",
    "float": "a number",
    "decimal": "a number",
}
_PLAIN_EXPONENTS: Final = range(-20, 21)
_MAX_UNTYPED_PARTS: Final = 5
"""Each number among them doubles the lists of a search."""


@dataclass(frozen=True, slots=True)
class Matches:
    entries: list[Entry[None]]
    cursor: str | None
    """None if this is the last page."""


async def indexes_of(kv: KV, key: bytes) -> dict[str, StoredIndex]:
    """Return the indexes of the collection with this key or prefix, if the user may read them."""
    with suppress(PermissionDenied):
        found = await Catalogs(kv, may_write=False).indexes(key) if key else ()
        return {index.name: index for index in found}
    return {}


async def inputs_of(kv: KV, index: StoredIndex) -> list[str]:
    """Return the label of each input of a search: one for each part of the indexed values."""
    count = len(index.fields or index.types)
    if not count:  # Only its entries tell whether a function without a type returns tuples.
        with suppress(PermissionDenied):
            for entry in await kv.partition(index.name).list(
                index=index.name, limit=1, keys_only=True
            ):
                count = len(index.parts_of(entry.index_value or ""))
    if count <= 1:
        return ["Indexed value"]
    return [*map(text.show, index.fields)] or [f"Part {number + 1}" for number in range(count)]


async def search(
    kv: KV, index: StoredIndex, typed: Sequence[str], *, is_beginning: bool, cursor: str
) -> Matches:
    """Read one page of keys. `typed` has the text of each input, and the last ones can be empty."""
    if not index.is_complete:
        raise InvalidArgument("this index does not have all records yet: call reindex first")
    ranges, kv = _ranges(index, typed, is_beginning), kv.partition(index.name)
    # The cursor has a dot for each finished range.
    finished, cursor = len(cursor) - len(cursor.lstrip(".")), cursor.lstrip(".")
    entries: list[Entry[None]] = []
    for number, (start, end) in list(enumerate(ranges))[finished:]:
        if len(entries) == PAGE_CHILDREN:
            return Matches(entries, "." * number)
        page = await kv.list(
            index=index.name,
            start=start,
            end=end,
            limit=PAGE_CHILDREN - len(entries),
            cursor=cursor or None,
            distinct=True,
            keys_only=True,
        )
        entries, cursor = [*entries, *page], ""
        if page.cursor is not None:
            return Matches(entries, "." * number + page.cursor)
    return Matches(entries, None)


def show(index: StoredIndex, stored: str) -> str:
    """Return the parts of the value of an index entry, each as a user would type it."""
    parts = list(map(_show_part, index.parts_of(stored)))
    return (
        ", ".join(f'"{part}"' if "," in part else part for part in parts) if parts[1:] else parts[0]
    )


def hidden(index: StoredIndex) -> str:
    """Say why the values of an index are secret, or return ""."""
    return text.secret_name(" ".join((index.name, *index.fields)))


def expectation(index: StoredIndex) -> str:
    """Name the type of each field, as in "age must be an integer"."""
    fields = zip_longest(index.fields, index.types or (None,))
    return ", and ".join(
        f"{field or 'the value'} must be {_TYPES.get(kind, kind)}" for field, kind in fields
    )


def _ranges(
    index: StoredIndex, typed: Sequence[str], is_beginning: bool
) -> list[tuple[bytes, bytes]]:
    parts = [text.parse_name(part.strip()) for part in typed] or [""]
    while parts[1:] and not parts[-1]:
        parts.pop()
    ranges = set()
    # A function without a type can return one value, or a tuple.
    for types in [index.types] if index.types else [(None,), (None,) * _MAX_UNTYPED_PARTS]:
        if len(parts) > len(types):
            continue
        for reading in product(*map(_readings, parts, types, strict=False)):
            with suppress(InvalidArgument):
                is_tuple = len(types) > 1
                ranges.add(index.range_of(reading, is_beginning=is_beginning, is_tuple=is_tuple))
    if not ranges:
        advice = ". Only text can be found by its beginning" if is_beginning else ""
        raise InvalidArgument(expectation(index) + advice)
    return sorted(ranges)


def _readings(typed: str, kind: str | None) -> Iterator[Any]:
    """Yield the values for which a text can stand."""
    yield typed
    if typed == "null":
        yield None
    elif kind == "float":
        with suppress(ValueError):
            yield float(typed)
    elif re.fullmatch("0|-?[1-9][0-9]{0,18}", typed):
        yield int(typed)
    elif typed in ("true", "false") and kind in (None, "boolean"):
        yield typed == "true"
    else:
        with suppress(ValueError):
            yield datetime.fromisoformat(typed)


def _show_part(part: Any) -> str:
    match part:
        case None:
            return "null"
        case bool():
            return str(part).lower()
        case datetime():
            return part.isoformat().replace("+00:00", "Z")
        case Decimal() if part.adjusted() in _PLAIN_EXPONENTS:
            return f"{part:f}"
        case _:
            return text.show(str(part))
