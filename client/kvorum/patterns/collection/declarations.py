"""Derives the definition of an index from its arguments, and from the annotations of a model."""

import re
from contextlib import suppress
from dataclasses import is_dataclass, replace
from datetime import date
from decimal import Decimal
from enum import Enum
from types import NoneType
from typing import Annotated, Any, Literal, NamedTuple, get_args, get_origin, get_type_hints
from uuid import UUID

from kvorum.codecs import JSON
from kvorum.errors import InvalidArgument
from kvorum.patterns.collection.definitions import Definition, Source
from kvorum.patterns.collection.indexes import Index, field_of
from kvorum.patterns.collection.values import PLAIN, type_name


class _Field(NamedTuple):
    key: str | None
    """None if the JSON does not have the field, as with a property."""
    annotation: Any = Any
    default: Any = None
    has_serializer: bool = False
    inner_defaults: tuple[Any, ...] = ()


def declare(index: Index, value_type: Any, written: type | None = None) -> Definition:
    """Return the definition for a collection with this `type`.

    A collection of JSON also accepts models, but reads them back as dicts. The class that is
    `written` must therefore declare its aliases, defaults and times.
    """
    own, model = Definition.of(index), value_type if isinstance(value_type, type) else None
    codec = model.__name__ if model else getattr(value_type, "name", value_type)
    is_json = value_type in (JSON, JSON.name)
    fields = [_field(written if is_json else model, name) for name in own.fields or ()]
    annotated = [set(map(_type_name, _classes_in(one.annotation))) for one in fields]
    is_mixed = any("time" in names and len(names) > 1 for names in annotated)
    is_opaque = is_mixed or any(one.has_serializer for one in fields)
    types = list(own.types)
    for at, (kind, *others) in enumerate(annotated):
        if not (types[at] or others) and (model or kind == "time"):
            types[at] = kind
    # Version 0.6.0 knows none of these, and reads a time from text only with `json`.
    is_new = own.ignore_case or "." in "".join(own.fields or ()) or not {*types} <= {*PLAIN, "time"}
    may_stay_open = not is_new and "time" not in own.types
    has_keys = all(one.key for one in fields)
    is_known = (written or not may_stay_open) if is_json else (model and has_keys and not is_opaque)
    sources = tuple(map(_source, fields, own.fields or ()))
    if isinstance(index.by, tuple) and len(fields) == 1:
        codec = JSON.name  # The catalog cannot say that one field gives a tuple.
    elif fields and is_known:
        return replace(own, types=tuple(types), json=sources, is_wrapped=is_new)
    needs_codec = fields and not (may_stay_open and has_keys and codec != "msgpack")
    own = replace(own, codec=codec) if needs_codec else own
    unproven = sources if model and own.is_open else None
    return replace(own, types=tuple(types), unproven=unproven, is_wrapped=not may_stay_open)


def _source(field: _Field, name: str) -> Source:
    defaults = tuple(map(_plain, (field.default, *field.inner_defaults)))
    return Source(field.key or name, defaults if any(d is not None for d in defaults) else (None,))


def _field(model: Any, path: str) -> _Field:
    name, _, rest = path.partition(".")
    field = _member(model, name)
    classes = _classes_in(field.annotation)
    if not rest:  # JSON has a list for a tuple, whose elements would get an entry each.
        is_tuple = any(isinstance(one, type) and issubclass(one, tuple) for one in classes)
        return _Field(None) if is_tuple else field
    inner, *others = (_field(one, rest) for one in classes)
    is_known = field.key and inner.key and all(one.key == inner.key for one in others)
    default, is_factory = None, field.default in classes
    with suppress(InvalidArgument):  # for the marker of a required field
        default = inner.default if is_factory else field_of({name: field.default}, path)
    return _Field(
        f"{field.key}.{inner.key}" if is_known else None,
        inner.annotation if all(one.annotation == inner.annotation for one in others) else Any,
        default,
        field.has_serializer or inner.has_serializer,
        (inner.default, *inner.inner_defaults),
    )


