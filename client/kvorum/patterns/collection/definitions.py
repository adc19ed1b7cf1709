"""The definition of an index, and its stored form (proto/patterns.md)."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import zip_longest
from typing import Any, Final, NamedTuple, Self

from kvorum.errors import InvalidArgument
from kvorum.patterns.collection.indexes import Index, field_of, values_of
from kvorum.patterns.collection.values import (
    PLAIN,
    convert,
    convert_own,
    kinds_of,
    parts_of,
    type_name,
)

_WRAPPER: Final = "@0.7.0"
_WRAPPER_OF_NULLS: Final = "@0.13.0"
"""A client that does not know a wrapper sees an index that it cannot compute, and does not write.
It keeps the content of the wrapper if it changes the catalog."""

REQUIRED: Final[dict[str, Any]] = {}
"""The default of a key that no writer may omit. No version can compute an entry from it."""

type Unchecked = Mapping[int, str | None]
"""The positions of the fields whose type only selects the encoding, with their annotated types."""


class Source(NamedTuple):
    """The key of an indexed field in the JSON of a record."""

    key: str
    defaults: tuple[Any, ...] = (None,)
    """For each level of the key, the value of the field if this level is absent."""
    other_key: str | None = None
    """The name of the field, if `key` is an alias and the model reads both."""
    is_lenient: bool = False
    """The field can also have values of other types than that of the index."""

    @classmethod
    def parse(cls, stored: dict[str, Any], kind: str | None) -> Self:
        key, alias = str(stored["key"]), stored.get("alias")
        defaults = (stored.get("default"), *(stored.get("inner_defaults") or ()))
        is_lenient = bool(kind and stored.get("mixed"))
        return cls(alias or key, defaults, key if alias else None, is_lenient)

    def dump(self, kind: str | None, omits_floats: bool) -> dict[str, Any]:
        is_mixed = self.is_lenient or ("." in self.key and not (kind or omits_floats))
        return _present(
            key=self.other_key or self.key,
            alias=self.other_key and self.key,
            time=kind == "time" or None,
            mixed=is_mixed or None,
            default=self.defaults[0],
            inner_defaults=list(self.defaults[1:]) or None,
        )

    @property
    def is_required(self) -> bool:
        return bool(self.defaults[0] == REQUIRED)

    def required(self) -> Self:
        return self._replace(defaults=(REQUIRED,) * (self.key.count(".") + 1))

    @property
    def default_values(self) -> list[Any]:
        """The values by which a record without the key can be found."""
        return [] if self.is_required else [v for one in self.defaults for v in values_of([one])]

    def lacks_default_of(self, own: Self) -> bool:
        """Whether a record without the key has another entry than the value that a model reads."""
        return not self.is_required and own.default_values not in ([], self.default_values)

    def key_in(self, record: Any) -> str:
        """Like a model, prefer the alias if a record has both keys."""
        if self.other_key and _has(record, self.other_key) and not _has(record, self.key):
            return self.other_key
        return self.key

    def is_in(self, record: Any) -> bool:
        return _has(record, self.key_in(record))


@dataclass(frozen=True, slots=True)
class Definition:
    """What a program or the catalog declares about an index."""

    unique: bool
    fields: tuple[str, ...] | None
    """How a program spells the fields. None for a function."""
    types: tuple[str | None, ...]
    """The type of each field, or of each part of the result of a function, if it is declared."""
    ignore_case: bool = False
    json: tuple[Source, ...] | None = None
    codec: str | None = None
    """Instead of `json`: the name of the type without which the fields cannot be read."""
    unproven: tuple[Source, ...] | None = None
    """Where the fields of an open index probably are."""
    has_nulls: bool = False
    """Whether every writer gives a record with None in a later field its entry."""
    has_gaps: bool = False
    """Whether such a record without an entry may exist."""
    not_null: bool = False
    """Instead of `has_nulls`: no such record existed, and a writer that omits one sets `gaps`."""
    omits_floats: bool = False
    """Whether a nested field lacks both a type and `mixed`. Its floats can then lack entries."""
    complete: bool = False
    was_complete: bool = False
    """It is being repaired or rebuilt, and programs still rely on its unique values."""

    @classmethod
    def of(cls, index: Index) -> Self:
        fields = tuple(index.fields or ())
        kinds = (None,) * len(fields) if index.type is None else parts_of(index.type)
        return cls(index.unique, fields or None, tuple(map(type_name, kinds)), index.ignore_case)

    @classmethod
    def parse(cls, stored: dict[str, Any]) -> Self:
        """Other languages may omit what is null or false. Raises the errors of wrong types."""
        body = stored["codec"] if isinstance(stored.get("codec"), dict) else stored
        if has_nulls := body.get("fields") == [_WRAPPER_OF_NULLS]:
            body = body["codec"]
        fields, sources = body.get("fields"), body.get("json") or body.get("unproven")
        if fields is not None and not (
            isinstance(fields, list) and fields and all(isinstance(one, str) for one in fields)
        ):
            raise TypeError("fields")
        types = body.get("types") or [None] * len(fields or ())
        each = zip(body.get("json") or (), types, strict=False)
        untyped = (one for one, kind in each if not (kind or one.get("time") or one.get("mixed")))
        omits_floats = any("." in one["key"] for one in untyped)
        if sources is not None:
            types = [
                "time" if one.get("time") or one.get("hidden_time") else kind
                for one, kind, _ in zip(sources, types, fields or (), strict=True)
            ]
            sources = tuple(map(Source.parse, sources, types, strict=False))
        has_json = body.get("json") or body.get("misread_model")
        return cls(
            unique=bool(stored.get("unique")),
            fields=fields and tuple(fields),
            types=tuple(types),
            ignore_case=bool(body.get("ignore_case")),
            json=sources if has_json else None,
            unproven=None if has_json else sources,
            codec=None if has_json else body.get("codec"),
            has_nulls=has_nulls,
            has_gaps=bool(body.get("gaps")),
            not_null=bool(body.get("not_null")),
            omits_floats=omits_floats,
            complete=bool(stored.get("complete")),
            was_complete=bool(stored.get("was_complete")),
        )

    def brief(self) -> dict[str, Any]:
        """The form in `reindexing`."""
        fields = [_WRAPPER] if self.is_wrapped else self.fields and list(self.fields)
        return {"unique": self.unique, "fields": fields}

    def dump(self) -> dict[str, Any]:
        each = zip(self.json or self.unproven or (), self.types, strict=False)
        sources = [one.dump(kind, self.omits_floats) for one, kind in each] or None
        body = _present(
            fields=self.fields and list(self.fields),
            **{"json" if self.json else "unproven": sources},
            codec=self.codec,
            types=list(self.types) if any(self.types) else None,
            ignore_case=self.ignore_case or None,
            gaps=self.has_gaps or None,
            not_null=self.not_null or None,
        )
        if self.has_nulls:
            body = {"fields": [_WRAPPER_OF_NULLS], "codec": body}
        state = _present(complete=self.complete, was_complete=self.was_complete or None)
        return self.brief() | state | ({"codec": body} if self.is_wrapped else body)

    def __str__(self) -> str:
        by = ", ".join(map(repr, self.paths)) or "a function"
        types = ", ".join(kind or "undeclared" for kind in self.types) or "undeclared"
        case = ", ignore_case" if self.ignore_case else ""
        return f"{'Unique' if self.unique else 'Index'}({by}, type {types}{case})"

    @property
    def is_wrapped(self) -> bool:
        simple = {*PLAIN, "time"} if self.json or self.unproven else {*PLAIN}
        return self.has_nulls or self.ignore_case or self.has_dot or not {*self.types} <= simple

    @property
    def is_open(self) -> bool:
        """Whether an earlier version has not said where the fields are stored (samples.py)."""
        return self.fields is not None and self.json is None and self.codec is None

    @property
    def is_new(self) -> bool:
        return not (self.complete or self.was_complete)

    @property
    def may_have_gaps(self) -> bool:
        is_older = len(self.fields or ()) > 1 and not (self.has_nulls or self.not_null)
        return self.has_gaps or is_older

    @property
    def has_dot(self) -> bool:
        return any("." in name for name in self.fields or ())

    @property
    def keys(self) -> tuple[str, ...]:
        return tuple(source.key for source in self.json or ())

    @property
    def lenient_positions(self) -> set[int]:
        return {at for at, source in enumerate(self.json or ()) if source.is_lenient}

    @property
    def sources(self) -> tuple[Source, ...]:
        """Where a writer without the model puts the fields."""
        return self.json or self.unproven or tuple(map(Source, self.fields or ()))

    @property
    def paths(self) -> tuple[str, ...]:
        return tuple(source.key for source in self.sources)

    def reads(self, keys: tuple[str | None, ...]) -> bool:
        """Whether it finds the fields in a record that has these keys."""
        return 0 < len(keys) == len(self.keys) and all(
            key in (one.key, one.other_key) for key, one in zip(keys, self.json or (), strict=True)
        )

    def encodes_like(self, stored: Self) -> bool:
        """This definition may omit types, and add those that only check."""
        return self.ignore_case == stored.ignore_case and all(
            own in (None, other) or (other is None and own in PLAIN)
            for own, other in zip_longest(self.types, stored.types)
        )

    def with_checks_of(self, own: Self) -> Self:
        pairs = zip_longest(self.types, own.types)
        return replace(self, types=tuple(a or (b if b in PLAIN else None) for a, b in pairs))

    def convert(self, value: Any, name: str, unchecked: Unchecked | None = None) -> Any:
        """Apply the types and `ignore_case` to a value, or to the first parts of one."""
        if not (self.ignore_case or any(self.types)):
            return value
        if not isinstance(value, tuple):
            return self.convert_part(value, 0, name, unchecked)
        return tuple([self.convert_part(one, at, name, unchecked) for at, one in enumerate(value)])

    def convert_part(self, part: Any, at: int, name: str, unchecked: Unchecked | None) -> Any:
        if part is None and at:
            return None
        kind = self.types[at] if at < len(self.types) else None
        try:
            if unchecked and at in unchecked:
                return convert_own(part, kind, self.ignore_case, unchecked[at])
            return convert(part, kind, self.ignore_case)
        except ArithmeticError, ValueError:
            hint = "; a time looks like 2030-01-07T09:00:00Z" if "time" in self.types else ""
            raise InvalidArgument(
                f"the index {name!r} is {self}, and does not accept this {kinds_of(part)}{hint}"
            ) from None


def _has(record: Any, path: str) -> bool:
    found = field_of(record, path, defaults=(...,) * (path.count(".") + 1))
    return any(one is not ... for one in (found if found and isinstance(found, list) else [found]))


def _present(**members: Any) -> dict[str, Any]:
    return {name: one for name, one in members.items() if one is not None}
