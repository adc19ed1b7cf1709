"""The keys of cached functions, and the warnings of keys that ignore arguments.

The default key is `MODULE.FUNCTION:HASH`. Rules of this file:

- The key is equal in all processes and versions, because each must be able to forget the entries of
  the others. It therefore depends on no `repr`, `hash` or order of a set.
- An argument is refused unless its description contains all of its data. Otherwise, two different
  calls could share a result.
"""

import inspect
import json
import logging
import re
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from hashlib import sha256
from pathlib import Path
from typing import Any, Final
from uuid import UUID
from weakref import WeakKeyDictionary, ref

from kvorum.errors import InvalidArgument
from kvorum.patterns.shared.arguments import Id
from kvorum.patterns.shared.mistakes import warn_once

_logger: Final = logging.getLogger("kvorum.patterns")

_ADVICE: Final = "pass a function of the arguments, such as key=lambda user: f'profile:{user.id}'"

_SIGNATURE_OPTIONS: Final[Any] = {"annotation_format": 3} if sys.version_info >= (3, 14) else {}
"""3 is `annotationlib.Format.FORWARDREF`. An annotation can name a class that is defined later."""

_closures: Final = WeakKeyDictionary[object, set[str]]()
"""For each cache, the names of its functions that use variables of an enclosing function."""


def key_function(
    cache: object, function: Callable[..., Any], key: Id | Callable[..., Id] | None
) -> Callable[..., Id]:
    """Return a function from the arguments of a call to its key."""
    if key is None:
        return _default_key(cache, function)
    if callable(key):
        return key
    if name := _placeholder(function, str(key)):
        _warn_of_template(function, name, f"key=lambda %s: f'...{{{name}}}'")
        return lambda *_, **__: key
    return _constant_key(function, key)


def check_constant_tags(function: Callable[..., Any], tags: Iterable[str]) -> None:
    """Warn of tags that look like templates."""
    for tag in tags:
        if name := _placeholder(function, tag):
            _warn_of_template(function, name, f"tags=lambda %s: [f'...{{{name}}}']")


def _default_key(cache: object, function: Callable[..., Any]) -> Callable[..., str]:
    original = inspect.unwrap(function, stop=inspect.ismethod)
    if not inspect.isfunction(original) or original.__name__ == "<lambda>":
        raise InvalidArgument(
            f"a lambda, a bound method or an object has no unique name for its keys: {_ADVICE}"
        )
    name, signature = f"{_module_of(original)}.{original.__qualname__}", _signature(function)
    if original.__closure__:
        names = _closures.setdefault(cache, set())
        if name in names:
            warn_once(
                _logger,
                "%s is cached several times with the same keys, which do not contain the variables "
                "of the enclosing function: make these variables arguments, or pass key=",
                name,
            )
        names.add(name)

    def key_of(*args: Any, **kwargs: Any) -> str:
        bound, described = signature.bind(*args, **kwargs), {}
        bound.apply_defaults()
        for parameter, value in bound.arguments.items():
            try:
                described[parameter] = _describe(value)
            except TypeError as error:
                raise InvalidArgument(
                    f"the argument {parameter!r} of {name} cannot be a part of a key, because it "
                    f"is or contains an object of the class {error}: {_ADVICE}"
                ) from None
        return f"{name}:{sha256(json.dumps(described, sort_keys=True).encode()).hexdigest()}"

    return key_of


def _module_of(function: Callable[..., Any]) -> str:
    """For the main module, return the name under which other programs import it."""
    name = function.__module__
    if name not in ("__main__", "__mp_main__"):
        return name
    module = sys.modules.get(name)
    spec = getattr(module, "__spec__", None)
    return str(spec.name) if spec else Path(getattr(module, "__file__", "__main__")).stem


def _describe(value: Any) -> object:
    """Return the value with its kind, for JSON. Raises `TypeError` with the name of its class."""
    kind = type(value)
    parts: Iterable[object]
    # A subclass of a container can have further data, like the QueryDict of Django.
    match value:
        case Enum():
            parts = "enum", kind.__qualname__, _describe(value.value)
        case None | int() | float() | str():
            return value
        case UUID():
            parts = "uuid", str(value)
        case Decimal():
            parts = "decimal", str(value)
        case date() | time():
            parts = "time", value.isoformat()
        case timedelta():
            parts = "duration", value // timedelta.resolution
        case bytes():
            parts = "bytes", value.hex()
        case _ if kind in (list, tuple):
            parts = "list", *map(_describe, value)
        case _ if kind in (set, frozenset):
            parts = "set", *sorted(map(_describe, value), key=json.dumps)
        case _ if kind is dict:
            parts = "dict", *sorted(map(_describe, value.items()), key=json.dumps)
        case _:
            raise TypeError(kind.__name__)
    return parts


def _constant_key(function: Callable[..., Any], key: Id) -> Callable[..., Id]:
    signature = _signature(function)
    seen: list[object] = []  # The first arguments, and the first that differ from them.

    def key_of(*args: Any, **kwargs: Any) -> Id:
        with suppress(TypeError):  # Another decorator can supply some of the arguments.
            if len(seen) <= 1:
                bound = signature.bind(*args, **kwargs)
                bound.apply_defaults()
                named = (*enumerate(bound.args), *bound.kwargs.items())
                given = {name: _identify(value) for name, value in named}
                if not seen or given != seen[0]:
                    seen.append(given)
                if given != seen[0]:
                    warn_once(
                        _logger,
                        "the cached function %s was called with different arguments, but its key "
                        "is constant, so all calls get the same result: %s. If the arguments do "
                        "not matter, write key=lambda *_, **__: 'your key'",
                        _name(function),
                        _ADVICE,
                    )
        return key

    return key_of


def _identify(value: Any) -> object:
    """Return what tells an argument from others, without calling it or keeping it alive.

    This runs for each hit, so only the length of a container counts.
    """
    kind = type(value)  # `isinstance` would load a lazy object, such as Django's `request.user`.
    if kind in (list, tuple, set, frozenset, dict):
        return kind, len(value)
    if issubclass(kind, (int, float, str, bytes, UUID, Decimal, date, time, timedelta)):
        return value
    with suppress(TypeError):
        reference = ref(value)  # The ID of the object itself could be used again.
        return id(reference), reference
    return id(value)


def _placeholder(function: Callable[..., Any], text: str) -> str | None:
    """Return the parameter that the text names in braces."""
    parameters = _signature(function).parameters
    return next((name for name in re.findall(r"\{(\w+)[}.:!\[]", text) if name in parameters), None)


def _warn_of_template(function: Callable[..., Any], parameter: str, right: str) -> None:
    warn_once(
        _logger,
        "the cache does not replace {%s} with the argument of %s, so all calls have the same key "
        "or tag: write %s",
        parameter,
        _name(function),
        right % ", ".join(_signature(function).parameters),
    )


def _name(function: Callable[..., Any]) -> str:
    return getattr(function, "__qualname__", type(function).__name__)


def _signature(function: Callable[..., Any]) -> inspect.Signature:
    try:
        return inspect.signature(function, **_SIGNATURE_OPTIONS)
    except (TypeError, ValueError):  # a built-in function
        return inspect.signature(lambda *_, **__: None)
