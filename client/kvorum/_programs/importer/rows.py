"""Converts rows of CSV files, and JSON objects whose key is in any field.

If the only other fields are `value` and an optional `ttl`, they are a pair: the value and the TTL.
Otherwise, all other fields are stored as one object. With --keep-key, the object has all fields.

Rule of this module: the records of a file are all pairs, or all objects.
"""

import re
from collections.abc import Callable, Collection
from typing import Any, Final

from kvorum._programs.cli_base import infer_value
from kvorum._programs.importer import mongodb
from kvorum._programs.importer.columns import Columns
from kvorum._programs.importer.other_stores import ValueEncoding
from kvorum._programs.json_lines.fields import check_object, kind_of, read_ttl
from kvorum._programs.json_lines.json_text import Number
from kvorum._programs.json_lines.records import Record
from kvorum.errors import InvalidArgument

_SHORTENED: Final = re.compile(r"\d([.,]\d+)?E\+\d\d+")
"""Spreadsheets shorten long numbers in this way. Different keys can then become equal."""


def parse_row(
    row: dict[str, Any],
    key_column: str,
    values: ValueEncoding,
    columns: Columns,
    *,
    keeps_key: bool = False,
    has_no_ttl: bool = False,
    on_removal: Callable[[], None] = lambda: None,
) -> Record:
    """Convert a row of a CSV file, in which all values are text, or None for null."""
    cells = {name.casefold(): (name, cell) for name, cell in row.items()}
    _, key = cells.pop(key_column.casefold(), ("", ""))
    _check_key(key, key_column)
    if _SHORTENED.fullmatch(key):
        raise InvalidArgument(
            f"the key {key!r} is a number that a spreadsheet has shortened: format the column as"
            " text before you enter or load the keys"
        )
    if is_pair(cells, has_no_ttl=has_no_ttl) and not keeps_key:
        _, ttl = cells.get("ttl", ("", ""))
        _, value = cells["value"]
        data = infer_value.encode(None, key) if value is None else values.encode(value, key)
        return Record(key, data, read_ttl({"ttl": ttl and ttl.strip()}))
    read = infer_value.read_typed if values is ValueEncoding.TYPED else str
    if not keeps_key:
        on_removal()
    kept = row.items() if keeps_key else cells.values()
    stored = {name: cell if cell is None else read(cell) for name, cell in kept}
    return Record(key, infer_value.encode(columns.convert(key, row, stored), key))


def parse_variable(variable: dict[str, str], values: ValueEncoding) -> Record:
    """Convert a variable of a .env file."""
    return Record(variable["key"], values.encode(variable["value"], variable["key"]))


def parse_object(
    content: Any,
    key_field: str,
    values: ValueEncoding,
    *,
    keeps_key: bool,
    has_pairs: bool,
    has_no_ttl: bool,
    on_removal: Callable[[], None],
) -> Record:
    """Convert a JSON object. `has_pairs`: the first objects of the file are pairs."""
    rest = dict(check_object(content, f'{{"{key_field}": "1", "name": "alice"}}'))
    if key_field not in rest:
        array = _array_with(key_field, rest)
        advice = f": give --array {array} if its elements are the records" if array else ""
        raise InvalidArgument(
            f"field {key_field!r} is missing; the object has {', '.join(rest)}{advice}"
        )
    match mongodb.plain(rest.pop(key_field)):
        case str(key) | Number(key):
            pass
        case int(number) | float(number) if not isinstance(number, bool):
            key = str(number)
        case other:
            raise InvalidArgument(
                f"field {key_field!r} must be a string or a number, not {kind_of(other)}:"
                " select another field with --key NAME"
            )
    _check_key(key, key_field)
    if keeps_key:
        return Record(key, infer_value.encode(content, key))
    if has_pairs:
        if not is_pair(rest, has_no_ttl=has_no_ttl):
            raise InvalidArgument(
                "the previous records were read as a key and a 'value', but this one has the fields"
                f" {', '.join(content):.200}: give --keep-key to store all records as objects"
            )
        return Record(key, values.encode_json(rest["value"], key), read_ttl(rest))
    on_removal()
    return Record(key, infer_value.encode(rest, key))


def is_pair(rest: Collection[str], *, has_no_ttl: bool) -> bool:
    """Return whether the fields beside the key are those of a pair."""
    return "value" in rest and len(rest) == 1 + ("ttl" in rest and not has_no_ttl)


def _array_with(key_field: str, fields: dict[str, Any]) -> str | None:
    """Return the path of an array whose first element has the field of the keys."""
    for name, value in fields.items():
        match value:
            case [dict(first), *_] if key_field in first:
                return name
            case dict() if path := _array_with(key_field, value):
                return f"{name}.{path}"
    return None


def _check_key(key: str, name: str) -> None:
    if not key:
        raise InvalidArgument(f"field {name!r} is empty: each record needs a key")
