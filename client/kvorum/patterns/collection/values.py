"""The types of index values, and a stored form that sorts like the values.

`convert` reduces a value of a declared type to text, an integer or a time. `encode` leaves text
unchanged, so that operators can read it. Everything else becomes NUL and `keys.ordered`.
Other languages must get the same results (proto/patterns.md).
"""

import re
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from typing import Any, Final
from uuid import UUID

from kvorum import keys
from kvorum.errors import InvalidArgument

type Part = keys.Part | date | UUID | float | Decimal | Enum
IndexValue = Part | tuple[Part | None, ...]
"""A value by which a record is found."""

TYPED: Final = "\0"
NONE: Final = "a"
"""The stored form of None in a later part of a tuple. It sorts before all values."""
AFTER_NONE: Final = "b"
TYPES: Final[dict[str, type]] = {
    "text": str,
    "boolean": bool,
    "integer": int,
    "time": datetime,
    "date": date,
    "uuid": UUID,
    "float": float,
    "decimal": Decimal,
}
"""The types by their names in the catalog. A subclass comes before its base class."""

PLAIN: Final = (None, "text", "boolean", "integer", "date")
"""The types that only check a value of JSON. They do not change its entry."""

_UNCHANGED: Final = frozenset((("text", str), ("integer", int), ("time", datetime)))
TIME: Final = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)")
_LIKE_TIME: Final = re.compile(r"\d{4}(-\d\d|$)")
_INTEGER: Final = re.compile(r"0|-?[1-9][0-9]{0,18}")
_DECIMAL: Final = re.compile(r"[+-]?(\d+(\.\d*)?|\.\d+)([eE][+-]?\d+)?", re.ASCII)
_HEX_UUID: Final = re.compile(r"[0-9a-fA-F]{32}")
_STABLE_CASE: Final = re.compile(r"[\0-\u1c88\u1c90-\ua7ca\uff21-\uff3a]+")
"""Leaves out the ranges in which newer versions of Unicode have added capital letters."""
_STORED_PART: Final = r"s(?:[^\0]|\0\xff)*\0|c[A-Za-z]\d+|d[\dT.]+Z|a"
_EXPONENT_BIAS: Final = 5000
_COMPLEMENT: Final = str.maketrans("0123456789", "9876543210")


def type_name(kind: object) -> str | None:
    """The name of a class in the catalog, if it has one. An enum has the type of its values."""
    if not isinstance(kind, type):
        return None
    if issubclass(kind, Enum):
        names = {type_name(type(member.value)) for member in kind}
        return names.pop() if len(names) == 1 else None
    return next((name for name, base in TYPES.items() if issubclass(kind, base)), None)


def fold(text: str) -> str:
    """Remove differences of case. Unlike `str.casefold`, JavaScript can compute this too."""
    lower = _STABLE_CASE.sub(lambda found: found[0].lower(), text)
    return lower.replace("ς", "\N{GREEK SMALL LETTER SIGMA}").replace("ß", "ss")


def convert(part: Any, kind: str | None, ignore_case: bool) -> Any:
    """Accept an object or its JSON. Raise `ValueError` or `ArithmeticError` for another type."""
    if not ignore_case and (kind, type(part)) in _UNCHANGED:  # saves time for most values
        return part
    match kind, part:
        case _, Enum():
            part = convert(part.value, kind, ignore_case)
        case None | "text", str():
            part = fold(part) if ignore_case else part
        case (None, _) | ("integer", int()) | ("boolean", int(0 | 1)) | ("time", datetime()):
            pass
        case "time", str() if TIME.fullmatch(part):
            part = datetime.fromisoformat(part)
        case "date", str() | date() if str(date.fromisoformat(str(part))) == str(part):
            part = str(part)
        case "uuid", str() | UUID() if str(UUID(str(part))) == str(part).lower():
            part = str(part).lower()
        case "float", int() | float() if not isinstance(part, bool):
            part = _ordered_number(Decimal(repr(float(part))))
        case "decimal", int() | float() | str() | Decimal() if _DECIMAL.fullmatch(str(part)):
            part = _ordered_number(Decimal(str(part)))
        case _:
            raise ValueError(kind)
    return part


