"""How a program computes the entries of a record in one index.

- A program that defines the index reads the fields of its own objects, or calls its function.
- Any other program follows the stored definition, or gets `IndexRequired`.
- Both apply the types of the catalog.
"""

from collections.abc import Container, Iterable
from contextlib import suppress
from functools import cached_property
from typing import Any, Final

from kvorum.codecs import JSON, Codec, decode_value, is_model
from kvorum.entry import IndexEntry
from kvorum.errors import DecodeError, IndexRequired, InvalidArgument
from kvorum.patterns.collection.definitions import Definition, Source
from kvorum.patterns.collection.indexes import IndexedValue, Schema, field_of, values_of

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
        """False if `stored` is an assumption (legacy.py). Trusted entries are then preferred."""
        self.is_defined = own is not None and Definition.of(schema.indexes[name]).fits(stored)
        """Whether the `Index` of the program is the stored one. Its model can still differ."""
        self.is_unique = own is not None and own.unique
        self.definition = stored.with_checks_of(own) if own and self.is_defined else stored
        self.contradiction = ""
        """The end of an error message, if the program declares something else than the catalog."""
        self._uses_program = self.is_defined
        if own and not own.fits(stored):
            self.contradiction = (
                f". The catalog has {stored}, but this program declares {own}: declare the "
                "same, or give the new index another name and call reindex"
            )
            if stored.keys and own.keys in ((), stored.keys):
                # The model has other types. The catalog would not find another alias.
                self._uses_program = False
        self._needs_codec = stored.codec not in (None, JSON.name)
        self._sources = stored.json or tuple(map(Source, stored.fields or ()))

    def index_entries(
        self, value: Value, kept: Iterable[IndexEntry] = (), trusted: Container[str] | None = ()
    ) -> list[IndexedValue]:
        """Raises `IndexRequired`, or `InvalidArgument` if the program defines the index."""
        if self._uses_program and not (self._needs_codec and value.codec is JSON):
            return self._by_program(value)
        index = self.schema.stored_name(self.name)
        if self.own or not (trusted is None or index in trusted):
            return self._by_catalog(value)
        if self.is_certain:
            with suppress(IndexRequired):
                return self._by_catalog(value)
        return [IndexedValue(self.name, str(one.value), one) for one in kept if one.index == index]

    def _by_catalog(self, value: Value) -> list[IndexedValue]:
        stored = self.stored
        try:
            if stored.json:
                is_object = isinstance(value.document, dict)
                return self._encode(values_of(self._fields(value.document)) if is_object else ())
            if stored.fields and stored.codec == value.codec.name != JSON.name:
                return self._encode(values_of(self._fields(value.decoded)))
        except (DecodeError, InvalidArgument) as error:
            if self.is_defined:
                raise InvalidArgument(error.message + self.contradiction) from None
            with suppress(DecodeError, InvalidArgument):
                if is_model(value.decoded):  # It can store a time in its own format.
                    fields = [field_of(value.decoded, name) for name in stored.fields or ()]
                    return self._encode(values_of(fields))
            raise self._required(error.message) from None
        if stored.fields is None:
            raise self._required("a function computes it")
        raise self._required(f"only the type {stored.codec or 'of the records'} has its fields")

    def _by_program(self, value: Value) -> list[IndexedValue]:
        """Refuses entries that the next update would lose."""
        if value.codec is JSON and value.kind is dict and self.stored.json:
            fields = self._fields(value.given)
            if _SCALARS.issuperset(map(type, fields)):  # JSON returns them unchanged.
                return self._encode(values_of(fields))
        computed = self._encode(values := self._values(value.given))
        if value.codec is not JSON and self.own and self.own.json:
            return computed  # The codec of a model has already compared the fields.
        try:
            again = self._values(value.decoded)
            if again == values or _entries(self._encode(again)) == _entries(computed):
                return computed
        except Exception:  # noqa: BLE001 - an update then fails too, and loses nothing
            return computed
        raise InvalidArgument(
            f"{value.key!r} would have other entries in the index {self.name!r} after it is read "
            "back: pass the model as the type of the collection, or let a function compute the "
            "index from what is stored"
        )

    def _values(self, record: Any) -> list[Any]:
        if self.stored.json and isinstance(record, dict):
            return values_of(self._fields(record))
        return list(self.schema.indexes[self.name].values(record))

    def _fields(self, record: Any) -> list[Any]:
        return [field_of(record, one.key, one.defaults) for one in self._sources]

    def _encode(self, values: Iterable[Any]) -> list[IndexedValue]:
        return self.schema.index_entries_in(
            self.name, values, self.stored.unique, self.definition.convert
        )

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
