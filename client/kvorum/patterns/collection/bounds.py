"""Converts the value, the prefix and the range of a search to the types of its index.

An entry is compared by its stored form. A bound of another type or format sorts before or after all
entries, so a range with it would select all of them. Each part of a bound must be a value of the
type, its JSON, or text between two values, such as "2030-02". Everything else is refused.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from enum import Enum
from typing import Any, Final

from kvorum.errors import InvalidArgument
from kvorum.patterns.collection.rules import Rule
from kvorum.patterns.collection.values import (
    PLAIN,
    TIME,
    TYPED,
    TYPES,
    convert_annotated,
    encode,
    fold,
    is_like_time,
    parts_of,
    stored_parts,
    time_mismatch,
)

_RANGE: Final = ("start", "end")
_LAST: Final = "[zZ~\x7f\xff\uf8ff\ufffd\uffff\U0010ffff]+"
"""The text that programs use for "after all values"."""
_NEXT: Final = f"(\0|{_LAST})?"
"""The text that programs append to a value to include it in an end, or to start after it."""
_FIRST: Final = "\0?"
_DAYS: Final = r"\d{4}(-((0\d|1[0-3]|99)(-(([0-2]\d|3[0-2]|99)([T ].*)?)?)?)?)?"
_INFINITY: Final = r"(?i:-?inf(inity)?)"
_BETWEEN: Final = {
    kind: re.compile(f"{text}|{_LAST}", re.ASCII)
    for kind, text in {
        "date": f"{_DAYS}{_NEXT}|0+|9{{4,}}|{_FIRST}",
        "uuid": f"([0-9a-f]{{8}}(-[0-9a-f]{{4}}){{0,3}}-)?[0-9a-f]{{0,12}}(g|{_NEXT})",
        "float": f"{_INFINITY}|{_FIRST}",
        "decimal": f"{_INFINITY}|{_FIRST}",
        "time": _LAST,
    }.items()
}
"""For each type, the text that is no value, but sorts among the entries as its author expects."""
_MIDNIGHT: Final = re.compile(r"(\d{4}-\d\d-\d\d)[T ]00:00(:00(\.0+)?)?(Z|[+-]\d\d:?\d\d)?")
_FORMATS: Final = {
    "date": "2030-02-01",
    "time": "2030-01-07T09:00:00Z",
    "uuid": "the text of a UUID",
    "float": "2.5",
    "decimal": "2.5",
}


class Bounds:
    """The arguments of a search, as the index stores them. Raises `InvalidArgument`.

    Messages describe the right call. They never contain the values of the search.
    """

    def __init__(
        self, rule: Rule, given: Mapping[str, Any], *, has_only_json: bool = False
    ) -> None:
        self._rule, self._index, self._has_only_json = rule, rule.definition, has_only_json
        self._unchecked = rule.unchecked if rule.own else {}
        self.mismatch: str | None = None
        """The first reason why the search does not fit the index."""
        self.converted = {side: self._convert(side, bound) for side, bound in given.items()}

    def _convert(self, side: str, bound: Any) -> Any:
        converted: Any
        if side == "prefix" and not isinstance(bound, tuple):
            converted = self._text_prefix(bound)
        elif isinstance(bound, tuple):
            converted = tuple(
                self._part(side, at, one, in_tuple=True) for at, one in enumerate(bound)
            )
        else:
            converted = self._part(side, 0, bound, in_tuple=False)
        self._check_shape(side, converted)
        return converted

    def _part(self, side: str, at: int, given: Any, *, in_tuple: bool) -> Any:
        """Convert a value, a bound, or a part of a tuple."""
        kind, part = self._kind(at), given.value if isinstance(given, Enum) else given
        is_range = side in _RANGE
        is_between = is_range and (_is_between(kind, part) or (part == "" and not in_tuple))
        self._check_time(at, part)
        if is_range and kind == "boolean" and type(part) is int and not in_tuple:
            return part
        if is_range and kind == "date" and isinstance(part, str) and (is_between or not in_tuple):
            # Otherwise a day would sort before its own beginning.
            converted = found[1] if (found := _MIDNIGHT.fullmatch(part)) else part
        else:
            converted = self._index.convert_part(given, at, self._rule.name, self._unchecked)
        if not is_between:
            self._check_type(side, at, part)
        return converted

    def _text_prefix(self, prefix: Any) -> str:
        kind = self._kind(0)
        if isinstance(prefix, str):
            self._check_time(0, prefix)
            if not prefix or kind in (None, "text", "date", "uuid"):
                return fold(prefix) if self._index.ignore_case or kind == "uuid" else prefix
            # The stored form of a float or a Decimal begins with a digit.
            may_match = is_like_time(prefix) if kind == "time" else prefix[0].isdigit()
            if 0 in self._unchecked and (kind in PLAIN or not may_match):
                self._check_type("prefix", 0, prefix)
                return fold(prefix) if self._index.ignore_case else prefix
        raise InvalidArgument(
            f"a prefix must be a tuple, or text for an index of text: {self._index}"
        )

    def _kind(self, at: int) -> str | None:
        return self._index.types[at] if at < len(self._index.types) else None

    def _check_time(self, at: int, part: Any) -> None:
        """Refuse to compare a time with text. All times sort before all text, whatever it says."""
        if isinstance(part, datetime):
            if self._has_only_json and at < len(self._index.types) and self._kind(at) != "time":
                raise time_mismatch(self._rule.name, is_time=True)
        elif self._kind(at) == "time" and is_like_time(part) and not TIME.fullmatch(part):
            raise time_mismatch(self._rule.name, is_time=False)

    def _check_type(self, side: str, at: int, part: Any) -> None:
        """Note a part that has neither the type of the catalog, nor that of the model."""
        index, kind, annotated = self._index, self._kind(at), self._unchecked.get(at)
        has_changed = self._rule.has_other_types and at in self._unchecked
        if kind is None or at in index.lenient_positions or (at and part is None):
            return
        for one in (kind, annotated) if has_changed else (kind,):
            with suppress(ArithmeticError, ValueError):
                convert_annotated(part, one, False, annotated)
                return
        if kind == "boolean" and isinstance(part, int):
            return
        has = f"has {TYPES[kind].__name__}" + (f" for {index.fields[at]!r}" if index.fields else "")
        if not (isinstance(part, str) and kind in _FORMATS):
            self._note(f"{has}: convert the {type(part).__name__} to {TYPES[kind].__name__}")
        elif side in _RANGE or kind != "uuid":  # A mistyped URL is no mistake of the program.
            self._note(f"{has}: pass this type, or text like {_FORMATS[kind]}")

    def _check_shape(self, side: str, converted: Any) -> None:
        """All tuples sort before all text, which is also the stored form of a date or a float."""
        fields, count = self._index.fields or (), len(parts_of(converted))
        has_too_many = count > len(fields) and side not in _RANGE
        if side != "value" and converted == "":
            return
        if len(fields) == 1:
            # Without `json`, the field itself can be a tuple.
            is_text_in_tuple = isinstance(converted, tuple) and any(
                isinstance(first, str) for first in converted[:1]
            )
            if self._index.json and (has_too_many or is_text_in_tuple):
                self._note("has single values: pass no tuple, and search once for each value")
        elif fields:
            has_too_few = side == "value" and count < len(fields)
            if has_too_many or has_too_few or isinstance(converted, str):
                self._note(
                    f"has tuples: pass ({', '.join(fields)}), or only the first values with "
                    f"prefix=({fields[0]},)"
                )
        elif len(self._index.types) > 1 and isinstance(converted, str) and not _is_open(converted):
            self._note("has tuples: pass a tuple")

    def _note(self, mismatch: str) -> None:
        self.mismatch = self.mismatch or mismatch

    def check_found(self, entries: Iterable[str]) -> None:
        """Note a range that has selected an entry only because of its class or its format.

        This is for the positions of which the catalog does not say enough.
        """
        sides = [side for side in _RANGE if self.converted.get(side, "") not in ("", "\0")]
        for entry in entries if sides else ():
            for side in sides:
                self._compare(side, self.converted[side], entry)

    def _compare(self, side: str, bound: Any, entry: str) -> None:
        stored, own = encode(bound, self._rule.name), self._rule.own
        pairs = enumerate(zip(stored_parts(stored), stored_parts(entry), strict=False))
        at, ours, theirs = next(((at, a, b) for at, (a, b) in pairs if a != b), (0, "", ""))
        kind, part = self._kind(at), parts_of(bound)[at]
        if "a" in (ours, theirs):  # None in a later field fits every type.
            return
        if ours[:1] != theirs[:1]:
            may_be_open = any(self._index.types) or stored[0] == entry[:1] == TYPED
            is_checked = kind and self._index.fields
            if not (is_checked or (may_be_open and _is_open(part))):
                self._note(f"has other values than the {side}: convert the {type(part).__name__}")
        elif ours and own and own.types[at : at + 1] in (("date",), ("time",)):
            has_dates = kind in (None, "text") and is_like_time(theirs[1:].rstrip(TYPED))
            if has_dates and not _is_between("date", part):
                self._note(f"has dates as text: pass text like {_FORMATS['date']}")


def in_other_class(bound: Any, untyped: Sequence[bool]) -> Any:
    """Exchange integers and their text, in the positions that have no type."""
    parts = list(parts_of(bound))
    for at, part in enumerate(parts):
        if at >= len(untyped) or untyped[at]:
            if type(part) is int:
                parts[at] = str(part)
            elif isinstance(part, str) and re.fullmatch("0|-?[1-9][0-9]{0,17}", part):
                parts[at] = int(part)
    return tuple(parts) if isinstance(bound, tuple) else parts[0]


def _is_between(kind: str | None, part: Any) -> bool:
    pattern = _BETWEEN.get(kind or "")
    return bool(pattern and isinstance(part, str) and pattern.fullmatch(part))


def _is_open(part: Any) -> bool:
    """Whether a bound stands for "before all values" or "after all values"."""
    return part == 0 or (isinstance(part, str) and re.fullmatch(_LAST, part) is not None)
