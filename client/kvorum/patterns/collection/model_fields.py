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
    """Whether a function of the program can give the JSON another value."""
    exists: bool = True
    """False if no class of the model has the name."""
    has_factory: bool = False
    """Whether a function gives the default of the field, or of an object around it."""
    has_validator: bool = False
    """Whether a function can compute the field from others, if the JSON lacks it."""
    is_optional: bool = True
    """Whether the field, or an object around it, can be None or absent."""
    reads_name: bool = False
    """Whether the model also reads the field by its name, if it has an alias."""
    has_named_values: bool = False
    """Whether it is a bool or an enum."""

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
        has_serializer=any(one.has_serializer for one in found),
        exists=first.exists,
        has_factory=any(one.has_factory for one in found),
        has_validator=any(one.has_validator for one in found),
        is_optional=any(one.is_optional for one in fields),
        reads_name=all(one.reads_name for one in found),
        has_named_values=any(one.has_named_values for one in found),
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
        field = field._replace(
            has_factory=field.has_factory or member.factory is not None,
            has_validator=field.has_validator or shape.has_validator,
            is_optional=field.is_optional or member.is_optional or shape.kind is dict,
            reads_name=member.reads_name,
        )
    return field._replace(has_serializer=field.has_serializer or shape.has_serializer)


def _last(member: Member) -> Field:
    if any(issubclass(one.kind, tuple) for one in member.shapes):
        return Field(None)  # JSON has a list for a tuple, whose elements would get an entry each.
    types = frozenset(type_name(one.kind) for one in member.shapes)
    # A time in another format than RFC 3339 is refused, so it cannot give a wrong entry.
    has_format = member.names_serializer or any(one.has_own_format for one in member.shapes)
    defaults = (plain(_default(member)),)
    field = Field(member.key, types, defaults, has_format and types != {"time"}, is_optional=False)
    return field._replace(
        has_named_values=any(issubclass(s.kind, bool | Enum) for s in member.shapes)
    )


def _nested(member: Member, name: str, rest: str) -> Field:
    inner, default = _in_union(member.shapes, rest), None
    if [member.factory] == [one.kind for one in member.shapes]:
        default = inner.defaults[0]
    else:
        with suppress(InvalidArgument):
            default = plain(field_of({name: _default(member)}, f"{name}.{rest}"))
    key = member.key and inner.key and f"{member.key}.{inner.key}"
    return inner._replace(key=key, defaults=(default, *inner.defaults))


def _default(member: Member) -> Any:
    """Other factories than those of lists and sets can return a new value each time."""
    if member.factory and all(one.is_in_list for one in member.shapes):
        with suppress(TypeError):  # it needs the other fields
            return sorted(member.factory()) or None
    return member.default


def plain(value: Any) -> Any:
    """The JSON of a default."""
    match value:
        case Enum():
            return plain(value.value)
        case list() | set() | frozenset():
            return sorted(map(plain, value), key=str)
        case date() | UUID() | Decimal():
            return value.isoformat() if isinstance(value, date) else str(value)
    with suppress(ValueError):
        return JSON.decode(JSON.encode(value))
    return None
