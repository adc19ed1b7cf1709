"""Converts text without a type to a value.

Rule of this module: the stored value has the same spelling as the text. For example, 3.10 can be a
version, 1234e56 the beginning of a hash, and 007 a part number. A text becomes a number only if the
number is written back in the same way.
"""

import sys
from typing import Annotated, Any

import typer

from kvorum import codecs, limits
from kvorum._base.protocol.bounded_input import read_all
from kvorum._programs.cli_base.options import STDIN
from kvorum._programs.cli_base.text import decode
from kvorum._programs.json_lines import json_text
from kvorum.errors import InvalidArgument

TextOption = Annotated[bool, typer.Option("--text", help="Store the value as UTF-8 text.")]
BytesOption = Annotated[bool, typer.Option("--bytes", help="Store the bytes unchanged.")]


def read_argument(value: str, key: str, *, as_text: bool, as_bytes: bool) -> bytes:
    """Return the stored form of a value on the command line, or of stdin. Errors name the key."""
    if as_text and as_bytes:
        raise typer.BadParameter("give --text or --bytes, not both")
    if value == STDIN:
        given = read_all(sys.stdin.buffer, limits.MAX_INPUT_BYTES, "stdin")
    else:
        given = value.encode(errors="surrogateescape")
    if as_bytes:
        return given
    try:
        content = decode(given)
    except UnicodeDecodeError as error:
        raise InvalidArgument(
            f"the value is not {error.encoding.upper()} ({error}); store it with --bytes"
        ) from None
    return content.encode() if as_text else encode(read_typed(content), key)


def read_typed(text: str) -> Any:
    """Parse JSON and return any other text unchanged, like `kvorum put`."""
    try:
        value = json_text.loads(text)
    except ValueError, RecursionError:
        return text
    return value.text if isinstance(value, json_text.Number) else value


def read_document(text: str) -> Any:
    """Parse a JSON object or array, and return any other text unchanged.

    This function is for many values of the same kind, such as a column of prices: 3.10 and 3.15
    must have the same type.
    """
    value = read_typed(text) if text.lstrip()[:1] in ("{", "[") else text
    return value if isinstance(value, dict | list) else text


def encode(value: Any, key: str) -> bytes:
    """Return the stored form of a value that `read_typed` or `read_document` returned.

    Raises:
        InvalidArgument, LimitExceeded: the value cannot be stored. The message contains the key.
    """
    return codecs.encode_value(value, json_text.VALUE, key)
