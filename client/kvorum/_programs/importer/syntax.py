"""Splits the lines of a table into cells, with quotes as in CSV or with the escapes of dumps."""

import csv
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Protocol

from kvorum.errors import InvalidArgument

_NULL: Final = "\\N"
_ESCAPE: Final = re.compile(r"\\(.)", re.DOTALL)
_ESCAPED: Final = dict(zip("0bfnrtvZ", "\0\b\f\n\r\t\v\x1a", strict=True))
"""Those that PostgreSQL and MySQL write. Any other character after a backslash means itself."""


class Rows(Iterable[list[str]], Protocol):
    """What `csv.reader` returns."""

    @property
    def line_num(self) -> int: ...

    def __next__(self) -> list[str]: ...


@dataclass(frozen=True, slots=True)
class Syntax:
    """How a table writes its cells."""

    has_quotes: bool | None = None
    """Whether double quotes enclose cells. None: yes, but refuse rows that have two readings."""

    has_escapes: bool = False
    """Whether a backslash begins an escape sequence, and \\N is null."""

    has_short_rows: bool = False
    """Whether rows may leave out their last cells, which are then empty."""

    def rows(self, lines: Iterable[str], separator: str, *, has_spaces: bool, strict: bool) -> Rows:
        """Return the rows. Their cells still have the escape sequences, which `read` decodes."""
        if self.has_escapes:
            # The reader removes one backslash of each pair, and the one before the character.
            lines = (_ESCAPE.sub(r"\\\\\\\1", line) for line in lines)
        return csv.reader(
            lines,
            delimiter=separator,
            quoting=csv.QUOTE_NONE if self.has_quotes is False else csv.QUOTE_MINIMAL,
            escapechar="\\" if self.has_escapes else None,
            skipinitialspace=has_spaces,
            strict=strict,
        )

    def read(self, line: int, cell: str) -> str | None:
        """Return the text of a cell, or None for null."""
        if self.has_escapes:
            return None if cell == _NULL else _ESCAPE.sub(_unescape, cell)
        if cell == _NULL:
            raise InvalidArgument(
                f"line {line}: \\N is NULL in the text formats of PostgreSQL and MySQL: give"
                " --escapes --no-quotes, or only --escapes if quotes enclose the values"
            )
        # Some programs write ="007", so that Excel keeps the zeros.
        is_formula = cell.startswith('="') and cell.endswith('"') and len(cell) > len('=""')
        return cell[2:-1] if is_formula else cell


def _unescape(found: re.Match[str]) -> str:
    return _ESCAPED.get(found[1], found[1])
