"""The keys of cached functions, and the warnings of keys that ignore arguments.

The default key is `MODULE.FUNCTION:HASH`. Rules of this file:

- The key is equal in all processes and versions, because each must be able to forget the entries of
  the others. It therefore depends on no `repr`, `hash` or order of a set.
- An argument is refused unless its description contains all of its data. Otherwise, two different
  calls could share a result.
- Functions with one name have the same keys, so `forget` reaches all of them. Once a process has
  two, each gives its entries a tag of its own, and the entries of the others are misses. The tag is
  no number, because other processes can create the functions in another order.
- All orders of a dict have one key, so a call with equal arguments can forget the entry. But a
  function can see the order, so the entry has a tag for it, and is a miss for other orders.
- The order of keyword arguments is no part of the key, also if `**kwargs` collects them.
"""

import inspect
import json
import logging
import marshal
import re
import secrets
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from hashlib import sha256
from pathlib import Path
from types import CodeType
from typing import Any, Final, TypeAlias
from uuid import UUID
from weakref import WeakKeyDictionary, ref

from kvorum.errors import InvalidArgument
from kvorum.patterns.cache.records import FUNCTION_TAG, ORDER_TAG
from kvorum.patterns.cache.signatures import function_name, signature_of
from kvorum.patterns.shared.arguments import Id, check_text
from kvorum.patterns.shared.mistakes import warn_once

_logger: Final = logging.getLogger("kvorum.patterns")

_ADVICE: Final = "pass a function of the arguments, such as key=lambda user: f'profile:{user.id}'"
_CALL_ADVICE: Final = _ADVICE + ". If the result does not depend on it, pass ignore=['NAME']"
_FORGET_ADVICE: Final = "give forget the value that the function has received, as in NAME=..."

_JSON: Final = json.JSONEncoder(sort_keys=True)
"""With options, `json.dumps` would create an encoder for each call of a cached function."""

_Orders: TypeAlias = list[list[object]]
"""The descriptions of the keys of each dict, in their order."""


CallKey: TypeAlias = tuple[Id, tuple[str, ...]]
"""The key of a call, and the tags for the order of its dicts and for its function, if needed."""

_Keys: TypeAlias = tuple[Callable[..., CallKey], Callable[..., Iterable[Id]]]
"""Two functions of the arguments: the key of a call, and the keys that `forget` deletes."""


class _Keywords(dict[str, Any]):
    """The arguments that `**kwargs` has collected."""


@dataclass(slots=True)
class _Name:
    """The use of one default name in one cache."""

    identity: object
    """What tells the first function with this name from others."""
    scope: int
    """The ID of its global variables."""
    is_ambiguous: bool = False


_names: Final = WeakKeyDictionary[object, dict[tuple[str, ...], _Name]]()
"""The names for each store. A program can create several `Cache` objects for one cache."""


def key_function(
    store: object,
    cache: str,
    function: Callable[..., Any],
    key: Id | Callable[..., Id] | None,
    ignore: tuple[str, ...] = (),
) -> _Keys:
    """Return the functions from the arguments of a call to its key."""
    if key is None:
        return _default_key(store, cache, function, ignore)
    own = _own_key(function, key)
    return lambda *a, **k: (own(*a, **k), ()), lambda *a, **k: [own(*a, **k)]


def check_ignore(ignore: Iterable[str], key: object) -> tuple[str, ...]:
    """Return the names of the parameters that the default key leaves out."""
    given: object = ignore
    if isinstance(given, str | bytes) or not isinstance(given, Iterable):
        raise InvalidArgument(f"ignore must be a list: pass [{ignore!r}], not {ignore!r}")
    names = tuple(check_text("a name in ignore", name) for name in ignore)
    if names and key is not None:
        raise InvalidArgument("ignore applies only to the default key: pass either key or ignore")
    return names


def _own_key(function: Callable[..., Any], key: Id | Callable[..., Id]) -> Callable[..., Id]:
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


