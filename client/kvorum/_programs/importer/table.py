"""Reads the rows of CSV files from spreadsheets and databases.

The header is the first line that contains the column of the keys, unless a line above it could also
be a header. Other lines above it, such as a title or the `sep=;` of Excel, are skipped. The
separator is the one with which the header is found.
"""

import csv
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Final

from kvorum import limits
from kvorum._programs.cli_base.text import TextInput
from kvorum._programs.importer import unsupported
from kvorum._programs.importer.json_values import Item
from kvorum._programs.importer.syntax import Syntax
from kvorum.errors import InvalidArgument

SEPARATORS: Final = ",;\t|"
MAX_LINES_ABOVE: Final = 20
"""The header must be within this number of lines."""


_RULER: Final = re.compile(r"(?=.*--)[\s,;|+:=-]*")
"""The line below the header of a table that is formatted for people."""
_MARKS: Final = ("=", "\\")
"""The first characters of cells that need special treatment."""
_OFTEN_UNQUOTED: Final = "\t|"
"""The separators of files in which a double quote is often an ordinary character."""


@dataclass(frozen=True, slots=True)
class _Header:
    position: int
    """The number of lines above the header."""

    separator: str
    names: Sequence[str]
    row: Sequence[str]
    """The original cells of the header. Empty if the user gave the names of the columns."""

    has_spaces: bool = False
    """Whether a space follows each separator. It is not part of the values."""


class Table:
    """Iterates over the rows as objects with the names of the columns. Empty rows are skipped."""

    def __init__(
        self,
        source: TextInput,
        key: str,
        columns: Sequence[str],
        skip_lines: int | None,
        notes: Counter[str],
        *,
        syntax: Syntax,
    ) -> None:
        """Read the header.

        Args:
            key: the column of the keys. Upper and lower case are equal.
            columns: the names of the columns, for a file without a header.
            skip_lines: the number of lines above the table, if the user has given it.

        Raises:
            InvalidArgument: there is no such column, or it is not clear which line is the header.
        """
        csv.field_size_limit(limits.MAX_VALUE_BYTES)
        lines = iter(source)
        beginning: list[str] = []
        for line in lines:
            beginning.append(line)
            searched = len(beginning) - (skip_lines or 0)
            if searched == MAX_LINES_ABOVE or source.characters > limits.MAX_INPUT_BYTES:
                break
        if columns:
            self._header = _given_header(syntax, beginning, columns, key, skip_lines or 0)
        else:
            self._header = _find_header(syntax, beginning, key, skip_lines or 0)
        above = beginning[skip_lines or 0 : self._header.position]
        if skip_lines is None:
            unsupported.refuse_markdown("".join(above))
            _check_lines_above(syntax, above, beginning[len(above) :], key)
        notes.update("skipped lines above the header" for line in above if _has_content(line))
        self.separator = self._header.separator
        self._lines = chain(beginning[self._header.position :], lines)
        self._notes = notes
        self._key = key.casefold()
        self._names = {name.casefold() for name in self._header.names if name}
        self._syntax = syntax
        self._row_characters = 0
        self._row_lines: list[str] = []

    def __iter__(self) -> Iterator[Item]:
        """Raises `InvalidArgument`, with the line number, if a row does not match the header."""
        header = self._header
        rows = self._syntax.rows(
            self._counted_lines(), header.separator, has_spaces=header.has_spaces, strict=True
        )
        first = line = header.position + 1
        try:
            for row in rows:
                if len(self._row_lines) > 1:
                    self._refuse_joined_rows(line)
                self._row_characters = 0
                self._row_lines.clear()
                if row == header.row or self._is_header(line, row):
                    # Concatenated files contain the header several times.
                    if line > first:
                        self._notes["skipped rows that repeat the header"] += 1
                elif any(map(str.strip, row)):
                    yield Item(line, _name_cells(self._syntax, line, row, header.names))
                    if not header.names[0] and row[0].strip():
                        self._notes["ignored numbers in the first column, which has no name"] += 1
                line = first + rows.line_num
        except csv.Error as error:
            raise InvalidArgument(
                f"line {line}: not CSV: {error}; give --no-quotes if double quotes are ordinary"
                " characters in this file, or --escapes if a backslash escapes them"
            ) from None

    def _refuse_joined_rows(self, line: int) -> None:
        """Refuse a row of several lines if each of them could be a row by itself."""
        separator, lines = self.separator, [one for one in self._row_lines if one.strip()]
        if self._syntax.has_quotes is not None or separator not in _OFTEN_UNQUOTED:
            return
        if all(one.count(separator) + 1 == len(self._header.names) for one in lines):
            raise InvalidArgument(
                f"line {line}: double quotes join {len(lines):,} lines that each have all columns:"
                " give --no-quotes if the quotes are ordinary characters, or --quotes if they"
                " enclose one cell"
            )

    def _counted_lines(self) -> Iterator[str]:
        """Limit the length of a row, which can have any number of lines."""
        for line in self._lines:
            self._row_characters += len(line)
            if self._row_characters > limits.MAX_INPUT_BYTES:
                raise csv.Error(f"the row has more than {limits.MAX_INPUT_BYTES:,} characters")
            self._row_lines.append(line)
            yield line

    def _is_header(self, line: int, row: Sequence[str]) -> bool:
        """Whether a row repeats the header in another spelling. Refuses a different header."""
        if not self._header.row or self._key not in "".join(row).casefold():
            return False
        cells = [_normalize(cell).casefold() for cell in row]
        if cells == [name.casefold() for name in self._header.names]:
            return True
        if self._key in cells and 2 * len(self._names & set(cells)) > len(self._names):
            raise InvalidArgument(
                f"line {line}: the row looks like a second header with other columns, or another"
                " order: import each table by itself. If the row is data, name the columns with"
                " --columns, and skip the first header with --skip-lines"
            )
        return False


