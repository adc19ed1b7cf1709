"""A path that keeps leading to one folder, also after another folder has taken its place.

RocksDB creates and deletes files by path, in its own threads and when it closes. With an ordinary
path, it would destroy a store that is later put at the same place. It therefore gets a path that
leads through an open descriptor of its folder. If the folder is moved, RocksDB follows it. If the
folder is deleted, RocksDB can create no more files. On Windows, the open descriptor keeps the
folder in its place instead.
"""

import os
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvorum._base.platform import descriptors, system


class PinnedFolder:
    """An open folder."""

    def __init__(self, path: Path, *, shown: Path | None = None, flags: int = 0) -> None:
        """Open the folder. Raises OSError.

        Args:
            shown: its name in messages, if that is not `path`.
            flags: further flags of `os.open`.
        """
        self._shown = shown or path
        self.descriptor: Final = system.open_directory(path, flags)
        self.path: Final = system.path_of_directory(self.descriptor) or path
        """Valid in this process until `close`. The ordinary path if the system has no other."""
        self.is_open = True

    def readable(self, message: str) -> str:
        """Replace `path` in a message by the name that the user knows."""
        return message.replace(str(self.path), str(self._shown))

    def close(self) -> None:
        """Requires that nobody uses `path` any more. May be called twice."""
        if self.is_open:
            self.is_open = False
            descriptors.close_descriptor(self.descriptor)

    def close_later(self) -> None:
        """Like `close`, while somebody who refers to this object may still use `path`.

        The number of the descriptor stays in use until this object is freed. Otherwise, `path`
        would lead to the next folder that the process opens.
        """
        if self.is_open:
            self.is_open = False
            with suppress(OSError), Path(os.devnull).open("rb") as nothing:
                os.dup2(nothing.fileno(), self.descriptor, inheritable=False)
            weakref.finalize(self, descriptors.close_descriptor, self.descriptor).atexit = False


def is_at(path: str, file: os.stat_result) -> bool:
    """Whether the path still leads to the file or folder, which must be open."""
    try:
        return os.path.samestat(os.stat(path), file)  # noqa: PTH116 - twice as fast
    except PermissionError:  # The process has given up its privileges, and cannot tell.
        return True
    except OSError as error:
        if error.errno is None:  # A signal handler has raised it, for example as TimeoutError.
            raise
        return False
