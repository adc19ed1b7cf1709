"""Reads the shape of a model from `msgspec.inspect`."""

from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from typing import Any, Final
from uuid import UUID

from msgspec import NODEFAULT, inspect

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
    return _shapes(inspect.type_info(model))[0]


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
            return [Shape(type(one)) for one in info.values]
        case inspect.StructType() | inspect.DataclassType() | inspect.TypedDictType():
            return [Shape(info.cls, partial(_member, info))]
        case inspect.DictType(value_type=values):
            return [Shape(dict, lambda name: Member(name, tuple(_shapes(values))))]
        case inspect.EnumType() | inspect.NamedTupleType() | inspect.CustomType():
            return [Shape(info.cls)]
    return [Shape(_CLASSES.get(type(info), object))]


def _member(info: Any, name: str) -> Member | None:
    is_array = isinstance(info, inspect.StructType) and info.array_like
    for field in info.fields:
        if field.name == name:
            return Member(
                None if is_array else field.encode_name,
                tuple(_shapes(field.type)),
                None if field.default is NODEFAULT else field.default,
                None if field.default_factory is NODEFAULT else field.default_factory,
            )
    return None
