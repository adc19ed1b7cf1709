"""Follows the path of an indexed field through the shape of a model."""

from contextlib import suppress
from datetime import date
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from typing import Any, NamedTuple
from uuid import UUID

from kvorum.codecs import JSON, Member, Shape
from kvorum.errors import InvalidArgument
from kvorum.patterns.collection.indexes import field_of
from kvorum.patterns.collection.values import type_name


class Field(NamedTuple):
    """What a model declares about an indexed field."""

    key: str | None
    """None if the JSON does not have the field, as with a property."""
    types: frozenset[str | None] = frozenset([None])
    defaults: tuple[Any, ...] = (None,)
    """As in `Source`."""
    has_serializer: bool = False
    exists: bool = True
    """False if no class of the model has the name."""
    has_own_format: bool = False
    has_factory: bool = False
    """Whether a function gives the default of the field, or of an object around it."""

    @property
    def type(self) -> str | None:
        return next(iter(self.types)) if len(self.types) == 1 else None

    @property
    def has_time_in_union(self) -> bool:
        """Whether it can be a time or something else. The JSON does not show which."""
        return "time" in self.types and len(self.types) > 1


@lru_cache(maxsize=1024)  # Some programs create a collection for each request.
def field_in(shape: Shape, path: str) -> Field:
    return _in_union((shape,), path)


def _in_union(shapes: tuple[Shape, ...], path: str) -> Field:
    """Return what the alternatives of a union agree on. Some of them may lack the field."""
    fields = [_field(shape, path) for shape in shapes] or [Field(path)]
    first, *others = found = [one for one in fields if one.exists] or fields
    has_one_default = all(one.defaults == first.defaults for one in fields)
    return Field(
        first.key if all(one.key == first.key for one in others) else None,
        first.types.union(*(one.types for one in others)),
        first.defaults if has_one_default else (None,) * len(first.defaults),
        any(one.has_serializer for one in found),
        first.exists,
        any(one.has_own_format for one in found),
        any(one.has_factory for one in found),
    )


def _field(shape: Shape, path: str) -> Field:
    name, _, rest = path.partition(".")
    if (member := shape.member(name) if shape.member else None) is None:
        if hasattr(shape.kind, name) and not callable(getattr(shape.kind, name)):
            return Field(None)
        absent = (None,) * len(path.split("."))
        field = Field(path, defaults=absent, exists=shape.kind is object)
    else:
        field = _nested(member, name, rest) if rest else _last(member)
        field = field._replace(has_factory=field.has_factory or member.factory is not None)
    if shape.has_serializer:
        return field._replace(has_serializer=True, has_own_format=True)
    return field


def _last(member: Member) -> Field:
    if any(issubclass(one.kind, tuple) for one in member.shapes):
        return Field(None)  # JSON has a list for a tuple, whose elements would get an entry each.
    types = frozenset(type_name(one.kind) for one in member.shapes)
    # A time in another format than RFC 3339 is refused, so it cannot give a wrong entry.
    has_serializer = types != {"time"} and member.names_serializer
    field = Field(member.key, types, (_plain(_default(member)),), has_serializer)
    return field._replace(has_own_format=any(one.has_own_format for one in member.shapes))


def _nested(member: Member, name: str, rest: str) -> Field:
    inner, default = _in_union(member.shapes, rest), None
    if [member.factory] == [one.kind for one in member.shapes]:
        default = inner.defaults[0]
    else:
        with suppress(InvalidArgument):
            default = _plain(field_of({name: _default(member)}, f"{name}.{rest}"))
    key = member.key and inner.key and f"{member.key}.{inner.key}"
    return inner._replace(key=key, defaults=(default, *inner.defaults))


def _default(member: Member) -> Any:
    """Other factories than those of lists and sets can return a new value each time."""
    if member.factory and all(one.is_in_list for one in member.shapes):
        with suppress(TypeError):  # it needs the other fields
            return sorted(member.factory()) or None
    return member.default


def _plain(value: Any) -> Any:
    """The JSON of a default."""
    match value:
        case Enum():
            return _plain(value.value)
        case list() | set() | frozenset():
            return sorted(map(_plain, value), key=str)
        case date() | UUID() | Decimal():
            return value.isoformat() if isinstance(value, date) else str(value)
    with suppress(ValueError):
        return JSON.decode(JSON.encode(value))
    return None
