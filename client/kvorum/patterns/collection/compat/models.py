"""Adapts the definition of an index to what earlier versions have derived from the same model."""

from dataclasses import replace

from kvorum.patterns.collection.compat.overlooked import (
    is_unresolved,
    sees_time,
    sees_type,
    with_overlooked,
)
from kvorum.patterns.collection.definitions import Definition, Formats
from kvorum.patterns.collection.indexes import Index
from kvorum.patterns.collection.model_fields import Field
from kvorum.patterns.collection.values import PLAIN


def needs_model(index: Index, own: Definition, fields: list[Field], model: type) -> bool:
    """Only what version 0.7.0 has seen too may lock out other writers."""
    names, opaque = own.fields or (), _opaque(own, fields, model)
    return any(
        not _admits_scripts(model, name, None if given else kind)
        for name, kind, given in zip(names, own.types, Definition.of(index).types, strict=True)
        if name in opaque
    )


def with_released_view(
    index: Index, own: Definition, fields: list[Field], model: type
) -> Definition:
    """Return a definition with `json` in the form that earlier versions accept."""
    own = _without_inferred_checks(index, own, _opaque(own, fields, model))
    return with_overlooked(own, Definition.of(index), model)


def _opaque(own: Definition, fields: list[Field], model: type) -> set[str]:
    return {
        name
        for name, one in zip(own.fields or (), fields, strict=True)
        if (one.has_time_in_union and sees_time(model, name)) or one.has_serializer
    }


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


def with_formats(index: Index, own: Definition, fields: list[Field], model: type) -> Definition:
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
