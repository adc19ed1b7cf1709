"""The rules that decide the value of a feature flag. They use no store, clock or random numbers.

The first rule that applies decides:

1. A flag that is not `enabled` is off for all users.
2. The flag is on for the `users` of its list, and for a context whose attributes match `where`.
   A collection matches if one of its elements does. Integers and UUIDs are compared as text, and an
   enum by its value. Unless the context has such an attribute, `user_id` and `userId` in `where`
   mean the id of the user. A value that cannot be compared, such as a dict, fails only this rule.
   A collection that cannot be read raises `UnfitContext` if the result depends on it.
3. The flag is on for a percentage of the users: for none at 0, for all at 100, and otherwise for
   those whose bucket is below the percentage. A higher percentage therefore keeps the flag on for
   all previous users. Between 0 and 100, the flag is off for an unknown user.

The bucket is a number below one million. It is computed with SHA-256 from the salt of the flag and
the id of the user. It is therefore the same in all processes, on all machines and in all versions,
and different for each flag.

If a flag with variants is on, the user gets one of them according to their weights. Another part of
the same hash selects it, so a new percentage does not change the variant of a user. An unknown user
gets the first variant by name that has a weight.
"""

import json
from collections.abc import Iterable, Mapping, Sized
from collections.abc import Set as AbstractSet
from copy import deepcopy
from dataclasses import dataclass, field, fields, replace
from enum import Enum, StrEnum
from functools import cached_property
from hashlib import sha256
from inspect import getfullargspec
from typing import Any, Final
from uuid import UUID

from kvorum import keys
from kvorum.codecs import JSON
from kvorum.errors import DecodeError, InvalidArgument

BUCKETS: Final = 1_000_000
MAX_WEIGHT: Final = 1_000_000_000
"""The maximum for one variant. It keeps the sum of all weights finite."""
_WHOLE: Final = 2.0**64
USER_ID_NAMES: Final = ("user_id", "userId")
"""Both spellings name the user, so that one rule or context serves Python and TypeScript."""
_NAMES_OF_IDS: Final = frozenset({"userid", "user", "uid", "id", "targetingkey"})
_MAX_EXACT_FLOAT: Final = 2**53 - 1

UserId = str | int | UUID
"""The id of a user. It is compared as text: 42 and "42" are the same user."""

Scalar = str | int | float | bool | None
"""A value that an attribute is compared with."""

type _Comparable = tuple[bool, Scalar]


class UnfitContext(InvalidArgument):
    """A context is valid, but the present rules of a flag cannot be applied to it.

    An operator can cause this by a change of the rules, so a check then returns its default.
    """


class Reason(StrEnum):
    """The reason for the value of a flag, in the terms of OpenFeature."""

    DISABLED = "DISABLED"
    """The flag is not enabled, and therefore off for all users."""
    STATIC = "STATIC"
    """The flag has the same value for all users."""
    TARGETING_MATCH = "TARGETING_MATCH"
    """The user is in the list, or the attributes match."""
    SPLIT = "SPLIT"
    """The bucket of the user has decided."""
    DEFAULT = "DEFAULT"
    """The flag has rules for some users, but none of them applies to this context."""
    STALE = "STALE"
    """The value comes from a copy that may be outdated."""
    ERROR = "ERROR"
    """The flag could not be evaluated."""


@dataclass(frozen=True, slots=True)
class Context:
    """The user and the attributes for which a flag is evaluated.

    A `user_id` is text, an int or a UUID. If it is missing or empty, the user is unknown.
    """

    user_id: UserId | None = None
    attributes: Mapping[str, Any] = field(default_factory=dict)


