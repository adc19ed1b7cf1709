"""Searches by an index.

Rule of this file: a page counts only if, at its revision, the index was complete and had the
definition by which the bounds were encoded. A list by index cannot be a part of a transaction, so
the catalog is read at the same time.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from datetime import datetime
from typing import Any, Final

from kvorum.entry import Page
from kvorum.errors import IndexIncomplete, InvalidArgument, PermissionDenied
from kvorum.patterns.collection import compat
from kvorum.patterns.collection.catalog import Catalog
from kvorum.patterns.collection.definitions import Definition, Unchecked
from kvorum.patterns.collection.mismatches import mismatch_in
from kvorum.patterns.collection.rules import Rule
from kvorum.patterns.collection.values import (
    PLAIN,
    TYPED,
    encode,
    fold,
    is_like_time,
    is_time_text,
    parts_of,
    time_mismatch,
)
from kvorum.patterns.collection.versions import Version
from kvorum.patterns.shared.mistakes import warn_once
from kvorum.toolkit import NO_REVISION, Deadline

_logger: Final = logging.getLogger("kvorum.patterns")

Arguments = dict[str, Any]


async def search(
    catalog: Catalog,
    name: str,
    bounds: Arguments,
    deadline: Deadline,
    options: Arguments,
    *,
    is_strict: bool = False,
) -> Page[Any]:
    """Search an index that the program defines. `options` are those of `KV.list`.

    With `is_strict`, bounds that do not fit the index cause an error instead of a warning.
    """
    catalog.schema.index_of(name)
    own = catalog.declared()[name]
    writes_json = catalog.declared(dict)[name].json is not None and not own.has_untyped_times
    is_count = bool(options.get("count") and options.get("keys_only"))

    def rule_in(version: Version) -> Rule:
        if (stored := version.indexes.get(name)) is None:
            text = catalog.later_classes.with_text({name: own}).get(name, own)
            stored = compat.with_deferred_types(text)
        return Rule(catalog.schema, name, stored, own)

    def select(version: Version) -> Arguments:
        stored, rule = version.indexes.get(name), rule_in(version)
        is_weaker = own.unique and not rule.stored.unique
        if version.revision and (is_weaker or not (rule.stored.complete and rule.is_defined)):
            raise _incomplete(catalog, name, rule.contradiction)
        if compat.needs_deferred_type(rule, bounds):
            return catalog.schema.selection(name)  # It is refused below, unless the index is empty.
        has_only_json = bool(stored and stored.json and writes_json)
        try:
            compat.check_types(rule, bounds, is_count=is_count)
            _check_times(rule, bounds, has_only_json=has_only_json)
            converted = _converted(rule.definition, name, bounds, rule.unchecked)
            return catalog.schema.selection(name, **converted)
        except InvalidArgument as error:
            raise InvalidArgument(error.message + rule.contradiction) from None

    with catalog.naming_prefixes("--read"):
        while True:
            page, version = await _read(catalog, select, deadline, options)
            if version.revision:
                if not options.get("cursor"):
                    _check_result(name, bounds, page, version.indexes[name])
                if own.types != version.indexes[name].types:
                    rule = rule_in(version)
                    await compat.check_found(catalog, rule, bounds, page, deadline, options=options)
                if not (page.entries and bounds.keys() <= {"value", "prefix"}):
                    _report_mismatch(rule_in(version), bounds, is_strict=is_strict)
                if is_strict:
                    _check_range(rule_in(version), bounds, page)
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
        if (stored := version.indexes.get(name)) and not stored.complete:
            raise _incomplete(catalog, name)
        texts = {n: b for n, b in bounds.items() if b and isinstance(b, str) and b[0] != TYPED}
        if stored is None or not stored.is_wrapped:
            return bounds
        return bounds | {n: encode(b, name) for n, b in _converted(stored, name, texts, {}).items()}

    page, version = await _read(catalog, select, deadline, options)
    # Another name can be an index that the program maintains itself, on other keys.
    has_records = any(entry.key.startswith(catalog.schema.prefix) for entry in page)
    if version.revision and name not in version.indexes and has_records:
        raise _incomplete(catalog, name)
    return page


async def _read(
    catalog: Catalog, select: Callable[[Version], Arguments], deadline: Deadline, options: Arguments
) -> tuple[Page[Any], Version]:
    """Read a page, and the version of the catalog at its revision, usually in one round trip."""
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


def _report_mismatch(rule: Rule, bounds: Arguments, *, is_strict: bool) -> None:
    if mismatch := mismatch_in(rule, bounds):
        message = f"the search does not fit the index {rule.name!r} of {rule.schema.name!r}"
        if is_strict:
            raise InvalidArgument(f"{message}, which {mismatch}")
        warn_once(_logger, "%s, which %s", message, mismatch)


def _check_range(rule: Rule, bounds: Arguments, page: Page[Any]) -> None:
    """All numbers sort before all text. Without a declared type, only the result can show this."""
    if any(rule.definition.types):
        return
    values = (one.index_value or "" for one in page if one.key.startswith(rule.schema.prefix))
    for value in values:
        side, wrong = ("end", str) if value.startswith(TYPED) else ("start", int)
        if isinstance(bounds.get(side), wrong):
            raise InvalidArgument(
                f"the {side} is {wrong.__name__}, unlike values of the index {rule.name!r}, so it "
                "would select all of them: convert it"
            )


def _converted(index: Definition, name: str, bounds: Arguments, unchecked: Unchecked) -> Arguments:
    converted, kind = {}, next(iter(index.types), None)
    for side, bound in bounds.items():
        if side in ("start", "end") and (kind, type(bound)) in (("date", str), ("boolean", int)):
            converted[side] = bound  # A range can end between two values, such as at "2030-02".
        elif side != "prefix" or isinstance(bound, tuple):
            converted[side] = index.convert(bound, name, unchecked)
        elif isinstance(bound, str) and (kind in (None, "text", "date", "uuid") or not bound):
            converted[side] = fold(bound) if index.ignore_case or kind == "uuid" else bound
        elif isinstance(bound, str) and 0 in unchecked and _is_only_text(bound, kind):
            converted[side] = fold(bound) if index.ignore_case else bound
        else:
            raise InvalidArgument(
                f"a prefix must be a tuple, or text for an index of text: {index}"
            )
    return converted


def _is_only_text(prefix: str, kind: str | None) -> bool:
    """Whether a prefix can neither mean a time, nor match the stored form of a number."""
    return not is_like_time(prefix) if kind == "time" else kind in PLAIN or not prefix[0].isdigit()


def _check_times(rule: Rule, bounds: Arguments, *, has_only_json: bool) -> None:
    """Refuse to compare a time with text. All times sort before all text, whatever it says."""
    for bound in bounds.values():
        for at, (part, kind) in enumerate(
            zip(parts_of(bound), rule.definition.types, strict=False)
        ):
            if isinstance(part, datetime):
                if kind != "time" and has_only_json:
                    raise time_mismatch(rule.name, is_time=True)
            elif at in rule.unchecked and is_time_text(part):
                continue  # It is converted. Version 0.7.0 had text for the time of a later class.
            elif kind == "time" and (is_like_time(part) if at in rule.unchecked else part):
                raise time_mismatch(rule.name, is_time=False)


def _check_result(name: str, bounds: Arguments, page: Page[Any], index: Definition) -> None:
    """Without a declared type, only the result can show that a time was compared with text."""
    for bound in bounds.values() if page.entries else ():
        is_time = isinstance(bound, datetime)
        values = (entry.index_value or "" for entry in page)
        if is_time and not any(one.startswith(TYPED) for one in values):
            raise time_mismatch(name, is_time=True)
        is_text = is_like_time(bound) and "time" not in index.types
        if is_text and all(one.startswith(TYPED + "d") for one in values):
            raise time_mismatch(name, is_time=False)


def _incomplete(catalog: Catalog, index: str, reason: str = "") -> IndexIncomplete:
    name, advice = catalog.schema.name, reason or ": call reindex first"
    message = f"the index {index!r} of {name!r} does not have all records{advice}"
    return IndexIncomplete(message, collection=name, index=index)
