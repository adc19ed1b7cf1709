"""Replaces files atomically: after a power failure, a file has its old or its new content.

The content is written to a temporary file in the same directory. This file is synced and renamed,
and then the directory is synced. If writing fails, the temporary file is deleted.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from kvorum._base.platform.system import allow_removal, sync_directory, sync_file


def write_durably(
    path: Path, content: bytes, *, mode: int = 0o644, temporary: Path | None = None
) -> None:
    """Create or replace a small file.

    Args:
        mode: the permissions of the file, reduced by the umask of the process.
        temporary: the temporary file. Default: NAME.tmp.
    """
    temporary = temporary or path.with_name(f"{path.name}.tmp")
    temporary.unlink(missing_ok=True)  # a file from a killed process can have other permissions
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    with os.fdopen(descriptor, "wb") as file, replacing(path, temporary, file):
        file.write(content)


@contextmanager
def replacing(
    path: Path, temporary: Path, file: BinaryIO, check: Callable[[], None] = lambda: None
) -> Iterator[None]:
    """Rename `temporary`, which is open as `file`, to `path` when the block ends without an error.

    Args:
        check: is called immediately before the rename, and prevents it by raising an exception.
    """
    try:
        yield
        file.flush()
        sync_file(file.fileno())
        check()
        allow_removal(file.close)
        temporary.replace(path)
    except BaseException:
        with suppress(OSError):  # closing repeats a write that has failed
            allow_removal(file.close)
        temporary.unlink(missing_ok=True)
        raise
    sync_directory(path.parent)
