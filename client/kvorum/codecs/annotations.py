"""Finds the types that an annotation consists of, also behind aliases."""

from collections import abc
from contextlib import suppress
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    ForwardRef,
    Literal,
    NewType,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

_PLAIN: Final[tuple[Any, ...]] = (
    *(None, NoneType, bool, int, float, str, list, dict, object, Any, Union, UnionType),
    *(abc.Collection, abc.Iterable, abc.Mapping, abc.MutableMapping),
    *(abc.Sequence, abc.MutableSequence),
)
"""The types whose values can be what a JSON parser returns."""


def resolved(annotation: Any) -> Any:
    """Return the type that a `type` statement or a `NewType` names."""
    while isinstance(annotation, NewType) or _is_alias(annotation):
        annotation = annotation.__value__ if _is_alias(annotation) else annotation.__supertype__
    return annotation


def parts_of(annotation: Any) -> list[Any]:
    """Return the annotation and all types in it. The fields of a model are not among them."""
    parts = [resolved(annotation)]
    for part in parts:  # The list grows. An alias can contain itself.
        for inner in map(resolved, _inner_types(part)):
            if inner not in parts:
                parts.append(inner)
    return parts


def is_json_type(annotation: Any) -> bool:
    """Return whether the values of a type need no conversion after they were read as JSON."""
    return all(map(_is_plain, parts_of(annotation)))


def types_at(annotation: Any, place: Any = None) -> list[Any]:
    """Return the types that an annotation allows at an `equality.Place`, without unions."""
    origin = get_origin(annotation := resolved(annotation))
    if place is not None:
        inner = [_type_of_part(one, *place[1:]) for one in types_at(annotation, place[0])]
    elif origin in (Union, UnionType, Annotated, Literal):
        inner = _inner_types(annotation)
    else:
        return [annotation]
    return [one for part in inner if part not in (None, Union, UnionType) for one in types_at(part)]


def _type_of_part(container: Any, kind: type, name: Any) -> Any:
    """Return None if the container is another member of a union than the class `kind`."""
    origin, arguments = get_origin(container) or container, get_args(container) or (Any,)
    if not isinstance(origin, type) or origin is Any:
        return Any
    if not issubclass(kind, dict if _is_typed_dict(origin) else origin):
        return None
    declared = getattr(origin, "__pydantic_fields__", {})
    fields = {key: field.annotation for key, field in declared.items()}
    with suppress(NameError):  # a name that only type checkers import
        fields = fields or get_type_hints(origin)
    if not fields:
        index = name if origin is tuple and arguments[1:] not in ((), (...,)) else 0
        return arguments[-1 if issubclass(kind, dict) and name is not ... else index]
    part = [*fields.values()][name] if issubclass(kind, tuple) else fields.get(name, Any)
    given = dict(zip(getattr(origin, "__parameters__", ()), arguments, strict=False))
    if variables := get_origin(part) and getattr(part, "__parameters__", ()):
        return part[tuple(given.get(one, Any) for one in variables)]
    return given.get(part, Any) if isinstance(part, TypeVar) else part


def _is_plain(part: Any) -> bool:
    origin, arguments = get_origin(part), get_args(part)
    if origin in (dict, abc.Mapping, abc.MutableMapping) and arguments:
        return not any(one in (bool, int, float) for one in parts_of(arguments[0]))
    # The inner types are parts too, and decide. With a reference, an alias contains itself.
    is_open = origin is not None or isinstance(part, TypeVar | ForwardRef | str)
    return is_open or part in _PLAIN or _is_typed_dict(part)


def _inner_types(part: Any) -> list[Any]:
    origin, arguments = get_origin(part), get_args(part)
    if origin is Literal:
        return [type(value) for value in arguments]
    if origin is Annotated:
        return [arguments[0]]
    if _is_typed_dict(part):
        with suppress(NameError):  # a name that only type checkers import
            return list(get_type_hints(part).values())
    return [] if origin is None else [origin, *arguments]


def _is_alias(annotation: Any) -> bool:
    """`typing` and `typing_extensions` each have a class of this name."""
    return type(annotation).__name__ == "TypeAliasType"


def _is_typed_dict(annotation: Any) -> bool:
    """`typing.is_typeddict` does not know the class of `typing_extensions`."""
    return isinstance(annotation, type) and hasattr(annotation, "__required_keys__")
