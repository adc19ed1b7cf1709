"""Finds out whether a complete index could answer a search wrongly, until `reindex` rebuilds it."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from kvorum.errors import InvalidArgument
from kvorum.patterns.collection.definitions import Definition
from kvorum.patterns.collection.rules import Rule
from kvorum.patterns.collection.values import PLAIN, parts_of

LACKS_FLOATS: Final = "has an older form, and can lack records with a float in a nested field"
LACKS_NONE: Final = "has an older form, and can lack records with None in a later field"
_OTHER_ORDER: Final = {
    *((own, stored) for own in ("decimal", "float", "time") for stored in (None, "text")),
    ("integer", "text"),
    ("text", "integer"),
}
"""Pairs of the type of a model, and a type of the catalog that sorts its values wrongly."""


def reason_to_reindex(stored: Definition) -> str | None:
    """Return why some searches are refused, as far as the catalog shows that without a program."""
    if not stored.complete:
        return "is not complete"
    if stored.may_have_gaps:
        return LACKS_NONE
    return LACKS_FLOATS if stored.omits_floats else None


def problem_of(rule: Rule, bounds: Mapping[str, Any], *, is_count: bool) -> str | None:
    """Return why the result could be wrong, according to the definitions."""
    if not (rule.own and rule.is_defined):
        return "does not have all records"
    prefix = bounds.get("prefix")
    exact = parts_of(bounds.get("value", prefix if isinstance(prefix, tuple) else ()))
    for at, (kind, stored) in enumerate(zip(rule.own.types, rule.stored.types, strict=False)):
        if not rule.stored.json:  # The entries come from objects, and times have their order.
            is_right = kind == "time"
        elif (kind, stored) == ("float", None) and rule.stored.has_dot:
            is_right = False  # Earlier versions have left out nested floats.
        elif at < len(exact):
            is_right = kind in PLAIN or isinstance(exact[at], str)
        else:
            is_right = is_count and all(len(parts_of(one)) <= at for one in bounds.values())
        if (kind, stored) in _OTHER_ORDER and not is_right:
            return "has another encoding than the model"
    for at, defaults in rule.other_defaults.items():
        if at >= len(exact) or _is_among(rule, at, exact[at], defaults):
            return "does not have the default of the model"
    if can_select_float(rule, bounds):
        return LACKS_FLOATS
    return LACKS_NONE if _can_select_gap(rule, bounds) else None


def can_select_float(rule: Rule, bounds: Mapping[str, Any]) -> bool:
    """Whether the bounds admit a number in a nested field that can lack its floats, such as 5.0."""
    if not rule.stored.omits_floats:
        return False
    each = zip(rule.stored.keys, rule.stored.types, (rule.own or rule.stored).types, strict=False)
    untyped = {at for at, (key, *kinds) in enumerate(each) if "." in key and not any(kinds)}
    for side, bound in bounds.items():
        for at, one in enumerate(parts_of(bound)):
            is_other_value = side in ("value", "prefix") and type(one) is not int
            if is_other_value or (one and isinstance(one, str)):
                untyped.discard(at)
    return bool(untyped)


def _can_select_gap(rule: Rule, bounds: Mapping[str, Any]) -> bool:
    """False for a model without None, a whole tuple, and a range of only the last field."""
    stored, last = rule.stored, len(rule.stored.types) - 1
    if not stored.may_have_gaps:
        return False
    if rule.model and not (stored.has_gaps or any(one.is_optional for one in rule.model[1:])):
        return False
    if "value" in bounds:
        return None in parts_of(bounds["value"])
    low, high = (parts_of(bounds.get(one, bounds.get("prefix"))) for one in ("start", "end"))
    compared = low if len(low) > last else high
    return None in compared or len(compared) <= last or low[:last] != high[:last]


def _is_among(rule: Rule, at: int, part: Any, defaults: list[Any]) -> bool:
    with suppress(InvalidArgument):
        wanted, *others = (
            rule.definition.convert_part(one, at, rule.name, rule.unchecked)
            for one in (part, *defaults)
        )
        return wanted in others
    return True