def convert_annotated(part: Any, kind: str | None, ignore_case: bool, annotated: str | None) -> Any:
    """Like `convert`, but also for the other forms that a model accepts.

    If the `annotated` type has changed, old and new models get the same entry for 7 and "7".
    """
    part = part.value if isinstance(part, Enum) else part
    match annotated, kind, part:
        case "text", "integer", str() if _INTEGER.fullmatch(part) and abs(int(part)) < 2**63:
            return int(part)
        case "float" | "decimal", "integer", _ if _DECIMAL.fullmatch(str(part)):
            if abs(number := Decimal(str(part))) >= 2**63 or number % 1:
                raise OverflowError
            return int(number)
        case "integer" | "float", "text", int() | float():
            return str(part)
        case _, "float", str() | Decimal() if _DECIMAL.fullmatch(str(part)):
            part = float(part)
        case _, "uuid", str() if _HEX_UUID.fullmatch(part):
            part = UUID(part)
    return convert(part, kind, ignore_case)


def convert_own(part: Any, kind: str | None, ignore_case: bool, annotated: str | None) -> Any:
    """Like `convert_annotated`, but text, integers and times of another type are kept."""
    try:
        return convert_annotated(part, kind, ignore_case, annotated)
    except ValueError:
        part = part.value if isinstance(part, Enum) else part
        # A time without a zone must not become text, which sorts after all times.
        if not isinstance(part, str | int | datetime) or (kind == "time" and is_like_time(part)):
            raise
    return convert(part, None, ignore_case)


def stored_parts(stored: str) -> list[str]:
    """The parts of the stored form of a value. The first character of each shows its class."""
    return re.findall(_STORED_PART, stored[1:]) if stored.startswith(TYPED) else ["t" + stored]


def is_like_time(part: object) -> bool:
    """Whether it is text that begins with a date, or that is a year."""
    return isinstance(part, str) and _LIKE_TIME.match(part) is not None


def _ordered_number(number: Decimal) -> str:
    """The sign, the exponent and the digits. The "~" sorts -1.2 after the longer -1.25."""
    if not number:
        return "1"
    if not (number.is_finite() and -_EXPONENT_BIAS <= number.adjusted() < _EXPONENT_BIAS):
        raise OverflowError
    digits = "".join(map(str, number.as_tuple().digits)).rstrip("0")
    size = f"{number.adjusted() + _EXPONENT_BIAS:04}{digits}"
    return f"2{size}" if number > 0 else f"0{size.translate(_COMPLEMENT)}~"


def parts_of(value: Any) -> tuple[Any, ...]:
    return value if isinstance(value, tuple) else (value,)


def has_none(value: object) -> bool:
    """Whether it is a tuple that begins with a value, and has None in a later part."""
    return isinstance(value, tuple) and None in value and value[0] is not None


def _ordered(*parts: Any) -> str:
    return keys.ordered(*[int(one) if isinstance(one, bool) else one for one in parts])


def encode(value: object, index: str) -> str:
    """Return the stored form of a value. Raises `InvalidArgument`, which does not show it."""
    if isinstance(value, str) and not value.startswith(TYPED):
        return value
    parts = parts_of(value)
    try:
        if has_none(parts):
            return TYPED + "".join(NONE if one is None else _ordered(one) for one in parts)
        return TYPED + _ordered(*parts)
    except InvalidArgument:
        has_float = any(isinstance(one, float) for one in parts)
        hint = ": a float needs an index with type=float" if has_float else ""
        raise InvalidArgument(
            f"a value of the index {index!r} must be text, an integer of 64 bits, a time with a "
            f"zone, a value of its declared type, or a tuple of them, not {kinds_of(parts)}{hint}"
        ) from None


def kinds_of(value: object) -> str:
    """The types of a value, for an error message."""
    names = (
        type(part).__name__ + (" without a zone" if getattr(part, "tzinfo", "") is None else "")
        for part in parts_of(value)
    )
    return ", ".join(names) or "an empty tuple"


def time_mismatch(name: str, *, is_time: bool) -> InvalidArgument:
    way = "text, or add an index with type=datetime" if is_time else "a datetime"
    has = "no times" if is_time else "times"
    return InvalidArgument(f"the index {name!r} has {has}: search it with {way}")
