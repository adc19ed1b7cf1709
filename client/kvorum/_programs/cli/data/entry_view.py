"""Formats entries for terminals and `--json`."""

import json
import shlex
from typing import TYPE_CHECKING, Any, Final

from kvorum._programs.cli_base import console
from kvorum._programs.json_lines import records

if TYPE_CHECKING:
    from kvorum import Entry

PREVIEW_BYTES: Final = 200
"""The maximum length of a value in a table. `get` prints the whole value."""


def describe(entry: Entry[bytes]) -> dict[str, Any]:
    """Convert an entry to an object for JSON."""
    return {
        **records.describe(records.of_entry(entry, None)),
        "revision": entry.revision,
        "created_revision": entry.created_revision,
        "version": entry.version,
        "updated_at": console.show_instant(entry.updated_at),
        "expires_at": None if entry.expires_at is None else console.show_instant(entry.expires_at),
        **({} if entry.lease is None else {"lease": entry.lease}),
        **({} if entry.index_value is None else {"index_value": entry.index_value}),
    }


def preview(entry: Entry[bytes]) -> str:
    """Return the value as text, truncated for a list."""
    shown = console.show_bytes(entry.value[:PREVIEW_BYTES])
    return shown if len(entry.value) <= PREVIEW_BYTES else f"{shown}... ({len(entry.value)} bytes)"


def hint_if_pattern(prefix: str) -> None:
    """Explain why a prefix that looks like a pattern of Redis selects nothing."""
    if "*" in prefix:
        beginning = shlex.quote(prefix.partition("*")[0])
        console.hint(
            f"the argument is a prefix, in which * is an ordinary character: try {beginning}"
        )


def show_key(key: str) -> str:
    """Return a key as one word of a line."""
    return key if key.isprintable() and " " not in key else json.dumps(key)
