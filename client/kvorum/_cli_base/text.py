"""Decodes text from files and pipes.

Rule of this module: a byte-order mark selects the encoding and is not part of the text. PowerShell
writes UTF-16. Spreadsheets and some editors write UTF-8 with a byte-order mark.
"""

import codecs
import json
import re
from collections.abc import Iterator
from io import BufferedReader, TextIOWrapper
from typing import Final

from kvorum import limits
from kvorum.errors import InvalidArgument

MARKS: Final = (
    codecs.BOM_UTF8,
    codecs.BOM_UTF16_LE,  # also matches BOM_UTF32_LE, which begins with the same bytes
    codecs.BOM_UTF16_BE,
    codecs.BOM_UTF32_BE,
)
_MARK: Final = "\ufeff"
"""Concatenated files can also contain byte-order marks in the middle."""
_UNDECODED: Final = re.compile("[\udc80-\udcff]")
"""The characters with which the error handler `surrogateescape` replaces invalid bytes."""


def decode(data: bytes) -> str:
    """Decode UTF-8, or the encoding that a byte-order mark selects.

    Raises:
        UnicodeDecodeError: the bytes are not valid in this encoding.
    """
    return data.decode(detect_encoding(data) if data.startswith(MARKS) else "utf-8")


def detect_encoding(beginning: bytes) -> str:
    """Detect the encoding of a text from its first four bytes.

    The first character must be ASCII. UTF-16 and UTF-32 are also detected without a byte-order
    mark.
    """
    return json.detect_encoding(beginning)


class TextInput:
    """Reads a text file in pieces. Errors contain the line that cannot be decoded."""

    def __init__(
        self, source: BufferedReader, encoding: str | None, *, newline: str | None
    ) -> None:
        """`newline` is that of `open`: "" keeps line breaks, None converts them to "\\n"."""
        self._encoding = encoding or detect_encoding(source.peek(4)[:4])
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
