"""How a program computes the entries of a record in one index.

`Role` has the cases, in the order of the rules in docs/architecture/catalog.md. All of them apply
the types of the catalog. Only the `type` of an `Index` refuses the text or the integers of a model.
"""

import logging
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from enum import Enum, auto
from functools import cached_property
from typing import Any, Final

from kvorum.codecs import JSON, Codec, decode_value, encode_value, is_model
from kvorum.entry import IndexEntry
from kvorum.errors import DecodeError, IndexRequired, InvalidArgument
from kvorum.patterns.collection.definitions import Definition, Source, Unchecked
from kvorum.patterns.collection.flat_keys import is_hidden
from kvorum.patterns.collection.indexes import IndexedValue, Schema, field_of, values_of
from kvorum.patterns.collection.values import parts_of
from kvorum.patterns.shared.mistakes import warn_once

_logger: Final = logging.getLogger("kvorum.patterns")
_SCALARS: Final = frozenset((str, int, bool, float, type(None)))


class Value:
    """The value of a record, which is decoded only if an index needs that."""

    def __init__(self, key: str, data: bytes, codec: Codec[Any], given: Any = ...) -> None:
        self.key, self.data, self.codec = key, data, codec
        self.kind: type = dict if given is ... else type(given)
        if given is not ...:
            self.given = given

    @cached_property
    def given(self) -> Any:
        """What the program has passed. It can differ from what is read back."""
        return self.decoded

    @cached_property
    def decoded(self) -> Any:
        return decode_value(self.data, self.codec, self.key)

    @cached_property
    def document(self) -> Any:
        return self.decoded if self.codec is JSON else decode_value(self.data, JSON, self.key)

    def as_encoded(self) -> "Value":
        """Return the value that `data` has, even if the program has changed its object since."""
        with suppress(InvalidArgument):
            if encode_value(self.given, self.codec, self.key) == self.data:
                return self
        return Value(self.key, self.data, self.codec, decode_value(self.data, self.codec, self.key))


class Role(Enum):
    """How the declarations of a program relate to an index of the catalog."""

    OWNER = auto()
    """It defines the index, and reads the fields of its own objects or calls its function."""
    FOLLOWER = auto()
    """It lacks the index, and follows the stored definition or gets `IndexRequired`."""
    OTHER_INDEX = auto()
    """Its `Index` of this name has other arguments. It writes like a follower."""
    OTHER_MODEL = auto()
    """It defines the index, but its model has other types. The entries come from the JSON."""


