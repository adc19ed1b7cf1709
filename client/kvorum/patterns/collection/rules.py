"""How a program computes the entries of a record in one index.

architecture/catalog.md has the rules. Each program applies the types of the catalog. Only the
`type` of an `Index` refuses the text or the integers of a model.
"""

from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any, Final

from kvorum.codecs import JSON, Codec, decode_value, encode_value, is_model
from kvorum.entry import IndexEntry
from kvorum.errors import DecodeError, IndexIncomplete, IndexRequired, InvalidArgument
from kvorum.patterns.collection.declarations import Declaration
from kvorum.patterns.collection.definitions import REQUIRED, Definition, Source, Unchecked
from kvorum.patterns.collection.indexes import IndexedValue, Schema, field_of, is_hidden, values_of
from kvorum.patterns.collection.values import encode, has_none
from kvorum.patterns.shared.recurrence import occurs_again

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

    def as_encoded(self) -> Value:
        """Return the value that `data` has, even if the program has changed its object since."""
        with suppress(InvalidArgument):
            if encode_value(self.given, self.codec, self.key) == self.data:
                return self
        return Value(self.key, self.data, self.codec, decode_value(self.data, self.codec, self.key))


class Rule:
    """One index, as one program writes and searches it.

    `stored` is the definition of the catalog, or that of the program if the index is not binding.
    `declared` is what the program says under this name.
    """

    def __init__(
        self, schema: Schema, name: str, stored: Definition, declared: Declaration | None
    ) -> None:
        self.schema, self.name, self.stored, self.declared = schema, name, stored, declared
        self.index = schema.stored_name(name)
        self.own = own = declared.definition if declared else None
        self.model = declared.model if declared else ()
        self.may_differ = bool(declared and declared.may_differ)
        self.is_certain = True
        """False if `stored` is an assumption (samples.py). Trusted entries are then preferred."""
        self.is_defined = bool(own and self._reads_same(own) and self.given.encodes_like(stored))
        """Whether the `Index` of the program is the stored one. If not, it follows the catalog."""
        self.definition, self.has_other_types = stored, False
        """If the model has other types than the catalog, the entries come from the JSON."""
        if own and self.is_defined:
            # The catalog would not find a field that a written model stores under an alias.
            is_in_json = bool(stored.json and (not own.json or stored.reads(own.keys)))
            self.has_other_types = is_in_json and not own.encodes_like(stored)
            self.definition = stored.with_checks_of(own)
        self.is_owner = self.is_defined and not self.has_other_types
        """Whether the program reads the fields of its own objects, or calls its function."""
        self.probed = set[int]()
        """The positions of the fields whose validators amendments.py has tried."""
        self._sources = stored.json or tuple(map(Source, stored.fields or ()))
        self._has_unknown_name = not all(field.exists for field in self.model)

    def under(self, stored: Definition) -> Rule:
        """The rule of the same program for another definition."""
        return Rule(self.schema, self.name, stored, self.declared)

    @cached_property
    def follower(self) -> Rule:
        """The rule of a program that lacks the index."""
        return Rule(self.schema, self.name, self.stored, None)

    def _reads_same(self, own: Definition) -> bool:
        """The keys in the JSON identify the fields. Their names count only if keys are unknown."""
        stored, keys = self.stored, tuple(field.key for field in self.model)
        if (own.codec == JSON.name and stored.json) or (stored.codec == JSON.name and own.json):
            return False  # Only one of them has tuples of one field.
        if stored.json and keys and all(keys):
            return stored.reads(keys)
        return own.fields == stored.fields or own.paths == stored.paths or stored.reads(own.paths)

    @cached_property
    def given(self) -> Definition:
        """Only the arguments of the `Index` of this program."""
        return Definition.of(self.schema.indexes[self.name])

    @cached_property
    def other_defaults(self) -> dict[int, list[Any]]:
        """For each field whose default the catalog lacks: the defaults of both."""
        own = self.own.json if self.own and self.model and self.is_defined else None
        return {
            at: [*theirs.default_values, *ours.default_values]
            for at, (theirs, ours) in enumerate(
                zip(self.stored.json or (), own or (), strict=False)
            )
            if theirs.lacks_default_of(ours)
        }

    @cached_property
    def is_unenforced(self) -> bool:
        """Whether the program declares unique values, but other records may have the same."""
        if not (self.own and self.own.unique):
            return False
        is_unique = self.is_defined and self.stored.unique and not self.stored.is_new
        return not is_unique or bool(self.other_defaults)

    @property
    def contradiction(self) -> str:
        """The end of an error message, if the program declares something else than the catalog."""
        if self.own is None or (self.is_defined and self.own.encodes_like(self.stored)):
            return ""
        rename = "" if self.has_same_arguments else "give the new index another name and "
        return (
            f". The catalog has {self.stored}, but this program declares {self.own}: declare the "
            f"same, or {rename}call reindex"
        )

    @property
    def has_same_arguments(self) -> bool:
        """Whether at most the model of this program differs from that of the catalog."""
        given, stored = self.given, self.stored
        has_alias = given.fields == stored.fields and bool(self.model) and stored.json is not None
        is_same = self.is_defined or (has_alias and given.encodes_like(stored))
        return is_same and given.unique == stored.unique

    def incomplete(self, problem: str = "does not have all records") -> IndexIncomplete:
        name, advice = self.schema.name, self.contradiction or ": call reindex first"
        message = f"the index {self.name!r} of {name!r} {problem}{advice}"
        return IndexIncomplete(message, collection=name, index=self.name)

    @property
    def is_dispensable(self) -> bool:
        """Whether the index was never complete, and this program does not declare it so."""
        is_own = self.own and self.is_defined and self.own.types == self.stored.types
        return self.stored.is_new and not is_own

    @cached_property
    def unchecked(self) -> Unchecked:
        """The fields for which the `Index` of this program has no `type`."""
        positions = range(len(self.stored.fields or ()))
        if not (self.own and self.is_defined):
            return dict.fromkeys(positions)
        annotated = self.own.types if self.has_other_types else self.given.types
        return {at: annotated[at] for at in positions if not self.given.types[at]}

    @cached_property
    def _lenient(self) -> Unchecked:
        return {at: None for at in self.stored.lenient_positions if at in self.unchecked}

    def index_entries(
        self, value: Value, kept: Iterable[IndexEntry] = (), trusted: Container[str] | None = ()
    ) -> list[IndexedValue]:
        """Raises `IndexRequired`, or `InvalidArgument` if the program defines the index."""
        lacks_type = value.codec is JSON and self.stored.codec not in (None, JSON.name)
        if self.is_owner and not lacks_type:
            return self._by_program(value, kept)
        if self.own or not (trusted is None or self.index in trusted):
            return self._by_catalog(value, kept)
        if self.is_certain:
            with suppress(IndexRequired):
                return self._by_catalog(value, kept)
        given = (one for one in kept if one.index == self.index)
        return [IndexedValue(self.name, str(one.value), one) for one in given]

    def entries_in(self, stored: Iterable[IndexEntry]) -> set[IndexEntry]:
        """Those of the entries of a record that belong to this index."""
        return {one for one in stored if one.index == self.index}

    def _by_program(self, value: Value, kept: Iterable[IndexEntry]) -> list[IndexedValue]:
        """Refuses entries that the next update would lose."""
        if value.codec is JSON and value.kind is dict and self.stored.json:
            fields = self._fields(value.given)
            if _SCALARS.issuperset(map(type, fields)):  # JSON returns them unchanged.
                return self._checked(value.given, values_of(fields), kept)
        values = self._values(value.given, value.codec)
        computed = self._checked(value.given, values, kept)
        if self.model and not self.may_differ:
            return computed  # The codec of a model has already compared the fields.

        def is_read_back() -> bool:
            again = self._values(value.decoded, value.codec)
            return again == values or entry_set(self._encode(again)) == entry_set(computed)

        try:
            if is_read_back():
                return computed
        except Exception as error:
            if occurs_again(error, is_read_back):  # An update then fails too, and loses nothing.
                return computed
            raise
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
                if self.has_other_types:
                    return self._encode(values, self.unchecked)
                return self._checked({}, values, kept)
            if stored.fields and stored.codec == value.codec.name != JSON.name:
                return self._checked(value.decoded, values_of(self._fields(value.decoded)), kept)
        except (DecodeError, InvalidArgument) as error:
            if self.is_defined:
                raise InvalidArgument(error.message + self.contradiction) from None
            with suppress(DecodeError, InvalidArgument):
                if is_model(model := value.decoded):  # It can store a time in its own format.
                    fields = [field_of(model, one, must_exist=True) for one in stored.fields or ()]
                    return self._encode(values_of(fields))
            raise self.required(error.message) from None
        if stored.fields is None:
            raise self.required("a function computes it")
        raise self.required(f"only the type {stored.codec or 'of the records'} has its fields")

    def _values(self, record: Any, codec: Codec[Any]) -> list[Any]:
        names = self.given.fields or ()
        if self._has_unknown_name:
            for name in names:  # An object can have attributes that its class does not declare.
                field_of(record, name, must_exist=True)
        if self.stored.json and isinstance(record, dict):
            return values_of(self._fields(record))
        if self.stored.json and codec is JSON:  # It is read back as a dict, which gets defaults.
            each = zip(names, self._sources, strict=True)
            return values_of([field_of(record, name, one.defaults) for name, one in each])
        return list(self.schema.indexes[self.name].values(record))

    def _fields(self, record: Any) -> list[Any]:
        # An older model of the same name must not remove the entries of a field that it lacks.
        must_exist = self.stored.json is None and not self.stored.has_dot
        fields = [
            field_of(record, one.key_in(record), one.defaults, must_exist) for one in self._sources
        ]
        for source, field in zip(self._sources, fields, strict=True):
            if field == REQUIRED and source.is_required:
                raise InvalidArgument(
                    f"the index {self.name!r} needs the key {source.key!r} in each record, because "
                    "its value depends on a model otherwise"
                )
            if "." in source.key and self.stored.unique and is_hidden(record, source.key):
                raise InvalidArgument(
                    f"the flat key {source.key!r} would hide the nested field of a record from "
                    f"the unique index {self.name!r}: remove one of them"
                )
        return fields

    def _checked(
        self, record: Any, values: list[Any], kept: Iterable[IndexEntry]
    ) -> list[IndexedValue]:
        """Without the model, a value of another type must already have its entry."""
        if not isinstance(record, (dict, Mapping)):  # The test for `dict` is faster.
            return self._encode(values, self.unchecked)
        try:
            return self._encode(values, self._lenient)
        except InvalidArgument:
            for annotated in (None, "text", "integer", "decimal"):
                with suppress(InvalidArgument):
                    computed = self._encode(values, dict.fromkeys(self.unchecked, annotated))
                    if self.entries_in(entry_set(computed)).issubset(kept):
                        return computed
            raise

    def _encode(self, values: list[Any], unchecked: Unchecked | None = None) -> list[IndexedValue]:
        found: dict[str, IndexedValue] = {}
        for value in values:
            text = encode(self.definition.convert(value, self.name, unchecked), self.name)
            entry = IndexEntry(self.index, text, self.stored.unique and not has_none(value))
            found[text] = IndexedValue(self.name, value, entry)
        return list(found.values())

    def required(self, reason: str) -> IndexRequired:
        return IndexRequired(
            f"the collection {self.schema.name!r} has the index {self.name!r}, whose entries this "
            f"program cannot compute ({reason}); nothing was written. Write the record with a "
            "program that defines the index, or remove the index with "
            f"Collection.drop_index({self.name!r}){self.contradiction}",
            collection=self.schema.name,
            index=self.name,
        )


def entry_set(computed: Iterable[IndexedValue]) -> set[IndexEntry]:
    return {indexed.entry for indexed in computed}
