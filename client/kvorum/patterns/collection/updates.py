"""Applies the change of `Collection.update` to a stored value.

A model drops the fields that it does not know. A newer release may have written them, so they are
copied from the stored JSON.
"""

import dataclasses
import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from inspect import isawaitable
from typing import Any, Final, TypeVar

from kvorum.codecs import JSON, Codec, decode_value, encode_value
from kvorum.entry import Entry
from kvorum.errors import DecodeError, InvalidArgument
from kvorum.patterns.collection.rules import Value

T = TypeVar("T")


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


def updated(
    old: Entry[bytes], change: Callable[[T], T] | Mapping[str, Any], codec: Codec[T]
) -> Value:
    """Return the new value of a record."""
    key, before = old.key, decode_value(old.value, codec, old.key)
    known = old.value
    if codec is not JSON:
        with suppress(InvalidArgument):  # the change may repair the value
            known = encode_value(before, codec, key)
    after = _changed(before, change)
    data = encode_value(after, codec, key)
    if known != old.value:
        with suppress(DecodeError):  # of a codec that does not write JSON
            stored, seen, new = (decode_value(one, _EXACT, key) for one in (old.value, known, data))
            merged = _with_unknown(stored, seen, new)
            whole = encode_value(merged, _EXACT, key)
            # A model can also read a field under an earlier name, which would undo the change.
            if merged != new and encode_value(decode_value(whole, codec, key), codec, key) == data:
                data = whole
    return Value(key, data, codec, after)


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


def _changed(value: T, change: Callable[[T], T] | Mapping[str, Any]) -> T:
    changed: Any
    if isinstance(change, Mapping):
        changed = _with_fields(value, change)
    elif callable(change):
        changed = change(value)
        if changed is None or isawaitable(changed):
            raise InvalidArgument(
                "the function of an update must return the new value, not "
                f"{changed.__class__.__name__}"
            )
    else:
        raise InvalidArgument(
            f"an update needs a mapping of fields or a function, not {change.__class__.__name__}"
        )
    return changed  # type: ignore[no-any-return]  # it is like `value`


def _with_fields(value: Any, fields: Mapping[str, Any]) -> Any:
    if isinstance(value, Mapping):
        return {**value, **fields}
    kind = value.__class__.__name__
    try:
        if dataclasses.is_dataclass(value) and not isinstance(value, type):
            return dataclasses.replace(value, **fields)
        if hasattr(value, "__replace__"):  # models define it for copy.replace
            _check_fields(value, fields)
            return value.__replace__(**fields)
    except (TypeError, ValueError):  # the original error may show the values
        names = ", ".join(map(str, fields))
        raise InvalidArgument(
            f"{kind} does not accept these fields or their values: {names}"
        ) from None
    raise InvalidArgument(f"the fields of {kind} cannot be replaced: pass a function")


def _check_fields(value: Any, fields: Mapping[str, Any]) -> None:
    """Raise `TypeError` for a field that a pydantic model would accept but not write."""
    known = getattr(value.__class__, "model_fields", None)
    if known is not None and value.__class__.model_config.get("extra") != "allow":
        for name in fields:
            if name not in known:
                raise TypeError(name)
