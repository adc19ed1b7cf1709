"""Tells which times and aliases of a model version 0.7.0 has overlooked.

Under a catalog without a type, its workers write such times as times, and all others as text. This
file describes a release, so it must not learn further annotations.
"""

from contextlib import suppress
from dataclasses import is_dataclass, replace
from datetime import datetime
from types import NoneType
from typing import Annotated, Any, get_args, get_origin, get_type_hints

from kvorum.patterns.collection.definitions import Definition


def acceptable(index: Definition, given: Definition, model: Any) -> Definition:
    """Return the form in which the catalog gets a new index. `given` has only its arguments.

    The `reindex` of 0.7.0 refuses a unique index whose `json` differs from its own, but accepts
    `unproven`. This does not help a time in a wrapped index, which its first run gives `json`.
    """
    if not (index.fields and index.json and isinstance(model, type)):
        return index
    lacks_alias = any(
        _lacks_alias(model, *one) for one in zip(index.fields, index.keys, strict=True)
    )
    config = getattr(model, "model_config", {})
    if lacks_alias and (config.get("populate_by_name") or config.get("validate_by_name")):
        # Scripts for 0.7.0 write the name, which would get no entry.
        return replace(index, json=None, codec=model.__name__)
    lacks_time = not index.is_wrapped and any(
        kind == "time" and not explicit and not sees_time(model, path)
        for path, kind, explicit in zip(index.fields, index.types, given.types, strict=True)
    )
    if index.unique and (lacks_alias or lacks_time):
        return replace(index, json=None, unproven=index.json)
    return index


def is_overlooked(model: Any, path: str) -> bool:
    """Only for a field that is a time."""
    return not all(map(_is_time, _classes(_annotation(model, path))))


def sees_time(model: Any, path: str) -> bool:
    return any(map(_is_time, _classes(_annotation(model, path))))


def _is_time(kind: Any) -> bool:
    return isinstance(kind, type) and (
        issubclass(kind, datetime) or kind.__module__ == "pydantic.types"
    )


def _lacks_alias(model: Any, path: str, key: str) -> bool:
    if path == key:
        return False
    if not (hasattr(model, "__pydantic_fields__") or hasattr(model, "__struct_fields__")):
        return True
    (name, _, rest), inner = path.partition("."), key.partition(".")[2]
    classes = _classes(_annotation(model, name)) if rest else []
    return any(_lacks_alias(one, rest, inner) for one in classes)


def _annotation(model: Any, path: str) -> Any:
    name, _, rest = path.partition(".")
    found = None
    if field := getattr(model, "__pydantic_fields__", {}).get(name):
        found = field.annotation
    elif is_dataclass(model) or hasattr(model, "__struct_fields__"):
        with suppress(NameError):
            found = get_type_hints(model).get(name)
    if not rest:
        return found
    first, *others = (_annotation(one, rest) for one in _classes(found))
    return first if all(one == first for one in others) else None


def _classes(annotation: Any) -> list[Any]:
    parts = get_args(annotation)[: 1 if get_origin(annotation) is Annotated else None]
    if alias := getattr(annotation, "__supertype__", getattr(annotation, "__value__", None)):
        parts = () if annotation.__name__ in repr(get_args(alias)) else (alias,)
    return [one for part in parts if part is not NoneType for one in _classes(part)] or [annotation]
