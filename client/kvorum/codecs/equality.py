"""Compares a value with what was read back from its bytes.

`==` alone does not answer this:

- Objects without `__eq__` are only equal to themselves.
- A time in an hour that occurs twice is equal to no time of another zone (PEP 495). JSON has only
  the offset, so each time with a `ZoneInfo` is read with another zone.
- It is too generous for a cache: a `StrEnum` equals its text, and a dataclass can ignore fields.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import fields, is_dataclass
from datetime import datetime, timezone
from enum import Enum
from functools import lru_cache
from itertools import count, repeat
from typing import Any, Final

type Place = tuple[Place, type, object] | None
"""A part of a value: the place and the class of its container, and its field, key or index. The
items of a list have None, and the keys of a dict `...`. The whole value is at None."""

_SCALARS: Final = frozenset({str, int, float, bool, type(None)})
_SEQUENCES: Final = (list, tuple, deque)
_UNORDERED: Final = (dict, set, frozenset)
_HIDDEN: Final = ("__pydantic_private__", "__pydantic_extra__")


def is_same(value: Any, other: Any, at: Place = None) -> bool:
    """Return whether two values are equal in everything that is stored.

    Private attributes of models are not stored.
    """
    if value == other:
        return True
    if type(value) is not type(other):
        return False
    is_standard = is_dataclass(value) and not hasattr(value, "__pydantic_fields__")
    return (is_standard and _has_no_equality(value)) or _has_same_parts(value, other, is_same, at)


def is_exact_copy(value: Any, other: Any) -> bool:
    """Return whether two values and all their parts are equal, and have the same classes.

    An integer may have become a float, because the annotation `float` allows both.
    """
    return not differences(value, other, lambda *_: False)


def differences(value: Any, other: Any, may_replace: Callable[..., bool]) -> list[Any]:
    """Return the place and the two classes of the first part that differs, then of those around it.

    With these arguments, `may_replace` decides whether an equal part may have another class.
    """
    found = []

    def same(value: Any, other: Any, place: Place) -> bool:
        kind, read = type(value), type(other)
        if (kind is read and kind in _SCALARS) or (kind is int and read is float):
            is_equal: bool = value == other
        else:
            is_equal = (kind is read and not isinstance(value, Enum)) or (
                _with_fixed_offset(value) == _with_fixed_offset(other)
                and (kind is read or may_replace(place, kind, read))
            )
            for name in _HIDDEN if is_equal and hasattr(value, _HIDDEN[0]) else ():
                is_equal &= same(getattr(value, name), getattr(other, name), (place, read, name))
            is_equal = is_equal and _has_same_parts(value, other, same, place)
        if not is_equal:
            found.append((place, kind, read))
        return is_equal

    same(value, other, None)
    return found


@lru_cache(maxsize=1024)
def field_names(kind: type) -> tuple[str, ...]:
    """Return the names of the fields of a model or a dataclass."""
    names = (*getattr(kind, "__pydantic_fields__", ()), *getattr(kind, "__struct_fields__", ()))
    return names or (tuple(one.name for one in fields(kind)) if is_dataclass(kind) else ())


def _has_same_parts(value: Any, other: Any, same: Callable[..., bool], at: Place) -> bool:
    """Compare the parts of two values that have one class, or are equal."""
    kind: type = type(other)
    if isinstance(value, _SEQUENCES):
        indexes = count() if isinstance(value, tuple) else repeat(None)
        places = zip(repeat(at), repeat(kind), indexes)
        return len(value) == len(other) and all(map(same, value, other, places, strict=False))
    if isinstance(value, _UNORDERED):
        twins = {_with_fixed_offset(key): key for key in other}
        for key in value:
            twin = twins.get(_with_fixed_offset(key), ...)
            if twin is ... or not same(key, twin, (at, kind, ...)):
                return False
            if isinstance(value, dict) and not same(value[key], other[twin], (at, kind, key)):
                return False
        return len(value) == len(other)
    if names := field_names(kind):
        return all(same(getattr(value, one), getattr(other, one), (at, kind, one)) for one in names)
    return _with_fixed_offset(value) == _with_fixed_offset(other) or _has_no_equality(value)


def _with_fixed_offset(value: Any) -> Any:
    if isinstance(value, datetime) and (offset := value.utcoffset()) is not None:
        return value.replace(tzinfo=timezone(offset))
    return value


def _has_no_equality(value: object) -> bool:
    """Only the class of such an object can be compared."""
    return type(value).__eq__ is object.__eq__
