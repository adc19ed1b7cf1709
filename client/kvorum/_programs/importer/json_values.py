"""Reads the objects of a JSON text one by one.

JSON lines, arrays, indented JSON and concatenated JSON texts follow the same rule: each object at
the top level, or in an array at the top level, is an item. An object with a long list of items,
such as the output of `etcdctl get -w json`, is replaced by the items of the list. An object with
far more fields than a record, such as one that maps keys to values, is divided into several items.

Rule of this module: the text is read in pieces, and only one item is in memory at a time.
"""

import json
import re
from collections import Counter
from collections.abc import Generator, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, NoReturn, Protocol

from kvorum import limits
from kvorum._programs.cli_base.text import TextInput
from kvorum._programs.json_lines import json_text
from kvorum.errors import InvalidArgument

PIECE_CHARACTERS: Final = 64 * 1024
PART_FIELDS: Final = 1000
"""How many fields of a large object form one item."""

_SPACE: Final = re.compile(r"[ \t\r\n\ufeff]*")
"""White space, and byte-order marks in the middle of concatenated files."""
_LONGEST_TOKEN: Final = 16
"""The maximum length of tokens except strings. An incomplete token causes an error this close to
the end of the piece."""
_RECORD_FIELDS: Final = 16
"""No format has records with more fields."""
_SUCCESS: Final = "Success!"
"""wrangler prints this line after its JSON."""


@dataclass(frozen=True, slots=True)
class Item:
    """An object, or a row of a table."""

    line: int
    """The line on which the item begins."""

    fields: Any

    is_element: bool = False
    """Whether the item is in an array."""

    has_success_line: bool = False
    """Whether the line "Success!" follows the item."""

    is_part: bool = False
    """Whether the item has only some fields of a large object."""


class LongLists(Protocol):
    """Selects the arrays in objects at the top level whose elements are the items."""

    def is_long(self, name: str, before: list[tuple[str, Any]]) -> bool:
        """Return whether the field has such an array. `before` has the preceding fields."""

    def check_other_fields(self, name: str, rest: Item) -> None:
        """Is called with the rest of the object, after the items of the array."""


def read_items(
    source: TextInput,
    lists: LongLists,
    notes: Counter[str],
    *,
    may_repeat: bool,
    may_split: bool,
    array: str,
) -> Iterator[Item]:
    """Iterate over the items of a JSON text.

    Args:
        may_repeat: accept different values for one field, and keep the last.
        may_split: divide the first object if it has more than PART_FIELDS fields.
        array: unless it is empty, the items are the elements of this field of each object.

    Raises:
        InvalidArgument: the text is not JSON, or an item is too long. The message has the line.
    """
    scanner = _Scanner(source, notes, may_repeat=may_repeat)
    may_have_list = True
    while character := scanner.peek():
        if array:
            line = scanner.line
            if character != "{" or not (yield from _elements_of(scanner, array)):
                raise InvalidArgument(
                    f"line {line}: this is no object with an array in the field {array!r}: correct"
                    " --array, or leave it out"
                )
        elif character == "[":
            yield from scanner.elements()
        elif may_have_list and character == "{":
            # A text contains either lists or plain items. Searching every item for lists is slow.
            may_have_list = yield from _members(scanner, lists, may_split=may_split)
        else:
            yield scanner.finish(scanner.value())


def _elements_of(scanner: _Scanner, path: str) -> Generator[Item, None, bool]:
    """Yield the elements of an array in an object. Returns whether the object has this array."""
    is_found = False
    for _ in scanner.between("{", "}"):
        name = scanner.name()
        scanner.take(":")
        if name == path and scanner.peek() == "[":
            is_found = True
            yield from scanner.elements()
        elif path.startswith(f"{name}.") and scanner.peek() == "{":
            is_found |= yield from _elements_of(scanner, path.removeprefix(f"{name}."))
        else:
            scanner.value()
            scanner.notes["ignored fields beside the array"] += 1
    return is_found


def _members(
    scanner: _Scanner, lists: LongLists, *, may_split: bool
) -> Generator[Item, None, bool]:
    """Yield the items in the list of an object, or the object itself. Returns whether it had a
    list."""
    line, pairs, list_name = scanner.line, list[tuple[str, Any]](), None
    start, is_split = scanner.position, False
    for _ in scanner.between("{", "}"):
        is_full = len(pairs) == PART_FIELDS or scanner.position - start > limits.MAX_VALUE_BYTES
        if may_split and list_name is None and is_full and len(pairs) > _RECORD_FIELDS:
            yield Item(line, scanner.build_object(pairs, scanner.notes), is_part=True)
            line, pairs, start, is_split = scanner.line, [], scanner.position, True
        name = scanner.name()
        scanner.take(":")
        if scanner.peek() == "[" and lists.is_long(name, pairs):
            list_name = name
            yield from scanner.elements()
            start = scanner.position
        else:
            pairs.append((name, scanner.value().fields))
        if len(pairs) > limits.MAX_IMPORT_FIELDS:
            raise InvalidArgument(
                f"line {line}: the object has more than {limits.MAX_IMPORT_FIELDS:,} fields"
            )
        if scanner.position - start > limits.MAX_IMPORT_JSON_CHARACTERS:
            raise _too_long(line)
    item = Item(line, scanner.build_object(pairs, scanner.notes), is_part=is_split)
    if list_name is None:
        yield scanner.finish(item)
    else:
        lists.check_other_fields(list_name, item)
    return list_name is not None


def _too_long(line: int) -> InvalidArgument:
    return InvalidArgument(
        f"line {line}: the JSON value is too long, or is not closed: it can have"
        f" {limits.MAX_IMPORT_JSON_CHARACTERS:,} characters, and {limits.MAX_VALUE_BYTES:,} bytes"
        " when it is stored. If it has an array of records, give its field with --array NAME"
    )


