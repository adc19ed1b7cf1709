"""Chooses the definitions that a run of `reindex` gives to the catalog.

Programs rely on a complete index, also after a rollback. Its definition therefore changes only
after a trial, which writes nothing. While the entries of a unique index change, a *twin* enforces
its values. One run builds the twin, the next one rebuilds the index, and a third drops the twin.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import chain
from typing import Any, Final

from kvorum.codecs import Codec
from kvorum.errors import InvalidArgument
from kvorum.patterns.collection.catalog import Catalog
from kvorum.patterns.collection.definitions import Definition
from kvorum.patterns.collection.indexes import Schema
from kvorum.patterns.collection.rules import Rule, Value, entry_set
from kvorum.patterns.collection.samples import resolved
from kvorum.patterns.collection.values import PLAIN, has_none
from kvorum.patterns.collection.versions import Version
from kvorum.toolkit import Deadline

TWIN: Final = "@twin"
"""The end of the name of a twin."""


class TwinsNeeded(Exception):
    """These unique indexes can be rebuilt only after a run that also declares their twins."""

    def __init__(self, names: list[str]) -> None:
        self.names = names


class Redefinition:
    """The change from one version of the catalog to the indexes of a program."""

    def __init__(
        self, catalog: Catalog, version: Version, codec: Codec[Any], timeout: float | None
    ) -> None:
        self._catalog, self._schema, self._stored = catalog, catalog.schema, version.indexes
        self._codec, self._timeout = codec, timeout
        self._rules = {
            name: Rule(self._schema, name, self._stored.get(name, own.definition), own)
            for name, own in catalog.declared(dict).items()
        }

    async def choose(self) -> dict[str, Definition]:
        during = {name: await self._define(rule) for name, rule in self._rules.items()}
        relied_on = [name for name, rule in self._rules.items() if not rule.stored.is_new]
        if not (changed := [name for name in relied_on if during[name] != self._stored[name]]):
            return during
        different = await self._try(during)
        unprotected: list[str] = []
        for name in changed:
            new, old, twin = during[name], self._stored[name], self._stored.get(name + TWIN)
            has_twin = twin and twin.complete and _reading(twin) == _reading(new)
            if name not in different or _reading(new) == _reading(old):
                has_gaps = new.has_nulls and old.may_have_gaps
                during[name] = replace(self._for_both_models(name, new), has_gaps=has_gaps)
            elif has_twin or not old.unique or name.endswith(TWIN):
                during[name] = replace(new, complete=False, was_complete=not new.is_new)
            elif name + TWIN in self._rules:
                during[name] = old
            else:
                unprotected.append(name)
        if unprotected:
            raise TwinsNeeded(unprotected)
        return during

    def others(self, own: dict[str, Definition]) -> dict[str, Definition]:
        """The indexes of other programs that stay. A twin stays while its index needs it."""
        kept = {n: one for n, one in self._stored.items() if not one.is_new and n not in own}
        unfinished = {name + TWIN for name, one in (kept | own).items() if not one.complete}
        return {n: one for n, one in kept.items() if n in unfinished or not n.endswith(TWIN)}

    async def _define(self, rule: Rule) -> Definition:
        own, stored, name = rule.own or rule.stored, rule.stored, rule.name
        if name not in self._stored:
            return own
        if not rule.has_same_arguments:
            if stored.unique and not stored.is_new:
                raise InvalidArgument(
                    f"the index {name!r} of {self._schema.name!r} is {stored} in the catalog, and "
                    f"programs rely on it, so it cannot become {own}: give the new index another "
                    f"name, or call drop_index({name!r}) first"
                )
            return own
        if not own.encodes_like(stored) and self._has_successor(rule):
            return stored
        if stored.is_new and stored.json:  # A run that did not succeed has declared its types.
            stored = replace(stored, types=own.types)
        if rule.model:
            new = _for_model(rule, own, stored)
        else:
            deadline = Deadline.of(self._catalog.kv, self._timeout)
            found = await resolved(self._catalog.kv, rule, self._codec, dict, deadline)
            new = (found.stored if stored.is_open else stored).with_checks_of(own)
        return replace(new, has_nulls=own.has_nulls, not_null=False, omits_floats=False)

    def _has_successor(self, rule: Rule) -> bool:
        """Whether the program has the same index under a new name, as in a rolling deploy."""
        return any(
            (other.given.fields, other.given.unique) == (rule.given.fields, rule.given.unique)
            and other.is_defined
            and not (other is rule or other.contradiction)
            for other in self._rules.values()
        )

    def _for_both_models(self, name: str, index: Definition) -> Definition:
        """Workers with the old default may still run, so no record may depend on a default."""
        stored = self._stored[name]
        if not index.json or index.keys != stored.keys:
            return index
        sources = tuple(
            new.required() if new.default_values and new.lacks_default_of(old) else new
            for new, old in zip(index.json, stored.json or (), strict=True)
        )
        return replace(index, json=sources)

    async def _try(self, indexes: dict[str, Definition]) -> set[str]:
        """Return the indexes whose entries would change, apart from new ones for None."""
        rules = [self._rules[name].under(one) for name, one in indexes.items()]
        different = set[str]()
        async for page in self._catalog.records.pages(self._timeout):
            for entry in page:
                value, kept = Value(entry.key, entry.value, self._codec), entry.index_entries
                with naming_record(self._schema, entry.key):
                    new = {rule: rule.index_entries(value, kept) for rule in rules}
                    self._catalog.check_limits(entry.key, entry_set(chain(*new.values())))
                for rule, computed in new.items():
                    old = rule.entries_in(kept)
                    if entry_set(computed) != old and (old or not has_none(computed[0].value)):
                        different.add(rule.name)
        return different


@contextmanager
def naming_record(schema: Schema, key: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        error.add_note(f"the record is {schema.name} {schema.id_of(key)!r}")
        raise


def _for_model(rule: Rule, own: Definition, stored: Definition) -> Definition:
    """The definition of the model, with what amendments.py has found out about it."""
    is_alike = rule.is_defined and own.encodes_like(stored)
    if is_alike and rule.may_differ and not (own.json and stored.json):
        return stored.with_checks_of(own)  # Each write shows whether the JSON is enough.
    sources = own.json
    if own.json and stored.json:
        each = zip(own.json, stored.json, rule.model, strict=True)
        sources = tuple(
            new.required() if old.is_required and field.has_validator else new
            for new, old, field in each
        )
    return replace(
        stored,
        fields=stored.fields if own.json and own.keys == stored.paths else own.fields,
        types=tuple(new or old for new, old in zip(own.types, stored.types, strict=True)),
        json=sources,
        codec=own.codec,
        unproven=None,
    )


def _reading(index: Definition) -> object:
    """What decides about the entries of a record whose fields are not None."""
    encodings = [one if one == "integer" or one not in PLAIN else None for one in index.types]
    sources = [(one.key, one.default_values) for one in index.json or ()]
    return index.unique, index.ignore_case, encodings, sources or index.fields
