"""Writes the output files of commands: a file is either complete or absent.

Until the file NAME is complete, it is called NAME.part, and is locked against other processes. If
the process was killed, the next process overwrites NAME.part.
"""

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

from kvorum._base.atomic_file import replacing
from kvorum._base.platform import system
from kvorum.errors import InvalidArgument

MODE: Final = 0o600
"""Only the owner can read the file, because it contains data of the store."""


@contextmanager
def created(path: Path, *, force: bool) -> Iterator[BinaryIO]:
    """Open a file for writing. It appears as `path` when the block ends without an error.

    Args:
        force: replace an existing file.

    Raises:
        InvalidArgument: the path exists or is not a regular file, or another process writes the
            file. Nothing was changed.
        OSError: the file cannot be written.
    """
    path = Path(os.path.realpath(path))
    check = partial(_refuse_existing, path, force=force)
    check()
    part = path.with_name(f"{path.name}.part")
    # The check is repeated, because another process may create the file in the meantime.
    with _locked(part) as file, replacing(path, part, file, check):
        yield file


@contextmanager
def _locked(part: Path) -> Iterator[BinaryIO]:
    """Open and lock the file, and truncate it."""
    flags = os.O_WRONLY | os.O_CREAT | system.NO_FOLLOW
    descriptor = os.open(part, flags, MODE)
    with os.fdopen(descriptor, "wb") as file:
        if not system.try_lock(descriptor):
            raise InvalidArgument(f"{part} is being written by another process")
        if not _is_same_file(descriptor, part):  # the other process has just renamed it
            raise InvalidArgument(f"{part} was being written by another process")
        system.set_mode(descriptor, MODE)  # a killed process can leave other permissions
        file.truncate()
        yield file


def _is_same_file(descriptor: int, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(descriptor), path.lstat())
    except FileNotFoundError:
        return False


def _refuse_existing(path: Path, *, force: bool) -> None:
    try:
        mode = path.stat().st_mode
    except FileNotFoundError:
        return
    if not stat.S_ISREG(mode):
        raise InvalidArgument(f"{path} is not a regular file")
    if not force:
        raise InvalidArgument(f"{path} exists: choose another name, or replace it with --force")
