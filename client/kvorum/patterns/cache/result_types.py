"""How the results of cached functions are written and read.

A hit must have the same type as the result of the computation. JSON turns a model or a dataclass
into a dict. To read it again, the cache needs its type: the return annotation of the function, or
the `type` of the call.
"""

import logging
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import is_dataclass
from typing import Any, Final, TypeVar, get_args, get_origin, get_type_hints

from kvorum.codecs import JSON, Codec, is_model, model_codec
from kvorum.errors import InvalidArgument
from kvorum.patterns.shared.mistakes import warn_once

T = TypeVar("T")

_logger: Final = logging.getLogger("kvorum.patterns")

_MAX_NOTED_KEYS: Final = 100
_SCALARS: Final = (str, int, float, type(None))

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
        if self._is_plain and _holds_model(value):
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


def result_type(function: Callable[..., Any], default: Codec[Any]) -> Codec[Any]:
    """The return type of the function if it contains a model, and otherwise the default."""
    if not _is_plain(default):
        return default
    try:
        returned = get_type_hints(function).get("return")
    except (NameError, TypeError):  # a name that only type checkers import, or a callable object
        return default
    if get_origin(returned) in (Awaitable, Coroutine):
        returned = get_args(returned)[-1]
    return model_codec(returned) or default


def check_awaitable(key: str, given: Awaitable[T]) -> Awaitable[T]:
    """Return the result of the function. Raise `InvalidArgument` if it cannot be awaited."""
    if not isinstance(given, Awaitable):
        raise InvalidArgument(
            f"the function that computes {key!r} returned {given.__class__.__name__}, which cannot "
            "be awaited: a cache needs an async function"
        )
    return given


def check_result(key: str, value: object, codec: Codec[Any]) -> None:
    """Raise `InvalidArgument` for a model that would be read as a dict."""
    if _is_plain(codec) and _holds_model(value):
        raise InvalidArgument(
            f"the computed value for {key!r} is or contains a model, which would be read as a "
            "dict: annotate the return type of the cached function, or pass type="
        )


def _is_plain(codec: Codec[Any]) -> bool:
    """Whether this type can write models but not read them."""
    return codec is JSON or codec.name == "msgpack"


def _holds_model(value: Any) -> bool:
    if isinstance(value, _SCALARS):
        return False
    if isinstance(value, dict):
        return any(map(_holds_model, value.values()))
    if isinstance(value, list | tuple):
        return any(map(_holds_model, value))
    return is_model(value) or is_dataclass(value)
