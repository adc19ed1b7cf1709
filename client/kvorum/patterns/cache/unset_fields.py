"""Notes which fields of pydantic models were not set, because `exclude_unset` depends on it.

The JSON of a result has all fields: a default can come from a clock, or select the member of a
union. For two models with the fields `a` and `b`, of which the first has not set `b`, the note is:

    {"fields": [["a", "b"]], "unset": [["b"], []], "models": [0, 1]}

`models` has an index into `unset` for each model, in the order of `_models`. A reader ignores the
note if its models have other `fields`.
"""

from collections.abc import Callable, Iterator
from itertools import chain, islice
from operator import attrgetter
from typing import Any

from kvorum.toolkit._inner import field_names


def note_unset(value: object) -> dict[str, Any]:
    """Return the note for a value. It is empty if all fields are set."""
    models = list(chain.from_iterable(_models(value)))
    forms: dict[tuple[type, frozenset[str]], int] = {}
    indexes = [
        forms.setdefault((type(one), frozenset(one.__pydantic_fields_set__)), len(forms))
        for one in models
    ]
    unset = [sorted({*field_names(kind)} - given) for kind, given in forms]
    return {"fields": _fields(models), "unset": unset, "models": indexes} if any(unset) else {}


def apply_unset(value: object, note: dict[str, Any]) -> None:
    """Mark fields of a decoded value as not set, unless the models have changed since the note."""
    models = list(chain.from_iterable(_models(value)))
    if len(models) == len(note["models"]) and _fields(models) == note["fields"]:
        given = map(attrgetter("__pydantic_fields_set__"), models)
        # A loop in Python would take as long as the validation.
        list(
            map(
                set.difference_update,
                given,
                map(note["unset"].__getitem__, note["models"]),
                strict=False,
            )
        )


def _fields(models: list[Any]) -> list[list[str]]:
    """`Page` and `Page[Book]` must count as one, because the first is read as the second."""
    names = {tuple(sorted(field_names(kind))) for kind in set(map(type, models))}
    return sorted(map(list, names))


def _models(value: object) -> Iterator[list[Any]]:
    for kinds, level in levels(value):
        if models := {kind for kind in kinds if hasattr(kind, "model_fields_set")}:
            yield level if models == kinds else [one for one in level if type(one) in models]


def levels(value: object, most: int | None = None) -> Iterator[tuple[set[type], list[Any]]]:
    """Yield the classes and the parts of each level of nesting, at most `most` parts. Sets are not
    entered, because the order of their items can change."""
    level: list[Any] = [value]
    while kinds := set(map(type, level)):
        yield kinds, level
        readers = {kind: read for kind in kinds if (read := _reader(kind, most))}
        parts = [readers[type(one)](one) for one in level if type(one) in readers]
        level = list(islice(chain.from_iterable(parts), most))


def _reader(kind: type, most: int | None) -> Callable[[Any], Any] | None:
    if names := sorted(field_names(kind)):
        return attrgetter(*names, "__doc__")  # With one name, it would return no tuple.
    if issubclass(kind, dict):  # A serializer can change the order of a dict.
        return kind.values if most else lambda one: map(one.__getitem__, sorted(one, key=str))
    return iter if issubclass(kind, list | tuple) else None
