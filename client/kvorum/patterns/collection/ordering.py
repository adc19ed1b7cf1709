"""Refuses a search whose numbers the index would sort differently than the model."""

import re
from typing import Any, Final

from kvorum import limits
from kvorum.errors import InvalidArgument
from kvorum.kv import KV
from kvorum.patterns.collection import legacy
from kvorum.patterns.collection.rules import Rule
from kvorum.patterns.collection.values import PLAIN, has_integer_at, parts_of, text_at
from kvorum.toolkit import Deadline

_OTHER_ORDER: Final = {
    ("decimal", None),
    ("decimal", "text"),
    ("float", "text"),
    ("integer", "text"),
    ("text", "integer"),
}
"""Pairs of the type of a model, and a type of the catalog that sorts its values wrongly."""

_WHOLE_PART: Final = re.compile(r"[^\d-]*\d+(,\d{3})*")
_PADDED: Final = re.compile(r"[^\d-]*0\d")


def check_types(rule: Rule, bounds: dict[str, Any], *, has_order: bool) -> list[int]:
    """Allow only exact values for a field that the catalog sorts differently than the model.

    Return the positions of the fields whose order depends on their entries.
    """
    own, stored, doubtful = rule.own, rule.stored, list[int]()
    if own is None or own.types == stored.types or (own.codec and stored.codec):
        return []
    prefix = bounds.get("prefix")
    exact = parts_of(bounds.get("value", prefix if isinstance(prefix, tuple) else ()))
    for at, pair in enumerate(zip(own.types, stored.types, strict=False)):
        is_exact = at < len(exact) and (pair[0] in PLAIN or isinstance(exact[at], str))
        lacks_floats = pair == ("float", None) and stored.has_dot
        if at in own.formats.positions and pair in (("float", None), ("decimal", None)):
            if has_order and not is_exact:
                doubtful.append(at)
        elif lacks_floats or (has_order and pair in _OTHER_ORDER and not is_exact):
            has_text = any(isinstance(part, str) for part in _parts_at(bounds, at))
            if pair != ("decimal", None) or has_text:
                raise other_encoding(rule.name)
            doubtful.append(at)
    return doubtful


async def check_entries(
    kv: KV, rule: Rule, at: int, bounds: dict[str, Any], deadline: Deadline
) -> None:
    """Numbers have their order as integers, or if a serializer gives them the same width."""
    is_formatted = rule.own is not None and at in rule.own.formats.positions
    ends = _parts_at({side: one for side, one in bounds.items() if side != "prefix"}, at)
    if is_formatted and all(isinstance(one, str) for one in ends):
        first = await legacy.first_record(kv, rule, deadline)
        if first is None or _PADDED.match(text_at(first.index_value or "", at) or ""):
            return
    layouts = set(map(_layout, ends)) - {None}  # Other text, such as "~", is an open end.
    cursor, is_complete = None, False
    while not is_complete:
        page = await kv.list(
            index=rule.schema.stored_name(rule.name),
            limit=limits.MAX_PAGE_RECORDS if at or cursor else 1,
            cursor=cursor,
            reverse=True,
            keys_only=True,
            timeout=deadline.left(),
        )
        values = [entry.index_value or "" for entry in page]
        is_ordered = are_integers = all(has_integer_at(one, at) for one in values)
        if is_formatted and values:
            layouts.update(_layout(text_at(one, at)) for one in values)
            is_ordered = len(layouts) == 1 and None not in layouts
        if not is_ordered:
            raise other_encoding(rule.name, rule.contradiction)
        # Text sorts after all integers, so the last entry is enough for the first field.
        cursor, is_complete = page.cursor, page.complete or (are_integers and not at)


def other_encoding(name: str, advice: str = "") -> InvalidArgument:
    return InvalidArgument(f"the index {name!r} has another encoding than the model{advice}")


def _parts_at(bounds: dict[str, Any], at: int) -> list[Any]:
    return [part for one in bounds.values() for part in parts_of(one)[at : at + 1]]


def _layout(part: object) -> str | None:
    """For "$12.50", it is "$00". None for text that is not a positive number."""
    if not isinstance(part, str):
        return "integer"
    found = _WHOLE_PART.match(part)
    return re.sub(r"\d", "0", found[0]) if found else None