def _default_key(
    store: object, cache: str, function: Callable[..., Any], ignore: tuple[str, ...]
) -> _Keys:
    original = inspect.unwrap(function, stop=inspect.ismethod)
    if not inspect.isfunction(original) or original.__name__ == "<lambda>":
        raise InvalidArgument(
            f"a lambda, a bound method or an object has no unique name for its keys: {_ADVICE}"
        )
    name, signature = f"{_module_of(original)}.{original.__qualname__}", signature_of(function)
    for parameter in ignore:
        if parameter not in signature.parameters:
            raise InvalidArgument(f"ignore names {parameter!r}, which is no parameter of {name}")
    # The same code gives the same results, unless a closure, a decorator or the default of an
    # ignored parameter adds something.
    is_only_code = function is original and not original.__closure__ and not ignore
    scope = id(original.__globals__)
    identity = (original.__code__, scope) if is_only_code else _identify(function)
    # With the real name of the module, because a script that imports itself runs twice.
    place = cache, original.__module__, original.__qualname__
    use = _names.setdefault(store, {}).setdefault(place, _Name(identity, scope))
    is_portable = is_only_code and use.scope == scope  # Other processes compute the same tag.
    mark = _mark_of(original.__code__) if is_portable else secrets.token_bytes()
    own_tag = (FUNCTION_TAG + sha256(mark).hexdigest()[:32],)
    if use.identity != identity:
        use.is_ambiguous = True
        warn_once(
            _logger,
            "several cached functions have the name %s, so they replace each other's entries: "
            "rename them, make the variables of the enclosing function arguments, or pass key=",
            name,
        )
    kept = [one for one in signature.parameters.values() if one.name not in ignore]
    selves = {"self", "cls"}.intersection(ignore)
    of_method = [one for one in signature.parameters.values() if one.name not in selves]
    forms = [signature.replace(parameters=one) for one in (kept, of_method)] + [signature]

    def locate(bound: inspect.BoundArguments, advice: str) -> CallKey:
        bound.apply_defaults()
        orders: _Orders = []
        described = {}
        for one in kept:
            if one.name not in bound.arguments:
                raise TypeError(f"missing a required argument: {one.name!r}")
            value = bound.arguments[one.name]
            try:
                value = _Keywords(value) if one.kind is one.VAR_KEYWORD else value
                described[one.name] = _describe(value, orders)
            except TypeError as error:
                raise InvalidArgument(
                    f"the argument {one.name!r} of {name} cannot be a part of a key, because it is "
                    f"or contains an object of the class {error}: "
                    + advice.replace("NAME", one.name)
                ) from None
        tags = (ORDER_TAG + _hash(orders),) if any(len(order) > 1 for order in orders) else ()
        return f"{name}:{_hash(described)}", tags + own_tag if use.is_ambiguous else tags

    def keys_to_forget(*args: Any, **kwargs: Any) -> Iterable[Id]:
        """Positional arguments can include the ignored ones or not. All forms that fit count."""
        found, errors = [], []
        named = {one: value for one, value in kwargs.items() if one not in ignore}
        for form in forms:
            try:
                found.append(locate(form.bind_partial(*args, **named), _FORGET_ADVICE)[0])
            except (TypeError, InvalidArgument) as error:
                errors.append(error)
            if selves and not errors and args and not isinstance(args[0], Enum | None):
                break  # An object is no part of a key, so this argument is not meant as `self`.
        if not found:
            raise errors[-1]
        return set(found)

    return lambda *a, **k: locate(signature.bind_partial(*a, **k), _CALL_ADVICE), keys_to_forget


def _mark_of(code: CodeType) -> bytes:
    """Return bytes that no other code has. If possible, they are equal in all processes."""
    # Version 2 does not depend on reference counts, but lacks the constant slices of Python 3.14.
    for version in (2, marshal.version):
        with suppress(ValueError):
            return marshal.dumps(code, version)
    return secrets.token_bytes()  # A debugger or a tracer can add any object to the constants.


def _hash(described: object) -> str:
    return sha256(_JSON.encode(described).encode()).hexdigest()


def _sorted(described: list[object]) -> list[object]:
    return sorted(described, key=json.dumps)


def _module_of(function: Callable[..., Any]) -> str:
    """For the main module, return the name under which other programs import it."""
    name = function.__module__
    if name not in ("__main__", "__mp_main__"):
        return name
    module = sys.modules.get(name)
    spec = getattr(module, "__spec__", None)
    return str(spec.name) if spec else Path(getattr(module, "__file__", "__main__")).stem


def _describe(value: Any, orders: _Orders) -> object:
    """Return the value with its kind, for JSON, and append the order of each dict to `orders`.

    Raises `TypeError` with the name of a class that cannot be described.
    """
    kind = type(value)
    parts: Iterable[object]
    # A subclass of a container can have further data, like the QueryDict of Django.
    match value:
        case Enum():
            parts = "enum", kind.__qualname__, _describe(value.value, orders)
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
            parts = "list", *(_describe(one, orders) for one in value)
        case _ if kind in (set, frozenset):
            parts = "set", *_sorted([_describe(one, orders) for one in value])
        case _ if kind is dict:
            parts = "dict", *_sorted([_describe(item, orders) for item in value.items()])
            orders.append([_describe(key, orders) for key in value])
        case _ if kind is _Keywords:
            parts = "dict", *_sorted([_describe(item, orders) for item in sorted(value.items())])
        case _:
            raise TypeError(kind.__name__)
    return parts


def _constant_key(function: Callable[..., Any], key: Id) -> Callable[..., Id]:
    signature = signature_of(function)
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
                        function_name(function),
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
    parameters = signature_of(function).parameters
    return next((name for name in re.findall(r"\{(\w+)[}.:!\[]", text) if name in parameters), None)


def _warn_of_template(function: Callable[..., Any], parameter: str, right: str) -> None:
    warn_once(
        _logger,
        "the cache does not replace {%s} with the argument of %s, so all calls have the same key "
        "or tag: write %s",
        parameter,
        function_name(function),
        right % ", ".join(signature_of(function).parameters),
    )
