"""Chooses the definitions that a run of `reindex` gives to the catalog.

Rule of this file: programs rely on a complete index, also after a rollback. Its definition changes
only after a trial, which computes the new entries of all records and writes nothing. A type that
only checks values is added when the run has succeeded.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import chain, zip_longest
from typing import Any

from kvorum import limits
from kvorum.codecs import JSON, Codec
from kvorum.errors import DecodeError, InvalidArgument
from kvorum.patterns.collection import compat
from kvorum.patterns.collection.catalog import Catalog
from kvorum.patterns.collection.definitions import Definition
from kvorum.patterns.collection.indexes import Schema, check_limits
from kvorum.patterns.collection.rules import Rule, Value
from kvorum.patterns.collection.values import PLAIN
from kvorum.patterns.collection.versions import Version
from kvorum.toolkit import Deadline


class Redefinition:
    """The change from one version of the catalog to the indexes of a program."""

    def __init__(
        self, catalog: Catalog, version: Version, codec: Codec[Any], timeout: float | None
    ) -> None:
        self._catalog, self._schema, self._stored = catalog, catalog.schema, version.indexes
        self._codec, self._timeout = codec, timeout
        self._own = catalog.declared(dict)
        self._has_model = isinstance(catalog.type, type)

    async def choose(self) -> tuple[dict[str, Definition], dict[str, Definition]]:
        """Return the definitions during the run, and those whose types apply after it."""
        after = {name: await self._closed(name, self._define(name)) for name in self._own}
        after = {name: await self._with_times(name, one) for name, one in after.items()}
        texts = self._catalog.later_classes.with_text(self._own)
        for name, own in (self._own | texts).items():
            text = compat.with_deferred_types(own)
            if text != self._own[name] and (kept := await self._as_text(name, text)):
                after[name] = kept
                if name in texts:
                    self._catalog.later_classes.warn(name)
        during = {name: self._without_new_checks(name, one) for name, one in after.items()}
        relied_on = [name for name in after if name in self._stored and self._stored[name].complete]
        if changed := [name for name in relied_on if during[name] != self._stored[name]]:
            different, nested = await self._try(during)
            for name in changed:
                new, old = during[name], self._stored[name]
                if new.complete and new.has_dot and name not in nested:
                    # Version 0.6.0 computes the entries of a flat key with a dot correctly.
                    during[name] = replace(new, is_wrapped=old.is_wrapped)
                elif self._has_same_arguments(name) and name not in different:
                    during[name] = replace(new, complete=True, was_complete=False)
        return during, after

    def _define(self, name: str) -> Definition:
        own, stored = self._own[name], self._stored.get(name)
        if stored is None:
            return own
        if self._has_same_arguments(name) and (merged := self._merged(name, own, stored)):
            return merged
        if stored.complete and stored.unique:
            raise InvalidArgument(
                f"the index {name!r} of {self._schema.name!r} is {stored} in the catalog, and its "
                f"values would not be protected during a change to {own}: give the new index "
                f"another name, or call drop_index({name!r}) first"
            )
        return own

    def _has_same_arguments(self, name: str) -> bool:
        given, stored = Definition.of(self._schema.indexes[name]), self._stored[name]
        if self._has_model and _can_replace(self._own[name], stored):
            return given.unique == stored.unique
        return given.unique == stored.unique and given.fits(stored)

    def _merged(self, name: str, own: Definition, stored: Definition) -> Definition | None:
        """The definition if at most the models differ. None if the index must be built again."""
        changes = [(new, old) for new, old in zip_longest(own.types, stored.types) if new != old]
        if stored.is_new and stored.json:  # A run that did not succeed has declared its types.
            stored = replace(stored, types=own.types, is_wrapped=own.is_wrapped)
        if stored.complete and not own.fits(stored) and self._has_successor(name):
            return stored
        if self._has_model and _can_replace(own, stored):
            own = own.shown_like(stored if stored.json else own)
            if any({new, old} == {"text", "integer"} for new, old in changes):
                return replace(own, was_complete=stored.unique and not stored.is_new)
            return replace(own, complete=stored.complete, was_complete=stored.was_complete)
        is_comparable = self._has_model and own.json and stored.json
        if not is_comparable and (own.fits(stored) or not own.is_wrapped):
            may_declare = stored.is_open and (self._has_model or not stored.unproven)
            if may_declare and (own.is_wrapped or own.unproven):
                stored = replace(stored, json=own.json, codec=own.codec, unproven=own.unproven)
            is_wrapped = own.is_wrapped or stored.is_wrapped
            return replace(stored.with_checks_of(own), is_wrapped=is_wrapped)
        has_time = any(compat.sees_time(self._catalog.type, path) for path in own.fields or ())
        if own.codec and stored.json and has_time and ("time", None) in changes:
            return None  # The model would replace the text of the entries by times.
        # An earlier version may have overlooked an annotation or a nested alias of the same model.
        lacks_alias = stored.has_dot and own.keys != stored.keys  # A write then publishes it.
        is_overlooked = (lacks_alias or not own.fits(stored)) and not any(old for _, old in changes)
        return stored if stored.complete and stored.unique and is_overlooked else None

    def _has_successor(self, name: str) -> bool:
        """Whether the program has the same index under a new name, as in a rolling deploy."""
        own = self._own[name]
        return any(
            (one.fields, one.unique) == (own.fields, own.unique)
            and one.fits(self._stored.get(other, one))
            for other, one in self._own.items()
        )

    async def _closed(self, name: str, index: Definition) -> Definition:
        """Store what a sample shows about an open index, because the run applies it to all."""
        if not (index.is_open and self._codec is JSON and self._own[name].json) or index.unproven:
            return index
        kv, rule = self._catalog.kv, Rule(self._schema, name, index, self._own[name])
        rule = await compat.resolve(kv, rule, JSON, dict, Deadline.of(kv, self._timeout))
        return rule.stored if rule.is_certain else index

    async def _with_times(self, name: str, index: Definition) -> Definition:
        """Add what an earlier version has left out of a unique index, if no entry changes."""
        own = self._own[name]
        lacks_time = index.json and ("time", None) in zip(own.types, index.types, strict=False)
        has_same_keys = index.paths in (own.keys, own.old_keys)
        if own.misread_model and has_same_keys and (lacks_time or index.unproven):
            with suppress(DecodeError, InvalidArgument):
                different, _ = await self._try({name: own})
                if not different:
                    return replace(own, complete=index.complete, was_complete=index.was_complete)
        return index

    async def _as_text(self, name: str, text: Definition) -> Definition | None:
        """Leave out types that 0.7.0 does not see, if the index has text or would be empty."""
        stored = self._stored.get(name, text)
        has_types = any(kind for at, kind in enumerate(stored.types) if at in text.formats.unseen)
        if stored.unique == text.unique and _can_replace(text, stored) and not has_types:
            with suppress(DecodeError, InvalidArgument):
                different, _ = await self._try({name: text})
                if text.deferred_positions and stored.is_new and not different:
                    # A serializer can store the values of the model under another key.
                    different, _ = await self._try({name: self._own[name]})
                if not different:
                    return replace(text, complete=stored.complete, was_complete=stored.was_complete)
        return None

    def _without_new_checks(self, name: str, index: Definition) -> Definition:
        if not index.complete:
            return index
        pairs = zip(index.types, self._stored[name].types, strict=False)
        types = tuple(None if new in PLAIN and new != old else new for new, old in pairs)
        return replace(index, types=types)

    async def _try(self, indexes: dict[str, Definition]) -> tuple[set[str], set[str]]:
        """Return the indexes whose entries would change, and those that read a nested field."""
        rules = [Rule(self._schema, name, one, self._own[name]) for name, one in indexes.items()]
        different, nested = set[str](), set[str]()
        cursor, is_complete = None, False
        while not is_complete:
            page = await self._catalog.records.page(
                limits.DEFAULT_PAGE_RECORDS, cursor, lambda: self._timeout
            )
            for entry in page:
                value, kept = Value(entry.key, entry.value, self._codec), entry.index_entries
                with naming_record(self._schema, entry.key):
                    new = {r: {one.entry for one in r.index_entries(value, kept)} for r in rules}
                    check_limits(chain(*new.values()))
                for rule, entries in new.items():
                    index = self._schema.stored_name(rule.name)
                    if entries != {one for one in kept if one.index == index}:
                        different.add(rule.name)
                    if entries and rule.stored.has_dot and not _is_flat(value.decoded, rule.stored):
                        nested.add(rule.name)
            cursor, is_complete = page.cursor, page.complete
        return different, nested


@contextmanager
def naming_record(schema: Schema, key: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        error.add_note(f"the record is {schema.name} {schema.id_of(key)!r}")
        raise


def _is_flat(record: Any, index: Definition) -> bool:
    return isinstance(record, Mapping) and all(name in record for name in index.fields or ())


def _can_replace(model: Definition, stored: Definition) -> bool:
    """Whether the declaration of a model finds the same fields, and encodes them the same way."""
    if stored.codec:  # With an alias, older records can have the field under another key.
        types = tuple(None if one == "time" else one for one in model.types)
        return model.keys == model.fields and replace(model, types=types).fits(stored)
    new, old = model.without_checks(), stored.without_checks()
    return bool(new.json) and (new.keys, new.types) == (old.keys, old.types) and new.fits(old)
