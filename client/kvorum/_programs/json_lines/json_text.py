"""JSON that preserves the spelling of numbers.

Python reads 3.10 as 3.1, and 7e10000 as infinity, which is not JSON. The command line must not
change a value. Therefore, `loads` returns a `Number` with the original text if Python would write
the number differently.
"""

import base64
import json
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NoReturn

from kvorum.codecs import Codec, decode_value, encode_value
from kvorum.codecs.value_models import InvalidValue
from kvorum.errors import DecodeError, InvalidArgument

COMPACT: Final = (",", ":")
"""The separators of stored values."""

SPACED: Final = (", ", ": ")
"""The separators of printed JSON."""

TOO_DEEP: Final = "arrays and objects are nested too deeply for Python"

_UNSAFE: Final = re.compile("[\x7f-\x9f\ud800-\udfff]")
"""The control characters that JSON does not escape, and the surrogates that represent the bytes of
a key that is not UTF-8."""
_MAX_DEPTH: Final = 100
"""A value with more levels is written as "text". The depth that Python can parse depends on its
version and on the call stack, so the import could fail where the export did not."""


@dataclass(frozen=True, slots=True)
class Number:
    """A JSON number that Python would write differently."""

    text: str


def loads(text: str) -> Any:
    """Parse a JSON value.

    Raises:
        ValueError: the text is not JSON, or contains an integer that is too long for Python.
        RecursionError: the value is nested too deeply.
    """
    return DECODER.decode(text)


def dumps(value: Any, separators: tuple[str, str] = SPACED, *, indent: int = 0) -> str:
    """Write a value from `loads` on one line, or with indentation.

    Raises:
        ValueError, TypeError: the value cannot be written as JSON.
        RecursionError: the value is nested too deeply.
    """
    if not indent:
        with suppress(TypeError):  # the fast encoder does not support `Number`
            return _ENCODERS[separators](value)
    return _write(value, separators, " " * indent, "\n" if indent else "")


def dump_line(content: Any) -> bytes:
    """Return a line of JSON that is valid UTF-8, and that cannot control a terminal."""
    line = _UNSAFE.sub(lambda found: f"\\u{ord(found[0]):04x}", dumps(content))
    return line.encode() + b"\n"


def describe_value(data: bytes, *, parse: bool = True) -> dict[str, Any]:
    """Return a stored value without loss, as one of the fields "value", "text" and "base64".

    Without `parse`, JSON is returned as "text".
    """
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode("ascii")}
    if not parse:
        return {"text": text}
    with suppress(DecodeError, InvalidArgument):
        value = decode_value(data, VALUE, "")
        is_exact = encode_value(value, VALUE, "") == data
        if is_exact and (len(text) <= 2 * _MAX_DEPTH or _depth(value) <= _MAX_DEPTH):
            return {"value": value}
    return {"text": text}


def _depth(value: Any) -> int:
    """Return the number of nested arrays and objects."""
    depth, level = 0, [value]
    while nested := [container for container in level if isinstance(container, dict | list)]:
        depth += 1
        level = [
            part
            for container in nested
            for part in (container.values() if isinstance(container, dict) else container)
        ]
    return depth


def new_decoder(
    build_object: Callable[[list[tuple[str, Any]]], Any] | None = None,
) -> json.JSONDecoder:
    """Return a decoder like that of `loads`, which passes the fields of objects to a function."""
    return json.JSONDecoder(
        parse_int=_parse_integer,
        parse_float=_parse_float,
        parse_constant=_refuse_constant,
        object_pairs_hook=build_object,
    )


def _encode(value: Any) -> bytes:
    try:
        return dumps(value, COMPACT).encode()
    except RecursionError:
        raise InvalidValue(TOO_DEEP) from None
    except UnicodeEncodeError:
        raise InvalidValue("it has half of a surrogate pair, which is not Unicode text") from None


def _parse_integer(text: str) -> int | Number:
    return Number(text) if text == "-0" else int(text)


def _parse_float(text: str) -> float | Number:
    value = float(text)
    return value if repr(value) == text else Number(text)


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")


# Creating an encoder takes longer than encoding a value, so the encoders are reused.
_ENCODERS: Final = {
    separators: json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=separators).encode
    for separators in (COMPACT, SPACED)
}
DECODER: Final = new_decoder()

VALUE: Final[Codec[Any]] = Codec("json", _encode, lambda data: loads(data.decode()))
"""The codec with which the command line reads and writes stored values."""


def _write(value: Any, separators: tuple[str, str], indent: str, line_break: str) -> str:
    """Write a value. `line_break` precedes each new line, and is empty for a single line."""
    comma, colon = separators
    inner = line_break + indent
    match value:
        case Number(text):
            return text
        case dict() if value:
            brackets = "{}"
            items = [
                _write(key, separators, "", "") + colon + _write(field, separators, indent, inner)
                for key, field in value.items()
            ]
        case list() if value:
            brackets = "[]"
            items = [_write(element, separators, indent, inner) for element in value]
        case _:
            return _ENCODERS[separators](value)
    joined = (f",{inner}" if indent else comma).join(items)
    return f"{brackets[0]}{inner}{joined}{line_break}{brackets[1]}"
