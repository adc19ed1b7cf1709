"""Options and arguments that name a directory (`--data-dir`, `--dir`) or a file to read."""

import glob
import os
import stat
import sys
from io import BufferedReader
from pathlib import Path
from typing import Any, Final

import typer

from kvorum._programs.cli_base.options import STDIN

METAVAR = "DIRECTORY"

LITERAL: Final = object()
"""The `obj` of a context whose arguments are not expanded, such as a line of `kvorum shell`."""

_OF_FILES: Final = frozenset({"config", "data_dir", "directory", "file", "target"})
"""The names and the metavars of the parameters that can name a file or a directory."""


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


def expand_if_file(parameter: Any) -> None:
    """Let a parameter that names a file expand `~`, variables and wildcards, as a shell would.

    The shells of Windows leave this to the program. Values of environment variables and defaults
    stay as they are. Brackets are no wildcards, because names of files can contain them.
    """

    def consume_value(ctx: Any, given: dict[str, Any]) -> Any:
        if parameter.name in given and ctx.obj is not LITERAL:
            given = given | {parameter.name: _expand(given[parameter.name])}
        return type(parameter).consume_value(parameter, ctx, given)

    if _OF_FILES & {parameter.name, (parameter.metavar or "").lower()}:
        parameter.consume_value = consume_value


def _expand(value: object) -> object:
    if isinstance(value, list):
        return list(map(_expand, value))
    if not isinstance(value, str):
        return value
    name = os.path.expandvars(os.path.expanduser(value))  # noqa: PTH111 - Path would change slashes
    pattern = name.replace("[", "[[]")
    first, *others = glob.glob(pattern, recursive=True) or [name]  # noqa: PTH207 - as above
    if others:
        raise typer.BadParameter(f"{value} matches {1 + len(others)} files, but one is needed")
    return first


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
