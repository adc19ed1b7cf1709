"""Reads the variables of .env files, with the rules of python-dotenv for quotes and comments."""

import re
from collections import Counter
from collections.abc import Iterator
from io import StringIO
from typing import Final

from kvorum import limits
from kvorum._programs.cli_base.text import TextInput
from kvorum._programs.importer.json_values import Item
from kvorum.errors import InvalidArgument

_COMMENTS: Final = re.compile(r"(?:[\ufeff\s]|(?:#|//|; )[^\r\n]*)*+")
_ASSIGNMENT: Final = re.compile(r"(?!sep=.\W*\n)(export[ \t]+)?[A-Za-z_][\w.-]*[ \t]*=")
"""`sep=;` is the first line of some CSV files."""

_MARK: Final = re.compile("^\ufeff", re.MULTILINE)
"""Concatenated files can have byte-order marks in the middle."""


def begins_with_variable(beginning: str) -> bool:
    return bool(_ASSIGNMENT.match(_COMMENTS.sub("", beginning, count=1)))


def read_variables(source: TextInput, notes: Counter[str]) -> Iterator[Item]:
    """Convert each variable to an object with the fields `key` and `value`.

    Raises:
        InvalidArgument: a line is neither a variable nor a comment.
    """
    from dotenv.parser import parse_stream  # noqa: PLC0415 - only this format needs it

    content = source.read(limits.MAX_SETTINGS_FILE_BYTES + 1)
    if len(content) > limits.MAX_SETTINGS_FILE_BYTES:
        raise InvalidArgument(
            f"a .env file can have {limits.MAX_SETTINGS_FILE_BYTES:,} characters: divide it, or"
            " convert it to JSON"
        )
    for binding in parse_stream(StringIO(_MARK.sub("", content))):
        text = binding.original.string  # begins with the empty lines above the variable
        line = binding.original.line + text.removesuffix(text.lstrip()).count("\n")
        if binding.value is not None and not binding.error:
            if "${" in binding.value:
                notes["values with ${NAME}, which was not replaced"] += 1
            yield Item(line, {"key": binding.key, "value": binding.value})
        elif binding.error or binding.key is not None:
            raise InvalidArgument(
                f"line {line}: expected NAME=value with closed quotes, as in a .env file; if the"
                " file is a table, give --format csv"
            )
