"""Checks and encodes the data that a program keeps in a session."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from kvorum import limits
from kvorum.codecs import JSON
from kvorum.errors import InvalidArgument, LimitExceeded
from kvorum.patterns.shared.arguments import check_id, check_type

MAX_SESSION_BYTES: Final = 256 * limits.KIB
"""The maximum size of the data of a session, as JSON."""

Fields = Mapping[str, Any] | Callable[[dict[str, Any]], Mapping[str, Any]]
"""Fields to set, or a function that gets the current data and returns the fields to set."""

ID_MEMBERS: Final = ("id", "_id", "sub")
"""The members that identify an object: as in most tables, in MongoDB, and in OpenID Connect."""


def check_data(data: Mapping[str, Any]) -> dict[str, Any]:
    check_type("the data of a session", data, Mapping, "a mapping")
    return dict(zip(check_names(data), data.values(), strict=True))


def check_names(names: object) -> list[str]:
    if isinstance(names, str) or not isinstance(names, Iterable):
        raise InvalidArgument(
            f"the fields of a session must be a list of names, not {type(names).__name__}"
        )
    return [check_type("the name of a field of a session", name, str, "text") for name in names]


def encode_data(data: dict[str, Any]) -> bytes:
    """Encode the data as JSON, and check its size. Errors do not contain the data."""
    try:
        encoded = JSON.encode(data)
    except ValueError as error:
        raise InvalidArgument(f"the data of a session is not valid as JSON: {error}") from None
    size = len(encoded)
    if size > MAX_SESSION_BYTES:
        raise LimitExceeded(
            f"the data of a session has {size:,} bytes as JSON; at most {MAX_SESSION_BYTES:,} are "
            "allowed: store large data under a separate key",
            limit="MAX_SESSION_BYTES",
            maximum=MAX_SESSION_BYTES,
            actual=size,
        )
    return encoded


def is_set(value: object) -> bool:
    """Whether this value of a login field can give rights."""
    return not (value is None or value is False or (isinstance(value, str) and not value))


def login_value(data: Mapping[Any, Any], field: str) -> Any:
    """The value of a login field, or None if it is not set. An object counts by its ID."""
    value: Any = data.get(field)
    if value is None and "." in field:
        value = data
        for part in field.split("."):
            value = value.get(part) if isinstance(value, Mapping) else None
    if isinstance(value, str):
        return value or None
    if isinstance(value, dict):
        return next((value[name] for name in ID_MEMBERS if is_set(value.get(name))), value or None)
    return value if is_set(value) else None


def user_in(data: Mapping[str, Any], field: str | None) -> str | None:
    """The user as text. None if the field is missing, or if its value cannot name a user."""
    if not field or (value := login_value(data, field)) is None:
        return None
    try:
        return check_id("the user", value)
    except InvalidArgument:
        return None