def _find_header(syntax: Syntax, lines: Sequence[str], key: str, skipped: int) -> _Header:
    for position in range(skipped, len(lines)):
        for separator in SEPARATORS:
            cells, end = _first_row(syntax, lines[position:], separator)
            has_spaces = len(cells) > 1 and all(cell.startswith(" ") for cell in cells[1:])
            if has_spaces:
                cells, end = _first_row(syntax, lines[position:], separator, has_spaces=True)
            names = [_normalize(cell) for cell in cells]
            if key.casefold() not in map(str.casefold, names):
                continue
            _check_names(names, f"line {position + 1}")
            below = position + end
            if below < len(lines) and _RULER.fullmatch(lines[below]):
                raise InvalidArgument(
                    f"line {below + 1}: the line of dashes belongs to a table that is formatted for"
                    " people: export it as CSV, or remove the line if the rest is CSV"
                )
            return _Header(position, separator, names, cells, has_spaces)
    unsupported.refuse_markdown("".join(lines[skipped:]))
    raise InvalidArgument(
        f"the CSV file has no column {key!r}: select the column of the keys with --key NAME, or"
        " name all columns with --columns key,value if there is no header; the file begins with"
        f" {_first_line(lines[skipped:])!r}; {unsupported.ADVICE}"
    )


def _check_lines_above(
    syntax: Syntax, above: Sequence[str], table: Sequence[str], key: str
) -> None:
    """Refuse a header that could be a row of a table that begins above it."""
    for position, line in enumerate(above):
        for separator in SEPARATORS:
            cells, _ = _first_row(syntax, above[position:], separator)
            header, _ = _first_row(syntax, table, separator)
            # A title fills fewer cells than a header. The first column can have no name.
            filled = sum(bool(cell.strip()) for cell in cells[1:])
            is_as_wide = len(cells) == len(header) and filled >= sum(map(bool, header[1:]))
            if is_as_wide and filled and _has_content(line):
                raise InvalidArgument(
                    f"line {len(above) + 1} has the cell {key!r}, but line {position + 1} could"
                    f" also be the header: give --skip-lines {len(above)} if the table begins on"
                    f" line {len(above) + 1}, or select a column of {line.strip()[:60]!r} with"
                    " --key NAME"
                )


def _has_content(line: str) -> bool:
    return bool(line.removeprefix("sep=").strip(f'{SEPARATORS}" \r\n'))


