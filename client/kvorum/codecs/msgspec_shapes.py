"""Reads the shape of a model from `msgspec.inspect`."""

from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from types import UnionType
from typing import Any, Final, Literal, Union, get_args, get_origin
from uuid import UUID

from msgspec import NODEFAULT, inspect, structs

from kvorum.codecs.shapes import Member, Shape

_CLASSES: Final[dict[type, type]] = {
    inspect.StrType: str,
    inspect.IntType: int,
    inspect.BoolType: bool,
    inspect.FloatType: float,
    inspect.DecimalType: Decimal,
    inspect.UUIDType: UUID,
    inspect.DateTimeType: datetime,
    inspect.DateType: date,
    inspect.TimeType: time,
    inspect.TimeDeltaType: timedelta,
    inspect.TupleType: tuple,
    inspect.VarTupleType: tuple,
}


def read(model: type) -> Shape:
    """Raises `NameError` if the model names a class that is not defined yet."""
    return _annotated(model)[0]


def _annotated(annotation: Any) -> list[Shape]:
    """msgspec 0.20 cannot inspect a type with `Literal["a", None]`, but its other parts."""
    with suppress(TypeError):
        return _shapes(inspect.type_info(annotation))
    origin, parts = get_origin(annotation), get_args(annotation)
    if origin is Literal:
        return [Shape(type(one)) for one in parts if one is not None]
    if origin in (Union, UnionType, list):
        return [shape for one in parts for shape in _annotated(one)]
    if config := getattr(annotation, "__struct_config__", None):
        fields = structs.fields(annotation)
        return [
            Shape(origin or annotation, partial(_member, fields, config.array_like, _annotated))
        ]
    return [Shape()]


def _shapes(info: inspect.Type) -> list[Shape]:
    match info:
        case inspect.NoneType():
            return []
        case inspect.Metadata():
            return _shapes(info.type)
        case inspect.UnionType():
            return [shape for one in info.types for shape in _shapes(one)]
        case inspect.ListType() | inspect.SetType() | inspect.FrozenSetType():
            return [shape._replace(is_in_list=True) for shape in _shapes(info.item_type)]
        case inspect.LiteralType():
            return [Shape(type(one)) for one in info.values if one is not None]
        case inspect.StructType() | inspect.DataclassType() | inspect.TypedDictType():
            is_array = isinstance(info, inspect.StructType) and info.array_like
            member = partial(_member, info.fields, is_array, _shapes)
            return [Shape(info.cls, member, has_validator=hasattr(info.cls, "__post_init__"))]
        case inspect.DictType(value_type=values):
            return [Shape(dict, lambda name: Member(name, tuple(_shapes(values))))]
        case inspect.EnumType() | inspect.NamedTupleType() | inspect.CustomType():
            return [Shape(info.cls)]
    return [Shape(_CLASSES.get(type(info), object))]


def _member(
    fields: Any, is_array: bool, shapes_of: Callable[[Any], list[Shape]], name: str
) -> Member | None:
    for field in fields:
        if field.name == name:
            return Member(
                None if is_array else field.encode_name,
                tuple(shapes_of(field.type)),
                None if field.default is NODEFAULT else field.default,
                None if field.default_factory is NODEFAULT else field.default_factory,
                is_optional=field.default is None or _is_optional(field.type),
            )
    return None


def _is_optional(info: object) -> bool:
    """An annotation that msgspec cannot inspect counts as optional."""
    match info:
        case inspect.Metadata():
            return _is_optional(info.type)
        case inspect.UnionType():
            return any(map(_is_optional, info.types))
        case inspect.LiteralType():
            return None in info.values
        case inspect.NoneType() | inspect.AnyType():
            return True
    return not isinstance(info, inspect.Type)
