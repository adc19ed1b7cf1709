"""What tells the arguments of two calls of a cached function apart.

The default key is `MODULE.FUNCTION:HASH`. Rules of this file:

- The key is equal in all processes and versions, because each must be able to forget the entries of
  the others. It therefore depends on no `repr`, `hash` or order of a set.
- Equal arguments have one key, so that each form of them can forget the entry. A function can still
  tell them apart by their *details*, such as a subclass, a time zone or the order of a dict. Each
  form has its own variant of the entry.
- An argument is refused unless its description and its details contain all of its data.
"""

import json
from collections.abc import Iterable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from hashlib import sha256
from typing import Any, Final
from uuid import UUID

from kvorum.patterns.cache.definitions import qualified_name
from kvorum.patterns.shared.read_only import PLAIN_TYPES

_JSON: Final = json.JSONEncoder(sort_keys=True)
"""With options, `json.dumps` would create an encoder for each call of a cached function."""

_SCALARS: Final = frozenset({type(None), bool, int, float, str})
_WITHOUT_DETAILS: Final = _SCALARS | {bytes, UUID, Decimal, date, timedelta}


def hash_of(described: object) -> str:
    return sha256(_JSON.encode(described).encode()).hexdigest()


def describe(value: Any) -> object:
    """Return the value with its kind, for JSON.

    Raises `TypeError` with the name of a class that cannot be described.
    """
    kind = type(value)
    if kind in _SCALARS:
        return value
    kind = PLAIN_TYPES.get(kind, kind)
    parts: Iterable[object]
    # A subclass of a container can have further data, like the QueryDict of Django.
    match value:
        case _ if kind in (list, tuple):
            parts = "list", *map(describe, value)
        case _ if kind in (set, frozenset):
            parts = "set", *_sorted(map(describe, value))
        case _ if kind is dict:
            parts = "dict", *_sorted(map(describe, value.items()))
        case Enum():
            parts = "enum", kind.__qualname__, describe(value.value)
        case int() | float() | str():
            return value
        case UUID():
            parts = "uuid", str(value)
        case Decimal():
            parts = "decimal", str(value)
        case date() | time():
            parts = "time", value.isoformat()
        case timedelta():
            parts = "duration", value // timedelta.resolution
        case bytes():
            parts = "bytes", value.hex()
        case _:
            raise TypeError(kind.__name__)
    return parts


def details(value: Any) -> object:
    """Return the data that the description of a value lacks, for JSON. None if there is none.

    Raises `TypeError` like `describe`.
    """
    kind = type(value)
    if kind in _WITHOUT_DETAILS:
        return None
    kind = PLAIN_TYPES.get(kind, kind)
    if kind in (list, tuple):
        parts = list(map(details, value))
        return (kind.__name__, parts) if kind is tuple or any(parts) else None
    if kind in (set, frozenset):
        parts = _sorted((describe(one), found) for one in value if (found := details(one)))
        return (kind.__name__, parts) if kind is frozenset or parts else None
    if kind is dict:
        return _details_of_dict(value)
    if isinstance(value, Enum):
        return qualified_name(kind)
    parts = [_zone(value), value.fold] if isinstance(value, datetime | time) else []
    if kind not in (datetime, time):
        state = object.__getstate__(value)  # the attributes and the slots of a subclass
        parts += qualified_name(kind), describe(state), details(state)
        parts += [str(value)] if isinstance(value, timedelta) else []  # pandas has nanoseconds
    return parts if any(parts) else None


def _details_of_dict(value: Mapping[object, object]) -> object:
    parts = [*map(details, value), *map(details, value.values())]
    return (list(map(describe, value)), parts) if len(value) > 1 or any(parts) else None


def _zone(value: datetime | time) -> str | None:
    """The offset is in the description, but the zone decides the offsets of other times."""
    if (zone := value.tzinfo) is None:
        return None
    if zone.utcoffset(None) is not None:  # The offset is fixed.
        name = zone.tzname(None)
        return None if name is None or name.startswith("UTC") else name
    if type(zone).__repr__ is object.__repr__:
        raise TypeError(type(zone).__name__)
    return repr(zone)  # zoneinfo, pytz and dateutil show the name of the zone.


def _sorted(described: Iterable[object]) -> list[object]:
    return sorted(described, key=json.dumps)
