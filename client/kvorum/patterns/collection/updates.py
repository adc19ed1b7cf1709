"""Applies the change of `Collection.update` to a stored value.

A model drops the fields that it does not know. A newer release may have written them, so they are
copied from the stored JSON.
"""

import dataclasses
import json
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from inspect import isawaitable
from typing import Any, Final, cast

from kvorum.codecs import (
    JSON,
    Codec,
    ModelCodec,
    Shape,
    codec_of,
    decode_value,
    encode_value,
    is_model,
    shape_of,
)
from kvorum.errors import DecodeError, InvalidArgument
from kvorum.patterns.collection.indexes import field_of
from kvorum.patterns.collection.model_fields import field_in
from kvorum.patterns.collection.rules import Value


def _write(value: Any) -> bytes:
    if isinstance(value, dict):
        return b"{%b}" % b",".join(_write(name) + b":" + _write(value[name]) for name in value)
    if isinstance(value, list):
        return b"[%b]" % b",".join(map(_write, value))
    return value if isinstance(value, bytes) else JSON.encode(value)


def _read(data: bytes) -> Any:
    return json.loads(data.decode(), parse_float=str.encode, parse_constant=str.encode)


_EXACT: Final[Codec[Any]] = Codec("json", _write, _read, (ValueError, RecursionError))
"""JSON whose decimal numbers remain bytes, because a float would round them."""


class AmbiguousName(Exception):
    """The record does not show whether a name with a dot is a flat key or a nested field."""


class Update:
    """One attempt to change the stored bytes of a record."""

    def __init__(self, key: str, stored: bytes, codec: Codec[Any]) -> None:
        self._key, self._stored, self._codec = key, stored, codec
        self.before = decode_value(stored, codec, key)
        """The function of an update may change this object."""
        self._known = stored
        if codec is not JSON:
            with suppress(InvalidArgument):  # the change may repair the value
                self._known = encode_value(self.before, codec, key)

    def to(self, after: Any) -> Value:
        """Return the new value, with the stored fields that the model does not know."""
        key, codec = self._key, self._codec
        data = encode_value(after, codec, key)
        if self._known != self._stored:
            with suppress(DecodeError):  # of a codec that does not write JSON
                forms = (self._stored, self._known, data)
                stored, seen, new = (decode_value(one, _EXACT, key) for one in forms)
                merged = _with_unknown(stored, seen, new)
                whole = encode_value(merged, _EXACT, key)
                # A model can also read a field under an earlier name, which would undo the change.
                if (
                    merged != new
                    and encode_value(decode_value(whole, codec, key), codec, key) == data
                ):
                    data = whole
        return Value(key, data, codec, after)

    def with_fields(
        self, fields: Mapping[str, Any], paths: Mapping[str, bool] | None = None
    ) -> Value:
        """Return the new value for a mapping of fields.

        `paths` is the result of `dotted_paths`. Raises `AmbiguousName` if it is needed.
        """
        nested = None if paths is None else set(filter(paths.get, paths))
        try:  # A validator could convert a value again that already has the type of its field.
            value = self.to(after := with_paths(self.before, fields, nested))
        except InvalidArgument:
            if not (is_model(self.before) or dataclasses.is_dataclass(self.before)):
                raise
            return self.to(_patched(self.before, fields, self._key))
        for name in map(str, fields.keys() - (paths or {}).keys()):
            if key := _guessed_key(self.before, after, name):
                raise _two_forms(name, key)
        return value

    def by_function(self, change: object) -> Value:
        if not callable(change):
            kind = change.__class__.__name__
            raise InvalidArgument(f"an update needs a mapping of fields or a function, not {kind}")
        if (changed := change(self.before)) is None or isawaitable(changed):
            raise InvalidArgument(
                "the function of an update must return the new value, not "
                f"{changed.__class__.__name__}"
            )
        return self.to(changed)


def _with_unknown(stored: Any, seen: Any, new: Any, *, is_top: bool = True) -> Any:
    """Return `new` with the fields that `stored` has, but that the model has not `seen`.

    A nested object that has changed loses them, because it may be another object now.
    """
    nested = partial(_with_unknown, is_top=False)
    match stored, seen, new:
        case dict(), dict(), dict():
            unknown = {name: one for name, one in stored.items() if name not in seen}
            return (unknown if is_top or new == seen else {}) | {
                name: nested(stored.get(name), seen.get(name), one) for name, one in new.items()
            }
        case list(), list(), list() if len(stored) == len(seen):
            return [
                nested(stored[at if seen[at : at + 1] == [one] else seen.index(one)], one, one)
                if seen[at : at + 1] == [one] or one in seen
                else one
                for at, one in enumerate(new)
            ]
        case _:
            return new


def _patched(record: Any, fields: Mapping[Any, Any], key: str) -> Any:
    """Let a model validate the fields in its JSON, and refuse the keys that it would ignore."""
    kind, document = record.__class__, JSON.decode(encode_value(record, JSON, key))
    shape, declared = shape_of(kind) or Shape(), list[str]()
    for name in sorted(fields, key=str):  # An object comes before its fields.
        field = field_in(shape, str(name))
        try:
            if field.exists and field.key:
                document = _with_key(document, field.key, fields[name], may_add=True)
                declared.append(str(name))
            else:  # It can be an alias.
                document = _with_key(document, str(name), fields[name], may_add=False)
        except KeyError:
            raise InvalidArgument(
                f"{kind.__name__} does not accept these fields or their values: {name}"
            ) from None
    after = cast("ModelCodec[Any]", codec_of(kind)).validate(document, key)
    for name in declared:  # It can belong to another class of a union.
        field_of(after, name, must_exist=True)
    return after