class _Scanner:
    """A position in a text. Only the current piece of the text is in memory."""

    def __init__(self, source: TextInput, notes: Counter[str], *, may_repeat: bool) -> None:
        self._may_repeat = may_repeat
        self._source = source
        self._piece = ""
        self._at = 0
        self.line = 1
        self.notes = notes
        self._new_notes = Counter[str]()
        """The notes of one attempt to decode a value. A value that was cut off is decoded again."""
        self._decoder = json_text.new_decoder(partial(self.build_object, notes=self._new_notes))

    @property
    def position(self) -> int:
        """The number of characters before the position."""
        return self._source.characters - len(self._piece) + self._at

    def build_object(self, pairs: list[tuple[str, Any]], notes: Counter[str]) -> dict[str, Any]:
        fields = dict(pairs)
        if len(fields) < len(pairs):
            for name, value in () if self._may_repeat else pairs:
                if value != fields[name]:
                    raise InvalidArgument(
                        f"line {self.line}: an object has different values for {name[:40]!r}:"
                        " remove one of them, or give --replace to store the last one"
                    )
            lost = len(pairs) - len(fields)
            notes["repeated fields, of which only the last value was kept"] += lost
        return fields

    def peek(self) -> str:
        """Return the next character that is not white space, or "" at the end of the text."""
        while True:
            if space := _SPACE.match(self._piece, self._at):
                self._advance(space.end())
            if self._at < len(self._piece):
                return self._piece[self._at]
            if not self._read_more():
                return ""

    def take(self, expected: str, begins: int | None = None) -> None:
        """Skip the expected character. `begins` is the first line of the value that contains it."""
        found = self.peek()
        if found != expected:
            self._refuse(f"{expected!r} expected", self._at, begins or self.line)
        self._advance(self._at + 1)

    def between(self, opening: str, closing: str) -> Iterator[None]:
        """Yield once for each member of an object or array. The caller then reads the member."""
        begins = self.line
        self.take(opening)
        if self.peek() != closing:
            yield
            while self.peek() != closing:
                self.take(",", begins)
                yield
        self.take(closing)

    def elements(self) -> Iterator[Item]:
        """Iterate over the elements of an array."""
        for _ in self.between("[", "]"):
            yield self.value(is_element=True)

    def name(self) -> str:
        """Read the name of a field."""
        if self.peek() != '"':
            self._refuse("the name of a field must be in double quotes", self._at, self.line)
        return str(self.value().fields)

    def value(self, *, is_element: bool = False) -> Item:
        """Read the next JSON value."""
        self.peek()
        while True:
            self._new_notes.clear()
            try:
                value, end = self._decoder.raw_decode(self._piece, self._at)
            except json.JSONDecodeError as error:
                if not self._may_be_cut_off(error):
                    self._refuse(error.msg, error.pos, self.line)
                self._check_length()
                if not self._read_more():
                    self._refuse(error.msg, error.pos, self.line)
            except InvalidArgument:
                raise
            except ValueError as error:
                self._refuse(str(error), self._at, self.line)
            except RecursionError:
                raise InvalidArgument(f"line {self.line}: {json_text.TOO_DEEP}") from None
            else:
                # A number near the end of the piece can continue in the next piece.
                if end + _LONGEST_TOKEN < len(self._piece) or not self._read_more():
                    if self._new_notes:
                        self.notes.update(self._new_notes)
                    item = Item(self.line, value, is_element)
                    self._advance(end)
                    return item

    def finish(self, item: Item) -> Item:
        """Skip the line "Success!" if it follows the item."""
        if self.peek() != _SUCCESS[0]:
            return item
        while len(self._piece) - self._at < len(_SUCCESS) and self._read_more():
            pass
        if not self._piece.startswith(_SUCCESS, self._at):
            return item
        self._advance(self._at + len(_SUCCESS))
        return replace(item, has_success_line=True)

    def _may_be_cut_off(self, error: json.JSONDecodeError) -> bool:
        is_near_end = error.pos + _LONGEST_TOKEN >= len(self._piece)
        is_string = error.msg.startswith("Unterminated string")
        return is_near_end or is_string

    def _check_length(self) -> None:
        """Refuse an incomplete value that is too long. Its parts need far more memory than text."""
        length = len(self._piece) - self._at
        marks = sum(self._piece.count(mark, self._at) for mark in ",[]{}")
        if (
            length >= limits.MAX_IMPORT_JSON_CHARACTERS
            or marks > limits.MAX_VALUE_BYTES + limits.MIB
        ):
            raise _too_long(self.line)

    def _read_more(self) -> bool:
        """Discard the text before the position, and read the next piece. Its size is the length of
        the remaining text, but at least PIECE_CHARACTERS and at most the size of a value."""
        left = len(self._piece) - self._at
        more = self._source.read(max(min(left, limits.MAX_VALUE_BYTES), PIECE_CHARACTERS))
        if more:
            self._piece = self._piece[self._at :] + more
            self._at = 0
        return bool(more)

    def _advance(self, to: int) -> None:
        self.line += self._piece.count("\n", self._at, to)
        self._at = to

    def _refuse(self, reason: str, position: int, begins: int) -> NoReturn:
        line = self.line + self._piece.count("\n", self._at, position)
        column = position - self._piece.rfind("\n", 0, position)
        context = f", in the value that begins on line {begins}" if begins < line else ""
        if position == len(self._piece) and not self._source.read(1):
            context += "; the file ends here, so it is probably incomplete"
        raise InvalidArgument(f"line {line}: not JSON: {reason} at column {column}{context}")
