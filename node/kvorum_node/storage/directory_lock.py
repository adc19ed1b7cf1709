"""Creates and locks a data directory, and notices if it is deleted, moved or replaced."""

import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from kvorum._base.platform import system
from kvorum._base.platform.descriptors import FileLock
from kvorum._base.platform.system import sync_directory, try_lock
from kvorum.errors import DataDirectoryInUse, StorageError
from kvorum_node.storage.pinned_folder import PinnedFolder, is_at

LOCK: Final = "LOCK"

type Reach = Callable[[Path], Path]
"""`DirectoryLock.reach`, or `Path` for files that are not in a data directory."""


def make_directory(path: Path) -> list[Path]:
    """Create a directory durably. Returns the directories that were missing, innermost first.

    A new directory is private, which protects all files in it. An existing one keeps its mode, and
    files follow the umask, so that users can share a directory that they have created.
    """
    if path.exists() and not path.is_dir():
        raise StorageError(f"the data directory {path} is a file")
    for link in (path, *path.parents):
        if link.is_symlink() and not link.exists():
            raise StorageError(
                f"the data directory {path} cannot be used: {link} is a symbolic link to"
                f" {link.readlink()}, which does not exist. Is its disk mounted?"
            )
    missing = [ancestor for ancestor in (path, *path.parents) if not ancestor.exists()]
    path.mkdir(0o700, parents=True, exist_ok=True)
    for created in missing:
        sync_directory(created.parent)
    return missing


class DirectoryLock:
    """The lock of a data directory, and the only way to the files in it.

    The lock belongs to a file, not to a path. If the directory is deleted, moved or replaced,
    another process can lock and use the same path. This process must then neither write there, nor
    acknowledge anything.
    """

    def __init__(self, path: Path) -> None:
        """Take the lock. Raises DataDirectoryInUse and OSError."""
        self.path: Final = path
        self._folder = PinnedFolder(path)
        try:
            self._lock = FileLock(_lock_file(self._folder.path / LOCK, path))
        except BaseException:
            self._folder.close()
            raise
        # Windows does not delete an open file, so it is enough to check the folder there. Wine
        # keeps a descriptor for each `stat` of a locked file, and would run out of descriptors.
        checked, name = (self._lock, LOCK) if system.IS_UNIX else (self._folder, "")
        self._file, self._place = os.fstat(checked.descriptor), str(path.absolute() / name)
        self._checked_at = time.monotonic()
        self._is_released = False
        self.is_displaced = False
        """Whether `check` has failed. This never changes back."""

    def check(self, max_age_seconds: float = 0.0) -> None:
        """Raise StorageError if the directory was moved, deleted or replaced. Thread-safe.

        Args:
            max_age_seconds: how long the result of an earlier check may be used.
        """
        now = time.monotonic()
        if now - self._checked_at >= max_age_seconds and not self._is_released:
            if not is_at(self._place, self._file):
                self.is_displaced = True
            self._checked_at = now
        if self.is_displaced:
            raise displaced(self.path)

    def reach(self, path: Path) -> Path:
        """For a path in the directory, return one that cannot lead to another directory.

        Use the result at once. Raises StorageError like `check`, and after `release`.
        """
        self.check()
        if self._is_released:
            raise StorageError(f"the data directory {self.path} is closed")
        return self._folder.path / path.relative_to(self.path)

    def remove(self, made: Iterable[Path]) -> None:
        """Delete the lock file, and the empty directories in `made`. Only `release` may follow."""
        with suppress(OSError, StorageError):
            file = self.reach(self.path / LOCK)
            system.allow_removal(self.release)
            file.unlink()
            for directory in made:
                directory.rmdir()

    def release(self) -> None:
        """May be called twice."""
        self._is_released = True
        self._lock.release()
        self._folder.close()


@contextmanager
def reporting(action: str, path: Path) -> Iterator[None]:
    """Turn an OSError of the block into a StorageError that says what has failed."""
    try:
        yield
    except OSError as error:
        raise StorageError(f"cannot {action} {path}: {error.strerror}") from error


def displaced(path: Path) -> StorageError:
    return StorageError(
        f"the data directory {path} was deleted, moved or replaced while it was open. To use the"
        " store that is there now, open it again, or restart the program"
    )


def _lock_file(file: Path, path: Path) -> int:
    """Take the lock, which is held until the descriptor is closed. Raises DataDirectoryInUse."""
    try:
        descriptor = os.open(file, os.O_RDWR | os.O_CREAT | system.NO_FOLLOW, 0o644)
    except OSError as error:
        error.filename = str(path / LOCK)
        raise
    try:
        # The previous holder may have deleted the file in the meantime. A lock on a deleted file
        # would not keep other processes out.
        if not try_lock(descriptor) or os.fstat(descriptor).st_nlink == 0:
            from kvorum_node.storage.lock_owner import explain_owner  # noqa: PLC0415 - imports psutil

            owner = last_pid(path)
            raise DataDirectoryInUse(  # noqa: TRY301 - the descriptor is closed after all errors
                f"the data directory {path} is open in {explain_owner(path / LOCK, owner)}",
                pid=owner,
            )
        os.ftruncate(descriptor, 0)
        system.write_start(descriptor, f"{os.getpid()}\n".encode("ascii"))
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


def is_open(path: Path) -> bool:
    """Whether a process has the directory open."""
    try:
        return FileLock.is_taken(path / LOCK, shared=True)
    except FileNotFoundError, NotADirectoryError:
        return False


def last_pid(path: Path) -> str:
    """The ID of the process that has locked the directory last, or "unknown"."""
    try:
        return (path / LOCK).read_text("ascii", "replace")[:20].strip() or "unknown"
    except OSError:
        return "unknown"
