"""Lets a computed value without a declared type come back with its own classes.

`flatten` divides a value into plain JSON, which every client can read, and its *shape*, with which
`restore` creates the value again. For the rows `[(1, Decimal(2)), (3, Decimal(4))]`, these are:

    [[1, "2"], [3, "4"]]    ["list", ["tuple", null, "decimal"]]

A shape is null for plain JSON, the name of a class, or the name of a container with the shape of
each item. A single shape stands for all items. A mapping with other keys than text is a list of
pairs. The classes are those of this file, so stored data never chooses which code runs.
"""

from base64 import b64decode, b64encode
from collections import Counter, OrderedDict
from collections.abc import Callable, Collection
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from importlib import import_module
from itertools import repeat
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

from kvorum.patterns.shared.read_only import PLAIN_TYPES

type Shape = str | list[Any] | None

SCALARS: Final = frozenset({type(None), bool, int, float, str})

_SEQUENCES: Final = {kind.__name__: kind for kind in (list, tuple, set, frozenset)}
_MAPPINGS: Final[dict[str, type]] = {kind.__name__: kind for kind in (dict, OrderedDict, Counter)}
_CONTAINERS: Final = {kind: name for name, kind in (_SEQUENCES | _MAPPINGS).items()}
_LEAVES: Final[dict[type, tuple[str, Callable[[Any], Any], Callable[[Any], Any]]]] = {
    Decimal: ("decimal", str, Decimal),
    UUID: ("uuid", str, UUID),
    bytes: ("bytes", lambda data: b64encode(data).decode(), b64decode),
    date: ("date", date.isoformat, date.fromisoformat),
    time: ("time", time.isoformat, time.fromisoformat),
    datetime: ("datetime", datetime.isoformat, datetime.fromisoformat),
    timedelta: (
        "timedelta",
        lambda span: span // timedelta.resolution,
        timedelta.resolution.__mul__,
    ),
}
"""The name of each class, and its conversions to JSON and back."""
_READERS: Final = {name: read for name, _, read in _LEAVES.values()}
_SAFE_HTML: Final = {"Markup": "markupsafe", "SafeString": "django.utils.safestring"}
_SUPPORTED: Final = (*SCALARS, *_CONTAINERS, *_LEAVES, Enum)


def flatten(value: Any, native: Collection[type], lost: list[type]) -> tuple[Any, Shape]:
    """Return the plain value and its shape. The codec itself keeps the `native` classes.

    Each class that would not come back is added to `lost`. An object that resembles no supported
    class stays in the plain value, so that the codec refuses it.
    """
    kind = type(value)
    if kind in native:
        return value, None
    kind = PLAIN_TYPES.get(kind, kind)
    if name := _CONTAINERS.get(kind):
        has_fields = name in _MAPPINGS and all(type(key) is str for key in value)
        items = value
        if name in _MAPPINGS:
            items = value.values() if has_fields else list(map(list, value.items()))
        parts, shapes = list(items), [None]
        if not all(map(native.__contains__, map(type, parts))):
            parts, shapes = map(
                list, zip(*(flatten(one, native, lost) for one in parts), strict=True)
            )
            shapes = shapes[:1] if shapes.count(shapes[0]) == len(shapes) else shapes
        is_plain = shapes == [None] and (kind is list or (kind is dict and has_fields))
        plain = dict(zip(value, parts, strict=True)) if has_fields else parts
        return plain, None if is_plain else [name, *shapes]
    if leaf := _LEAVES.get(kind):
        name, plain = leaf[0], leaf[1](value)
        if kind in (datetime, time):
            zone = _zone_of(value.tzinfo)
            name += f" {value.fold} {zone}" if zone or value.fold else ""
            if repr(restore(plain, name)) != repr(value):
                lost.append(type(value.tzinfo))
        return plain, name
    if _SAFE_HTML.get(kind.__name__) == kind.__module__:
        return str.__str__(value), kind.__name__
    lost.append(kind)
    return None if isinstance(value, _SUPPORTED) else value, None


def restore(plain: Any, shape: Shape) -> Any:
    """The inverse of `flatten`. Raises `ImportError` for safe HTML whose library is missing."""
    if shape is None:
        return plain
    if isinstance(shape, str):
        if read := _READERS.get(shape):
            return read(plain)
        if module := _SAFE_HTML.get(shape):
            return getattr(import_module(module), shape)(plain)
        name, fold, zone = shape.split(" ", 2)
        moment = _READERS[name](plain).replace(fold=int(fold))
        if zone.startswith("="):
            return moment.replace(tzinfo=timezone(moment.utcoffset(), zone[1:]))
        return moment.replace(tzinfo=ZoneInfo(zone)) if zone else moment
    name, *shapes = shape
    has_fields = type(plain) is dict
    items = plain.values() if has_fields else plain
    if shapes == [["tuple", None]]:  # The rows of a query need no call in Python for each.
        items = map(tuple, items)
    elif shapes != [None]:
        items = map(restore, items, shapes if len(shapes) > 1 else repeat(shapes[0]), strict=False)
    if name in _SEQUENCES:
        return _SEQUENCES[name](items)
    return _MAPPINGS[name](dict(zip(plain, items, strict=True) if has_fields else items))


def _zone_of(zone: object) -> str:
    """The key of a `ZoneInfo`, or "=" and the name that `astimezone` gives to a fixed offset."""
    if type(zone) is timezone and repr(zone) != repr(timezone(zone.utcoffset(None))):
        return f"={zone.tzname(None)}"
    return (zone.key or "") if type(zone) is ZoneInfo else ""
