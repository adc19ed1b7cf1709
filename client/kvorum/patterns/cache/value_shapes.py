"""Lets a computed value without a declared type come back with its own classes.

`flatten` divides a value into plain JSON, which every client can read, and its *shape*, with which
`restore` creates the value again. For the rows `[(1, Decimal(2)), (3, Decimal(4))]`, these are:

    [[1, "2"], [3, "4"]]    ["list", ["tuple", null, "decimal"]]

A shape is null for plain JSON, the name of a class, or the name of a container with the shape of
each item. A single shape stands for all items. A mapping with other keys than text is a list of
pairs. The classes are those of this file, so stored data never chooses which code runs.

Libraries return their own subclasses of dict, list, str, int, float and UUID. These are stored as
their base classes, with the exceptions of `_base_of`.
"""

from base64 import b64decode, b64encode
from collections import Counter, OrderedDict, defaultdict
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
_FACTORIES: Final = {f"defaultdict {one.__name__}": one for one in (list, set, dict, int, float)}
"""As a plain dict, a `defaultdict` would raise `KeyError` only for some keys, which tests miss."""
_TO_BASE: Final[dict[type, Callable[[Any], Any]]] = {
    dict: lambda value: dict(value.items()),
    list: list,
    str: str.__str__,  # `str(value)` would be the name of an enum.
    int: int.__int__,
    float: float.__float__,
    UUID: lambda value: UUID(int=value.int),
}
_LOOKUPS: Final = ("__getitem__", "__contains__", "__missing__")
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

    Each class that cannot be stored is added to `lost`. An object that resembles no supported
    class stays in the plain value, so that the codec refuses it.
    """
    kind = type(value)
    if kind in native:
        return value, None
    if name := _CONTAINERS.get(kind) or _name_of_defaultdict(value):
        return _flatten_container(value, name, native, lost)
    if leaf := _LEAVES.get(kind):
        name, plain = leaf[0], leaf[1](value)
        if kind in (datetime, time):
            zone = _zone_of(value.tzinfo)
            name += f" {value.fold} {zone}" if zone or value.fold else ""
            if value.tzinfo and not zone and value.tzinfo.utcoffset(None) is None:
                lost.append(type(value.tzinfo))  # Its offset changes, and its name is unknown.
        return plain, name
    if _SAFE_HTML.get(kind.__name__) == kind.__module__:
        return str.__str__(value), kind.__name__
    if base := _base_of(kind):
        return flatten(_TO_BASE[base](value), native, lost)
    lost.append(kind)
    return None if isinstance(value, _SUPPORTED) else value, None


def _flatten_container(
    value: Any, name: str, native: Collection[type], lost: list[type]
) -> tuple[Any, Shape]:
    items, fields = value, None
    if name not in _SEQUENCES:
        if all(type(key) is str for key in value):
            items, fields = value.values(), value
        elif all(_base_of(type(key)) is str for key in value):
            items, fields = value.values(), map(str.__str__, value)
        else:
            items = map(list, value.items())
    parts, shapes = list(items), [None]
    if not all(map(native.__contains__, map(type, parts))):
        parts, shapes = map(list, zip(*(flatten(one, native, lost) for one in parts), strict=True))
        shapes = shapes[:1] if shapes.count(shapes[0]) == len(shapes) else shapes
    plain = parts if fields is None else dict(zip(fields, parts, strict=True))
    is_plain = shapes == [None] and name == type(plain).__name__
    return plain, None if is_plain else [name, *shapes]


def _base_of(kind: type) -> type | None:
    """The class that can replace a subclass, if there is one.

    A template would escape safe HTML as text. A container that looks up items in its own way would
    give other answers, such as only one value for a key of a `QueryDict`, or none for a missing key
    of a `defaultdict`.
    """
    bases = () if hasattr(kind, "__html__") else kind.__mro__
    base = next(filter(_TO_BASE.__contains__, bases), None)
    if base not in (dict, list) or kind in PLAIN_TYPES:
        return base
    is_alike = all(getattr(kind, name, None) is getattr(base, name, None) for name in _LOOKUPS)
    return base if is_alike else None


def _name_of_defaultdict(value: object) -> str | None:
    if type(value) is not defaultdict:
        return None
    return next((name for name, one in _FACTORIES.items() if one is value.default_factory), None)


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
    mapping = dict(zip(plain, items, strict=True) if has_fields else items)
    return _MAPPINGS[name](mapping) if name in _MAPPINGS else defaultdict(_FACTORIES[name], mapping)


def _zone_of(zone: object) -> str:
    """The key of a `ZoneInfo`, or "=" and the name that `astimezone` gives to a fixed offset."""
    if type(zone) is timezone and repr(zone) != repr(timezone(zone.utcoffset(None))):
        return f"={zone.tzname(None)}"
    return (zone.key or "") if type(zone) is ZoneInfo else ""