def _first_row(
    syntax: Syntax, lines: Sequence[str], separator: str, *, has_spaces: bool = False
) -> tuple[Sequence[str], int]:
    """Return the cells of the first row, and its number of lines: cells can have line breaks."""
    rows = syntax.rows(lines, separator, has_spaces=has_spaces, strict=False)
    try:
        cells = next(rows, [])
    except csv.Error:
        raise InvalidArgument(
            f"the file is not CSV: it begins with a cell of more than {limits.MAX_VALUE_BYTES:,}"
            " characters"
        ) from None
    if len(cells) > limits.MAX_IMPORT_FIELDS:
        raise InvalidArgument(f"the file has more than {limits.MAX_IMPORT_FIELDS:,} columns")
    return cells, rows.line_num


def _normalize(name: str) -> str:
    """Remove line breaks and surrounding spaces, which spreadsheets do not show."""
    return " ".join(name.split())


def _check_names(names: Sequence[str], where: str) -> None:
    """Refuse two columns with the same name, because only one of them could be stored."""
    found = set[str]()
    for name in names:
        if name and name.casefold() in found:
            raise InvalidArgument(
                f"{where}: two columns have the name {name!r} (upper and lower case are equal):"
                " rename one of them"
            )
        found.add(name.casefold())


def _first_line(lines: Sequence[str]) -> str:
    return next((line.strip() for line in lines if line.strip()), "")[:60]


def _given_header(
    syntax: Syntax, lines: Sequence[str], columns: Sequence[str], key: str, skipped: int
) -> _Header:
    """Find the separator that splits the first row into the given number of columns."""
    _check_names(columns, "--columns")
    wanted = [name.casefold() for name in columns]
    if key.casefold() not in wanted:
        raise InvalidArgument(
            f"--columns does not contain the column of the keys, {key!r}: add it, or give its name"
            " with --key"
        )
    above = next((at for at in range(skipped, len(lines)) if lines[at].strip()), skipped)
    for separator in reversed(SEPARATORS):  # the comma comes last: a;3,50 contains a decimal comma
        cells, _ = _first_row(syntax, lines[above:], separator)
        if len(cells) == len(columns):
            is_header = [_normalize(cell).casefold() for cell in cells] == wanted
            return _Header(above, separator, columns, cells if is_header else ())
    raise InvalidArgument(
        f"the file does not have the {len(columns)} columns that --columns names: it begins with"
        f" {_first_line(lines[skipped:])!r}; give --skip-lines N if this is a title, or --no-quotes"
        " if double quotes are ordinary characters"
    )


def _name_cells(
    syntax: Syntax, line: int, row: list[str], names: Sequence[str]
) -> dict[str, str | None]:
    if len(row) < len(names):
        if not syntax.has_short_rows:
            raise InvalidArgument(
                f"line {line}: the row has {len(row)} columns, and the header {len(names)}: give"
                " --short-rows if its last cells are empty, as Excel can write them. Otherwise, the"
                " file is incomplete, or a value with a line break lacks its double quotes"
            )
        row = row + [""] * (len(names) - len(row))
    # Spreadsheets add separators for empty columns to the end of rows.
    if any(row[len(names) :]):
        raise InvalidArgument(
            f"line {line}: the row has {len(row)} columns, and the header {len(names)}: use double"
            " quotes around values that contain the separator, or give --escapes if a backslash"
            " precedes it"
        )
    is_escaped = syntax.has_escapes
    cells = [syntax.read(line, one) if is_escaped or one[:1] in _MARKS else one for one in row]
    if "" in names:
        _check_unnamed(line, [cell or "" for cell in cells], names)
    return {name: cell for name, cell in zip(names, cells, strict=False) if name}


def _check_unnamed(line: int, row: Sequence[str], names: Sequence[str]) -> None:
    """Raise an error for a value that would be lost, because its column has no name."""
    for position, (name, cell) in enumerate(zip(names, row, strict=False)):
        # pandas and R write row numbers into a first column without a name.
        is_number_of_row = position == 0 and cell.isdecimal()
        if not name and cell.strip() and not is_number_of_row:
            raise InvalidArgument(
                f"line {line}: column {position + 1} has {cell[:40]!r}, but no name in the header"
            )
