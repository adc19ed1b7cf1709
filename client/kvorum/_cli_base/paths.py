"""Options and arguments that name a directory (`--data-dir`, `--dir`) or a file to read."""

import os
import stat
import sys
from io import BufferedReader
from pathlib import Path

import typer

from kvorum._cli_base.options import STDIN

METAVAR = "DIRECTORY"


def directory(text: str | Path) -> Path:
    """Return the path with the home directory in place of `~`.

    A shell replaces it in `--data-dir ~/node`, but not in `--data-dir=~/node`. That would create
    a directory named `~`, which is dangerous to delete.
    """
    if not str(text):
        raise typer.BadParameter("no directory is given")
    try:
        return Path(text).expanduser()
    except RuntimeError as error:
        raise typer.BadParameter(f"{text}: {error}") from None


def open_source(name: str) -> BufferedReader:
    """Open the file or stdin. The caller closes it."""
    if name == STDIN:
        # Do not use the buffer of sys.stdin: a thread that waits for it would block the exit.
        return open(sys.stdin.fileno(), "rb", closefd=False)
    return Path(name).open("rb")


def size_of(source: BufferedReader) -> int | None:
    """Return the size of the file, or None if it is unknown."""
    facts = os.fstat(source.fileno())
    return facts.st_size if stat.S_ISREG(facts.st_mode) else None
