"""The indexes of a collection: their definitions, and the index entries of a record.

An index value is text, an integer, a bool, a time with a zone, or a tuple of them. Its stored form
sorts in the same order:

    text               unchanged, so that operators can read it
    everything else    NUL and `keys.ordered`. It sorts before all text

This module only computes. It does not use the store.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Final, TypeAlias, TypeVar

from kvorum import keys, limits
from kvorum.codecs import encode_bound
from kvorum.entry import Entry, IndexEntry
from kvorum.errors import InvalidArgument, UniqueViolation
from kvorum.patterns.shared.arguments import check_text, check_type

T = TypeVar("T")

IndexValue: TypeAlias = keys.Part | tuple[keys.Part, ...]
"""A value by which a record is found."""

IndexedBy: TypeAlias = (
    str | tuple[str, ...] | Callable[[Any], IndexValue | Iterable[IndexValue] | None]
)
"""A field, several fields, or a function of the value of a record."""

CATALOG: Final = "collection"
"""The first part of the keys of all catalogs (catalog.py). No collection can have this name."""

_TYPED: Final = "\0"
_BEYOND: Final = "\xff"
"""In `keys.ordered`, the next value of a tuple always sorts before this character."""
_SHOWN_CHARACTERS: Final = 48
_PART: Final = re.compile(r"s(?:[^\0]|\0\xff)*\0|c[A-Za-z]\d+|d[^Z]+Z")
"""One value of `keys.ordered`."""
_LIKE_A_TIME: Final = re.compile(r"s\d{4}(-\d\d|\0?\Z)")


@dataclass(frozen=True, slots=True)
class Index:
    """An index in which several records can have the same value.

        Index("city"), Index(("city", "age")), Index(lambda user: user["name"].casefold())

    A field is a key of a mapping, or an attribute of an object. Several fields form one value, a
    tuple. A function gets the value of the record, and must always return the same result for it.

    If the result is a list or a set, the record is found by each of its elements. If it is None,
    the record is not in the index. This is also the case if one of several fields is None. A key
    that is missing in a mapping is None.
    """

    by: IndexedBy

    unique: ClassVar[bool] = False

    @property
    def fields(self) -> list[str] | None:
        """The names of the fields. None for a function, because functions cannot be compared."""
        match self.by:
            case str():
                return [self.by]
            case tuple():
                return list(self.by)
            case _:
                return None

    def values(self, value: Any) -> Iterator[IndexValue]:
        """The values by which a record with this value is found."""
        found: Any
        match self.by:
            case str():
                found = _field(value, self.by)
            case tuple():
                found = tuple(_field(value, name) for name in self.by)
                if None in found:
                    return
            case _:
                found = self.by(value)
        match found:
            case None:
                return
            case list() | set() | frozenset():
                yield from found
            case _:
                yield found


@dataclass(frozen=True, slots=True)
class Unique(Index):
    """An index in which no two records can have the same value. Otherwise like `Index`.

    Values are compared exactly. Use a function to treat `A@b` and `a@b` as equal: `Unique(lambda
    user: user["email"].casefold())`.
    """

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
        self.prefix: Final = keys.prefix(name)
        self.catalog_key: Final = keys.build(CATALOG, name)

    def key(self, id: str) -> str:
        return self.prefix + keys.escape(id)

    def key_of_any(self, id: str) -> str:
        """The key for an id from outside, such as a part of a URL. It can be any text."""
        return keys.below(self.prefix, id)

    def is_record(self, entry: Entry[Any]) -> bool:
        """Whether an entry with the prefix is a record, unlike `user:1:profile`.

        Colons in ids are escaped. A key with a further colon is a record only if it is in an index
        of the collection: a program has then written it as a record, and `find` returns it.
        """
        return keys.SEPARATOR not in entry.key.removeprefix(self.prefix) or any(
            indexed.index.startswith(self.prefix) for indexed in entry.index_entries
        )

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

    def places_in(
        self, index: str, values: Iterable[IndexValue], unique: bool
    ) -> list[IndexedValue]:
        """The places of a record in one index, without duplicates."""
        found: dict[IndexEntry, IndexedValue] = {}
        for value in values:
            entry = IndexEntry(self.stored_name(index), encode(value, index), unique)
            found.setdefault(entry, IndexedValue(index, value, entry))
        return list(found.values())

    def entries_of(
        self, places: Iterable[IndexedValue], kept: Iterable[IndexEntry] = ()
    ) -> list[IndexEntry]:
        """The entries of the places, and those of `kept` that do not belong to the collection."""
        others = [entry for entry in kept if not entry.index.startswith(self.prefix)]
        return others + [indexed.entry for indexed in places]

    def own(self, entries: Iterable[IndexEntry]) -> tuple[IndexEntry, ...]:
        """The entries in the indexes of this collection, with the names that the program has given
        them."""
        return tuple(
            replace(entry, index=entry.index.removeprefix(self.prefix))
            for entry in entries
            if entry.index.startswith(self.prefix)
        )

    def entry(self, entry: Entry[T]) -> Entry[T]:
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
        """The same error with the names of the program: its index, its value and the id of the
        owner."""
        indexed = self.taken_of(error, places)
        if indexed is None:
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
        self.index_of(index)
        selected: dict[str, Any] = {"index": self.stored_name(index)}
        if value is not ...:
            selected["value"] = _searchable(encode(value, index))
        if start is not None:
            selected["start"] = encode(start, index)
        if end is not None:
            selected["end"] = encode(end, index)
        match prefix:
            case None:
                pass
            case str() if not prefix.startswith(_TYPED):
                selected["prefix"] = prefix
            case tuple() if start is None and end is None:
                whole = encode(prefix, index)
                selected |= {"start": whole, "end": whole + _BEYOND}
            case _:
                raise InvalidArgument(
                    f"a prefix for the index {index!r} must be text, or the first values of a "
                    "tuple without a start or an end"
                )
        return selected


def bounds_with_times(selection: Mapping[str, Any]) -> list[str]:
    """The bounds of a selection that have a time, or text that may stand for one."""
    bounds = [selection[name] for name in ("value", "start", "end", "prefix") if name in selection]
    return [bound for bound in bounds if any(map(_is_about_time, _parts(bound)))]


def check_times(index: str, bounds: Iterable[str], sample: Entry[Any], *others: Entry[Any]) -> None:
    """Refuse to compare a time with text. All times sort before all text, whatever it says.

    A part of a bound is accepted if one of the `others` has the same kind in its position.
    """
    first, *rest = (_parts(entry.index_value or "") for entry in (sample, *others))
    kinds = {(at, part[0]) for parts in rest for at, part in enumerate(parts)}
    for bound in bounds:
        for at, (given, stored) in enumerate(zip(_parts(bound), first, strict=False)):
            if (at, given[0]) in kinds:
                continue
            if {given[0], stored[0]} == {"d", "s"} and all(map(_is_about_time, (given, stored))):
                has, wanted = ("times", "a datetime") if stored[0] == "d" else ("text", "text")
                raise InvalidArgument(f"the index {index!r} has {has}: search it with {wanted}")


def _parts(value: str) -> list[str]:
    return _PART.findall(value) if value.startswith(_TYPED) else [f"s{value}"]


def _is_about_time(part: str) -> bool:
    return part[0] == "d" or _LIKE_A_TIME.match(part) is not None


def _searchable(value: str) -> str:
    """Return the index value. If it is too long for an index, return one that no record has.

    The value can come from outside, such as an e-mail address in a login form.
    """
    try:
        is_possible = len(encode_bound(value)) <= limits.MAX_INDEX_VALUE_BYTES
    except InvalidArgument:  # a lone surrogate
        is_possible = False
    return value if is_possible else _TYPED


def encode(value: object, index: str) -> str:
    """Return the stored form of an index value. Raise `InvalidArgument`, which does not show the
    value."""
    match value:
        case str() if not value.startswith(_TYPED):
            return value
        case tuple():
            parts = value
        case _:
            parts = (value,)
    try:
        return _TYPED + keys.ordered(
            *(int(part) if isinstance(part, bool) else part for part in parts)
        )
    except InvalidArgument:
        kinds = ", ".join(map(_kind, parts))
        raise InvalidArgument(
            f"a value of the index {index!r} must be text, an integer of 64 bits, a time with a "
            f"zone, or a tuple of them, not {kinds or 'an empty tuple'}"
        ) from None


def _kind(part: object) -> str:
    """The type of a part in an error message."""
    name = part.__class__.__name__
    is_naive = getattr(part, "tzinfo", "") is None
    return f"{name} without a zone" if is_naive else name


def _field(value: Any, name: str) -> Any:
    if isinstance(value, Mapping):
        return value.get(name)
    try:
        return getattr(value, name)
    except AttributeError:
        raise InvalidArgument(
            f"{value.__class__.__name__} has no field {name!r}, which an index needs"
        ) from None


def _check_index(name: str, given: object) -> None:
    if not isinstance(given, Index):
        raise InvalidArgument(f"the index {name!r} must be an Index or a Unique, not {given!r}")
    names = given.fields
    if names is None and not callable(given.by):
        raise InvalidArgument(
            f"the index {name!r} needs a field, a tuple of fields, or a function, not {given.by!r}"
        )
    if names is not None and not (names and all(map(_is_name, names))):
        raise InvalidArgument(f"the index {name!r} has a field without a name: {given.by!r}")


def _is_name(given: object) -> bool:
    return isinstance(given, str) and given != ""
