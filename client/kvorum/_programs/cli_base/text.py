"""Decodes text from files and pipes.

`json.detect_encoding` selects UTF-8, UTF-16 or UTF-32 by the first bytes. PowerShell writes UTF-16,
and spreadsheets write UTF-8 with a byte-order mark. The mark is not part of the text.
"""

import json
import re
from collections.abc import Iterator
from io import BufferedReader, TextIOWrapper
from typing import Final

from kvorum import limits
from kvorum.errors import InvalidArgument

_MARK: Final = "\ufeff"
"""Concatenated files can also contain byte-order marks in the middle."""
_UNDECODED: Final = re.compile("[\udc80-\udcff]")
"""The characters with which the error handler `surrogateescape` replaces invalid bytes."""


def decode(data: bytes) -> str:
    """Decode UTF-8, or the encoding that a byte-order mark selects.

    Raises:
        UnicodeDecodeError: the bytes are not valid in this encoding.
    """
    encoding = json.detect_encoding(data)
    # These names are guesses from zero bytes, with which binary data would silently become text.
    return data.decode("utf-8" if encoding.endswith(("-le", "-be")) else encoding)


class TextInput:
    """Reads a text file in pieces. Errors contain the line that cannot be decoded."""

    def __init__(self, source: BufferedReader, encoding: str, *, newline: str | None) -> None:
        """`newline` is that of `open`: "" keeps line breaks, None converts them to "\\n"."""
        self._encoding = encoding
        self._text = TextIOWrapper(source, self._encoding, "surrogateescape", newline)
        self._line = 1
        self.characters = 0
        """The number of characters that were read."""

    def read(self, characters: int) -> str:
        """Return this number of characters, or fewer at the end of the file."""
        try:
            return self._check(self._text.read(characters))
        except UnicodeError:
            raise self._not_text() from None

    def __iter__(self) -> Iterator[str]:
        """Iterate over the lines, including their line breaks."""
        try:
            while line := self._text.readline(limits.MAX_INPUT_BYTES + 1):
                if len(line) > limits.MAX_INPUT_BYTES:
                    raise InvalidArgument(
                        f"line {self._line} has more than {limits.MAX_INPUT_BYTES:,} characters"
                    )
                yield self._check(line).removeprefix(_MARK)
        except UnicodeError:
            raise self._not_text() from None

    def _not_text(self) -> InvalidArgument:
        """The error for invalid UTF-16 and UTF-32, which `surrogateescape` does not handle."""
        return InvalidArgument(
            f"line {self._line}: the file is binary, or its encoding is not"
            f" {self._encoding.upper()}: select the encoding, for example --encoding cp1252"
        )

    def _check(self, piece: str) -> str:
        if not piece.isascii() and (wrong := _UNDECODED.search(piece)):
            line = self._line + piece.count("\n", 0, wrong.start())
            raise InvalidArgument(
                f"line {line}: byte 0x{ord(wrong[0]) - 0xDC00:02X} is not {self._encoding.upper()}:"
                " select the encoding of the file, for example --encoding cp1252"
            )
        self._line += piece.count("\n")
        self.characters += len(piece)
        return piece
