"""Refuses a search whose numbers the index would sort differently than the model."""

import logging
import re
from decimal import Decimal
from functools import lru_cache
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final

from kvorum import limits
from kvorum.entry import Page
from kvorum.errors import InvalidArgument
from kvorum.kv import KV
from kvorum.patterns.collection.compat import legacy
from kvorum.patterns.collection.rules import Rule
from kvorum.patterns.collection.values import PLAIN, has_integer_at, parts_of, text_at
from kvorum.toolkit import Deadline

if TYPE_CHECKING:
    from kvorum.patterns.collection.catalog import Catalog

_logger: Final = logging.getLogger("kvorum.patterns")

_OTHER_ORDER: Final = {
    ("decimal", None),
    ("decimal", "text"),
    ("float", "text"),
    ("integer", "text"),
    ("text", "integer"),
}
"""Pairs of the type of a model, and a type of the catalog that sorts its values wrongly."""

_WHOLE_PART: Final = re.compile(r"(\D*?)(-?\d+(,\d{3})*)", re.ASCII)


def check_types(rule: Rule, bounds: dict[str, Any], *, is_count: bool) -> list[int]:
    """Allow only exact values for a field that the catalog sorts differently than the model.

    Return the positions of the fields whose order is right only if all their entries are integers.
    """
    own, stored, doubtful = rule.own, rule.stored, list[int]()
    if own is None or own.types == stored.types or (own.codec and stored.codec):
        return []
    prefix = bounds.get("prefix")
    exact = parts_of(bounds.get("value", prefix if isinstance(prefix, tuple) else ()))
    for at, pair in enumerate(zip(own.types, stored.types, strict=False)):
        parts = _parts_at(bounds, at)
        has_text = any(isinstance(part, str) for part in parts)
        is_exact = at < len(exact) and (pair[0] in PLAIN or isinstance(exact[at], str))
        needs_order = not is_exact and (parts or not is_count)
        lacks_floats = pair == ("float", None) and stored.has_dot
        if at in _formatted_numbers(rule):
            if parts and not has_text:
                doubtful.append(at)
        elif lacks_floats or (needs_order and pair in _OTHER_ORDER):
            if pair != ("decimal", None) or has_text:
                raise other_encoding(rule.name)
            doubtful.append(at)
    return doubtful


async def check_integers(kv: KV, rule: Rule, at: int, deadline: Deadline) -> None:
    """Text sorts after all integers, so the last entry is enough for the first field."""
    reads_all = at > 0 and at not in _formatted_numbers(rule)  # A serializer has one format.
    cursor, is_complete = None, False
    while not is_complete:
        page = await kv.list(
            index=rule.schema.stored_name(rule.name),
            limit=limits.MAX_PAGE_RECORDS if reads_all else 1,
            cursor=cursor,
            reverse=True,
            keys_only=True,
            timeout=deadline.left(),
        )
        if not all(has_integer_at(entry.index_value or "", at) for entry in page):
            raise other_encoding(rule.name, rule.contradiction)
        cursor, is_complete = page.cursor, page.complete or not reads_all


def check_page(rule: Rule, page: Page[Any], *, reverse: bool) -> None:
    """Programs search the numbers of a serializer as text, which is right if they are padded."""
    for at in _formatted_numbers(rule):
        texts = (text_at(entry.index_value or "", at) for entry in page)
        numbers = [
            (head + found[1], Decimal(found[2].replace(",", "")))
            for head, text in texts
            if (found := _WHOLE_PART.match(text))
        ]
        if numbers:
            _warn_once(rule.name, rule.schema.name)
        pairs = pairwise(numbers[::-1] if reverse else numbers)
        if any(first[0] == second[0] and first > second for first, second in pairs):
            raise other_encoding(rule.name, rule.contradiction)


async def check_floats(
    catalog: "Catalog", rule: Rule, bounds: dict[str, Any], deadline: Deadline
) -> None:
    """Refuse to search an index that may be empty because it has left out nested floats."""
    may_lack_floats = rule.stored.has_dot and any(
        rule.own and rule.own.types[at] == "float"
        for at in {*_formatted_numbers(rule)} - rule.stored.deferred_positions
        if not any(isinstance(part, str) for part in _parts_at(bounds, at))
    )
    if may_lack_floats and not await legacy.first_record(catalog.kv, rule, deadline):
        first, _ = await catalog.records.first(deadline)
        if first is not None:
            raise other_encoding(rule.name, rule.contradiction)


@lru_cache(maxsize=1024)
def _warn_once(index: str, collection: str) -> None:
    _logger.warning(
        "the index %r of %r compares numbers as text, because they have a serializer: add an index "
        "with a type instead",
        index,
        collection,
    )


def _formatted_numbers(rule: Rule) -> list[int]:
    own = rule.own or rule.stored
    numbers = (at for at in own.formats.positions if own.types[at] in ("float", "decimal"))
    return [at for at in numbers if not rule.stored.types[at]]


def other_encoding(name: str, advice: str = "") -> InvalidArgument:
    return InvalidArgument(f"the index {name!r} has another encoding than the model{advice}")


def _parts_at(bounds: dict[str, Any], at: int) -> list[Any]:
    return [part for one in bounds.values() for part in parts_of(one)[at : at + 1]]
