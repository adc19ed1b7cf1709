"""Converts a value to the text of a page or a form, and the text of a form back to a value.

Rules of this module:

- `encode(*editable(value))` is the value again, byte for byte. JSON is therefore never converted
  to Python objects: only the white space between its tokens changes.
- The work and the size of a result have a bound, whatever the size of the value is.
"""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple, NoReturn, assert_never

from kvorum import limits
from kvorum._programs.console import msgpack_values, text
from kvorum.codecs import decode_key
from kvorum.errors import InvalidArgument

MAX_EDITED_BYTES: Final = 256 * limits.KIB
"""A larger value cannot be edited, and is not formatted as JSON."""
TEXT_PART_BYTES: Final = 64 * limits.KIB
HEX_PART_BYTES: Final = 8 * limits.KIB
"""How much of a value one page shows."""

_MAX_COLORED_CHARACTERS: Final = 50_000
_MAX_INDENTED_CHARACTERS: Final = 1_000_000
_HEX_ROW_BYTES: Final = 16
_STRING: Final = r'"[^"\\]*(?:\\.[^"\\]*)*"'
_TOKEN: Final = re.compile(rf'{_STRING}|\[\s*\]|\{{\s*\}}|[\[\]{{}},:]|[^\s"\[\]{{}},:]+')
_COLORED: Final = re.compile(
    rf"(?P<name>{_STRING})(?=:)|(?P<string>{_STRING})|(?P<literal>[\w.+-]+)|(?P<plain>[^\w\"-]+)"
)


class Format(StrEnum):
    """How the text of a form is stored. Browsers change line breaks, so the format names them."""

    JSON = "JSON"
    JSON_AS_TYPED = "JSON, as typed"
    TEXT = "Text"
    CRLF = "Text with CRLF"
    ESCAPED = "Text with escapes"
    HEX = "Hex"


class Piece(NamedTuple):
    """A part of a displayed value. `kind` selects its color."""

    kind: str
    text: str


@dataclass(frozen=True, slots=True)
class Display:
    """The part of a value that one page shows."""

    kind: str
    """What the value is: JSON, text, msgpack, pickle or binary."""
    views: tuple[str, ...]
    view: str
    """The one of `views` that `pieces` are in."""
    pieces: list[Piece]
    offsets: range
    """The offsets of all parts."""
    offset: int


class Beginning(NamedTuple):
    """The beginning of a `Display`, for a list."""

    view: str
    pieces: list[Piece]
    is_cut: bool


def display(value: bytes, view: str | None = None, offset: int = 0) -> Display:
    """Return the part at an offset as "json", "text" or "hex". The default suits the value."""
    indented = indent_json(value)
    views: tuple[str, ...]
    if indented is not None:
        kind, views = "JSON", ("json", "text", "hex")
    elif is_text(value):
        kind, views = "text", ("text", "hex")
    elif (indented := indent_json(msgpack_values.as_json(value) or b"")) is not None:
        kind, views = "msgpack", ("json", "hex", "text")
    else:
        kind, views = text.binary_kind(value), ("hex", "text")
    view = view if view is not None and view in views else views[0]
    step = {"json": MAX_EDITED_BYTES, "text": TEXT_PART_BYTES, "hex": HEX_PART_BYTES}[view]
    offsets = range(0, len(value) or 1, step)
    offset = min(offset - offset % step, offsets[-1])
    if view == "hex":
        pieces = [Piece("plain", hex_part(value, offset))]
    elif view == "text" or indented is None:
        pieces = list(_text_pieces(text_part(value, offset)))
    else:
        pieces = list(_json_pieces(indented))
    return Display(kind, views, view, pieces, offsets, offset)


def beginning(value: bytes, characters: int) -> Beginning:
    """Return the first characters of the default view."""
    whole, pieces = display(value), list[Piece]()
    for kind, content in whole.pieces:
        pieces.append(Piece(kind, content[:characters]))
        if (characters := characters - len(content)) < 0:
            break
    return Beginning(whole.view, pieces, characters < 0 or len(whole.offsets) > 1)


def editable(value: bytes, *, as_hex: bool = False) -> tuple[str, Format]:
    """Return the text with which a form begins, and the format that restores the value."""
    content = decode_key(value)
    if as_hex or not is_text(value):
        rows = range(0, len(value), _HEX_ROW_BYTES)
        return "\n".join(value[row : row + _HEX_ROW_BYTES].hex(" ") for row in rows), Format.HEX
    indented = indent_json(value)
    if indented is not None and "\r" not in content:
        is_compact = _compact(content) == content
        return (indented, Format.JSON) if is_compact else (content, Format.JSON_AS_TYPED)
    if not text.UNSAFE.search(content):
        return content, Format.TEXT
    lines = content.replace("\r\n", "\n")
    if lines.replace("\n", "\r\n") == content and not text.UNSAFE.search(lines):
        return lines, Format.CRLF
    pieces = _text_pieces(content.replace("\\", "\\\\"))
    return "".join(piece.text for piece in pieces), Format.ESCAPED