class Rule:
    """One index, as one program writes and searches it.

    `stored` is the definition of the catalog, or that of the program if the index is not binding.
    `own` is what the program declares under this name.
    """

    def __init__(
        self, schema: Schema, name: str, stored: Definition, own: Definition | None
    ) -> None:
        self.schema, self.name, self.stored, self.own = schema, name, stored, own
        self.is_certain = True
        """False if `stored` is an assumption (compat/). Trusted entries are then preferred."""
        self.role = self._role()
        self.is_defined = self.role in (Role.OWNER, Role.OTHER_MODEL)
        self.definition = stored.with_checks_of(own) if own and self.is_defined else stored
        self._sources = stored.json or tuple(map(Source, stored.fields or ()))
        self._has_warned = False

    def _role(self) -> Role:
        own, stored = self.own, self.stored
        if own is None:
            return Role.FOLLOWER
        if not Definition.of(self.schema.indexes[self.name]).fits(stored):
            return Role.OTHER_INDEX
        # The catalog would not find a field that the model stores under another alias.
        is_in_json = stored.keys and own.keys in ((), stored.keys)
        differs = not own.fits(stored) or any(not stored.types[at] for at in own.formats.unseen)
        return Role.OTHER_MODEL if is_in_json and differs else Role.OWNER

    @cached_property
    def has_formatted_entries(self) -> bool:
        """Whether the index has the JSON that a serializer of the model writes (compat/)."""
        if not (self.own and self.role is Role.OTHER_MODEL):
            return False
        has_same_keys = self.own.formats.keys == self.stored.keys
        return has_same_keys and any(not self.stored.types[at] for at in self.own.formats.positions)

    @cached_property
    def has_deferred_type(self) -> bool:
        return bool(self.stored.deferred_positions) and self.role is Role.OTHER_MODEL

    @property
    def contradiction(self) -> str:
        """The end of an error message, if the program declares something else than the catalog."""
        if self.has_formatted_entries:
            return (
                ". The index has the JSON of a serializer: add an index with a type under another "
                "name and call reindex. Then drop the old index"
            )
        if self.own is None or self.own.fits(self.stored):
            return ""
        return (
            f". The catalog has {self.stored}, but this program declares {self.own}: declare the "
            "same, or give the new index another name and call reindex"
        )

    @property
    def is_dispensable(self) -> bool:
        """Whether the index was never complete, and this program does not declare it so."""
        is_own = self.own and self.is_defined and self.own.types == self.stored.types
        return self.stored.is_new and not is_own

    @property
    def lacks_time(self) -> bool:
        """Whether the model has a time where the catalog has text or no type."""
        pairs = zip(self.own.types if self.own else (), self.stored.types, strict=False)
        return self.role is Role.OTHER_MODEL and bool({("time", None), ("time", "text")} & {*pairs})

    @cached_property
    def unchecked(self) -> Unchecked:
        """The fields for which the `Index` of this program has no `type`."""
        positions = range(len(self.stored.fields or ()))
        if not (self.own and self.is_defined):
            return dict.fromkeys(positions)
        given = Definition.of(self.schema.indexes[self.name]).types
        has_changed = self.role is Role.OTHER_MODEL
        return {
            at: self.own.types[at] if has_changed else None for at in positions if not given[at]
        }

    @cached_property
    def _lenient(self) -> Unchecked:
        return {at: None for at in self.stored.lenient_positions if at in self.unchecked}

    def index_entries(
        self, value: Value, kept: Iterable[IndexEntry] = (), trusted: Container[str] | None = ()
    ) -> list[IndexedValue]:
        """Raises `IndexRequired`, or `InvalidArgument` if the program defines the index."""
        lacks_type = value.codec is JSON and self.stored.codec not in (None, JSON.name)
        if self.role is Role.OWNER and not lacks_type:
            return self._by_program(value, kept)
        index = self.schema.stored_name(self.name)
        if self.role is not Role.FOLLOWER or not (trusted is None or index in trusted):
            return self._by_catalog(value, kept)
        if self.is_certain:
            with suppress(IndexRequired):
                return self._by_catalog(value, kept)
        return [IndexedValue(self.name, str(one.value), one) for one in kept if one.index == index]

    def _by_program(self, value: Value, kept: Iterable[IndexEntry]) -> list[IndexedValue]:
        """Refuses entries that the next update would lose."""
        if value.codec is JSON and value.kind is dict and self.stored.json:
            fields = self._fields(value.given)
            if _SCALARS.issuperset(map(type, fields)):  # JSON returns them unchanged.
                return self._checked(values_of(fields), kept)
        values = self._values(value.given, value.codec)
        computed = self._of_record(value.given, values, kept)
        if value.codec is not JSON and self.own and self.own.json:
            return computed  # The codec of a model has already compared the fields.
        try:
            again = self._values(value.decoded, value.codec)
            if again == values or _entries(self._encode(again)) == _entries(computed):
                return computed
        except Exception:  # noqa: BLE001 - an update then fails too, and loses nothing
            return computed
        raise InvalidArgument(
            f"{value.key!r} would have other entries in the index {self.name!r} after it is read "
            "back: pass the model as the type of the collection, or let a function compute the "
            "index from what is stored"
        )

    def _by_catalog(self, value: Value, kept: Iterable[IndexEntry]) -> list[IndexedValue]:
        stored = self.stored
        try:
            if stored.json:
                is_object = isinstance(value.document, dict)
                values = values_of(self._fields(value.document)) if is_object else []
                if self.role is Role.OTHER_MODEL:
                    return self._of_other_model(value, values)
                return self._checked(values, kept)
            if stored.fields and stored.codec == value.codec.name != JSON.name:
                return self._of_record(value.decoded, values_of(self._fields(value.decoded)), kept)
        except (DecodeError, InvalidArgument) as error:
            if self.is_defined:
                raise InvalidArgument(error.message + self.contradiction) from None
            with suppress(DecodeError, InvalidArgument):
                if is_model(model := value.decoded):  # It can store a time in its own format.
                    fields = [field_of(model, one, must_exist=True) for one in stored.fields or ()]
                    return self._encode(values_of(fields))
            raise self._required(error.message) from None
        if stored.fields is None:
            raise self._required("a function computes it")
        raise self._required(f"only the type {stored.codec or 'of the records'} has its fields")

    def _of_other_model(self, value: Value, values: list[Any]) -> list[IndexedValue]:
        """Refuses a model that would get no entry, if a search would not notice this."""
        if value.kind is dict or self.own is None:
            return self._encode(values, self.unchecked)
        if not values and self.has_formatted_entries and self._values(value.given, value.codec):
            raise InvalidArgument(f"the JSON of {value.key!r} lacks a field of {self.name!r}")
        return self._encode(values, self.unchecked, may_skip="decimal" not in self.own.types)

    def _values(self, record: Any, codec: Codec[Any]) -> list[Any]:
        names = self.stored.fields or ()
        if self.own and self.own.has_unknown_name:
            for name in names:  # An object can have attributes that its class does not declare.
                field_of(record, name, must_exist=True)
        if self.stored.json and isinstance(record, dict):
            return values_of(self._fields(record))
        if self.stored.json and codec is JSON:  # It is read back as a dict, which gets defaults.
            each = zip(names, self._sources, strict=True)
            return values_of([field_of(record, name, one.defaults) for name, one in each])
        return list(self.schema.indexes[self.name].values(record))

    def _fields(self, record: Any) -> list[Any]:
        if self._unique_paths and isinstance(record, Mapping):
            self._warn_of_hidden_fields(record)
        # An older model of the same name must not remove the entries of a field that it lacks.
        must_exist = self.stored.json is None and not self.stored.has_dot
        return [
            field_of(record, one.key_in(record), one.defaults, must_exist) for one in self._sources
        ]

    @cached_property
    def _unique_paths(self) -> list[str]:
        return [one.key for one in self._sources if "." in one.key and self.stored.unique]

    def _warn_of_hidden_fields(self, record: Mapping[str, Any]) -> None:
        for path in self._unique_paths:
            if is_hidden(record, path):
                warn_once(
                    _logger,
                    "a record of %r has the flat key %r, which hides its nested field from the "
                    "unique index %r: remove one of them",
                    self.schema.name,
                    path,
                    self.name,
                )

    def _of_record(
        self, record: Any, values: list[Any], kept: Iterable[IndexEntry]
    ) -> list[IndexedValue]:
        if isinstance(record, Mapping):
            return self._checked(values, kept)
        return self._encode(values, self.unchecked)

    def _checked(self, values: list[Any], kept: Iterable[IndexEntry]) -> list[IndexedValue]:
        """Without the model, a value of another type must already have its entry."""
        try:
            return self._encode(values, self._lenient)
        except InvalidArgument:
            for annotated in (None, "text", "integer", "decimal"):
                with suppress(InvalidArgument):
                    computed = self._encode(values, dict.fromkeys(self.unchecked, annotated))
                    if _entries(computed).issubset(kept):
                        return computed
            raise

    def _encode(
        self, values: list[Any], unchecked: Unchecked | None = None, *, may_skip: bool = True
    ) -> list[IndexedValue]:
        if may_skip and self._undeclared_nested:
            values = [one for one in values if not self._skips(one)]
        return self.schema.index_entries_in(
            self.name,
            values,
            self.stored.unique,
            lambda one, name: self.definition.convert(one, name, unchecked),
        )

    @cached_property
    def _undeclared_nested(self) -> set[int]:
        each = enumerate(zip(self.stored.fields or (), self.definition.types, strict=False))
        untyped = {at for at, (name, kind) in each if "." in name and not kind}
        return untyped - self.stored.deferred_positions

    def _skips(self, value: Any) -> bool:
        """Version 0.6.0 ignored nested fields, so its programs can have floats in them."""
        floats = {at for at, part in enumerate(parts_of(value)) if isinstance(part, float)}
        if not floats & self._undeclared_nested:
            return False
        if not self._has_warned:
            self._has_warned = True
            _logger.warning(
                "the index %r of %r leaves out floats: add an index with type=float instead",
                self.name,
                self.schema.name,
            )
        return True

    def _required(self, reason: str) -> IndexRequired:
        return IndexRequired(
            f"the collection {self.schema.name!r} has the index {self.name!r}, whose entries this "
            f"program cannot compute ({reason}); nothing was written. Write the record with a "
            "program that defines the index, or remove the index with "
            f"Collection.drop_index({self.name!r}){self.contradiction}",
            collection=self.schema.name,
            index=self.name,
        )


def _entries(computed: Iterable[IndexedValue]) -> set[IndexEntry]:
    return {indexed.entry for indexed in computed}
