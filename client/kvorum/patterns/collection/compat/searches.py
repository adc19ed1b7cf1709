"""Checks a search in an index whose stored types differ from those of the model."""

from datetime import date, datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Any
from uuid import UUID

from kvorum.entry import Page
from kvorum.patterns.collection.compat import legacy, ordering
from kvorum.patterns.collection.rules import Rule
from kvorum.patterns.collection.values import (
    is_like_time,
    parts_of,
    time_mismatch,
    with_ordered_times,
)
from kvorum.toolkit import Deadline

if TYPE_CHECKING:
    from kvorum.patterns.collection.catalog import Catalog

Arguments = dict[str, Any]


async def check_found(
    catalog: "Catalog",
    rule: Rule,
    bounds: Arguments,
    page: Page[Any],
    deadline: Deadline,
    *,
    options: Arguments,
) -> None:
    """Refuse a page that the stored types may have made wrong."""
    is_count = bool(options.get("count") and options.get("keys_only"))
    if needs_deferred_type(rule, bounds):
        if page.entries:
            raise ordering.other_encoding(rule.name, rule.contradiction)
        return
    for at in ordering.check_types(rule, bounds, is_count=is_count):
        await ordering.check_integers(catalog.kv, rule, at, deadline)
    ordering.check_page(rule, page, reverse=bool(options.get("reverse")))
    if not page.entries:
        await ordering.check_floats(catalog, rule, bounds, deadline)
    await _check_times_as_text(catalog, rule, bounds, page, deadline, options=options)


def needs_deferred_type(rule: Rule, bounds: Arguments) -> bool:
    """Whether a bound is a value of the model, which an index of its JSON cannot compare."""
    return rule.has_deferred_type and any(
        isinstance(part, date | UUID | float | Decimal)
        for bound in bounds.values()
        for part, kind in zip(parts_of(bound), rule.stored.types, strict=False)
        if kind is None
    )


async def _check_times_as_text(
    catalog: "Catalog",
    rule: Rule,
    bounds: Arguments,
    page: Page[Any],
    deadline: Deadline,
    *,
    options: Arguments,
) -> None:
    """Programs search the times of a model as text, which is right if all have the same zone."""
    if not rule.lacks_time:
        return
    values = [with_ordered_times(entry.index_value or "") for entry in page]
    if values != sorted(values, reverse=bool(options.get("reverse"))):
        raise ordering.other_encoding(rule.name, rule.contradiction)
    has_time = any(
        isinstance(part, datetime) and kind != "time"
        for bound in bounds.values()
        for part, kind in zip(parts_of(bound), rule.stored.types, strict=False)
    )
    if has_time and not page.entries and await _has_only_text(catalog, rule, deadline):
        raise time_mismatch(rule.name, is_time=True)
    has_text = any(is_like_time(part) for bound in bounds.values() for part in parts_of(bound))
    checked = catalog.indexes_with_text
    if has_text and rule.name not in checked:
        if await legacy.with_overlooked_times(catalog.kv, rule, deadline) is not rule:
            raise ordering.other_encoding(rule.name, rule.contradiction)
        if page.entries:
            checked.add(rule.name)


async def _has_only_text(catalog: "Catalog", rule: Rule, deadline: Deadline) -> bool:
    is_filled = await legacy.first_record(catalog.kv, rule, deadline) is not None
    return is_filled and await legacy.with_overlooked_times(catalog.kv, rule, deadline) is rule