def _member(model: Any, name: str) -> _Field:
    """A field of a pydantic model, a msgspec struct or a dataclass."""
    if info := getattr(model, "__pydantic_fields__", {}).get(name):
        methods = model.__pydantic_decorators__
        has_serializer = any(
            {name, "*"} & {*one.info.fields} for one in methods.field_serializers.values()
        ) or bool(re.search(r"Serializer\(|\bJson\b", repr((info.annotation, info.metadata))))
        # A time in another format than RFC 3339 is refused, so it cannot give a wrong entry.
        is_time = {*map(_type_name, _classes_in(info.annotation))} == {"time"}
        default = None if info.is_required() else info.default
        return _Field(
            _key(model, name),
            info.annotation,
            _default(info.annotation, default, info.default_factory),
            bool(methods.model_serializers) or (has_serializer and not is_time),
        )
    if name in (names := getattr(model, "__struct_fields__", ())):
        key = model.__struct_encode_fields__[names.index(name)]
        default = dict(zip(names[::-1], model.__struct_defaults__[::-1], strict=False)).get(name)
        kind = get_type_hints(model).get(name)
        default = _default(kind, default, getattr(default, "factory", None))
        return _Field(None if model.__struct_config__.array_like else key, kind, default)
    if is_dataclass(model) and name in model.__dataclass_fields__:
        with suppress(NameError):
            return _Field(name, get_type_hints(model)[name])
    is_computed = hasattr(model, name) and not callable(getattr(model, name))
    return _Field(None if is_computed else name)


def _key(model: Any, name: str) -> str | None:
    """The codec stores a pydantic model by its aliases, unless it cannot read one of them back."""
    info = model.__pydantic_fields__[name]
    if info.exclude or getattr(model, "__pydantic_root_model__", False):
        return None
    if info.serialization_alias in (None, name) or not _reads_alias(name, info):
        return name
    models = [model]
    for one in models:
        for other, field in getattr(one, "__pydantic_fields__", {}).items():
            if not _reads_alias(other, field):
                return None
            models += [kind for kind in _classes_in(field.annotation) if kind not in models]
    # With several validation aliases, records can have the field under any of them.
    return info.validation_alias if isinstance(info.validation_alias, str) else None


def _reads_alias(name: str, info: Any) -> bool:
    read = getattr(info.validation_alias, "choices", [info.validation_alias])
    return info.serialization_alias in (None, name, *read)


def _default(annotation: Any, default: Any, factory: Any) -> Any:
    """Other factories than models, lists and sets can return a new value each time."""
    if factory and get_origin(annotation) in (list, set, frozenset):
        with suppress(TypeError):  # it needs the other fields
            return sorted(factory()) or None
    return factory if factory is annotation else None if factory else default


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


def _classes_in(annotation: Any) -> list[Any]:
    """The classes that a field or the elements of its list can have."""
    origin, arguments = get_origin(annotation), get_args(annotation)
    if alias := getattr(annotation, "__supertype__", getattr(annotation, "__value__", None)):
        arguments = () if annotation.__name__ in repr(get_args(alias)) else (alias,)  # recursion
    elif origin is Literal:
        arguments = tuple(map(type, arguments))
    elif origin is Annotated:
        arguments = arguments[:1]
    elif origin is tuple or hasattr(origin, "keys"):
        return [origin]
    inner = (_classes_in(one) for one in arguments if one is not NoneType)
    return [one for classes in inner for one in classes] or [annotation]


def _type_name(kind: Any) -> str | None:
    """Types of pydantic, such as `AwareDatetime` and `PastDate`, are no subclasses."""
    name = kind.__name__ if getattr(kind, "__module__", "") == "pydantic.types" else ""
    if "Date" in name:
        return "time" if name.endswith("time") else "date"
    return type_name(kind)
