"""Recognizes a search for a type or a shape that the entries of an index do not have.

Only declarations count. Text in a wrong format, such as a UUID from a mistyped URL, is no mistake
of the program.
"""

from collections.abc import Mapping
from datetime import datetime
from enum import Enum
from typing import Any, Final

from kvorum.patterns.collection.rules import Role, Rule
from kvorum.patterns.collection.values import TYPES, parts_of

_OTHER_CLASSES: Final[dict[str, tuple[type, ...]]] = {
    "text": (int, datetime),
    "uuid": (int, datetime),
    "date": (int, datetime),
    "integer": (str, datetime),
    "boolean": (str, datetime),
    "time": (int,),
}
"""For each type, the classes that a search accepts although it does not convert them."""


def mismatch_in(rule: Rule, bounds: Mapping[str, Any]) -> str | None:
    """Describe the first mistake and the right call, without the values of the search."""
    for side, bound in bounds.items() if rule.stored.fields else ():
        is_open = side != "value" and bound == ""
        if not is_open and (found := _of_shape(rule, side, bound) or _of_type(rule, bound)):
            return found
    return None


def _of_shape(rule: Rule, side: str, bound: Any) -> str | None:
    fields, count = rule.stored.fields or (), len(parts_of(bound))
    has_too_many = count > len(fields) and side in ("value", "prefix")
    if len(fields) == 1:
        # Without `json`, the field itself can be a tuple.
        is_text_in_tuple = isinstance(bound, tuple) and isinstance(bound[0], str)
        if rule.stored.json and (has_too_many or is_text_in_tuple):
            return "has single values: pass no tuple, and search once for each value"
    elif has_too_many or isinstance(bound, str) or (side == "value" and count < len(fields)):
        return (
            f"has tuples: pass ({', '.join(fields)}), or only the first values with "
            f"prefix=({fields[0]},)"
        )
    return None


def _of_type(rule: Rule, bound: Any) -> str | None:
    if rule.role is not Role.OWNER:  # The search converts between the types of both models.
        return None
    index = rule.definition
    each = zip(index.fields or (), index.types, parts_of(bound), strict=False)
    for at, (field, kind, given) in enumerate(each):
        part = given.value if isinstance(given, Enum) else given
        if (
            kind
            and isinstance(part, _OTHER_CLASSES.get(kind, ()))
            and at not in index.lenient_positions
        ):
            wanted = TYPES[kind].__name__
            return f"has {wanted} for {field!r}: convert the {type(part).__name__} to {wanted}"
    return None
