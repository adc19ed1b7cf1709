"""Gives the cells of a CSV file the types that the indexes of their collection declare."""

import asyncio
import math
import re
from collections import Counter
from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, datetime
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from kvorum import limits
from kvorum._programs.importer.collections import CATALOGS
from kvorum.errors import InvalidArgument, PermissionDenied
from kvorum.patterns.collection import Catalogs, IndexedField
from kvorum.patterns.collection.catalog import catalog_named, dotted_paths
from kvorum.patterns.collection.indexes import field_of
from kvorum.patterns.collection.samples import sample_of
from kvorum.patterns.collection.updates import with_paths
from kvorum.toolkit import Deadline

if TYPE_CHECKING:
    from kvorum import KV


@dataclass(frozen=True, slots=True)
class Indexed:
    """The indexed fields of a collection."""

    fields: tuple[IndexedField, ...] = ()
    texts: frozenset[str] = frozenset()
    """The keys that are declared as text, and those without a type unless a record has no text."""
    nested: frozenset[str] = frozenset()
    """The keys whose dot leads to a nested field."""


type FieldsOf = Callable[[str], Indexed]
"""Returns the indexed fields of the record with a key."""

_NONE: Final = Indexed()
_NUMBER: Final = re.compile(r"[+-]?(\d+(\.\d*)?|\.\d+)([eE][+-]?\d+)?", re.ASCII)
_INTEGER: Final = re.compile(r"[+-]?\d+(\.00?)?", re.ASCII)
"""pandas writes 41.0 if the column has an empty cell. But 1.000 can be a thousand."""
_THOUSANDS: Final = re.compile(r"[+-]?[1-9]\d{0,2}\.\d{3}")
_TRUE: Final = ("true", "t", "yes", "1")
_FALSE: Final = ("false", "f", "no", "0")
_EXAMPLES: Final = {
    "integer": "1234",
    "float": "1234.5",
    "decimal": "1234.50",
    "boolean": "true or false",
    "date": "2030-01-31",
    "time": "2030-01-31T09:00:00+01:00",
    "uuid": str(UUID(int=0)),
}


async def indexed_fields(kv: KV) -> FieldsOf:
    """Return a function for the thread that reads the file. It reads each catalog once."""
    loop, catalogs = asyncio.get_running_loop(), Catalogs(kv, may_write=False)
    known: dict[str, Indexed] = {}
    # Each key of a file can have another first part, which must not cost a round trip.
    existing: Container[str] | None = None
    with suppress(PermissionDenied):
        page = await kv.list(CATALOGS, limit=limits.DEFAULT_PAGE_RECORDS, keys_only=True)
        existing = {entry.key for entry in page} if page.complete else None

    def fields_of(key: str) -> Indexed:
        name, _, rest = key.partition(":")
        if not rest or ":" in rest or (existing is not None and CATALOGS + name not in existing):
            return _NONE
        if name not in known:
            known[name] = asyncio.run_coroutine_threadsafe(_read(kv, catalogs, key), loop).result()
        return known[name]

    return fields_of


async def _read(kv: KV, catalogs: Catalogs, key: str) -> Indexed:
    fields, deadline = await catalogs.fields(key), Deadline.of(kv, None)
    if not (fields and (catalog := await catalog_named(kv, key.partition(":")[0], deadline))):
        return _NONE
    texts = {field.key for field in fields if field.type == "text"}
    for field in fields:
        sample = None if field.type else await sample_of(kv, field.index, "json", deadline)
        stored = field_of(sample, field.key) if isinstance(sample, dict) else None
        if not field.type and isinstance(stored, str | None):
            texts.add(field.key)
    paths = await dotted_paths(catalog, deadline)
    return Indexed(fields, frozenset(texts), frozenset(filter(paths.get, paths)))


