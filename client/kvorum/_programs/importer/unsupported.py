"""Refuses files that the readers could otherwise mistake for a table."""

import re
from typing import Final

from kvorum.errors import InvalidArgument

ADVICE: Final = (
    "convert other formats to CSV or JSON, and unpack archives: see"
    " docs/reference/export-programs.md"
)

_WORKBOOKS: Final = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
_FENCE: Final = re.compile(r"^(```|~~~)[\w ]*\r?$", re.MULTILINE)


def refuse_binary(first_bytes: bytes, text: str) -> None:
    """Raise `InvalidArgument` for a binary file. `text` is its decoded beginning."""
    if first_bytes.startswith(_WORKBOOKS):
        raise InvalidArgument(
            "the file is an Excel workbook or a ZIP archive: save it as CSV, or unpack it"
        )
    if "\0" in text.partition("\n")[0] or ("\0" in text and "\ufffd" in text):
        raise InvalidArgument(f"the file is binary: {ADVICE}")


def refuse_markdown(text: str) -> None:
    """Raise `InvalidArgument` for code fences. Below a table, a fence would become a key."""
    if fence := _FENCE.search(text):
        raise InvalidArgument(
            f"the file is Markdown: keep only the lines between the {fence[1]} fences"
        )
