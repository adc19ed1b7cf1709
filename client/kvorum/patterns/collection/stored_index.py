"""`StoredIndex`: converts between the values of an index and their stored form (values.py)."""

from collections.abc import Sequence
from contextlib import suppress
from decimal import Decimal
from typing import Any, Final

from kvorum import keys
from kvorum.codecs import encode_bound
from kvorum.errors import InvalidArgument
from kvorum.patterns.collection import values
from kvorum.patterns.collection.definitions import Definition

_UNKNOWN: Final = Definition(unique=False, fields=None, types=())


class StoredIndex:
    """An index as the catalog describes it. `Catalogs.indexes` returns these objects."""

    def __init__(self, name: str, _definition: Definition = _UNKNOWN) -> None:
        self._definition = _definition
        self.name: Final = name
        """The name of the index in the store, such as "user:email"."""
        self.fields: Final = _definition.paths
        """The indexed fields. Empty if a function computes the values."""
        self.types: Final = _definition.types
        """The type of each field, as in `IndexedField`."""
        self.reads_json: Final = _definition.json is not None
        """Whether each program can compute the entries from the JSON of a record."""
        self.is_complete: Final = _definition.complete
        """False until `reindex` has added all records. Do not search the index before."""
        self.may_have_gaps: Final = _definition.may_have_gaps
        """Whether a record with None in a later field may lack its entry."""

    def range_of(
        self, parts: Sequence[Any], *, is_beginning: bool = False, is_tuple: bool = False
    ) -> tuple[bytes, bytes]:
        """Return `start` and `end` for `KV.list`, which select the values with these first parts.

        With `is_beginning`, the last part is the beginning of a text, a date or a UUID. Raises
        `InvalidArgument` if a part has another type than the index.

        Without `types`, the catalog does not say whether a function returns tuples. With
        `is_tuple`, a single part then selects the tuples that begin with it.
        """
        lenient, last = dict.fromkeys(self._definition.lenient_positions), len(parts) - 1
        converted = [
            self._beginning(part, at)
            if is_beginning and at == last
            else self._definition.convert_part(part, at, self.name, lenient)
            for at, part in enumerate(parts)
        ]
        is_tuple = is_tuple or max(len(self.types), len(parts)) > 1
        stored = values.encode(tuple(converted) if is_tuple else converted[0], self.name)
        if is_beginning:  # In a tuple, NUL ends a text. UTF-8 never has the byte \xff.
            start = encode_bound(stored.removesuffix("\0"))
            return start, start + b"\xff"
        beyond = "\xff" if stored.startswith(values.TYPED) else "\0"
        return encode_bound(stored), encode_bound(stored + beyond)

    def parts_of(self, stored: str) -> list[Any]:
        """Return the parts of the value of an index entry. Dates and UUIDs are returned as text."""
        parts = values.stored_parts(stored)
        if stored.startswith(values.TYPED) and (not parts or "".join(parts) != stored[1:]):
            return [stored]  # No collection has written it.
        with suppress(InvalidArgument):
            return [_decode(part, self._type(at)) for at, part in enumerate(parts)]
        return [stored]

    def _beginning(self, part: Any, at: int) -> str:
        kind = self._type(at)
        if not isinstance(part, str) or kind not in (None, "text", "date", "uuid"):
            raise InvalidArgument(f"only text has a beginning, and {self.name!r} has {kind}")
        return values.fold(part) if self._definition.ignore_case or kind == "uuid" else part

    def _type(self, at: int) -> str | None:
        return self.types[at] if at < len(self.types) else None


def _decode(part: str, kind: str | None) -> Any:
    mark, rest = part[0], part[1:]
    if mark == "c":
        number = keys.parse_integer(rest)
        return bool(number) if kind == "boolean" and number in (0, 1) else number
    if mark == "d":
        return keys.parse_time(rest)
    if part == values.NONE:
        return None
    text = rest[:-1].replace("\0\xff", "\0") if mark == "s" else rest
    return _number_or_text(text) if kind in ("float", "decimal") else text


def _number_or_text(text: str) -> Decimal | str:
    """The number whose text sorts by value: a sign, the exponent plus 5000, and the digits."""
    if text == "1":
        return Decimal(0)
    sign, size = text[:1], text[1:].removesuffix("~")
    if sign not in ("0", "2") or len(size) < 5 or not (size.isascii() and size.isdecimal()):
        return text
    if sign == "0":
        size = "".join(str(9 - int(digit)) for digit in size)
    return Decimal(f"{'-' if sign == '0' else ''}0.{size[4:]}e{int(size[:4]) - 4999}")
