"""How the results of cached functions are written and read.

Rule of this file: a result is stored only if its copy, which all callers get, can replace it.

- Without a declared class, value_shapes.py decides. This includes annotations that name only JSON
  types, such as `dict[str, Any]`. A result with a model is refused.
- Otherwise the result is read back, and is not stored if it has changed. A part may come back as
  another class only if the annotation names no class that it would lose.

Which results are stored is settled, because each change makes a correct program slower or gives it
other results. `RESULTS` in tests/support/client/annotated_values.py is the table.

What JSON cannot say follows it as a second line of JSON, the *notes*: the unset fields of models,
or the shape of a result without a type.
"""

import inspect
import json
import logging
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field, fields, is_dataclass
from datetime import date, datetime
from decimal import Decimal
from functools import lru_cache, partial
from types import SimpleNamespace
from typing import Any, Final, get_args, get_origin, get_type_hints
from uuid import UUID

from kvorum.codecs import (
    JSON,
    Codec,
    ModelCodec,
    codec_of,
    decode_value,
    encode_value,
    is_json_type,
    model_codec,
)
from kvorum.errors import DecodeError, InvalidArgument, LimitExceeded
from kvorum.limits import MAX_VALUE_BYTES
from kvorum.patterns.cache.definitions import signature_of
from kvorum.patterns.cache.records import Encoded
from kvorum.patterns.cache.unset_fields import apply_unset, levels, note_unset
from kvorum.patterns.cache.value_shapes import SCALARS, flatten, restore
from kvorum.patterns.shared.mistakes import warn_once
from kvorum.patterns.shared.read_only import PLAIN_TYPES
from kvorum.patterns.shared.recurrence import occurs_again
from kvorum.toolkit import DECLINED
from kvorum.toolkit._inner import differences, field_names, types_at

_logger: Final = logging.getLogger("kvorum.patterns")

_NOT_CACHED: Final = "a result of %s is not cached, because %s: %s"

_EXAMINED_ITEMS: Final = 200
"""How many items of each level of a value `set` examines for models. Examining all of them would
add a third to its CPU time."""
_MARKS_OF_MODELS: Final = ("__dataclass_fields__", "__pydantic_fields__", "__struct_config__")
_OF_MESSAGE_PACK: Final = SCALARS | {bytes, datetime}
UNUSABLE_ANNOTATION: Final[tuple[type[Exception], ...]] = (NameError, SyntaxError, *JSON.errors)
"""An annotation can use a name that only type checkers import, or a class without a codec."""


@dataclass(frozen=True, kw_only=True)
class _ShapeCodec(Codec[Any]):
    """The plain codec of a cached function whose annotation names no class to convert."""

    function: str
    """The name of the function."""


@dataclass(frozen=True, kw_only=True)
class _ResultCodec(Codec[Any]):
    """The codec of an annotated function, whose results `encode_result` reads back."""

    function: str
    """The name of the function."""
    advice: str
    """What to do if a result cannot be stored."""
    is_annotation_usable: bool
    may_replace: Callable[[object, type, type], bool]
    changes: list[str] = field(default_factory=list)
    """Why the first result was not stored. The warning always gives this reason, so that it is
    logged only once. A reason can contain a key of a dict, which can differ for each result."""


def result_type(function: Callable[..., Any], name: str, default: Codec[Any]) -> Codec[Any]:
    """Return the codec for the results of a function, in a cache with this type."""
    annotation = signature_of(function).return_annotation
    if annotation is inspect.Signature.empty:
        return _with_shapes(default, name) if is_plain(default) else default
    if not is_plain(default) and not isinstance(default, ModelCodec):
        return default
    codec, is_usable = default, True
    advice = "let the return annotation name the classes of the result and of its parts"
    try:
        returned = evaluate(annotation, inspect.unwrap(function))
        if is_plain(default) and is_json_type(returned):
            return _with_shapes(default, name)
        # In a MessagePack cache, only models are stored as JSON.
        if default is JSON or (is_plain(default) and model_codec(returned)):
            codec = codec_of(returned)
        elif default.name == "msgpack":
            advice = "MessagePack keeps no tuples, enums or subclasses, so return plain values"
    except UNUSABLE_ANNOTATION as error:
        advice, returned = f"the return annotation cannot be used: {error}", Any
        is_usable = False
        if isinstance(error, NameError):
            advice += ". Import this name at run time, and not only for type checkers"
    return _ResultCodec(
        codec.name,
        codec.encode,
        codec.decode,
        codec.errors,
        function=name,
        advice=advice,
        is_annotation_usable=is_usable,
        may_replace=lru_cache(maxsize=1024)(partial(_may_replace, returned)),
    )


