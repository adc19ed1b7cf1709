"""The definition of an index as the catalog stores it, so that any program can compute its entries.

A model can store a field under an alias, store a time as text, and have a default for an absent
field. A `Source` says these things to the programs that have only the JSON. If that is not enough,
as for a property of a model or for msgpack, the definition names the codec that is needed.

This module only computes. It does not use the store.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from functools import cached_property, lru_cache
from types import NoneType
from typing import Any, Final, Self, get_args, get_origin, get_type_hints

from kvorum.codecs import JSON, Codec, decode_value
from kvorum.errors import DecodeError, InvalidArgument
from kvorum.patterns.collection.indexes import Index, IndexValue

_TIME: Final = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)")


class Value:
    """The value of a record, which is decoded only if an index needs that."""

    def __init__(self, key: str, data: bytes, codec: Codec[Any], given: Any = ...) -> None:
        self.key, self.data, self.codec, self._given = key, data, codec, given

    @cached_property
    def document(self) -> Any:
        return decode_value(self.data, JSON, self.key)

    @cached_property
    def decoded(self) -> Any:
        return (
            self.document if self.codec is JSON else decode_value(self.data, self.codec, self.key)
        )

    @property
    def given(self) -> Any:
        """What the program has passed. It can differ from what is read back."""
        return self.decoded if self._given is ... else self._given

    def has_plain_fields(self, names: Iterable[str]) -> bool:
        """Whether it is a dict, and these fields are read back as they are."""
        given = self.given
        return (
            self.codec is JSON
            and type(given) is dict
            and all(type(given.get(name)) in (str, int, bool, NoneType) for name in names)
        )

    def has_times(self, names: Iterable[str]) -> bool:
        """Whether one of these fields of the JSON has text that looks like a time."""
        with suppress(DecodeError):
            return any(_has_time(self.field(name)) for name in names)
        return False

    def field(self, key: str, default: Any = None) -> Any:
        """A field of the JSON. Raises `DecodeError` if the value is not JSON."""
        return self.document.get(key, default) if isinstance(self.document, dict) else None


@dataclass(frozen=True, slots=True)
class Source:
    """Where an indexed field is in the JSON of a record."""

    key: str
    time: bool = False
    """The text stands for a time."""
    default: Any = None
    """The value if the key is absent."""

    def read(self, value: Value) -> Any:
        found = value.field(self.key, self.default)
        if not self.time:
            return found
        return list(map(self._time, found)) if isinstance(found, list) else self._time(found)

    def _time(self, found: object) -> datetime | None:
        if found is None:
            return None
        with suppress(ValueError):
            if isinstance(found, str) and _TIME.fullmatch(found):
                return datetime.fromisoformat(found)
        raise InvalidArgument(
            f"the indexed field {self.key!r} must be a time such as 2030-01-07T09:00:00Z"
        )


@dataclass(frozen=True, slots=True)
class Definition:
    """An index in the catalog.

    An index on fields is *open* while it has neither `json` nor `codec`: version 0.5.0 has defined
    it, or a program that had not seen a record yet.
    """

    unique: bool
    fields: tuple[str, ...] | None
    """None for a function."""
    complete: bool = False
    json: tuple[Source, ...] | None = None
    """The source of each field."""
    codec: str | None = None
    """The name of the type without which the fields cannot be read."""

    @classmethod
    def of(cls, index: Index) -> Self:
        return cls(index.unique, None if index.fields is None else tuple(index.fields))

    @classmethod
    def parse(cls, stored: dict[str, Any]) -> Self:
        """Other languages may omit what is null or false. Raises the errors of wrong types."""
        fields, sources = stored.get("fields"), stored.get("json")
        if fields is not None and not (
            isinstance(fields, list) and fields and all(isinstance(one, str) for one in fields)
        ):
            raise TypeError("fields")
        if sources is not None:
            sources = tuple(
                Source(str(one["key"]), bool(one.get("time")), one.get("default"))
                for one, _ in zip(sources, fields or (), strict=True)
            )
        return cls(
            bool(stored.get("unique")),
            fields and tuple(fields),
            bool(stored.get("complete")),
            sources,
            stored.get("codec"),
        )

    def brief(self) -> dict[str, Any]:
        """What version 0.5.0 stores and compares."""
        return {"unique": self.unique, "fields": self.fields and list(self.fields)}

    def dump(self) -> dict[str, Any]:
        stored = self.brief() | {"complete": self.complete}
        if self.json is not None:
            stored["json"] = [
                {"key": one.key}
                | ({"time": True} if one.time else {})
                | ({} if one.default is None else {"default": one.default})
                for one in self.json
            ]
        return stored if self.codec is None else stored | {"codec": self.codec}

    @property
    def is_open(self) -> bool:
        return self.fields is not None and self.json is None and self.codec is None

    def plain(self) -> Self:
        """The index with the fields of the JSON that have the same names."""
        return replace(self, json=tuple(map(Source, self.fields or ())), codec=None)

    def with_times_of(self, value: Value) -> Self:
        """Like `plain`, with a time wherever this value has text that looks like one."""
        with suppress(DecodeError):
            sources = [Source(name, _has_time(value.field(name))) for name in self.fields or ()]
            return replace(self, json=tuple(sources), codec=None)
        return self.plain()

    def for_class(self, kind: type) -> Self:
        """The index with the sources of a model. Like `plain` for other classes."""
        return replace(self, json=self._declared_by(kind), codec=None)

    def overrules(self, kind: type) -> bool:
        """Whether `json` applies to a value of this class, even if its fields give other entries.

        A dict lacks what a model declares, and another release can have other times and defaults.
        But `json` cannot find a field that a model stores under another key.
        """
        stored, declared = self.json or (), self._declared_by(kind)
        if stored == declared:
            return False
        return not _sources_of(kind) or [s.key for s in stored] == [s.key for s in declared]

    def without_defaults(self) -> list[Source]:
        return [replace(source, default=None) for source in self.json or ()]

    def _declared_by(self, kind: type) -> tuple[Source, ...]:
        known = _sources_of(kind)
        return tuple(known.get(name) or Source(name) for name in self.fields or ())

    def for_codec(self, codec: Codec[Any]) -> Self:
        return replace(self, json=None, codec=codec.name)

    def values(self, value: Value) -> Iterator[IndexValue]:
        """Compute the index values without the `Index` of a program. Not for functions."""
        names = self.fields or ()
        index = Index(names if len(names) > 1 else names[0])
        if self.json is None:
            return index.values(value.decoded)
        read = (source.read(value) for source in self.json)
        return index.values(dict(zip(names, read, strict=True)))


def _has_time(found: object) -> bool:
    items = found if isinstance(found, list) else [found]
    return any(isinstance(item, str) and _TIME.fullmatch(item) for item in items)


@lru_cache(maxsize=1024)
def _sources_of(kind: type) -> Mapping[str, Source]:
    """What a model declares about its fields. The catalog compares this with each real value."""
    sources: dict[str, Source] = {}
    for name, field in getattr(kind, "__pydantic_fields__", {}).items():
        alias = field.serialization_alias
        key = alias if alias and alias == field.validation_alias else name
        sources[name] = _source(key, field.annotation, field.default, field.default_factory)
    if names := getattr(kind, "__struct_fields__", ()):  # of msgspec
        types, stored = get_type_hints(kind), getattr(kind, "__struct_encode_fields__", names)
        last = getattr(kind, "__struct_defaults__", ())
        defaults = (None,) * (len(names) - len(last)) + last
        for name, key, default in zip(names, stored, defaults, strict=True):
            sources[name] = _source(
                key, types.get(name), default, getattr(default, "factory", None)
            )
    return sources


def _source(key: str, annotation: Any, default: Any, factory: Any) -> Source:
    # The factories of other types return a new value each time, such as an ID.
    if factory and get_origin(annotation) in (list, set, frozenset):
        with suppress(TypeError):  # it needs the other fields
            default = sorted(factory()) or None
    if isinstance(default, datetime):
        default = default.isoformat()
    try:
        default = JSON.decode(JSON.encode(default))
    except ValueError:  # the marker of a field without a default
        default = None
    return Source(key, _is_time(annotation), default)


def _is_time(annotation: Any) -> bool:
    """Whether a type has a `datetime` in it, or one of pydantic's, such as `AwareDatetime`."""
    name = getattr(annotation, "__name__", "")
    return name.lower().endswith("datetime") or any(map(_is_time, get_args(annotation)))
