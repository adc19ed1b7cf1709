"""Converts rows of CSV files, and JSON objects whose key is in any field.

If the only other fields are `value` and an optional `ttl`, they are the value and the TTL.
Otherwise, all other fields are stored as one object. With --keep-key, the object has all fields.
"""

import re
from collections.abc import Callable
from typing import Any, Final

from kvorum._cli_base import infer_value
from kvorum._importer.columns import Columns
from kvorum._importer.other_stores import ValueEncoding
from kvorum.errors import InvalidArgument
from kvorum.json_lines.fields import check_object, kind_of, read_ttl
from kvorum.json_lines.json_text import Number
from kvorum.json_lines.records import Record

_SHORTENED: Final = re.compile(r"\d([.,]\d+)?E\+\d\d+")
"""Spreadsheets shorten long numbers in this way. Different keys can then become equal."""


def parse_row(
    row: dict[str, str],
    key_column: str,
    values: ValueEncoding,
    columns: Columns,
    *,
    keeps_key: bool = False,
    on_removal: Callable[[], None] = lambda: None,
) -> Record:
    """Convert a row of a CSV file, in which all values are text."""
    cells = {name.casefold(): (name, cell) for name, cell in row.items()}
    _, key = cells.pop(key_column.casefold(), ("", ""))
    _check_key(key, key_column)
    if _SHORTENED.fullmatch(key):
        raise InvalidArgument(
            f"the key {key!r} is a number that a spreadsheet has shortened: format the column as"
            " text before you enter or load the keys"
        )
    if _is_pair(cells) and not keeps_key:
        _, ttl = cells.get("ttl", ("", ""))
        return Record(key, values.encode(cells["value"][1], key), read_ttl({"ttl": ttl.strip()}))
    read = infer_value.read_typed if values is ValueEncoding.TYPED else str
    if not keeps_key:
        on_removal()
    stored = {name: read(cell) for name, cell in (row.items() if keeps_key else cells.values())}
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
    on_removal: Callable[[], None],
) -> Record:
    """Convert a JSON object."""
    rest = dict(check_object(content, f'{{"{key_field}": "1", "name": "alice"}}'))
    if key_field not in rest:
        raise InvalidArgument(f"field {key_field!r} is missing; the object has {', '.join(rest)}")
    match rest.pop(key_field):
        case str(key) | Number(key) | {"$oid": str(key)}:  # MongoDB has a special type for keys
            pass
        case int(number) | float(number) if not isinstance(number, bool):
            key = str(number)
        case other:
            raise InvalidArgument(
                f"field {key_field!r} must be a string or a number, not {kind_of(other)}"
            )
    _check_key(key, key_field)
    if keeps_key:
        return Record(key, infer_value.encode(content, key))
    if _is_pair(rest):
        return Record(key, values.encode_json(rest["value"], key), read_ttl(rest))
    on_removal()
    return Record(key, infer_value.encode(rest, key))


def _is_pair(rest: dict[str, Any]) -> bool:
    return "value" in rest and rest.keys() <= {"value", "ttl"}


def _check_key(key: str, name: str) -> None:
    if not key:
        raise InvalidArgument(f"field {name!r} is empty: each record needs a key")
