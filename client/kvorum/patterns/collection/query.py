"""Searches by an index.

Rule of this file: a page counts only if, at its revision, the index was complete and had the
definition by which the bounds were encoded. The store therefore returns the catalog with each page.
"""

from collections.abc import Callable
from datetime import datetime
from functools import partial
from typing import Any

from kvorum.codecs import Codec, codec_of
from kvorum.entry import Page
from kvorum.errors import IndexIncomplete, InvalidArgument, PermissionDenied
from kvorum.patterns.collection import coverage
from kvorum.patterns.collection.bounds import Bounds, in_other_class
from kvorum.patterns.collection.catalog import Catalog
from kvorum.patterns.collection.rules import Rule
from kvorum.patterns.collection.values import TYPED, encode, parts_of, stored_parts, time_mismatch
from kvorum.patterns.collection.versions import Version
from kvorum.toolkit import Deadline
from kvorum.toolkit._rows import Rows, read_rows

type Arguments = dict[str, Any]

type _Plan = tuple[Version, Arguments]
"""A version of the catalog, and the selection of a search under it."""


class _Unplanned(Exception):
    """The records can show that a doubtful index is right for the search."""


class Searches:
    """The searches of one `Collection`. Threads share this object."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._rules: dict[str, Rule] = {}
        """For each index, the rule that was used last."""
        self._fitting = set[object]()
        """The classes of bounds that have found records, which saves a further read."""

    async def search(
        self, name: str, bounds: Arguments, deadline: Deadline, **options: Any
    ) -> Rows:
        """Search an index that the program defines. `options` are those of `KV.list`.

        Raises `InvalidArgument` for bounds that do not fit the index. Without a type, only entries
        can show that. The first and the last of the page are compared, or all with `checks_all`.
        """
        catalog, is_count = self._catalog, "count" in options
        checks_all = options.pop("checks_all", False)
        catalog.schema.index_of(name)
        rule: Rule

        def plan_for(version: Version) -> _Plan:
            nonlocal rule
            rule = self._rule(name, version, bounds, is_count=is_count)
            has_only_json = bool(rule.stored.json and rule.model and not rule.may_differ)
            try:
                converted = Bounds(rule, bounds, has_only_json=has_only_json).converted
                return version, catalog.schema.selection(name, **converted)
            except InvalidArgument as error:
                raise InvalidArgument(error.message + rule.contradiction) from None

        with catalog.naming_prefixes("--read"):
            while True:
                try:
                    rows, version = await _read(catalog, plan_for, deadline, options)
                except _Unplanned:
                    await catalog.plan(None, codec_of(catalog.type), deadline)
                    continue
                if version.revision:
                    _check_fit(rule, bounds, rows, checks_all=checks_all)
                    classes = (name, *[type(p) for one in bounds.values() for p in parts_of(one)])
                    if rows:
                        self._fitting.add(classes)
                    elif classes not in self._fitting and not options.get("cursor"):
                        await _check_other_class(catalog, rule, bounds, deadline)
                    return rows
                try:  # Writing all records with `index_entries` creates no catalog.
                    if (await catalog.open(deadline)).revision:
                        continue
                except PermissionDenied:
                    catalog.may_write = False
                if rows or catalog.obstacle:
                    raise _incomplete(catalog, name)
                return rows

    def _rule(self, name: str, version: Version, bounds: Arguments, *, is_count: bool) -> Rule:
        """Raises `IndexIncomplete` if the result could be wrong."""
        declared = self._catalog.declared()[name]
        own, rule = declared.definition, self._rules.get(name)
        stored = version.indexes.get(name, own)
        if rule is None or rule.stored is not stored or rule.declared is not declared:
            rule = self._rules[name] = Rule(self._catalog.schema, name, stored, declared)
        if not version.revision:
            return rule
        if (own.unique and not stored.unique) or not stored.complete:
            raise rule.incomplete()
        is_doubtful = coverage.problem_of(rule, bounds, is_count=is_count)
        if is_doubtful or (rule.model and stored.is_open) or not own.encodes_like(stored):
            if (rules := self._catalog.planned(version)) is None:
                raise _Unplanned
            rule = next(one for one in rules if one.name == name)
            if problem := coverage.problem_of(rule, bounds, is_count=is_count):
                raise rule.incomplete(problem)
        return rule


async def list_index(
    catalog: Catalog, name: str, bounds: Arguments, deadline: Deadline, options: Arguments
) -> Page[Any]:
    """Search without a definition. The bounds are stored values, except for their case."""
    options = dict(options)
    codec: Codec[Any] = options.pop("type")

    def plan_for(version: Version) -> _Plan:
        if (stored := version.indexes.get(name)) is None:
            return version, bounds
        if not stored.complete:
            raise _incomplete(catalog, name)
        rule, selection = Rule(catalog.schema, name, stored, None), bounds
        if stored.is_wrapped:
            texts = {n: b for n, b in bounds.items() if b and isinstance(b, str) and b[0] != TYPED}
            value = bounds.get("value")
            has_integer = isinstance(value, str) and any(p[0] == "c" for p in stored_parts(value))
            if (value is None or has_integer) and coverage.can_select_float(rule, texts):
                raise rule.incomplete(coverage.LACKS_FLOATS)
            converted = Bounds(rule, texts).converted
            selection = bounds | {side: encode(bound, name) for side, bound in converted.items()}
        if stored.may_have_gaps and bounds.get("value") is None:
            raise rule.incomplete(coverage.LACKS_NONE)
        return version, selection

    rows, version = await _read(catalog, plan_for, deadline, options)
    if version.revision and name not in version.indexes:
        # The name can also be that of an index that the program maintains itself, on other keys.
        index = catalog.schema.stored_name(name)
        found = rows or await read_rows(
            catalog.kv, deadline.left(), index=index, limit=1, keys_only=True
        )
        if found.index_values(catalog.schema.prefix):
            raise _incomplete(catalog, name)
    return rows.page(codec)


async def _read(
    catalog: Catalog, plan_for: Callable[[Version], _Plan], deadline: Deadline, options: Arguments
) -> tuple[Rows, Version]:
    """Read a page, and the version of the catalog at its revision, usually in one call."""
    read = partial(read_rows, catalog.kv, companion=catalog.key, **options)
    while True:
        try:
            known, selection = plan_for(catalog.version or Version())
        except IndexIncomplete, InvalidArgument:  # Only a fresh version may refuse a search.
            known, selection = plan_for(await catalog.read(deadline))
        try:
            rows = await read(timeout=deadline.left(), **selection)
        except InvalidArgument:  # A cursor can belong to the bounds of a newer version.
            if plan_for(await catalog.read(deadline))[1] == selection:
                raise
            continue
        version = catalog.adopt(rows.companion())
        if version is known or plan_for(version)[1] == selection:
            return rows, version


def _check_fit(rule: Rule, given: Arguments, found: Rows, *, checks_all: bool) -> None:
    if found and given.keys() <= {"value", "prefix"}:
        return  # A model can have text in an index of any type.
    is_word = isinstance(value := given.get("value"), str) and not any(map(str.isdigit, value))
    if is_word and not checks_all and [one.has_named_values for one in rule.model] == [False]:
        return  # No number or date is written like this, so the empty result is right.
    bounds = Bounds(rule, given)
    bounds.check_found(found.index_values(rule.schema.prefix, only_ends=not checks_all))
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
