"""One version of the catalog of a collection, and its stored form (proto/patterns.md)."""

from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Final, Self

from kvorum.codecs import JSON, decode_value
from kvorum.entry import Entry
from kvorum.errors import DecodeError
from kvorum.patterns.collection.definitions import Definition

_WITNESS: Final = "@witness"
"""The end of the name of a helper index of version 0.13.0. Nobody has to maintain or keep it."""


@dataclass(frozen=True)
class Version:
    """The content of the catalog."""

    revision: int = 0
    """The revision of its key, which each write checks. 0 if the key is absent."""
    indexes: dict[str, Definition] = field(default_factory=dict[str, Definition])
    building: frozenset[str] = frozenset()
    """The indexes that every writer maintains for a run of `reindex`."""
    run: dict[str, Any] | None = None
    """The other fields of `reindexing`."""
    data: bytes | None = None
    """What is stored. A store that was restored can have other content at the same revision."""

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
        return cls(entry.revision, indexes, frozenset(building), run, entry.value)

    def dump(self) -> dict[str, Any]:
        building = {name: self.indexes[name].brief() for name in sorted(self.building)}
        indexes = {name: index.dump() for name, index in self.indexes.items()}
        run = None if self.run is None else {"indexes": building, **self.run}
        return {"indexes": indexes, "reindexing": run}

    @cached_property
    def binding(self) -> dict[str, Definition]:
        """The indexes whose entries each write needs."""
        return {
            name: index
            for name, index in self.indexes.items()
            if index.complete or name in self.building
        }

    def with_index(self, name: str, index: Definition) -> Self:
        return replace(self, indexes={**self.indexes, name: index})

    def without(self, name: str) -> Self:
        """Remove an index. This ends a run of `reindex` that builds it."""
        indexes = {other: index for other, index in self.indexes.items() if other != name}
        if name in self.building:
            return replace(self, indexes=indexes, building=frozenset(), run=None)
        return replace(self, indexes=indexes)


def _indexes_in(stored: dict[str, Any]) -> dict[str, Definition]:
    each = (stored.get("indexes") or {}).items()
    return {name: Definition.parse(one) for name, one in each if not name.endswith(_WITNESS)}
