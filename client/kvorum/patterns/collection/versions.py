"""One version of the catalog of a collection, and its stored form (docs/patterns/protocol.md).

An index has one of three states:

    not binding   Only the programs that define it write its entries.
    building      It is in `reindexing`. Every writer maintains it, but nobody may search it.
    complete      Every writer maintains it, and it contains every record.

The *witness* of an index has its first field twice, so that their entries begin alike (gaps.py).
Version 0.12.0 maintains it like any index. This version gives only a gap an entry in it.
"""

from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Final, Self

from kvorum.codecs import JSON, decode_value
from kvorum.entry import Entry
from kvorum.errors import DecodeError
from kvorum.patterns.collection.definitions import Definition

WITNESS: Final = "@witness"
"""The end of the name of a witness."""


@dataclass(frozen=True)
class Version:
    """The content of the catalog."""

    revision: int = 0
    """The revision of its key, which each write checks. 0 if the key is absent."""
    indexes: dict[str, Definition] = field(default_factory=dict[str, Definition])
    building: frozenset[str] = frozenset()
    run: dict[str, Any] | None = None
    """The other fields of `reindexing`."""
    witnesses: dict[str, Definition] = field(default_factory=dict[str, Definition])
    """By the names of their indexes."""

    @classmethod
    def parse(cls, entry: Entry[bytes] | None) -> Self:
        """Raises `DecodeError`."""
        if entry is None:
            return cls()
        stored = decode_value(entry.value, JSON, entry.key)
        try:
            indexes, run, building = _indexes_in(stored), stored.get("reindexing"), {}
            if run is not None:
                building = _indexes_in(run)
                run.pop("indexes", None)
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            raise DecodeError(
                f"the value of {entry.key!r} is not the catalog of a collection: delete the key, "
                "and call reindex",
                key=entry.key,
                type="catalog",
            ) from error
        for name, index in building.items():  # Early catalogs have new indexes only here.
            if name not in indexes or indexes[name].brief() != index.brief():
                indexes[name] = replace(index, complete=False)
        names = [name for name in indexes if name.endswith(WITNESS)]
        witnesses = {name.removesuffix(WITNESS): indexes.pop(name) for name in names}
        return cls(entry.revision, indexes, frozenset(building), run, witnesses).fitted()

    def dump(self) -> dict[str, Any]:
        building = {name: self.indexes[name].brief() for name in sorted(self.building)}
        witnesses = {name + WITNESS: one for name, one in self.fitted().witnesses.items()}
        return {
            "indexes": {name: index.dump() for name, index in (self.indexes | witnesses).items()},
            "reindexing": None if self.run is None else {"indexes": building, **self.run},
        }

    @cached_property
    def binding(self) -> dict[str, Definition]:
        """The indexes that every writer has to maintain."""
        return {
            name: index
            for name, index in self.indexes.items()
            if index.complete or name in self.building
        }

    def witness_for(self, name: str) -> Definition | None:
        """A new witness. None if the index needs none, or if not every writer could compute it."""
        index = self.indexes.get(name)
        if not (index and index.complete and index.may_have_gaps and index.json and index.fields):
            return None
        source = index.json[0]._replace(is_lenient=bool(index.types[0]))
        fields, types = index.fields[:1] * 2, index.types[:1] * 2
        return Definition(False, fields, types, index.ignore_case, (source,) * 2, complete=True)

    def fitted(self) -> Self:
        """Remove the witnesses whose indexes have changed."""
        witnesses = {
            name: one
            for name, one in self.witnesses.items()
            if replace(one, has_gaps=False, is_checked=False) == self.witness_for(name)
        }
        return replace(self, witnesses=witnesses)

    def with_witness(self, name: str, witness: Definition) -> Self:
        return replace(self, witnesses={**self.witnesses, name: witness})

    def with_index(self, name: str, index: Definition) -> Self:
        return replace(self, indexes={**self.indexes, name: index})

    def without(self, name: str) -> Self:
        """Remove an index. This ends a run of `reindex` that builds it."""
        indexes = {other: index for other, index in self.indexes.items() if other != name}
        if name in self.building:
            return replace(self, indexes=indexes, building=frozenset(), run=None)
        return replace(self, indexes=indexes)


def _indexes_in(stored: dict[str, Any]) -> dict[str, Definition]:
    return {name: Definition.parse(one) for name, one in (stored.get("indexes") or {}).items()}
