"""Compares two values line by line: as indented JSON, as text or as hex.

Rule of this module: the work and the size of a result have a bound. `difflib` needs quadratic time,
so it gets only a limited number of lines, beginning at the first difference.
"""

from dataclasses import dataclass
from difflib import SequenceMatcher
from typing import Final, Literal, NamedTuple

from kvorum import limits
from kvorum._programs.console import text
from kvorum._programs.console.records import values

_CONTEXT_LINES: Final = 2
_COMPARED_LINES: Final = 2_000
_SHOWN_LINES: Final = 200
_LINE_CHARACTERS: Final = 200
"""A longer line is compared in parts, so that a change at its end is visible."""
_COMPARED_BYTES: Final = 16 * limits.KIB
"""How many bytes of large and binary values are compared."""


class DiffLine(NamedTuple):
    kind: Literal["same", "removed", "added", "gap"]
    text: str


@dataclass(frozen=True, slots=True)
class Differences:
    lines: list[DiffLine]
    """Empty if the values are equal."""

    is_complete: bool
    """False if the values may have further differences."""


def compare(old: bytes, new: bytes) -> Differences:
    if old == new:
        return Differences([], is_complete=True)
    before, after, is_complete = _comparable(old, new)
    pairs = enumerate(zip(before, after, strict=False))
    same = next((index for index, (a, b) in pairs if a != b), min(len(before), len(after)))
    first = max(same - _CONTEXT_LINES, 0)
    end = first + _COMPARED_LINES
    is_complete = is_complete and before[end:] == after[end:]
    before, after = before[first:end], after[first:end]
    lines: list[DiffLine] = []
    for group in SequenceMatcher(None, before, after).get_grouped_opcodes(_CONTEXT_LINES):
        lines += [DiffLine("gap", "")] if lines else []
        for change, old_start, old_end, new_start, new_end in group:
            # Half of the lines, so that a long removal leaves room for what replaces it.
            removed, added = before[old_start:old_end], after[new_start:new_end]
            is_complete = is_complete and max(len(removed), len(added)) <= _SHOWN_LINES // 2
            if change == "equal":
                lines += (DiffLine("same", line) for line in removed)
            else:
                lines += (DiffLine("removed", line) for line in removed[: _SHOWN_LINES // 2])
                lines += (DiffLine("added", line) for line in added[: _SHOWN_LINES // 2])
    shown = [DiffLine(kind, _visible(line)) for kind, line in lines[:_SHOWN_LINES]]
    return Differences(shown, is_complete and len(lines) <= _SHOWN_LINES)


def _comparable(old: bytes, new: bytes) -> tuple[list[str], list[str], bool]:
    """Return the lines of two different values, and whether they contain all differences."""
    old_json, new_json = (values.indent_json(value) if value else "" for value in (old, new))
    if old_json is not None and new_json is not None and old_json != new_json:
        return _lines(old_json), _lines(new_json), True
    is_text = values.is_text(old) and values.is_text(new)
    start, count = 0, values.MAX_EDITED_BYTES
    if not is_text or max(len(old), len(new)) > count:
        count, step = _COMPARED_BYTES, _COMPARED_BYTES // 4
        while old[start : start + step] == new[start : start + step]:
            start += step
    part = values.text_part if is_text else values.hex_part
    is_complete = old[start + count :] == new[start + count :]
    return _lines(part(old, start, count)), _lines(part(new, start, count)), is_complete


def _lines(content: str) -> list[str]:
    return [
        line[start : start + _LINE_CHARACTERS]
        for line in (content.split("\n") if content else ())
        for start in range(0, len(line) or 1, _LINE_CHARACTERS)
    ]


def _visible(line: str) -> str:
    return text.UNSAFE.sub(lambda found: text.escape(found[0]), line)
