"""The key, the tags and the type of each call of a cached function.

Rule of this file: a decoration is refused if two calls with different results could get one entry,
or if a hit would lose an effect on the response of a route. Each error shows the change to make.
"""

import inspect
import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from enum import Enum
from functools import cached_property
from typing import Annotated, Any, Final, Self, get_args, get_origin

from kvorum.codecs import Codec
from kvorum.errors import InvalidArgument
from kvorum.patterns.cache.definitions import Definition, signature_of
from kvorum.patterns.cache.function_keys import describe, details, hash_of
from kvorum.patterns.cache.metadata import check_tags
from kvorum.patterns.cache.records import check_key
from kvorum.patterns.cache.request_state import global_names, request_state_of
from kvorum.patterns.cache.result_types import UNUSABLE_ANNOTATION, evaluate, result_type
from kvorum.patterns.shared.arguments import Id, check_text

type KeyOption = Id | Callable[..., Id] | None
type TagsOption = Iterable[Id] | Callable[..., Iterable[Id]]

_ADVICE: Final = "pass a function of the arguments, such as key=lambda user: f'profile:{user.id}'"
_CALL_ADVICE: Final = (
    _ADVICE + ". If all callers get the same result whatever it is, pass ignore=['NAME']"
)
_FORGET_ADVICE: Final = "give forget the value that the function has received, as in NAME=..."

_MODULES_OF_RESPONSES: Final = "starlette.responses", "django.http.response"

_PLACEHOLDER: Final = re.compile(r"\{(\w*)[}.:!\[]")


class CallKey(str):
    """The key of a call, which tells `get_or_compute` about the call."""

    __slots__ = ("call", "is_default")
    call: str
    """The digest that tells the call from others with the same key."""
    is_default: bool

    @classmethod
    def of(cls, key: str, call: str, *, is_default: bool = True) -> Self:
        self = cls(key)
        self.call, self.is_default = call, is_default
        return self


def check_ignore(ignore: Iterable[str], key: object) -> tuple[str, ...]:
    """Return the names of the parameters and variables that the default key leaves out."""
    given: object = ignore
    if isinstance(given, str | bytes) or not isinstance(given, Iterable):
        raise InvalidArgument(f"ignore must be a list: pass [{ignore!r}], not {ignore!r}")
    names = tuple(check_text("a name in ignore", name) for name in ignore)
    if names and key is not None:
        raise InvalidArgument("ignore applies only to the default key: pass either key or ignore")
    return names


