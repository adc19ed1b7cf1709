"""Recognizes files that cannot be imported, and explains how to convert them."""

import re
from typing import Final

from kvorum.errors import InvalidArgument

_REDIS: Final = (
    "from Redis: docs/coming-from.md explains how to export the records as lines of JSON"
)
_INI: Final = "INI or TOML, with [sections]: convert it to JSON, or to a .env file without sections"

_BINARY: Final = {
    rb"PK\x03\x04": "an Excel workbook or a ZIP archive: save it as CSV, or unpack it",
    rb"\x1f\x8b": "compressed twice: pipe the output of `gunzip -c` into `kvorum import -`",
    rb"\x28\xb5\x2f\xfd": "compressed: pipe the output of `unzstd -c` into `kvorum import -`",
    rb"BZh\d": "compressed: pipe the output of `bunzip2 -c` into `kvorum import -`",
    rb"\xfd7zXZ": "compressed: pipe the output of `unxz -c` into `kvorum import -`",
    rb".{257}ustar( +|)\0": "a tar archive: unpack it",
    rb"kvorum snapshot": "a snapshot: `kvorum snapshot restore` creates a cluster from it",
    rb"\0{8}.{8}\xed\xda\x0c\xed": (
        "a snapshot of etcd, or another bbolt database: restore it in etcd, and export the keys"
        ' with `etcdctl get --prefix "" -w json`'
    ),
    rb"SQLite format 3\0": (
        "an SQLite database: export a table as CSV; for Deno KV, see docs/coming-from.md"
    ),
    rb"REDIS\d{4}": _REDIS,
    rb"\xd0\xcf\x11\xe0": "an old Excel workbook: save it as CSV",
    rb"PGDMP": "a binary dump of PostgreSQL: export a table with COPY ... CSV HEADER",
    rb"PAR1\x15": "a Parquet file: export it as CSV or JSON",
}
"""Patterns for the first bytes of binary files."""

_SECTION: Final = re.compile(r"\[\[?[A-Za-z_][^\n,\]]*\]\]?[ \t]*(\r|\n|$)")
_FENCE: Final = re.compile(r"^(```|~~~)[\w ]*\r?$", re.MULTILINE)
_COMMENTS: Final = re.compile(r"(?:[\ufeff\s]|(?:#|//|; )[^\r\n]*)*+")

_TEXTS: Final = {
    r'"(ClusterID|Key)" : ': "the output of `etcdctl -w fields`: export with `-w json`",
    r"\*\d+\r?\n\$\d|1\) |(SELECT|SET|HSET) \S": _REDIS,
    r"-- |--\r?\n|/\*|(?i:create|insert|pragma|begin) ": "SQL: export a table as CSV with a header",
    r"[^\n]*\0": "binary: export it as CSV or JSON",
    r"<": "XML or HTML: convert it to JSON or CSV",
    r"%YAML|---|- |[\w./-]+:(\s|$)": "YAML: convert it to JSON, for example with `yq -o json`",
    _SECTION.pattern: _INI,
    r"[{\[]": "JSON with comments: remove them",
}
"""Patterns for the beginning of texts that are neither JSON nor CSV, after their comments."""


def refuse_binary(beginning: bytes) -> None:
    """Raise `InvalidArgument` if the first bytes are those of a known binary format."""
    for mark, what in _BINARY.items():
        if re.match(mark, beginning, re.DOTALL):
            raise InvalidArgument(f"the file is {what}")


def refuse_section(text: str) -> None:
    """Raise `InvalidArgument` if the text begins with a [section], which resembles a JSON array."""
    if _SECTION.match(skip_comments(text)):
        raise InvalidArgument(f"the file is {_INI}")


def refuse_markdown(text: str) -> None:
    """Raise `InvalidArgument` if the text has a code fence, as in the answer of a chat program."""
    if fence := _FENCE.search(text):
        raise InvalidArgument(
            f"the file is Markdown: keep only the lines between the {fence[1]} fences"
        )


def refuse_text(beginning: str) -> None:
    """Raise `InvalidArgument` if a text that is not a table has a known format."""
    refuse_markdown(beginning)
    for begins, what in _TEXTS.items():
        if re.match(begins, skip_comments(beginning)):
            raise InvalidArgument(f"the file is {what}")


def skip_comments(text: str) -> str:
    """Return the text without the white space and the comment lines at its beginning."""
    return _COMMENTS.sub("", text, count=1)