def _with_key(document: Any, path: str, value: Any, *, may_add: bool) -> dict[str, Any]:
    if not isinstance(document, Mapping):
        raise KeyError(path)
    head, _, rest = path.partition(".")
    if path in document or (may_add and not rest):
        return {**document, path: value}
    inner = {} if document[head] is None else document[head]
    return {**document, head: _with_key(inner, rest, value, may_add=may_add)}


def with_paths(value: Any, fields: Mapping[Any, Any], paths: set[str] | None) -> Any:
    """Return a copy of a record with new values of fields, which can be nested.

    A mapping gets a flat key only if it lacks the parent, and no index reads the nested field.
    """
    dotted = [name for name in fields if isinstance(value, Mapping) and _may_be_path(value, name)]
    heads = {
        head
        for name in dotted
        if _is_parent(fields.get(head := name.partition(".")[0], value.get(head, ...)))
        or any(f"{one}.".startswith(f"{name}.") for one in paths or ())
    }
    flat = {name: fields[name] for name in dotted if name.partition(".")[0] not in heads}
    if flat and paths is None:
        raise AmbiguousName
    return _with_nested({**value, **flat} if flat else value, fields, paths)


def _with_nested(value: Any, fields: Mapping[Any, Any], paths: set[str] | None) -> Any:
    flat = {name: one for name, one in fields.items() if not _may_be_path(value, name)}
    groups: dict[str, dict[str, Any]] = {}
    for name in (name for name in fields if name not in flat):
        head, _, rest = name.partition(".")
        groups.setdefault(head, {})[rest] = fields[name]
    for head, group in groups.items():
        inner, start = flat.get(head, _member(value, head)), f"{head}."
        if inner is None and isinstance(value, Mapping) and (head in value or head in flat):
            inner = {}
        below = paths and {one.removeprefix(start) for one in paths if one.startswith(start)}
        if isinstance(inner, Mapping) or is_model(inner) or dataclasses.is_dataclass(inner):
            flat[head] = _with_nested(inner, group, below)
        elif below == set() or isinstance(inner, str | int | float) or _has_flat(value, start):
            flat |= {start + rest: one for rest, one in group.items()}
        elif below is None:
            raise AmbiguousName
        elif inner is None:
            flat[head] = _with_nested({}, group, below)
        else:
            raise InvalidArgument(f"{head!r} is not an object, so it cannot get a nested field")
    return _with_fields(value, flat)


def _guessed_key(before: Any, after: Any, name: str) -> str | None:
    """The end of the name that has become a flat key, although the record shows no such form."""
    head, dot, rest = name.partition(".")
    if not dot:
        return None
    if isinstance(after, Mapping) and name in after:
        return None if head in after or _has_flat(before, head + dot) else name
    return _guessed_key(_member(before, head), _member(after, head), rest)


def _member(value: Any, name: str) -> Any:
    return value.get(name) if isinstance(value, Mapping) else getattr(value, name, None)


def _two_forms(name: str, key: str) -> InvalidArgument:
    start, (head, *parts) = name.removesuffix(key), key.split(".")
    nested = "".join(f"{{{part!r}: " for part in parts) + "value" + "}" * len(parts)
    flat = f"update(id, lambda old: old | {{{key!r}: value}})"
    if start:
        flat = f"a function that sets {key!r} in the object {start[:-1]!r}"
    return InvalidArgument(
        f"the record has no {start + head!r}, so {name!r} can be a nested field or a key with a"
        f" dot: write the whole object, as in update(id, {{{start + head!r}: {nested}}}), or add"
        f" the key with {flat}"
    )


def _is_parent(field: object) -> bool:
    """Whether a dot leads into this field. None stands for an object that is still empty."""
    return field is None or isinstance(field, Mapping)


def _has_flat(value: Any, start: str) -> bool:
    return isinstance(value, Mapping) and any(str(name).startswith(start) for name in value)


def _may_be_path(value: Any, name: object) -> bool:
    if not (isinstance(name, str) and "." in name):
        return False
    return not (name in value if isinstance(value, Mapping) else hasattr(value, name))


def _with_fields(value: Any, fields: Mapping[str, Any]) -> Any:
    if isinstance(value, Mapping):
        return {**value, **fields}
    kind = value.__class__
    if not (dataclasses.is_dataclass(kind) or hasattr(value, "__replace__")):  # as in copy.replace
        raise InvalidArgument(f"the fields of {kind.__name__} cannot be replaced: pass a function")
    with suppress(AssertionError, AttributeError, TypeError, ValueError):  # They can show values.
        if dataclasses.is_dataclass(kind):
            return dataclasses.replace(value, **fields)
        # A pydantic model would accept an unknown field, but not write it.
        unknown = fields.keys() - getattr(kind, "model_fields", fields)
        if not unknown or kind.model_config.get("extra") == "allow":
            return value.__replace__(**fields)
    names = ", ".join(map(str, fields))
    raise InvalidArgument(f"{kind.__name__} does not accept these fields or their values: {names}")
