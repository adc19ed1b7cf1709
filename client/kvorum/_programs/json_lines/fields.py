"""Reads and checks fields of JSON objects from other programs.

Rule of this module: an error contains the name of the field, the expected type and the actual value
or type.
"""

import base64
from datetime import UTC, datetime
from typing import Any

from kvorum._programs.json_lines.json_text import Number
from kvorum.errors import InvalidArgument
from kvorum.units import parse_duration


def check_object(value: Any, example: str) -> dict[str, Any]:
    """Return the value if it is an object. The error message contains `example`."""
    if not isinstance(value, dict):
        raise InvalidArgument(f"expected an object such as {example}, not {kind_of(value)}")
    return value


def read_text(fields: dict[str, Any], name: str) -> str:
    """Return a required string."""
    if name not in fields:
        raise InvalidArgument(f"field {name!r} is missing")
    return check_text(name, fields[name])


def check_text(name: str, value: Any) -> str:
    if not isinstance(value, str):
        raise InvalidArgument(f"field {name!r} must be a string, not {kind_of(value)}")
    return value


def read_base64(fields: dict[str, Any], name: str) -> bytes:
    """Decode a base64 field. Returns b"" if the field is missing or null."""
    encoded = fields.get(name)
    if encoded is None:
        return b""
    try:
        return base64.b64decode(check_text(name, encoded), validate=True)
    except ValueError as error:  # binascii.Error, or text with characters that are not ASCII
        raise InvalidArgument(f"field {name!r} must be base64: {error}") from None


def read_number(fields: dict[str, Any], name: str) -> float | None:
    """Return a number, or None if the field is missing or null."""
    value = fields.get(name)
    if isinstance(value, Number):
        return float(value.text)
    if value is None:
        return None
    if isinstance(value, int | float) and not isinstance(value, bool):
        return float(str(value))  # float() of a very large integer raises OverflowError
    raise InvalidArgument(f"field {name!r} must be a number, not {kind_of(value)}")


def read_ttl(fields: dict[str, Any], name: str = "ttl") -> float | None:
    """Return a TTL in seconds, or None if the field is missing, null or empty."""
    value = fields.get(name)
    if value == "":
        return None
    try:
        ttl = parse_duration(value) if isinstance(value, str) else read_number(fields, name)
    except ValueError as error:
        raise InvalidArgument(f"field {name!r}: {error}") from None
    if ttl is not None and ttl <= 0:
        raise InvalidArgument(
            f"field {name!r} must be more than 0 seconds, not {ttl:g}: omit it if the record does"
            " not expire"
        )
    return ttl


def unix_time(text: str) -> float:
    """Read a time in ISO 8601. Raises TypeError if it has no time zone, or else ValueError."""
    return (datetime.fromisoformat(text) - datetime.fromtimestamp(0, UTC)).total_seconds()


def kind_of(value: Any) -> str:
    """Describe the type of a JSON value for an error message."""
    match value:
        case None:
            return "null"
        case bool():
            return "a boolean"
        case int() | float() | Number():
            return "a number"
        case str():
            return f"the string {value[:40]!r}"
        case list():
            return "an array"
        case _:
            return "an object"
