"""Derives the definition of an index from its arguments, and from the annotations of a model.

The definition tells other writers how to read the fields:

    the index has                               they use
    a function                                  nothing: they are refused
    fields that the JSON shows as they are      `json`
    fields that the JSON may show as they are   one record of the index (legacy.py)
    other fields                                the type that `codec` names
"""

from dataclasses import replace
from typing import Any

from kvorum.codecs import JSON, Shape, shape_of
from kvorum.patterns.collection.definitions import Definition, Formats, Source
from kvorum.patterns.collection.indexes import Index
from kvorum.patterns.collection.model_fields import Field, field_in
from kvorum.patterns.collection.overlooked import (
    is_unresolved,
    sees_time,
    sees_type,
    with_overlooked,
)
from kvorum.patterns.collection.values import PLAIN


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
    # Only what version 0.7.0 has seen too may lock out other writers.
    names = own.fields or ()
    opaque = {
        name
        for name, one in zip(names, fields, strict=True)
        if (one.is_mixed and sees_time(model, name)) or one.has_serializer
    }
    needs_model = any(
        not _admits_scripts(model, name, None if given else kind)
        for name, kind, given in zip(names, types, Definition.of(index).types, strict=True)
        if name in opaque
    )
    if not (needs_model or _is_tuple_of_one(index)):
        own = replace(_with_json(own, fields), is_mixed=any(one.is_mixed for one in fields))
        own = _without_inferred_checks(index, own, opaque)
        own = with_overlooked(own, Definition.of(index), model)
    elif _may_stay_open(index, own):
        own = replace(own, unproven=_sources(own, fields))
    else:
        own = _with_codec(index, own, model.__name__)
    return _with_formats(index, own, fields, model)


def _admits_scripts(model: type, path: str, inferred: str | None) -> bool:
    """Whether an opaque field gets `json`, because 0.7.0 has not resolved its class.

    A top-level field needs this only if its inferred type would keep the index from staying open.
    """
    return is_unresolved(model, path) and ("." in path or inferred not in (*PLAIN, "time"))


def _without_inferred_checks(index: Index, own: Definition, opaque: set[str]) -> Definition:
    """The JSON of an opaque field can have another type than its annotation."""
    each = zip(own.fields or (), own.types, Definition.of(index).types, strict=True)
    types = (
        given if name in opaque and kind in (*PLAIN, "time") else kind for name, kind, given in each
    )
    return replace(own, types=tuple(types))


def _with_formats(index: Index, own: Definition, fields: list[Field], model: type) -> Definition:
    """Note the fields that have their own format, and that a model cannot index without a type."""
    each = enumerate(zip(fields, own.types, Definition.of(index).types, strict=True))
    positions = frozenset(
        at
        for at, (field, kind, given) in each
        if field.has_own_format and kind in ("uuid", "float", "decimal", "date") and not given
    )
    names = enumerate(own.fields or ())
    unseen = frozenset(at for at, name in names if at in positions and not sees_type(model, name))
    return replace(own, formats=Formats(positions, unseen, tuple(one.key for one in fields)))


def _for_json(index: Index, own: Definition, written: type | None) -> Definition:
    """Models are read back as dicts, so their class gives only aliases, defaults and times."""
    shape = (shape_of(written) if written else None) or Shape()
    fields = [field_in(shape, name) for name in own.fields or ()]
    # Only programs of 0.6.0, which has no nested fields, write the times of a mixed field.
    times = (
        "time" if one.type == "time" or (one.is_mixed and not own.has_dot) else None
        for one in fields
    )
    own = replace(own, types=tuple(a or b for a, b in zip(own.types, times, strict=True)))
    if _is_tuple_of_one(index):
        is_open = fields[0].key and _may_stay_open(index, own)
        return own if is_open else _with_codec(index, own, JSON.name)
    if written is None and _may_stay_open(index, own):
        return own  # The first write declares the rest.
    each = zip(_sources(own, fields), fields, Definition.of(index).types, strict=True)
    sources = (one._replace(is_mixed=field.is_mixed and not given) for one, field, given in each)
    own = replace(_with_json(own, fields), json=tuple(sources))
    # Version 0.7.0 writes only the other values of a mixed field. The first time shows the type.
    return replace(own, hidden_times=frozenset(own.mixed_positions))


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