class Columns:
    """Converts the indexed cells of rows, and notices columns that do not suit their index."""

    def __init__(self, prefix: str) -> None:
        self.fields_of: FieldsOf = lambda _: _NONE
        self.may_have_thousands = False
        """Whether 1.234 can be an integer, as in the countries that separate cells with `;`."""
        self._prefix = prefix
        self._filled = Counter[IndexedField]()
        self._numbers = Counter[IndexedField]()
        self._empty = Counter[str]()
        self._names: tuple[str, ...] = ()

    def convert(self, key: str, cells: Mapping[str, str], values: dict[str, Any]) -> Any:
        """Return the record. `values` has the cells as they would be stored without an index."""
        self._names = self._names or tuple(values)
        indexed = self.fields_of(self._prefix + key)
        fields = indexed.fields
        for field in fields:
            if field.type and not isinstance(value := values.get(field.key), list | None):
                text = value if isinstance(value, str) else cells[field.key]
                values[field.key] = self._typed(text, field) if field.type in _EXAMPLES else text
        for name in {field.key for field in fields if values.get(field.key) == ""}:
            if name in indexed.texts:
                self._empty[name] += 1
            else:
                values[name] = None
        for field in fields:
            value = values.get(field.key)
            is_nested = isinstance(values.get(field.key.partition(".")[0]), dict | list)
            self._filled[field] += value is not None or is_nested
            if not field.type and isinstance(value, str) and _NUMBER.fullmatch(value.strip()):
                self._numbers[field] += 1
        return with_paths({}, values, set(indexed.nested)) if indexed.nested else values

    def warnings(self) -> list[str]:
        unfilled = [
            f"warning: no row has a value for the field {field.key!r} of the index {field.index!r};"
            f" the stored columns are {', '.join(map(repr, self._names)):.200}"
            for field, count in self._filled.items()
            if not count
        ]
        numbers = [
            f"warning: the index {field.index!r} declares no type, so the numbers in {field.key!r}"
            f" are text, which never equals a number (rows: {count:,}); declare the type, or give"
            " --typed"
            for field, count in self._numbers.items()
        ]
        empty = [
            f"warning: the indexed column {name!r} has text, so its empty cells are empty text"
            f" (rows: {count:,}); if the field is an enum, fill them or import JSON with null"
            for name, count in sorted(self._empty.items())
        ]
        return unfilled + numbers + empty

    def _typed(self, cell: str, field: IndexedField) -> object:
        text, kind = cell.strip(), str(field.type)
        if self.may_have_thousands and kind in ("float", "decimal") and _THOUSANDS.fullmatch(text):
            raise InvalidArgument(
                f"the point in {text!r} of the column {field.key!r} can separate thousands: remove"
                " it, or give --typed if it is a decimal point"
            )
        try:
            return parse_cell(text, kind) if text else None
        except ValueError:
            advice = "; a list needs --typed" if text.startswith("[") else ""
            raise InvalidArgument(
                f"the column {field.key!r} has {cell[:40]!r}, but the index {field.index!r} needs"
                f" the type {kind}, such as {_EXAMPLES[kind]}{advice}"
            ) from None


def parse_cell(text: str, kind: str) -> object:
    """Return the value for JSON. Raises `ValueError`."""
    value: object
    match kind:
        case "integer" if _INTEGER.fullmatch(text):
            value = int(text.partition(".")[0])
        case "float" if _NUMBER.fullmatch(text) and math.isfinite(float(text)):
            value = float(text)
        case "decimal" if _NUMBER.fullmatch(text):
            value = text
        case "boolean" if text.lower() in _TRUE + _FALSE:
            value = text.lower() in _TRUE
        case "date":
            value = date.fromisoformat(text).isoformat()
        case "time" if (time := datetime.fromisoformat(text)).tzinfo:
            # RFC 3339 keeps its spelling. Databases write a space, and a zone without minutes.
            is_standard = re.fullmatch(r".{10}T\d\d:\d\d:\d\d(\.\d+)?(Z|.\d\d:\d\d)", text)
            value = text if is_standard else time.isoformat()
        case "uuid":
            value = str(UUID(text))
        case _:
            raise ValueError(kind)
    return value
