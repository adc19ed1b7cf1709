"""The consoles for stdout and stderr, and tables for terminals and pipes.

Rules of this module: results go to stdout. Progress, hints and errors go to stderr. Output to a
pipe has no colors, and is neither truncated nor wrapped. The consoles escape control characters in
strings, because keys, files and messages of nodes must not control the terminal.
"""

import logging
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import Any, Final, TextIO

from rich.console import Console
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from kvorum._programs.advice import for_commands
from kvorum.errors import KvorumError, StorageError, how_to_install

PIPE_WIDTH: Final = 10_000


def printable(text: str, keep: str = "\n\t") -> str:
    """Escape the characters that are not printable, except those in `keep`."""
    if text.isprintable():
        return text
    return "".join(
        char if char.isprintable() or char in keep else char.encode("unicode_escape").decode()
        for char in text
    )


class _EscapingConsole(Console):
    def render_str(self, text: str, **options: Any) -> Text:
        return super().render_str(printable(text), **options)


def _console(stream: TextIO, *, stderr: bool) -> Console:
    width = None if stream.isatty() else PIPE_WIDTH
    return _EscapingConsole(stderr=stderr, width=width, highlight=False, emoji=False)


def out() -> Console:
    """The console for results."""
    return _console(sys.stdout, stderr=False)


def err() -> Console:
    """The console for hints, progress and errors."""
    return _console(sys.stderr, stderr=True)


def write(data: bytes) -> None:
    """Write bytes to stdout, after all text that was already printed."""
    sys.stdout.flush()
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


def line(text: str, style: str = "") -> Text:
    """Text from the store, which can neither control the terminal nor begin a new line."""
    return Text(printable(text, keep=""), style)


def hint(message: str) -> None:
    """Print a message without markup to stderr."""
    err().print(message, markup=False, soft_wrap=True)


def warn(message: str) -> None:
    """Print `warning: message` to stderr."""
    err().print(f"[yellow]warning:[/] {escape(message)}", soft_wrap=True)


def print_error(message: str) -> None:
    """Print `error: message` to stderr."""
    err().print(f"[bold red]error:[/] {escape(message)}", soft_wrap=True)


def print_failure(error: KvorumError | OSError) -> None:
    """Print an error that ends a command."""
    message = str(error)
    if not isinstance(error, KvorumError):
        message = (f"{error.filename}: " if error.filename else "") + (error.strerror or message)
    print_error(for_commands(message))


@contextmanager
def require_node_extra(doing: str) -> Iterator[None]:
    """Wrap imports that need the extra `node`. `StorageError` explains how to install it."""
    try:
        yield
    except ModuleNotFoundError as error:
        if (error.name or "").startswith("kvorum"):
            raise
        raise StorageError(f"{doing} needs {error.name}: {how_to_install('node')}") from None


def new_table(*columns: str, numbers: Sequence[str] = (), cut: Sequence[str] = ()) -> Table:
    """Create a table without lines, which never wraps numbers.

    Args:
        numbers: columns that are aligned to the right.
        cut: columns that are truncated if the terminal is too narrow, so that each row is one line.
            Without such columns, long text wraps.
    """
    table = Table(box=None, pad_edge=False, collapse_padding=True, header_style="bold")
    for column in columns:
        table.add_column(
            column,
            justify="right" if column in numbers else "left",
            overflow="ellipsis" if column in cut else "fold",
            no_wrap=column in numbers or (bool(cut) and column not in cut),
        )
    return table


def show_instant(at: datetime) -> str:
    """Format a time with milliseconds, the precision of the store."""
    return at.isoformat(timespec="milliseconds")


def show_bytes(data: bytes, keep: str = "\n\t") -> str:
    """Like `printable`, for bytes. Those that are not UTF-8 are escaped too."""
    return printable(data.decode(errors="backslashreplace"), keep)


def show_path(path: Path) -> str:
    """Return the path relative to the current directory, if it is below this directory."""
    path = path.absolute()
    here = Path.cwd()
    return str(path.relative_to(here)) if path.is_relative_to(here) else str(path)


@contextmanager
def without_warnings(logger_name: str) -> Iterator[None]:
    """Silence a logger of the library, for a command that says the same in a hint."""
    logger = logging.getLogger(logger_name)
    logger.disabled = True
    try:
        yield
    finally:
        logger.disabled = False