class EditedUsers(frozenset[Any]):
    """The ids that a function of `edit` gets: `7 in users` and `users - {7}` also find "7".

    Other flags have a plain set, because programs store and cache them.
    """

    __slots__ = ()

    def __contains__(self, user: object) -> bool:
        return super().__contains__(user) or super().__contains__(_as_text(user))

    def difference(self, *others: Iterable[object]) -> frozenset[Any]:
        removed = [user for other in others for user in other]
        return EditedUsers(super().difference(removed, map(_as_text, removed)))

    def __sub__(self, other: AbstractSet[object]) -> frozenset[Any]:
        return self.difference(other)

    def __or__(self, other: AbstractSet[object]) -> frozenset[Any]:
        return EditedUsers(self.union(other))

    def __repr__(self) -> str:
        return repr(frozenset(self))

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy is a plain set."""
        return frozenset, (list(self),)


class _AttributeRule:
    """The base class of `Flag` that evaluates `where` with cached sets.

    The sets are not fields of `Flag`, because they would then appear in pickles and in `asdict`.
    """

    where: Mapping[str, tuple[Scalar, ...]]

    def matches(self, attributes: Mapping[str, Any], user: str | None = None) -> bool:
        """Whether the attributes and the user match `where`. An empty `where` matches nothing."""
        problem = ""
        for name, values in self._sets.items():
            try:
                if not (
                    _has_one_of(name, attributes[name], values)
                    if name in attributes
                    else name in USER_ID_NAMES and user and (False, user) in values
                ):
                    return False
            except UnfitContext as error:  # A further attribute may still decide.
                problem = error.message
        if problem:
            raise UnfitContext(problem)
        return bool(self.where)

    @cached_property
    def _sets(self) -> Mapping[str, frozenset[_Comparable]]:
        return {name: frozenset(map(_comparable, values)) for name, values in self.where.items()}


@dataclass(frozen=True, slots=True)
class Flag(_AttributeRule):
    """A feature flag as it is stored. Invalid fields raise `InvalidArgument`."""

    name: str

    percentage: float = 0
    """The percentage of the users for whom the flag is on, from 0 to 100."""

    users: frozenset[str] = frozenset()
    """Users for whom the flag is on, regardless of the percentage. All ids are text here."""

    where: Mapping[str, tuple[Scalar, ...]] = field(default_factory=dict)
    """Values by attribute. The flag is on for a context that has one of the values for each
    attribute."""

    variants: Mapping[str, Any] = field(default_factory=dict)
    """JSON values by name. Users for whom the flag is on get one of them. If empty, it is True or
    False."""

    weights: Mapping[str, float] = field(default_factory=dict)
    """The share of each variant by name, from 0 to MAX_WEIGHT. If empty, all variants have the
    same."""

    enabled: bool = True
    """False turns the flag off for all users, and keeps the other fields."""

    salt: str = ""
    """Determines the buckets. Flags with the same salt and percentage are on for the same users."""

    description: str = ""

    revision: int = field(default=0, compare=False)
    """The revision of the record, if the flag was read from a store."""

    def __post_init__(self) -> None:
        keys.check_name(self.name, "a feature flag")
        _check_number(self.name, "its percentage", self.percentage, 100)
        _check_texts(self.name, "users", self.users)
        for attribute, values in self.where.items():
            _check_texts(self.name, "attributes", [attribute])
            for value in values:
                if not isinstance(value, Scalar):
                    raise _invalid(self.name, f"the attribute {attribute!r} has an invalid value")
        _check_variants(self.name, self.variants, self.weights)
        _check_texts(self.name, "salt", [self.salt])
        if "\0" in self.salt:
            raise _invalid(self.name, "its salt contains NUL")
        _check_type(self.name, "enabled", self.enabled, bool)
        _check_type(self.name, "description", self.description, str)

    def replace(self, **changes: Any) -> Flag:
        """Return a copy with other fields, which are given as for `FeatureFlags.set`."""
        kept = {one.name: getattr(self, one.name) for one in fields(self) if one.compare}
        return replace(make(**kept | changes), revision=self.revision)

    def evaluate(self, context: Context | Mapping[str, Any] | None = None) -> Decision:
        """Decide the value for a context. Raise `InvalidArgument` if the context is invalid."""
        decision = decide(self, read_context(context))
        return replace(decision, value=deepcopy(decision.value))

    def encode(self) -> bytes:
        """Encode the flag as JSON. Raise `InvalidArgument` if a variant is not a JSON value."""
        record = {
            "percentage": self.percentage,
            "users": sorted(self.users),
            "where": dict(self.where),
            "variants": dict(self.variants),
            "weights": dict(self.weights),
            "enabled": self.enabled,
            "salt": self.salt,
            "description": self.description,
        }
        try:
            return JSON.encode(record)
        except ValueError as error:
            raise _invalid(self.name, f"it is not valid as JSON: {error}") from None


@dataclass(frozen=True, slots=True)
class Decision:
    """The value of a flag for a context."""

    enabled: bool
    variant: str | None
    """The name of the variant. Without variants: "on" or "off". None if a flag with variants is
    off."""
    value: Any
    """The value of the variant. Without variants: True or False. None if a flag with variants is
    off."""
    reason: Reason
    bucket: int | None
    """The bucket of the user, from 0 to 999,999. None if the user is unknown."""


def make(
    name: str,
    *,
    percentage: float,
    users: Iterable[UserId],
    where: Mapping[str, Iterable[Scalar | UUID | Enum]],
    variants: Mapping[str, Any],
    weights: Mapping[str, float],
    enabled: bool,
    salt: str | None,
    description: str,
) -> Flag:
    """Create a flag from arguments or from a stored record. Raise `InvalidArgument`."""
    try:
        return Flag(
            name=name,
            percentage=percentage,
            users=frozenset(map(_as_text, _check_not_text(users))),
            where={
                attribute: tuple(map(_as_scalar, _check_not_text(values)))
                for attribute, values in where.items()
            },
            variants=dict(variants),
            weights=dict(weights),
            enabled=enabled,
            salt=name if salt is None else salt,
            description=description,
        )
    except (TypeError, AttributeError, ValueError) as error:
        if isinstance(error, InvalidArgument):
            raise
        raise _invalid(name, str(error)) from error


_STORED_FIELDS: Final = tuple(getfullargspec(make).kwonlyargs)


def decode(key: str, name: str, data: bytes, revision: int) -> Flag:
    """Decode a record. Raise `DecodeError` if it is not a flag, or if it has unknown rules."""
    try:
        return replace(make(name, **_check_fields(json.loads(data))), revision=revision)
    except (TypeError, ValueError, RecursionError) as error:
        raise DecodeError(
            f"the value of {key!r} is not a feature flag: {error}", key=key, type="flag"
        ) from error


def _check_fields(record: object) -> dict[str, Any]:
    if not isinstance(record, dict):
        raise InvalidArgument("it is not a JSON object")
    record.setdefault("salt", None)  # It is the only field that may be null.
    if missing := ", ".join(name for name in _STORED_FIELDS if name not in record):
        raise InvalidArgument(
            f"it lacks the fields {missing}. Delete the key, and create the flag with "
            "FeatureFlags.set or `kvorum flag set`"
        )
    if unknown := ", ".join(repr(name) for name in record if name not in _STORED_FIELDS):
        raise InvalidArgument(f"this version of kvorum does not know the fields {unknown}")
    return record


def read_context(given: object) -> Context:
    """Return a `Context` whose `user_id` is text. Raise `InvalidArgument` for anything else.

    Accepts a `Context`, a mapping of attributes that can include a `user_id` or `userId`, or None
    for an unknown user. Whether a context is valid does not depend on any flag.
    """
    match given:
        case Context():
            context = given
        case None:
            context = Context()
        case Mapping():
            attributes = dict(given)
            context = Context(_pop_user(attributes), attributes)
        case _:
            raise InvalidArgument(
                f"the context of a flag must be a Context or a mapping, not {type(given).__name__}"
            )
    user = _as_user(context.user_id)
    if user is not None and not isinstance(user, str):
        raise InvalidArgument(
            f"the user_id of a context must be text, an int or a UUID, not {type(user).__name__}"
        )
    others: object = context.attributes
    if not isinstance(others, Mapping):
        raise InvalidArgument(
            f"the attributes of a context must be a mapping, not {type(others).__name__}"
        )
    return context if user is context.user_id else replace(context, user_id=user)


def decide(flag: Flag, context: Context) -> Decision:
    """Evaluate the flag for a context that `read_context` has returned."""
    user: Any = context.user_id or None  # It is text here.
    bucket, point = (None, 0.0) if user is None else _bucket_and_point(flag.salt, user)
    is_targeted = bool(flag.users or flag.where)
    is_in_share = flag.percentage == 100 or (
        bucket is not None and bucket < flag.percentage * (BUCKETS / 100)
    )
    try:
        is_match = flag.enabled and (user in flag.users or flag.matches(context.attributes, user))
    except UnfitContext:
        if not is_in_share:
            raise
        is_match = False
    if not flag.enabled:
        enabled, reason = False, Reason.DISABLED
    elif is_match:
        enabled, reason = True, Reason.TARGETING_MATCH
    elif flag.percentage in (0, 100):
        enabled, reason = is_in_share, Reason.DEFAULT if is_targeted else Reason.STATIC
    else:
        enabled, reason = is_in_share, Reason.DEFAULT if bucket is None else Reason.SPLIT
    if not flag.variants:
        return Decision(enabled, "on" if enabled else "off", enabled, reason, bucket)
    if not enabled:
        return Decision(False, None, None, reason, bucket)
    if len(flag.variants) > 1 and reason is not Reason.TARGETING_MATCH:
        reason = Reason.DEFAULT if bucket is None else Reason.SPLIT
    variant = _variant(flag, point)
    return Decision(True, variant, flag.variants[variant], reason, bucket)


def check_user_id(flag: Flag, given: object, context: Context) -> None:
    """Raise `UnfitContext` if the flag needs a `user_id`, and the context has `uid` or the like.

    Other contexts without a user are no mistake, because a visitor may be anonymous.
    """
    if context.user_id is not None or not flag.enabled:
        return
    selects_users = flag.users or any(
        name in flag.where and name not in context.attributes for name in USER_ID_NAMES
    )
    is_decisive = flag.percentage < 100 and (selects_users or flag.percentage > 0)
    if not (is_decisive or len(flag.variants) > 1):
        return
    if isinstance(given, Mapping) and any(name in given for name in USER_ID_NAMES):
        return
    for name, value in context.attributes.items():
        is_id = str(name).lower().replace("_", "") in _NAMES_OF_IDS
        if is_id and value is not None and name not in flag.where:
            raise UnfitContext(
                f"the flag {flag.name!r} selects users by their user_id, but its context has only "
                f'the attribute {name!r}: pass the id as user_id, or "" for an unknown user'
            )


def _pop_user(attributes: dict[str, Any]) -> Any:
    """Remove the id of the user from the attributes, and return it."""
    user, other = attributes.pop("user_id", None), attributes.pop("userId", None)
    if other is None:
        return user
    if user is not None and (_as_user(user) or "") != (_as_user(other) or ""):
        raise InvalidArgument("the context has a user_id and another userId: pass only one of them")
    return other


def _as_user(given: object) -> Any:
    """False is an unknown user, as in `is_logged_in and user.id`."""
    return "" if given is False else _as_text(given)


def _as_text(user: object) -> Any:
    """The id as text. Other objects are returned unchanged: their text can differ between
    processes."""
    is_id = isinstance(user, int | UUID) and not isinstance(user, bool)
    return str(user) if is_id else user


def _bucket_and_point(salt: str, user: str) -> tuple[int, float]:
    """The bucket of the user, and an independent number from 0 to 1 that selects the variant."""
    # A salt contains no NUL. Two different pairs of salt and user therefore never form the same
    # text.
    digest = sha256(f"{salt}\0{user}".encode("utf-8", "surrogatepass")).digest()
    return (
        int.from_bytes(digest[:8]) % BUCKETS,
        int.from_bytes(digest[8:16]) / _WHOLE,
    )


def _variant(flag: Flag, point: float) -> str:
    names = sorted(flag.variants)  # the order in which they were given has no meaning
    weights = [flag.weights.get(name, 0.0) if flag.weights else 1.0 for name in names]
    left = point * sum(weights)
    for name, weight in zip(names, weights, strict=True):
        if left < weight:
            return name
        left -= weight
    return max(name for name, weight in zip(names, weights, strict=True) if weight)


def _as_scalar(value: object) -> Any:
    if isinstance(value, Enum) and not isinstance(value, Scalar):
        value = value.value
    return str(value) if isinstance(value, UUID) else value


def _has_one_of(name: str, attribute: Any, values: frozenset[_Comparable]) -> bool:
    if isinstance(attribute, list | tuple | set | frozenset):
        return any(_is_among(element, values) for element in attribute)
    if isinstance(attribute, Scalar | Enum | bytes | Mapping) or not isinstance(
        attribute, Iterable
    ):
        return _is_among(attribute, values)
    elements = _elements(name, attribute)
    if any(_is_among(element, values) for element in elements):
        return True
    for element in elements:
        if not isinstance(_as_scalar(element), Scalar):  # such as the models of a query set
            raise _unreadable(name, f"it contains a {type(element).__name__}")
    return False


def _elements(name: str, attribute: Iterable[object]) -> list[object]:
    """The elements of a collection. Text has none, and an iterator would be used up."""
    reason = "it is no collection"
    try:
        if isinstance(attribute, Sized) and not hasattr(attribute, "splitlines"):
            return list(attribute)
    except Exception as error:  # noqa: BLE001 - a query set fails in an async view, for example
        reason = f"reading it has raised {type(error).__name__}"
    raise _unreadable(name, reason)


def _unreadable(name: str, reason: str) -> UnfitContext:
    return UnfitContext(
        f"no rule can match the attribute {name!r} of the context, because {reason}: pass a list "
        "of texts or numbers, or one such value"
    )


def _is_among(given: object, values: frozenset[_Comparable]) -> bool:
    given = _as_scalar(given)
    if not isinstance(given, Scalar):  # Comparing other objects can raise errors.
        return False
    try:
        return _comparable(given) in values
    except TypeError:  # A subclass with its own `__eq__` has no hash.
        return _comparable(given) in tuple(values)


def _comparable(value: Scalar) -> _Comparable:
    """Return a form of the value in which 42 equals "42", and True differs from 1.

    TypeScript cannot tell 42.0 from 42, so both are the same here too.
    """
    if isinstance(value, bool):
        return True, value
    is_whole = isinstance(value, float) and value.is_integer() and abs(value) <= _MAX_EXACT_FLOAT
    return False, str(int(value or 0)) if is_whole or isinstance(value, int) else value


def _check_number(name: str, what: str, given: object, maximum: int) -> None:
    if isinstance(given, bool) or not isinstance(given, int | float) or not 0 <= given <= maximum:
        raise _invalid(name, f"{what} must be a number from 0 to {maximum:,}, not {given!r}")


def _check_type(name: str, what: str, given: object, kind: type) -> None:
    if not isinstance(given, kind):
        raise _invalid(name, f"{what} must be {kind.__name__}, not {type(given).__name__}")


def _check_texts(name: str, what: str, texts: Iterable[object]) -> None:
    for text in texts:
        if not isinstance(text, str) or not text:
            raise _invalid(name, f"its {what} must be text that is not empty, not {text!r}")


def _check_variants(
    name: str, variants: Mapping[str, object], weights: Mapping[str, object]
) -> None:
    _check_texts(name, "variants", variants)
    if weights and weights.keys() != variants.keys():
        raise _invalid(name, "its weights must have the same names as its variants")
    for variant, weight in weights.items():
        _check_number(name, f"the weight of {variant!r}", weight, MAX_WEIGHT)
    if weights and not any(weights.values()):
        raise _invalid(name, "at least one weight must be above 0")


def _check_not_text(values: Iterable[Any]) -> Iterable[Any]:
    if isinstance(values, str):
        raise TypeError(f"a list is needed, not the text {values!r}")
    return values


def _invalid(name: object, why: str) -> InvalidArgument:
    return InvalidArgument(f"the feature flag {name!r} is invalid: {why}")
