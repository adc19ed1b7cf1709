"""Derives the definition of an index from its arguments, and from the annotations of a model.

The definition tells other writers how to read the fields:

    the index has                               they use
    a function                                  nothing: they are refused
    fields that the JSON shows                  `json`
    other fields                                the type that `codec` names
"""

from dataclasses import replace
from typing import Any, NamedTuple

from kvorum.codecs import JSON, Shape, shape_of
from kvorum.patterns.collection.definitions import Definition, Source
from kvorum.patterns.collection.indexes import Index
from kvorum.patterns.collection.model_fields import Field, field_in
from kvorum.patterns.collection.values import PLAIN


class Declaration(NamedTuple):
    """What a program says about an index."""

    definition: Definition
    model: tuple[Field, ...] = ()
    """The indexed fields in the `type` of the collection, if that is a model."""
    may_differ: bool = False
    """Whether code of the program can give the JSON other values than the index reads."""


def declare(index: Index, value_type: Any, written: type | None = None) -> Declaration:
    """Return the declaration for a collection with this `type`, and for the class of a value."""
    own = Definition.of(index)
    if own.fields is None:
        return Declaration(own)
    own = replace(own, has_nulls=len(own.fields) > 1)
    if isinstance(value_type, type) and (shape := shape_of(value_type)):
        declared = _for_model(own, shape, value_type.__name__)
    elif value_type in (JSON, JSON.name):
        declared = _for_json(own, written)
    else:
        declared = _for_codec(own, _codec_name(value_type))
    if isinstance(index.by, tuple) and len(index.by) == 1:  # `json` cannot describe this tuple.
        return Declaration(replace(declared.definition, json=None, codec=JSON.name), declared.model)
    return declared


def _codec_name(value_type: Any) -> str:
    return str(getattr(value_type, "__name__", None) or getattr(value_type, "name", value_type))


def _for_model(own: Definition, shape: Shape, name: str) -> Declaration:
    fields = tuple(field_in(shape, one) for one in own.fields or ())
    types = tuple(given or field.type for given, field in zip(own.types, fields, strict=True))
    own = replace(own, types=types)
    if any(map(_needs_model, fields, types, strict=False)):
        return Declaration(replace(own, codec=name), fields, may_differ=True)
    sources = tuple(
        source.required() if field.has_validator and not _has_default(field) else source
        for source, field in zip(_sources(own, fields), fields, strict=True)
    )
    may_differ = any(one.has_serializer for one in fields)
    return Declaration(replace(own, json=sources), fields, may_differ)


def _needs_model(field: Field, kind: str | None) -> bool:
    """A serializer can write a number in another unit, which no check of the type would find."""
    is_ambiguous = field.has_time_in_union or (field.has_serializer and kind not in PLAIN)
    return field.key is None or is_ambiguous


def _has_default(field: Field) -> bool:
    return field.is_optional or field.has_factory or any(one is not None for one in field.defaults)


def _for_json(own: Definition, written: type | None) -> Declaration:
    """Models are read back as dicts, so their class gives only aliases, defaults and times."""
    shape = (shape_of(written) if written else None) or Shape()
    fields = tuple(field_in(shape, name) for name in own.fields or ())
    each = list(zip(own.types, fields, _sources(own, fields), strict=True))
    types = tuple(given or ("time" if "time" in field.types else None) for given, field, _ in each)
    sources = tuple(
        source._replace(is_lenient=field.has_time_in_union and not given)
        for given, field, source in each
    )
    return Declaration(replace(own, types=types, json=sources))


def _for_codec(own: Definition, name: str) -> Declaration:
    """Most custom codecs write JSON. A write that shows something else changes the catalog."""
    if name == "msgpack" or not {*own.types} <= {*PLAIN}:
        return Declaration(replace(own, codec=name), may_differ=True)
    return Declaration(replace(own, json=tuple(map(Source, own.fields or ()))), may_differ=True)


def _sources(own: Definition, fields: tuple[Field, ...]) -> tuple[Source, ...]:
    return tuple(
        Source(
            field.key or name,
            field.defaults if any(one is not None for one in field.defaults) else (None,),
            name if field.reads_name and field.key not in (name, None) else None,
        )
        for name, field in zip(own.fields or (), fields, strict=True)
    )
