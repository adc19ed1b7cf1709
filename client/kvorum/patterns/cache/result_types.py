"""How the results of cached functions are written and read.

Rule of this file: a hit of an annotated function equals its result, and has the annotated type.
Each result is read back before it is stored, and is not stored if it has changed. A part may come
back as another class only if the annotation names no class that it would lose.

Which results are stored is frozen, because each change makes a correct program slower or gives it
other hits. `RESULTS` in tests/support/client/annotated_values.py is the table. The remedy for any
other result is its annotation.

Without an annotation or a `type`, JSON would turn a model into a dict. Such a result is refused.
"""

import inspect
import json
import logging
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from functools import lru_cache, partial
from types import SimpleNamespace
from typing import Any, Final, TypeVar, get_args, get_origin, get_type_hints

from kvorum._toolkit import differences, field_names, types_at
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
from kvorum.patterns.cache.signatures import function_name, signature_of
from kvorum.patterns.cache.unset_fields import decode_with_unset, levels, unset_lines
from kvorum.patterns.shared.mistakes import warn_once

T = TypeVar("T")

_logger: Final = logging.getLogger("kvorum.patterns")

_MAX_NOTED_KEYS: Final = 100
_NOTED_ITEMS: Final = 200
"""How many items of each level of a value `set` examines, which only serves a warning. Examining
all of them would add a third to its CPU time."""
_MARKS_OF_MODELS: Final = ("__dataclass_fields__", "__pydantic_fields__", "__struct_config__")
_UNUSABLE_ANNOTATION: Final[tuple[type[Exception], ...]] = (NameError, SyntaxError, *JSON.errors)
"""An annotation can use a name that only type checkers import, or a class without a codec."""

_noted: Final = set[tuple[str, str]]()
"""The caches and keys that have received models. A program can create a `Cache` for each call."""


class StoredModels:
    """Warns if `get` returns dicts for a key to which `set` has given models.

    The `set` alone is no mistake, because a cached function or `get_or_compute` can know the type.
    """

    def __init__(self, cache_name: str, codec: Codec[Any]) -> None:
        self._cache_name = cache_name
        self._is_plain = _is_plain(codec)

    def note_set(self, key: str, value: object) -> None:
        _noted.discard((self._cache_name, key))
        if self._is_plain and _holds_model(value, _NOTED_ITEMS):
            if len(_noted) >= _MAX_NOTED_KEYS:
                _noted.clear()
            _noted.add((self._cache_name, key))

    def note_get(self, key: str) -> None:
        if self._is_plain and (self._cache_name, key) in _noted:
            warn_once(
                _logger,
                "the cache %r returns dicts for the models or dataclasses that were stored in it: "
                "give it their type, as in Cache(..., type=list[Book])",
                self._cache_name,
            )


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


def result_type(function: Callable[..., Any], default: Codec[Any]) -> Codec[Any]:
    """Return the codec for the results of a function, in a cache with this type."""
    annotation = signature_of(function).return_annotation
    is_ours = _is_plain(default) or isinstance(default, ModelCodec)
    if annotation is inspect.Signature.empty or not is_ours:
        return default
    codec = default
    advice = "let the return annotation name the classes of the result and of its parts"
    try:
        returned = _evaluate(annotation, inspect.unwrap(function))
        # Earlier versions read the entries of a MessagePack cache as JSON only if they are models.
        if _is_plain(default) and (
            not is_json_type(returned) if default is JSON else model_codec(returned)
        ):
            codec = codec_of(returned)
        elif default.name == "msgpack":
            advice = "MessagePack keeps no tuples, enums or subclasses, so return plain values"
    except _UNUSABLE_ANNOTATION as error:
        advice, returned = f"the return annotation cannot be used: {error}", Any
    return _ResultCodec(
        codec.name,
        codec.encode,
        codec.decode if _is_plain(codec) else partial(decode_with_unset, codec.decode),
        codec.errors,
        function=function_name(function),
        advice=advice,
        may_replace=lru_cache(maxsize=1024)(partial(_may_replace, returned)),
    )


def _may_replace(annotation: object, place: object, kind: type, read: type) -> bool:
    """Whether a caller that relies on the annotation can use an equal `read` instead of `kind`."""
    if hasattr(kind, "__html__") or field_names(kind) != field_names(read):
        return False  # A template would escape the hit, or it would lack fields.
    if hasattr(kind, "__missing__") and not hasattr(read, "__missing__"):
        return False  # Unlike a `Counter` or a `defaultdict`, the hit would raise `KeyError`.
    lost = {Any, object, *kind.__mro__} - set(read.__mro__[:-1])
    named = [get_origin(one) or one for one in types_at(annotation, place)]
    return bool(named) and all(isinstance(one, type) and one not in lost for one in named)


def _evaluate(annotation: object, function: object) -> object:
    """Evaluate only the return annotation, because those of the parameters may be undefined."""
    variables = {one.__name__: one for one in getattr(function, "__type_params__", ())}
    holder = SimpleNamespace(__annotations__={"return": annotation})
    names = getattr(function, "__globals__", {})
    returned = get_type_hints(holder, names, variables, include_extras=True)["return"]
    return get_args(returned)[-1] if get_origin(returned) in (Awaitable, Coroutine) else returned


def encode_result(key: str, value: object, codec: Codec[Any]) -> bytes | None:
    """Return the bytes of a computed value, or None if a hit would differ from it.

    Raises `InvalidArgument` if the value cannot be encoded at all, and for a model that would be
    read as a dict.
    """
    try:
        data = encode_value(value, codec, key)
    except InvalidArgument as error:
        if not isinstance(codec, _ResultCodec) or isinstance(error, LimitExceeded):
            raise
        try:  # With the classes that the value has, it may still be read as the annotated ones.
            data = json.dumps(value, default=_dump, allow_nan=False, ensure_ascii=False).encode()
        except JSON.errors:
            raise error from None
    change = _change(value, data, codec) if isinstance(codec, _ResultCodec) else None
    if change == "":
        data += b"" if _is_plain(codec) else unset_lines(value)
        if len(data) <= MAX_VALUE_BYTES:
            return data
        change = "it is too large with the marks of its unset fields"
    if _is_plain(codec) and _holds_model(value):
        raise InvalidArgument(
            f"the computed value for {key!r} is or contains a model, which would be read as a "
            "dict: annotate the return type of the cached function, or pass type="
        )
    if not isinstance(codec, _ResultCodec):
        return data
    codec.changes[:] = codec.changes or [str(change)]
    message = "a result of %s is not cached, because %s: %s"
    warn_once(_logger, message, codec.function, *codec.changes, codec.advice)
    return None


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


def check_awaitable(key: str, given: Awaitable[T]) -> Awaitable[T]:
    """Return the result of the function. Raise `InvalidArgument` if it cannot be awaited."""
    if not isinstance(given, Awaitable):
        raise InvalidArgument(
            f"the function that computes {key!r} returned {given.__class__.__name__}, which cannot "
            "be awaited: a cache needs an async function"
        )
    return given


def _is_plain(codec: Codec[Any]) -> bool:
    """Whether this type can write models but not read them."""
    return codec.decode is JSON.decode or codec.name == "msgpack"


def _holds_model(value: Any, most: int = MAX_VALUE_BYTES) -> bool:
    """Examine `most` items of each level of nesting. The value must not contain itself."""
    kinds = (kind for kinds, _ in levels(value, most) for kind in kinds)
    return any(hasattr(kind, mark) for kind in kinds for mark in _MARKS_OF_MODELS)
