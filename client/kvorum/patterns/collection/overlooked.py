"""Tells which times of a model version 0.7.0 has overlooked, for an index without records.

Under a catalog without a type, its workers write these as times, and all others as text. This file
describes a release, so it must not learn further annotations.
"""

from contextlib import suppress
from dataclasses import is_dataclass
from datetime import datetime
from types import NoneType
from typing import Annotated, Any, get_args, get_origin, get_type_hints


def is_overlooked(model: Any, path: str) -> bool:
    """Only for a field that is a time."""
    return not all(
        isinstance(one, type) and (issubclass(one, datetime) or one.__module__ == "pydantic.types")
        for one in _classes(_annotation(model, path))
    )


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
