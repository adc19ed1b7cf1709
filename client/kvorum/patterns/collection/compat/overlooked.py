"""Tells which types and aliases of a model earlier versions have overlooked.

Rule of this file: they must find a definition that they accept for the same model. What only this
version knows is stored in members that they ignore. This file describes releases, so it must not
learn further annotations.
"""

from contextlib import suppress
from dataclasses import is_dataclass, replace
from datetime import datetime
from types import NoneType
from typing import Annotated, Any, ForwardRef, Literal, get_args, get_origin, get_type_hints

from kvorum.patterns.collection.definitions import Definition
from kvorum.patterns.collection.values import type_name


def with_overlooked(index: Definition, given: Definition, model: type) -> Definition:
    """Note what earlier versions read differently. `given` has only the arguments of the index."""
    fields = index.fields or ()
    sources = tuple(
        one if (key := _key(model, path, one.key)) == one.key else one._replace(old_key=key)
        for path, one in zip(fields, index.json or (), strict=True)
    )
    # Version 0.6.0, which cannot use a wrapped index, does not look into any alias of a type.
    # The `reindex` of 0.7.0 damages the times of a later class without an alias. It must fail.
    each = enumerate(zip(fields, index.types, given.types, strict=True))
    missed = frozenset(
        at
        for at, (path, kind, explicit) in each
        if kind == "time" and not explicit
        for one in _classes(_annotation(model, path), opens_aliases=index.is_wrapped)
        if not (_is_time(one) or (isinstance(one, ForwardRef | str) and sources == index.json))
    )
    index = replace(index, json=sources)
    if not (index.unique and missed):
        return index
    # With an alias, only the definition of 0.7.0 admits both its `reindex` and its scripts.
    hidden = missed if index.is_wrapped and index.old_keys != fields else frozenset()
    return replace(index, misread_model=model.__name__, hidden_times=hidden)


def is_unresolved(model: Any, path: str) -> bool:
    """Whether the path leads to a later class that pydantic has not looked up yet."""
    kinds = _classes(_annotation(model, path)) if hasattr(model, "__pydantic_fields__") else ()
    return any(isinstance(one, ForwardRef | str) for one in kinds)


def is_overlooked(model: Any, path: str) -> bool:
    """Whether 0.7.0 writes this time as a time, and not as text, under a catalog without a type."""
    return not all(map(_is_time, _classes(_annotation(model, path))))


def sees_time(model: Any, path: str) -> bool:
    return any(map(_is_time, _classes(_annotation(model, path))))


def sees_type(model: Any, path: str) -> bool:
    kinds = _classes(_annotation(model, path))
    return all(type_name(one) or _is_time(one) or get_origin(one) is Literal for one in kinds)


def _is_time(kind: Any) -> bool:
    return isinstance(kind, type) and (
        issubclass(kind, datetime) or kind.__module__ == "pydantic.types"
    )


def _key(model: Any, path: str, key: str) -> str:
    """The key that 0.7.0 derives for a field whose real key is `key`."""
    has_aliases = hasattr(model, "__pydantic_fields__") or hasattr(model, "__struct_fields__")
    if path == key or not (has_aliases or is_dataclass(model)):
        return path
    if path.count(".") != key.count("."):  # An alias has a dot itself.
        return key
    (name, _, rest), (alias, _, inner) = path.partition("."), key.partition(".")
    # An unresolved field does not have its generated alias yet.
    field = getattr(model, "__pydantic_fields__", {}).get(name)
    head = alias if has_aliases and (field is None or field.serialization_alias) else name
    if not rest:
        return head
    first, *others = {_key(one, rest, inner) for one in _classes(_annotation(model, name))}
    return key if others else f"{head}.{first}"


def _annotation(model: Any, path: str) -> Any:
    name, _, rest = path.partition(".")
    found = model if isinstance(model, ForwardRef | str) else None
    if field := getattr(model, "__pydantic_fields__", {}).get(name):
        found = field.annotation
    elif is_dataclass(model) or hasattr(model, "__struct_fields__"):
        with suppress(NameError):
            found = get_type_hints(model).get(name)
    if not rest:
        return found
    first, *others = (_annotation(one, rest) for one in _classes(found))
    return first if all(one == first for one in others) else None


def _classes(annotation: Any, *, opens_aliases: bool = True) -> list[Any]:
    if get_origin(annotation) is Literal:  # Its strings are values, not names of later classes.
        return [annotation]
    parts = get_args(annotation)[: 1 if get_origin(annotation) is Annotated else None]
    if alias := getattr(annotation, "__supertype__", getattr(annotation, "__value__", None)):
        is_open = opens_aliases and annotation.__name__ not in repr(get_args(alias))
        parts = (alias,) if is_open else ()
    inner = (_classes(one, opens_aliases=opens_aliases) for one in parts if one is not NoneType)
    return [one for classes in inner for one in classes] or [annotation]