def encode(typed: str, format: Format) -> bytes:
    """Return the value for the text of a form. Raises `InvalidArgument` if the text is wrong."""
    content = typed.replace("\r\n", "\n")
    match format:
        case Format.JSON | Format.JSON_AS_TYPED:
            if (problem := _json_problem(content)) is not None:
                raise InvalidArgument(
                    f"the value is not JSON: {problem}. Correct it, or choose the format Text"
                )
            return (_compact(content) if format is Format.JSON else content).encode()
        case Format.TEXT:
            return content.encode()
        case Format.CRLF:
            return content.replace("\n", "\r\n").encode()
        case Format.ESCAPED:
            return text.parse(content)
        case Format.HEX:
            try:
                return bytes.fromhex(content)
            except ValueError:
                raise InvalidArgument(
                    "the value is not hex: write two digits for each byte, as in 00 7f ff"
                ) from None
        case _:
            assert_never(format)


def is_text(value: bytes) -> bool:
    """Whether the value is UTF-8 without NUL. Of a large value, only the beginning is examined."""
    return not re.search("[\0\udc80-\udcff]", text_part(value, 0, MAX_EDITED_BYTES))


def indent_json(value: bytes) -> str | None:
    """Return JSON with one element per line. None if the value is not JSON, or is too large."""
    if len(value) > MAX_EDITED_BYTES or not is_text(value) or _json_problem(value.decode()):
        return None
    parts, depth, characters = [], 0, 0
    for token in _TOKEN.findall(value.decode()):
        depth += (token in ("[", "{")) - (token in ("]", "}"))
        if token in ("[", "{", ","):
            parts.append(f"{token}\n{'  ' * depth}")
        elif token in ("]", "}"):
            parts.append(f"\n{'  ' * depth}{token}")
        else:
            parts.append(": " if token == ":" else token)  # noqa: S105 - a token of JSON
        characters += len(parts[-1])
        if characters > _MAX_INDENTED_CHARACTERS:  # deep nesting multiplies the size
            return None
    return "".join(parts)


def text_part(value: bytes, offset: int, count: int = TEXT_PART_BYTES) -> str:
    """Decode the characters that begin within `count` bytes from the offset."""

    def boundary(position: int) -> int:
        following = value[position : position + 3] if position else b""
        return position + len(following) - len(following.lstrip(bytes(range(0x80, 0xC0))))

    return decode_key(value[boundary(offset) : boundary(offset + count)])


def hex_part(value: bytes, offset: int, count: int = HEX_PART_BYTES) -> str:
    """Return rows with the offset, the bytes, and those bytes that are printable ASCII."""
    rows = []
    for start in range(offset, min(offset + count, len(value)), _HEX_ROW_BYTES):
        row = value[start : start + _HEX_ROW_BYTES]
        printable = re.sub(rb"[^ -~]", b".", row).decode()
        rows.append(f"{start:08x}  {row.hex(' '):<{3 * _HEX_ROW_BYTES}} {printable}")
    return "\n".join(rows)


def _json_pieces(indented: str) -> Iterator[Piece]:
    """Split the result of `indent_json` for coloring. Too many elements would slow the browser."""
    if len(indented) > _MAX_COLORED_CHARACTERS:
        yield from _text_pieces(indented)
        return
    for found in _COLORED.finditer(indented):
        yield from _text_pieces(found[0], found.lastgroup or "plain")


def _text_pieces(content: str, kind: str = "plain") -> Iterator[Piece]:
    """Split text into what is shown as it is, and the escapes of the other characters."""
    for index, part in enumerate(text.UNSAFE.split(content)):
        if part:
            yield Piece("escape", text.escape(part)) if index % 2 else Piece(kind, part)


def _compact(content: str) -> str:
    return re.sub(rf"({_STRING})|\s+", r"\1", content)


def _json_problem(content: str) -> str | None:
    try:
        # Python refuses to convert integers with thousands of digits, which are valid JSON.
        json.loads(content, parse_int=str, parse_float=str, parse_constant=_refuse_constant)
    except json.JSONDecodeError as error:
        return f"{error.msg.removesuffix(' at')} at line {error.lineno}, column {error.colno}"
    except ValueError as error:
        return str(error)
    except RecursionError:
        return "it is nested too deeply"
    return None


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not allowed")
