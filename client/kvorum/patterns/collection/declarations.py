"""Derives the definition of an index from its arguments, and from the annotations of a model.

The definition tells other writers how to read the fields:

    the index has                               they use
    a function                                  nothing: they are refused
    fields that the JSON shows as they are      `json`
    fields that the JSON may show as they are   one record of the index (compat/legacy.py)
    other fields                                the type that `codec` names
"""

from dataclasses import replace
from typing import Any

from kvorum.codecs import JSON, Shape, shape_of
from kvorum.patterns.collection import compat
from kvorum.patterns.collection.definitions import Definition, Source
from kvorum.patterns.collection.indexes import Index
from kvorum.patterns.collection.model_fields import Field, field_in


def declare(index: Index, value_type: Any, written: type | None = None) -> Definition:
    """Return the definition for a collection with this `type`, and for the class of a value."""
    own = Definition.of(index)
    if own.fields is None:
        return replace(own, is_wrapped=not _may_stay_open(index, own))
    if isinstance(value_type, type):
        return _for_model(index, own, value_type)
    if value_type in (JSON, JSON.name):
        return _for_json(index, own, written)
    codec = getattr(value_type, "name", value_type)
    if codec == "msgpack" and not _is_tuple_of_one(index):
        return _with_codec(index, own, codec)
    return own if _may_stay_open(index, own) else _with_codec(index, own, codec)


def _for_model(index: Index, own: Definition, model: type) -> Definition:
    if (shape := shape_of(model)) is None:
        return own if _may_stay_open(index, own) else _with_codec(index, own, model.__name__)
    fields = [field_in(shape, name) for name in own.fields or ()]
    types = tuple(given or field.type for given, field in zip(own.types, fields, strict=True))
    own = replace(own, types=types, has_unknown_name=not all(one.exists for one in fields))
    if not all(one.key for one in fields):
        return _with_codec(index, own, model.__name__)
    if not (compat.needs_model(index, own, fields, model) or _is_tuple_of_one(index)):
        own = replace(
            _with_json(own, fields), has_untyped_times=any(one.has_time_in_union for one in fields)
        )
        own = compat.with_released_view(index, own, fields, model)
    elif _may_stay_open(index, own):
        own = replace(own, unproven=_sources(own, fields))
    else:
        own = _with_codec(index, own, model.__name__)
    return compat.with_formats(index, own, fields, model)


def _for_json(index: Index, own: Definition, written: type | None) -> Definition:
    """Models are read back as dicts, so their class gives only aliases, defaults and times."""
    shape = (shape_of(written) if written else None) or Shape()
    fields = [field_in(shape, name) for name in own.fields or ()]
    # Only programs of 0.6.0, which has no nested fields, write the times of a mixed field.
    times = (
        "time" if one.type == "time" or (one.has_time_in_union and not own.has_dot) else None
        for one in fields
    )
    own = replace(own, types=tuple(a or b for a, b in zip(own.types, times, strict=True)))
    if _is_tuple_of_one(index):
        is_open = fields[0].key and _may_stay_open(index, own)
        return own if is_open else _with_codec(index, own, JSON.name)
    if written is None and _may_stay_open(index, own):
        return own  # The first write declares the rest.
    each = zip(_sources(own, fields), fields, Definition.of(index).types, strict=True)
    sources = (
        one._replace(is_lenient=field.has_time_in_union and not given) for one, field, given in each
    )
    own = replace(_with_json(own, fields), json=tuple(sources))
    # Version 0.7.0 writes only the other values of a mixed field. The first time shows the type.
    return replace(own, hidden_times=frozenset(own.lenient_positions))


def _with_json(own: Definition, fields: list[Field]) -> Definition:
    return replace(own, json=_sources(own, fields), is_wrapped=not own.is_known_to_060)


def _with_codec(index: Index, own: Definition, codec: str) -> Definition:
    name = JSON.name if _is_tuple_of_one(index) else codec
    return replace(own, codec=name, is_wrapped=not _may_stay_open(index, own))


def _sources(own: Definition, fields: list[Field]) -> tuple[Source, ...]:
    return tuple(
        Source(field.key or name, field.defaults)
        if any(default is not None for default in field.defaults)
        else Source(field.key or name)
        for name, field in zip(own.fields or (), fields, strict=True)
    )


def _is_tuple_of_one(index: Index) -> bool:
    """The catalog cannot say that one field gives a tuple."""
    return isinstance(index.by, tuple) and len(index.by) == 1


def _may_stay_open(index: Index, own: Definition) -> bool:
    """Version 0.6.0 reads a time from text only with `json`."""
    return own.is_known_to_060 and "time" not in Definition.of(index).types
