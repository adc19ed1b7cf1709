"""How the results of cached functions are written and read.

Rule of this file: a hit of an annotated function equals its result, and has the annotated type.
Each result is read back before it is stored, and is not stored if it has changed. A part may come
back as another class only if the annotation names no class that it would lose.

Which results are stored is frozen, because each change makes a correct program slower or gives it
other hits. `RESULTS` in tests/support/client/annotated_values.py is the table. The remedy for any
other result is its annotation.

Without an annotation or a `type`, JSON would turn a model into a dict. Such a result is refused.

What JSON cannot say follows it as a second line of JSON, the *notes*: the unset fields of models,
and whether a result without an annotation is a tuple, like the body and the status of a view.
"""

import inspect
import json
import logging
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from datetime import date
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
from kvorum.patterns.shared.mistakes import warn_once
from kvorum.patterns.shared.read_only import PLAIN_TYPES
from kvorum.patterns.shared.recurrence import occurs_again
from kvorum.toolkit import DECLINED
from kvorum.toolkit._inner import differences, field_names, types_at

_logger: Final = logging.getLogger("kvorum.patterns")

_EXAMINED_ITEMS: Final = 200
"""How many items of each level of a value `set` examines for models. Examining all of them would
add a third to its CPU time."""
_MARKS_OF_MODELS: Final = ("__dataclass_fields__", "__pydantic_fields__", "__struct_config__")
UNUSABLE_ANNOTATION: Final[tuple[type[Exception], ...]] = (NameError, SyntaxError, *JSON.errors)
"""An annotation can use a name that only type checkers import, or a class without a codec."""


@dataclass(frozen=True)
class _UnannotatedCodec(Codec[Any]):
    """The plain codec of a cached function without an annotation."""


@dataclass(frozen=True, kw_only=True)
class _ResultCodec(Codec[Any]):
    """The codec of an annotated function, whose results `encode_result` reads back."""

    function: str
    """The name of the function."""
    advice: str
    """What to do if a result cannot be stored."""
    may_replace: Callable[[object, type, type], bool]
    changes: list[str] = field(default_factory=list)
    """Why the first result was not stored. The warning always gives this reason, so that it is
    logged only once. A reason can contain a key of a dict, which can differ for each result."""


def result_type(function: Callable[..., Any], name: str, default: Codec[Any]) -> Codec[Any]:
    """Return the codec for the results of a function, in a cache with this type."""
    annotation = signature_of(function).return_annotation
    if annotation is inspect.Signature.empty and is_plain(default):
        return _UnannotatedCodec(default.name, default.encode, default.decode, default.errors)
    is_ours = is_plain(default) or isinstance(default, ModelCodec)
    if annotation is inspect.Signature.empty or not is_ours:
        return default
    codec = default
    advice = "let the return annotation name the classes of the result and of its parts"
    try:
        returned = evaluate(annotation, inspect.unwrap(function))
        # In a MessagePack cache, only models are stored as JSON.
        if is_plain(default) and (
            not is_json_type(returned) if default is JSON else model_codec(returned)
        ):
            codec = codec_of(returned)
        elif default.name == "msgpack":
            advice = "MessagePack keeps no tuples, enums or subclasses, so return plain values"
    except UNUSABLE_ANNOTATION as error:
        advice, returned = f"the return annotation cannot be used: {error}", Any
    return _ResultCodec(
        codec.name,
        codec.encode,
        codec.decode,
        codec.errors,
        function=name,
        advice=advice,
        may_replace=lru_cache(maxsize=1024)(partial(_may_replace, returned)),
    )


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


def encode_result(key: str, value: object, codec: Codec[Any]) -> Encoded | None:
    """Encode a computed value. Return None if a hit would differ from it.

    Raises `InvalidArgument` if the value cannot be encoded at all, and for a model that would be
    read as a dict.
    """
    try:
        data = encode_value(value, codec, key)
    except InvalidArgument as error:
        if not isinstance(codec, _ResultCodec) or isinstance(error, LimitExceeded):
            raise
        try:  # With the classes that the value has, it may still be read as the annotated ones.
            plain = _with_text_keys(value)
            data = json.dumps(plain, default=_dump, allow_nan=False, ensure_ascii=False).encode()
        except JSON.errors:
            raise error from None
    change = _change(value, data, codec) if isinstance(codec, _ResultCodec) else None
    if change == "":
        encoded = _with_notes(data, {} if is_plain(codec) else note_unset(value))
        if len(data) + len(encoded.notes) <= MAX_VALUE_BYTES:
            return encoded
        change = "it is too large with the list of its unset fields"
    if is_plain(codec) and _holds_model(value):
        raise InvalidArgument(
            f"the computed value for {key!r} is or contains a model, which would be read as a "
            "dict: annotate the return type of the cached function, or pass type="
        )
    if not isinstance(codec, _ResultCodec):
        is_tuple = isinstance(codec, _UnannotatedCodec) and type(value) is tuple
        return _with_notes(data, {"tuple": True} if is_tuple else {})
    codec.changes[:] = codec.changes or [str(change)]
    message = "a result of %s is not cached, because %s: %s"
    warn_once(_logger, message, codec.function, *codec.changes, codec.advice)
    return None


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
    if "unset" in notes and not is_plain(codec):
        apply_unset(value, notes)
    return tuple(value) if "tuple" in notes and isinstance(codec, _UnannotatedCodec) else value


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


def _with_text_keys(part: Any) -> Any:
    """Only the annotation can encode such keys of a dict, and it has refused the value."""
    if isinstance(part, dict):
        return {
            str(key) if isinstance(key, UUID | date) else key: _with_text_keys(item)
            for key, item in part.items()
        }
    return list(map(_with_text_keys, part)) if isinstance(part, list | tuple) else part


def _dump(part: Any) -> Any:
    """Unlike a codec, this accepts a model that only the annotation can read, as `Page(...)`."""
    if hasattr(part, "model_fields_set"):
        return part.model_dump(mode="json", by_alias=True, round_trip=True, warnings=False)
    return JSON.decode(JSON.encode(part))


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