def _with_shapes(plain: Codec[Any], function: str) -> Codec[Any]:
    return _ShapeCodec(plain.name, plain.encode, plain.decode, plain.errors, function=function)


def _may_replace(annotation: object, place: object, kind: type, read: type) -> bool:
    """Whether a caller that relies on the annotation can use an equal `read` instead of `kind`."""
    if PLAIN_TYPES.get(kind) is read:
        return True
    if hasattr(kind, "__html__") or field_names(kind) != field_names(read):
        return False  # A template would escape the hit, or it would lack fields.
    if hasattr(kind, "__missing__") and not hasattr(read, "__missing__"):
        return False  # Unlike a `Counter` or a `defaultdict`, the hit would raise `KeyError`.
    lost = {Any, object, *kind.__mro__} - set(read.__mro__[:-1])
    named = [get_origin(one) or one for one in types_at(annotation, place)]
    return bool(named) and all(isinstance(one, type) and one not in lost for one in named)


def evaluate(annotation: object, function: object) -> object:
    """Evaluate one annotation of a function. Its other annotations may be undefined."""
    variables = {one.__name__: one for one in getattr(function, "__type_params__", ())}
    holder = SimpleNamespace(__annotations__={"return": annotation})
    names = getattr(function, "__globals__", {})
    returned = get_type_hints(holder, names, variables, include_extras=True)["return"]
    return get_args(returned)[-1] if get_origin(returned) in (Awaitable, Coroutine) else returned


def encode_result(key: str, value: object, codec: Codec[Any], cache: str) -> Encoded | None:
    """Encode a computed value. Return None if a copy could not replace it.

    Raises `InvalidArgument` if the value cannot be encoded at all, and for a model that would be
    read as a dict.
    """
    if isinstance(codec, _ResultCodec):
        return _encode_annotated(key, value, codec)
    if is_plain(codec):
        return _encode_with_shape(key, value, codec, cache)
    return Encoded(encode_value(value, codec, key))


def _encode_annotated(key: str, value: object, codec: _ResultCodec) -> Encoded | None:
    try:
        data = encode_value(value, codec, key)
    except LimitExceeded:
        raise
    except InvalidArgument as error:
        try:  # With the classes that the value has, it may still be read as the annotated ones.
            plain, dump = _with_text_keys(value), partial(_dump, codec)
            data = json.dumps(plain, default=dump, allow_nan=False, ensure_ascii=False).encode()
        except JSON.errors:
            if codec.is_annotation_usable:
                raise error from None
            raise InvalidArgument(f"{codec.advice}. Without it, {error}") from None
    if not (change := _change(value, data, codec)):
        encoded = _with_notes(data, {} if is_plain(codec) else note_unset(value))
        if len(data) + len(encoded.notes) <= MAX_VALUE_BYTES:
            return encoded
        change = "it is too large with the list of its unset fields"
    if is_plain(codec) and _holds_model(value):
        raise _read_as_dict(key, None if codec.is_annotation_usable else codec.advice)
    codec.changes[:] = codec.changes or [change]
    warn_once(_logger, _NOT_CACHED, codec.function, *codec.changes, codec.advice)
    return None


def _encode_with_shape(key: str, value: object, codec: Codec[Any], cache: str) -> Encoded | None:
    lost: list[type] = []
    try:
        plain, shape = flatten(value, SCALARS if codec.name == "json" else _OF_MESSAGE_PACK, lost)
    except RecursionError:
        raise InvalidArgument(f"the value for {key!r} contains itself, or is too deep") from None
    data = encode_value(plain, codec, key)
    if not lost:
        return _with_notes(data, {"shape": shape} if shape else {})
    if any(hasattr(kind, mark) for kind in lost for mark in _MARKS_OF_MODELS):
        raise _read_as_dict(key)
    source = codec.function if isinstance(codec, _ShapeCodec) else f"the cache {cache!r}"
    change = f"its {lost[0].__name__} would be read as another class"
    advice = "name this class in the return annotation or in type=, or return a built-in class"
    warn_once(_logger, _NOT_CACHED, source, change, advice)
    return None