class FunctionCalls:
    """The calls of one cached function. The constructor raises `InvalidArgument`."""

    def __init__(
        self,
        function: Callable[..., Any],
        key: KeyOption,
        ignore: tuple[str, ...],
        tags: TagsOption,
        codec: Codec[Any],
    ) -> None:
        self._function, self._key, self._tags, self._codec = function, key, tags, codec
        self._ignore = ignore
        self._definition = definition = Definition(function)
        parameters = definition.signature.parameters.values()
        self._kept = [one for one in parameters if one.name not in ignore]
        is_simple = all(one.kind <= one.POSITIONAL_OR_KEYWORD for one in parameters)
        self._positional = [one.name for one in parameters] if is_simple else None
        self._check_response()
        self._check_request_state()
        if key is None:
            self._check_default_key()
        elif not callable(key):
            self._check_constant_key()
        for tag in () if callable(tags) else check_tags(tags):
            self._check_template(tag, "tags=lambda {}: [f{!r}]")
        defaults = []
        for one in parameters:
            with suppress(TypeError):  # A loop can bind its variable as such a default.
                defaults += [describe(one.default)] if one.name in ignore else []
        # Up to 0.13.0, the entries of a function without an annotation had lost their classes.
        is_annotated = definition.signature.return_annotation is not inspect.Signature.empty
        self._call = definition.digest(defaults, *(() if is_annotated else ("shapes",)))

    @cached_property
    def type(self) -> Codec[Any]:
        """It is evaluated at the first call, because the annotation can use later names."""
        self._check_request_state()  # The module can define such a variable after the function.
        return result_type(self._function, self._definition.name, self._codec)

    def key(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> CallKey:
        if self._key is not None:
            key = check_key(self._key(*args, **kwargs) if callable(self._key) else self._key)
            if "{" in key and _is_constant_of(self._key, key):
                self._check_template(key, "key=lambda {}: f{!r}", self._key)
            return CallKey.of(key, self._call, is_default=False)
        if not kwargs and self._positional is not None and len(args) == len(self._positional):
            arguments = dict(zip(self._positional, args, strict=True))  # Binding takes longer.
        else:
            arguments = _with_defaults(self._definition.signature.bind_partial(*args, **kwargs))
        key, found = self._default_key(arguments, _CALL_ADVICE)
        if not found:
            return CallKey.of(key, self._call)
        return CallKey.of(key, hash_of([self._call, found])[:32])

    def tags(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> tuple[str, ...]:
        tags = check_tags(self._tags(*args, **kwargs) if callable(self._tags) else self._tags)
        for tag in tags:
            if "{" in tag and _is_constant_of(self._tags, tag):
                self._check_template(tag, "tags=lambda {}: [f{!r}]", self._tags)
        return tags

    def keys_to_forget(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> set[CallKey]:
        """Positional arguments can include the ignored ones or not. All forms that fit count."""
        if self._key is not None:
            return {self.key(args, kwargs)}
        signature = self._definition.signature
        selves = {"self", "cls"}.intersection(self._ignore, signature.parameters)
        of_method = [one for one in signature.parameters.values() if one.name not in selves]
        named = {name: value for name, value in kwargs.items() if name not in self._ignore}
        found, errors = set(), []
        for parameters in (self._kept, of_method, list(signature.parameters.values())):
            try:
                bound = signature.replace(parameters=parameters).bind_partial(*args, **named)
                key, _ = self._default_key(_with_defaults(bound), _FORGET_ADVICE)
                found.add(CallKey.of(key, self._call))
            except (TypeError, InvalidArgument) as error:
                errors.append(error)
            if selves and not errors and args and not isinstance(args[0], Enum | None):
                break  # An object is no part of a key, so this argument is not meant as `self`.
        if not found:
            raise errors[-1]
        return found

    def _default_key(
        self, arguments: Mapping[str, Any], advice: str
    ) -> tuple[str, dict[str, object]]:
        """Return the key, and the details of the arguments that have any."""
        described, found = {}, {}
        for one in self._kept:
            if one.name not in arguments:
                raise TypeError(f"missing a required argument: {one.name!r}")
            value = arguments[one.name]
            value = list(value) if one.kind is one.VAR_POSITIONAL else value
            try:
                described[one.name] = describe(value)
                if own := details(value):
                    found[one.name] = own
            except TypeError as error:
                raise InvalidArgument(
                    f"the argument {one.name!r} of {self._definition.name} cannot be a part of a "
                    f"key, because it is or contains an object of the class {error}: "
                    + advice.replace("NAME", one.name)
                ) from None
        return f"{self._definition.name}:{hash_of(described)}", found

    def _check_default_key(self) -> None:
        definition = self._definition
        if not definition.has_own_name:
            raise InvalidArgument(
                f"a lambda, a bound method or an object has no unique name for its keys: {_ADVICE}"
            )
        for name in self._ignore:
            is_known = name in definition.signature.parameters or definition.uses(name)
            if not is_known and name not in global_names(definition.original):
                raise InvalidArgument(
                    f"ignore names {name!r}, which is no parameter of {definition.name}, and no "
                    "variable that it uses"
                )
        if unknown := definition.unknown_variables(self._ignore):
            raise InvalidArgument(
                f"{definition.name} uses variables of an enclosing function or of a decorator, "
                f"which are no part of its key: {', '.join(unknown)}. A caller could get the "
                "result of another one. Make them arguments, or build the key from them with "
                "key=lambda. If they are the same for all callers, like the database in a factory "
                f"of applications, pass ignore={[*self._ignore, *unknown]}"
            )

    def _check_request_state(self) -> None:
        if callable(self._key):
            return
        if names := sorted(request_state_of(self._definition.original) - {*self._ignore}):
            raise InvalidArgument(
                f"{self._definition.name} reads {', '.join(names)}, which can differ for each "
                "request, but is no part of its key. A caller could get the result of another "
                "one. Pass what it needs as an argument, or build the key from it with key=lambda. "
                "If the result does not depend on it, as with a database connection, use the "
                f"default key with ignore={[*self._ignore, *names]}"
            )

    def _check_constant_key(self) -> None:
        parameters = self._definition.signature.parameters
        self._check_template(str(self._key), "key=lambda {}: f{!r}")
        if names := [*parameters, *self._definition.unknown_variables(())]:
            raise InvalidArgument(
                f"the key of {self._definition.name} is constant, so all calls would get one "
                f"result, whatever the value of {', '.join(names)}: {_ADVICE}. If the key is "
                "complete, write key=lambda *_, **__: KEY"
            )

    def _check_template(self, text: str, repair: str, source: Any = None) -> None:
        """`source` is the function that has returned the text. It has its own names."""
        parameters = self._definition.signature.parameters
        own = {} if source is None else signature_of(source).parameters
        for name in _PLACEHOLDER.findall(text):
            is_position = bool(parameters) and (not name or name.isdigit())
            if is_position or name in {*parameters, *own, *self._definition.variables}:
                names = ", ".join(own if name in own else parameters)
                raise InvalidArgument(
                    f"keys and tags are not templates, so all calls of {self._definition.name} "
                    f"would have {text!r}: write {repair.format(names, text)}"
                )

    def _check_response(self) -> None:
        for one in self._definition.signature.parameters.values():
            if _is_response(one.annotation, self._definition.original):
                raise InvalidArgument(
                    f"{self._definition.name} cannot be cached, because a hit would lack the "
                    f"status, the headers and the cookies that it gives to {one.name!r}: cache a "
                    "function that returns the data, and call it from the route"
                )


def _with_defaults(bound: inspect.BoundArguments) -> dict[str, Any]:
    bound.apply_defaults()
    return bound.arguments


def _is_constant_of(function: object, text: str) -> bool:
    """Whether the function returns a literal. With braces, this is an f-string without its f."""
    constants = getattr(getattr(function, "__code__", None), "co_consts", ())
    return any(text in one if type(one) is tuple else text == one for one in constants)


def _is_response(annotation: object, function: object) -> bool:
    """Whether FastAPI or Django Ninja passes its response to a parameter with this annotation."""
    if isinstance(annotation, str) and "Response" in annotation:
        with suppress(*UNUSABLE_ANNOTATION):
            annotation = evaluate(annotation, function)
    if get_origin(annotation) is Annotated:
        annotation = get_args(annotation)[0]
    bases = annotation.__mro__ if isinstance(annotation, type) else ()
    return any(base.__module__ in _MODULES_OF_RESPONSES for base in bases)
