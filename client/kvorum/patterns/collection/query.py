"""Searches by an index.

Rule of this file: a page counts only if, at its revision, the index was complete and had the
definition by which the bounds were encoded. A list by index cannot be a part of a transaction, so
the catalog is read at the same time.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any

from kvorum.codecs import codec_of
from kvorum.entry import Entry, Page
from kvorum.errors import IndexIncomplete, InvalidArgument, PermissionDenied
from kvorum.patterns.collection.bounds import Bounds, in_other_class
from kvorum.patterns.collection.catalog import Catalog
from kvorum.patterns.collection.coverage import (
    LACKS_FLOATS,
    can_select_float,
    can_select_none,
    problem_of,
)
from kvorum.patterns.collection.gaps import Gaps
from kvorum.patterns.collection.rules import Rule
from kvorum.patterns.collection.values import TYPED, encode, parts_of, time_mismatch
from kvorum.patterns.collection.versions import Version
from kvorum.toolkit import NO_REVISION, Deadline, enter_event_loop

Arguments = dict[str, Any]


class _Unplanned(Exception):
    """The records can show that a doubtful index is right for the search."""


async def search(
    catalog: Catalog,
    name: str,
    bounds: Arguments,
    deadline: Deadline,
    options: Arguments,
    *,
    fitting: set[object],
    checks_all: bool = False,
) -> Page[Any]:
    """Search an index that the program defines. `options` are those of `KV.list`.

    Raises `InvalidArgument` for bounds that do not fit the index. Without a type, only entries can
    show that. The first and the last of the page are compared, or all with `checks_all`.
    `fitting` remembers the classes of bounds that have found records, which saves a further read.
    """
    catalog.schema.index_of(name)
    declared = catalog.declared()[name]
    is_count = bool(options.get("count") and options.get("keys_only"))

    def rule_in(version: Version) -> Rule:
        own = declared.definition
        rule = Rule(catalog.schema, name, version.indexes.get(name, own), declared)
        if not version.revision:
            return rule
        if (own.unique and not rule.stored.unique) or not rule.stored.complete:
            raise rule.incomplete()
        is_doubtful = problem_of(rule, bounds, is_count=is_count)
        if is_doubtful or (rule.model and rule.stored.is_open) or not own.encodes_like(rule.stored):
            if (rules := catalog.planned(version)) is None:
                raise _Unplanned
            rule = next(one for one in rules if one.name == name)
            if problem := problem_of(rule, bounds, is_count=is_count):
                raise rule.incomplete(problem)
        return rule

    def select(version: Version) -> Arguments:
        rule = rule_in(version)
        has_only_json = bool(rule.stored.json and rule.model and not rule.may_differ)
        try:
            converted = Bounds(rule, bounds, has_only_json=has_only_json).converted
            return catalog.schema.selection(name, **converted)
        except InvalidArgument as error:
            raise InvalidArgument(error.message + rule.contradiction) from None

    def gaps_in(version: Version) -> Gaps | None:
        stored = version.indexes.get(name)
        if not (stored and stored.may_have_gaps and can_select_none(bounds, len(stored.types) - 1)):
            return None
        if (rule := rule_in(version)).own and rule.own.not_null and not stored.has_gaps:
            return None
        return Gaps(
            catalog, version, rule, select(version), codec=codec_of(catalog.type), deadline=deadline
        )

    with catalog.naming_prefixes("--read"):
        while True:
            try:
                page, version = await _read_whole(catalog, select, gaps_in, deadline, options)
                rule = rule_in(version)
            except _Unplanned:
                await catalog.plan(None, codec_of(catalog.type), deadline)
                continue
            if version.revision:
                _check_fit(rule, bounds, page.entries, checks_all=checks_all)
                classes = (name, *(type(p) for one in bounds.values() for p in parts_of(one)))
                if page.entries:
                    fitting.add(classes)
                elif classes not in fitting and not options.get("cursor"):
                    await _check_other_class(catalog, rule, bounds, deadline)
                return page
            try:  # A program may write all records with `index_entries`, which creates no catalog.
                if (await catalog.open(deadline)).revision:
                    continue
            except PermissionDenied:
                catalog.may_write = False
            if page.entries or catalog.obstacle:
                raise _incomplete(catalog, name)
            return page


async def list_index(
    catalog: Catalog, name: str, bounds: Arguments, deadline: Deadline, options: Arguments
) -> Page[Any]:
    """Search without a definition. The bounds are stored values, except for their case."""

    def select(version: Version) -> Arguments:
        stored = version.indexes.get(name)
        if stored and not stored.complete:
            raise _incomplete(catalog, name)
        texts = {n: b for n, b in bounds.items() if b and isinstance(b, str) and b[0] != TYPED}
        if stored is None or not stored.is_wrapped:
            return bounds
        rule = Rule(catalog.schema, name, stored, None)
        if bounds.get("value") is None and can_select_float(rule, texts):
            raise rule.incomplete(LACKS_FLOATS)
        converted = Bounds(rule, texts).converted
        return bounds | {side: encode(bound, name) for side, bound in converted.items()}

    def gaps_in(version: Version) -> Gaps | None:
        stored = version.indexes.get(name)
        if not (stored and stored.may_have_gaps and bounds.get("value") is None):
            return None
        rule = Rule(catalog.schema, name, stored, None)
        return Gaps(
            catalog, version, rule, select(version), codec=options["type"], deadline=deadline
        )

    page, version = await _read_whole(catalog, select, gaps_in, deadline, options)
    stored = version.indexes.get(name)
    # Another name can be an index that the program maintains itself, on other keys.
    has_records = any(entry.key.startswith(catalog.schema.prefix) for entry in page)
    if version.revision and not stored and has_records:
        raise _incomplete(catalog, name)
    return page


async def _read_whole(
    catalog: Catalog,
    select: Callable[[Version], Arguments],
    gaps_in: Callable[[Version], Gaps | None],
    deadline: Deadline,
    options: Arguments,
) -> tuple[Page[Any], Version]:
    """Like `_read`, but raise if the page can lack a gap.

    An index has no earlier revisions. So the witness is read at the same time, and if that gives
    another revision, it must have no gap both before and after the page.
    """
    await enter_event_loop()
    looked: Version | None = None
    while True:
        known, gaps, early = catalog.version, None, {math.inf}
        with suppress(IndexIncomplete, InvalidArgument, _Unplanned):
            gaps = known and gaps_in(known)
        read = _read(catalog, select, deadline, options)
        if gaps and gaps.is_checked and looked is not known:
            early, (page, version) = await asyncio.gather(gaps.try_look(), read)
        else:
            page, version = await read
        if version is not known or not gaps:
            gaps, early = gaps_in(version), {math.inf}
        if not gaps or early == {page.revision}:
            return page, version
        if gaps.is_checked:
            has_looked = looked is version or max(early) <= page.revision
            if await gaps.look() == {page.revision} or has_looked:
                return page, version
            looked = version
        elif not await gaps.check(page.revision):
            return page, version


async def _read(
    catalog: Catalog, select: Callable[[Version], Arguments], deadline: Deadline, options: Arguments
) -> tuple[Page[Any], Version]:
    """Read a page, and the version of the catalog at its revision, usually in one round trip."""
    await enter_event_loop()
    kv, key = catalog.kv, catalog.key

    def read_catalog() -> Awaitable[Page[bytes]]:  # unlike an entry, a page has its revision
        return kv.list(start=key, end=key + "\0", type="bytes", timeout=deadline.left())

    while True:
        try:
            selection = select((known := catalog.version) or Version())
        except (IndexIncomplete, InvalidArgument):  # Only a fresh version may refuse a search.
            selection = select(known := await catalog.read(deadline))
        read = kv.list(**selection, **options, timeout=deadline.left())
        page, found = await asyncio.gather(read, read_catalog(), return_exceptions=True)
        if isinstance(found, BaseException):
            raise page if isinstance(page, BaseException) else found
        if isinstance(page, Page) and found.revision < page.revision:
            found = await read_catalog()  # The calls have overtaken each other.
        version = catalog.adopt(next(iter(found), None))
        if version is not known and select(version) != selection:
            continue
        if isinstance(page, BaseException):
            raise page
        is_merged = page.revision == NO_REVISION  # With partitions, only a change can be seen.
        if version.revision <= ((known or version).revision if is_merged else page.revision):
            return page, version


def _check_fit(
    rule: Rule, given: Arguments, found: Sequence[Entry[Any]], *, checks_all: bool
) -> None:
    if found and given.keys() <= {"value", "prefix"}:
        return  # A model can have text in an index of any type.
    is_word = isinstance(value := given.get("value"), str) and not any(map(str.isdigit, value))
    if is_word and not checks_all and [one.has_named_values for one in rule.model] == [False]:
        return  # No number or date is written like this, so the empty result is right.
    bounds = Bounds(rule, given)
    compared = found if checks_all else (*found[:1], *found[-1:])
    records = (one for one in compared if one.key.startswith(rule.schema.prefix))
    bounds.check_found(one.index_value or "" for one in records)
    if bounds.mismatch:
        raise _unfit(rule, bounds.mismatch)


async def _check_other_class(
    catalog: Catalog, rule: Rule, given: Arguments, deadline: Deadline
) -> None:
    """Refuse an empty result for "42" if an index without a type has 42, and the reverse.

    The same applies to a time, if the index has the text of the JSON.
    """
    pairs = (zip(parts_of(one), rule.stored.types, strict=False) for one in given.values())
    has_time = any(isinstance(part, datetime) and not kind for one in pairs for part, kind in one)
    if has_time and rule.stored.json and not rule.may_differ:
        index = catalog.schema.stored_name(rule.name)
        if await catalog.kv.list(index=index, limit=1, keys_only=True, timeout=deadline.left()):
            raise time_mismatch(rule.name, is_time=True)
    untyped = [not one for one in rule.definition.types]
    other = {side: in_other_class(bound, untyped) for side, bound in given.items()}
    if other == given:
        return
    try:
        selection = catalog.schema.selection(rule.name, **(bounds := Bounds(rule, other)).converted)
    except InvalidArgument:
        return
    page = await catalog.kv.list(**selection, limit=1, keys_only=True, timeout=deadline.left())
    bounds.check_found(one.index_value or "" for one in page)
    if page.entries and not bounds.mismatch:
        raise _unfit(rule, "has this value in another type: convert it with int() or str()")


def _unfit(rule: Rule, mismatch: str) -> InvalidArgument:
    return InvalidArgument(
        f"the search does not fit the index {rule.name!r} of {rule.schema.name!r}, which {mismatch}"
    )


def _incomplete(catalog: Catalog, index: str) -> IndexIncomplete:
    name = catalog.schema.name
    message = f"the index {index!r} of {name!r} does not have all records: call reindex first"
    return IndexIncomplete(message, collection=name, index=index)