def _read_as_dict(key: str, advice: str | None = None) -> InvalidArgument:
    return InvalidArgument(
        f"the computed value for {key!r} is or contains a model, which would be read as a dict: "
        + (advice or "annotate the return type of the cached function, or pass type=")
    )


def encode_given(key: str, value: object, codec: Codec[Any]) -> Encoded:
    """Encode a value for `set`. A cached function or another cache may know the type of models."""
    data = encode_value(value, codec, key)
    return Encoded(data, has_models=is_plain(codec) and _holds_model(value, _EXAMINED_ITEMS))


def decode_result(key: str, encoded: Encoded, codec: Codec[Any]) -> Any:
    """Decode an entry. Return `DECLINED` if its value has another type.

    A new version of a program that changes the type thus starts with an empty cache.
    """
    try:
        value = decode_value(encoded.data, codec, key)
        notes = decode_value(encoded.notes, JSON, key) if encoded.notes else {}
    except Exception as error:
        if isinstance(error, DecodeError) or _is_rejection(error, codec, encoded.data):
            return DECLINED
        raise
    if "shape" in notes and is_plain(codec):
        try:
            return restore(value, notes["shape"])
        except ImportError, LookupError, TypeError, ValueError, ArithmeticError:
            return DECLINED  # For example, this process lacks a library or a time zone.
    if "unset" in notes and not is_plain(codec):
        apply_unset(value, notes)
    return value


def _with_notes(data: bytes, notes: dict[str, Any]) -> Encoded:
    return Encoded(data, b"\n" + JSON.encode(notes) if notes else b"")


def _is_rejection(error: Exception, codec: Codec[Any], data: bytes) -> bool:
    """Whether the validator of a model has raised the error, and not a signal handler."""
    if codec.errors != JSON.errors:  # A codec of the program has named its own errors.
        return False
    try:
        return occurs_again(error, lambda: codec.decode(data))
    except codec.errors:
        return False


_READ_FROM_TEXT: Final = (UUID, date, Decimal)


def _with_text_keys(part: Any) -> Any:
    """Only the annotation can encode such keys of a dict, and it has refused the value."""
    if isinstance(part, dict):
        return {
            str(key) if isinstance(key, _READ_FROM_TEXT) else key: _with_text_keys(item)
            for key, item in part.items()
        }
    return list(map(_with_text_keys, part)) if isinstance(part, list | tuple) else part


def _dump(codec: _ResultCodec, part: Any) -> Any:
    """Unlike a codec, this accepts a model that only the annotation can read, as `Page(...)`."""
    if hasattr(part, "model_fields_set"):
        return part.model_dump(mode="json", by_alias=True, round_trip=True, warnings=False)
    if isinstance(part, _READ_FROM_TEXT) and not is_plain(codec):
        return str(part)
    try:
        return JSON.decode(JSON.encode(part))
    except JSON.errors:
        if not is_dataclass(part):
            raise
        return _with_text_keys({one.name: getattr(part, one.name) for one in fields(part)})


def _change(value: object, data: bytes, codec: _ResultCodec) -> str:
    """Say how a hit would differ from the value, if it does. The text contains no values."""
    errors: tuple[type[Exception], ...] = (DecodeError, *codec.errors)
    try:
        found = differences(value, decode_value(data, codec, "result"), codec.may_replace)
    except errors as error:
        reason = error if isinstance(error, DecodeError) else type(error).__name__
        return f"its {type(value).__name__} cannot be read back ({reason})"
    if not found:
        return ""
    names = [place[2] for place, _, _ in reversed(found[:-1])]
    path = "".join(f".{one}" if type(one) is str and one.isidentifier() else "[*]" for one in names)
    _, kind, read = found[0]
    hit = "another value" if kind is read else read.__name__
    return f"the {kind.__name__} at result{path} would be read as {hit}"


def is_plain(codec: Codec[Any]) -> bool:
    """Whether this type can write models but not read them."""
    return codec.decode is JSON.decode or codec.name == "msgpack"


def _holds_model(value: Any, most: int = MAX_VALUE_BYTES) -> bool:
    """Examine `most` items of each level of nesting. The value must not contain itself."""
    kinds = (kind for kinds, _ in levels(value, most) for kind in kinds)
    return any(hasattr(kind, mark) for kind in kinds for mark in _MARKS_OF_MODELS)
