"""The indexes that a program declares, and the names of keys and entries in the store."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from functools import cached_property
from typing import Any, ClassVar, Final

from kvorum import keys, limits
from kvorum.codecs import encode_bound
from kvorum.entry import Entry, IndexEntry
from kvorum.errors import InvalidArgument, UniqueViolation
from kvorum.patterns.collection.names import OWNERS, is_of_owner
from kvorum.patterns.collection.values import (
    AFTER_NONE,
    TYPED,
    TYPES,
    IndexValue,
    encode,
    parts_of,
    type_name,
)
from kvorum.patterns.shared.arguments import Id, check_id, check_text, check_type

type IndexedBy = str | tuple[str, ...] | Callable[[Any], IndexValue | Iterable[IndexValue] | None]
"""A field, several fields, or a function of the value of a record."""

CATALOG: Final = "collection"
"""The first part of the keys of all catalogs (catalog.py). No collection can have this name."""

_BEYOND: Final = "\xff"
"""In `keys.ordered`, the next value of a tuple always sorts before this character."""
_SHOWN_CHARACTERS: Final = 48
_LISTS: Final = (list, set, frozenset)
_MAPPINGS: Final = (dict, Mapping)


@dataclass(frozen=True, slots=True)
class Index:
    """An index in which several records can have the same value.

        Index("address.city", type=str)
        Index(("city", "age"), type=(str, int))
        Index("price", type=Decimal)

    A field is a key of a mapping, or an attribute of an object. A dot leads to a nested field.
    Several fields form one value, a tuple. A function gets the value of the record, and must always
    return the same result for it.

    If the result is a list or a set, the record is found by each of its elements. If it is None,
    the record is not in the index. This is also the case if the first of several fields is None.
    In a later field, None sorts before all values, and the tuple need not be unique. A key or an
    attribute that is missing is None.
    """

    by: IndexedBy
    _: KW_ONLY
    type: Any = None
    """`str`, `int`, `bool`, `datetime`, `date`, `UUID`, `float`, `Decimal` or an enum, or a tuple
    with one of them or None for each field. Other values are refused. Without it, the annotation
    of the model selects the encoding."""
    ignore_case: bool = False
    """Whether writes and searches treat text that differs only in case as equal."""

    unique: ClassVar[bool] = False

    @property
    def fields(self) -> list[str] | None:
        """The names of the fields. None for a function, because functions cannot be compared."""
        return list(parts_of(self.by)) if isinstance(self.by, str | tuple) else None

    def values(self, value: Any) -> Iterator[IndexValue]:
        """The values by which a record with this value is found."""
        if isinstance(by := self.by, tuple):
            parts = tuple(field_of(value, name) for name in by)
            return iter(() if parts[0] is None else (parts,))
        return iter(values_of([field_of(value, by) if isinstance(by, str) else by(value)]))


class Unique(Index):
    """An index in which no two records can have the same value. Otherwise like `Index`."""

    __slots__ = ()
    unique: ClassVar[bool] = True


@dataclass(frozen=True, slots=True)
class IndexedValue:
    """An index, and a value by which a record is found in it."""

    index: str
    value: IndexValue
    entry: IndexEntry
    """The index entry in the store, where the index has another name."""


class Schema:
    """The keys and the index entries of the records of one collection."""

    def __init__(self, name: str, indexes: Mapping[str, Index]) -> None:
        self.name: Final = keys.check_name(name, "a collection")
        if name == CATALOG:
            raise InvalidArgument(
                f"a collection cannot be named {name!r}: the catalog uses this name"
            )
        check_type("indexes", indexes, Mapping, "a mapping from names to indexes")
        for index, definition in indexes.items():
            keys.check_name(index, "an index")
            _check_index(index, definition)
        self.indexes: Final = dict(indexes)
        self.is_reserved: Final = name in OWNERS
        """Whether only its value shows that a key is a record, and not one of another pattern."""
        self.prefix: Final = keys.prefix(name)
        self.catalog_key: Final = keys.build(CATALOG, name)

    def key(self, id: Id) -> str:
        return self.prefix + keys.escape(check_id("an id", id))

    def key_of_any(self, id: Id) -> str:
        """The key for an id from outside, such as a part of a URL. It can be any text."""
        return keys.below(self.prefix, check_id("an id", id))

    def is_record(self, entry: Entry[Any]) -> bool:
        """Whether an entry with the prefix is a record, unlike `user:1:profile`.

        Colons in ids are escaped. A key with a further colon is a record only if it is in an index
        of the collection: a program has then written it as a record, and `find` returns it.
        """
        is_longer = keys.SEPARATOR in entry.key.removeprefix(self.prefix)
        if is_longer or (self.is_reserved and is_of_owner(self.name, entry.value)):
            return bool(self.own(entry.index_entries))
        return True

    def id_of(self, key: str) -> str:
        """The id of a record of this collection. Other keys are returned unchanged."""
        return keys.unescape(key.removeprefix(self.prefix)) if key.startswith(self.prefix) else key

    def index_of(self, name: str) -> Index:
        if check_text("the name of an index", name) not in self.indexes:
            known = ", ".join(self.indexes) or "none"
            raise InvalidArgument(f"{self.name!r} has no index {name!r}; it has: {known}")
        return self.indexes[name]

    def stored_name(self, index: str) -> str:
        """The name of an index in the store. It differs between collections."""
        return self.prefix + index

    def entries_of(
        self, places: Iterable[IndexedValue], kept: Iterable[IndexEntry] = ()
    ) -> list[IndexEntry]:
        """The given index entries, and those of `kept` that do not belong to the collection."""
        others = [entry for entry in kept if not entry.index.startswith(self.prefix)]
        return others + [indexed.entry for indexed in places]

    def own(self, entries: Iterable[IndexEntry]) -> tuple[IndexEntry, ...]:
        """The entries in the indexes of this collection, with the names of the program."""
        return tuple(
            replace(entry, index=entry.index.removeprefix(self.prefix))
            for entry in entries
            if entry.index.startswith(self.prefix)
        )

    def entry[T](self, entry: Entry[T]) -> Entry[T]:
        """Convert an entry of the store to an entry of the collection, whose key is the id."""
        return replace(
            entry, key=self.id_of(entry.key), index_entries=self.own(entry.index_entries)
        )

    def taken_of(
        self, error: UniqueViolation, places: Iterable[IndexedValue]
    ) -> IndexedValue | None:
        """The indexed value that another record already has, according to the error."""
        for indexed in places:
            # The error contains text. Bytes that are not valid UTF-8 are escaped in it.
            shown = encode_bound(indexed.entry.value).decode(errors="backslashreplace")
            if (indexed.entry.index, shown) == (error.index, error.value):
                return indexed
        return None

    def violation_of(
        self, error: UniqueViolation, places: Iterable[IndexedValue]
    ) -> UniqueViolation:
        """The same error with the index, the value and the owner as the program names them."""
        if (indexed := self.taken_of(error, places)) is None:
            return error
        shown, owner = str(indexed.value), self.id_of(error.owner)
        origin = "" if indexed.index in self.indexes else ", which the catalog has"
        return UniqueViolation(
            f"{self.name} {owner!r} has the value {shown[:_SHOWN_CHARACTERS]!r} in the unique "
            f"index {indexed.index!r}{origin}; nothing was written",
            index=indexed.index,
            value=shown,
            owner=owner,
            operation=error.metadata.get("operation", 0),
        )

    def selection(
        self,
        index: str,
        value: object = ...,
        start: object = None,
        end: object = None,
        prefix: object = None,
    ) -> dict[str, Any]:
        """The arguments of `KV.list` and `KV.scan` that select records by an index."""
        selected: dict[str, Any] = {"index": self.stored_name(index)}
        if value is not ...:
            selected["value"] = _searchable(encode(value, index))
        for side, bound in (("start", start), ("end", end)):
            if bound is not None:
                selected[side] = encode(bound, index)
        if _ends_at_next_value(first := prefix if start is None else start, end):
            selected["start"] = encode(first, index) + AFTER_NONE
        match prefix:
            case None:
                pass
            case str() if not prefix or (start is end is None and not prefix.startswith(TYPED)):
                selected["prefix"] = prefix
            case str() if not prefix.startswith(TYPED):
                text = encode_bound(prefix)
                return _within(selected, text, text + b"\xff")  # UTF-8 never has this byte.
            case tuple():
                whole = encode(prefix, index)
                # A bound without the prefix would silently select all of its records, or none.
                if not all(selected.get(one, whole).startswith(whole) for one in ("start", "end")):
                    raise InvalidArgument(
                        f"a start or an end for the index {index!r} must begin with the prefix, "
                        'as in prefix=("Rome",), start=("Rome", 18)'
                    )
                return {"start": whole, "end": whole + _BEYOND} | selected
            case _:
                raise InvalidArgument(
                    f"a prefix for the index {index!r} must be text, or the first values of a tuple"
                )
        return selected


def _ends_at_next_value(first: object, end: object) -> bool:
    """Whether a range like (7,) to (7, day) compares a field, which None must not satisfy."""
    if not (isinstance(first, tuple) and isinstance(end, tuple) and len(first) < len(end)):
        return False
    return end[: len(first)] == first and end[len(first)] is not None


def _within(selected: dict[str, Any], first: bytes, beyond: bytes) -> dict[str, Any]:
    """Confine a selection to a range."""
    start = max(first, encode_bound(selected.get("start", first)))
    end = min(beyond, encode_bound(selected.get("end", beyond)))
    if start >= end:  # The store refuses an empty range. No entry has the value `TYPED`.
        return selected | {"start": TYPED, "end": TYPED * 2}
    return selected | {"start": start, "end": end}


def _searchable(value: str) -> str:
    """Return the index value. If it is too long for an index, return one that no record has.

    The value can come from outside, such as an e-mail address in a login form.
    """
    try:
        is_possible = len(encode_bound(value)) <= limits.MAX_INDEX_VALUE_BYTES
    except InvalidArgument:  # a lone surrogate
        is_possible = False
    return value if is_possible else TYPED


def field_of(
    value: Any, path: str, defaults: tuple[Any, ...] = (), must_exist: bool = False
) -> Any:
    """Read a field, with one default for each level. A key that has a dot itself has priority."""
    if (is_mapping := isinstance(value, _MAPPINGS)) and path in value:
        return value[path]
    name, _, rest = path.partition(".")
    found = value.get(name, ...) if is_mapping else _attribute(value, name, must_exist)
    if found is ...:
        return defaults[0] if defaults else None
    return _nested(found, rest, defaults[1:], must_exist) if rest else found


def _attribute(value: Any, name: str, must_exist: bool) -> Any:
    if (found := getattr(value, name, ...)) is ...:
        has_failed = isinstance(getattr(type(value), name, None), property | cached_property)
        if must_exist or has_failed or isinstance(value, Sequence | int | float | None):
            raise InvalidArgument(
                f"{value.__class__.__name__} has no field {name!r}, which an index needs"
            )
    return found


def _nested(value: Any, path: str, defaults: tuple[Any, ...], must_exist: bool) -> Any:
    if isinstance(value, _LISTS):
        found = (_nested(item, path, defaults, must_exist) for item in value)
        return [one for field in found for one in values_of([field])]
    is_scalar = value is None or isinstance(value, str | int | float)
    return None if is_scalar else field_of(value, path, defaults, must_exist)


def has_nested(record: Mapping[str, Any], path: str) -> bool:
    head, _, rest = path.partition(".")
    inner = record.get(head)
    return isinstance(inner, Mapping) and (rest in inner or has_nested(inner, rest))


def is_hidden(record: Any, path: str) -> bool:
    """Whether the record has the path as a flat key, and a nested field with another value."""
    head, _, rest = path.partition(".")
    has_both = isinstance(record, Mapping) and path in record and has_nested(record, path)
    return has_both and bool(field_of(record[head], rest) != record[path])


def values_of(fields: list[Any]) -> list[Any]:
    """The index values of a record whose indexed fields have these values."""
    if fields[0] is None:
        return []
    if len(fields) > 1:
        return [tuple(fields)]
    return list(fields[0]) if isinstance(fields[0], _LISTS) else fields


def _check_index(name: str, given: object) -> None:
    if not isinstance(given, Index):
        raise InvalidArgument(f"the index {name!r} must be an Index or a Unique, not {given!r}")
    names: list[Any] | None = given.fields
    if names is None and not callable(given.by):
        raise InvalidArgument(
            f"the index {name!r} needs a field, a tuple of fields, or a function, not {given.by!r}"
        )
    if names is not None and not (names and all(isinstance(one, str) and one for one in names)):
        raise InvalidArgument(f"the index {name!r} has a field without a name: {given.by!r}")
    check_type("ignore_case", given.ignore_case, bool, "a bool")
    kinds = parts_of(given.type)
    is_known = all(kind is None or type_name(kind) for kind in kinds)
    if given.type is not None and not (is_known and len(kinds) == len(names or kinds)):
        known = ", ".join(kind.__name__ for kind in TYPES.values())
        raise InvalidArgument(
            f"the index {name!r} needs one type for each field ({known}, or an enum of one of "
            f"them), not {given.type!r}"
        )
