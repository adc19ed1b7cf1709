"""The folder `sharing` of a data directory, through which processes find each other.

    sharing/owner       a socket. A guest is connected to it while it uses the owner
    sharing/grpc        the socket for calls and watches. It exists while guests are connected
    sharing/history-N   an empty file, locked (flock, shared) by each guest that needs N seconds of
                        history. A lock ends with its process, so these files are never deleted
    sharing/helper      the pid and the version of the last helper process
    sharing/helper.log  the log of all helper processes

The folder contains no data. Its permissions decide who can connect: only users who can write to the
data directory can enter it. The package `kvorum_node.sharing` describes owners and guests.
"""

import math
import os
import re
import shutil
import stat
import tempfile
import weakref
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple, Self

from kvorum._base.platform import descriptors
from kvorum._base.platform.process_stamp import ProcessStamp
from kvorum_node.storage.directory_lock import last_pid
from kvorum_node.storage.pinned_folder import PinnedFolder, is_at

OWNER_SOCKET: Final = "owner"
GRPC_SOCKET: Final = "grpc"

_FOLDER: Final = "sharing"
_HISTORY: Final = "history-"
_HELPER: Final = "helper"
_LOG: Final = "helper.log"
_USABLE_PATH: Final = re.compile(r"[A-Za-z0-9_./-]{1,96}")
"""The paths at which the sockets can be used. A socket address has at most 103 bytes on macOS, and
other characters have a special meaning for gRPC."""


class Helper(NamedTuple):
    """A helper process (sharing/helper.py)."""

    pid: int
    version: str


class SharingFolder:
    """The open folder. All methods raise OSError."""

    def __init__(self, directory: Path) -> None:
        self.path: Final = directory / _FOLDER
        # gRPC deletes its socket by path when it stops. With an ordinary path, it could delete the
        # socket of another store that has replaced this directory.
        self._pinned = PinnedFolder(self.path, flags=os.O_NOFOLLOW)
        self._descriptor = self._pinned.descriptor
        self._registration: descriptors.FileLock | None = None
        self._cleanups: list[Callable[[], object]] = [self._pinned.close, self.unregister]
        try:
            self._place, self._identity = str(self.path.absolute()), os.fstat(self._descriptor)
            self._short_path = self._shorten()
        except BaseException:
            self.close()
            raise

    @classmethod
    def create(cls, directory: Path) -> Self:
        """Open the folder for a new owner, without the sockets of earlier owners."""
        (directory / _FOLDER).mkdir(exist_ok=True)
        folder = cls(directory)
        try:
            folder._restrict(directory.stat())
            folder._remove_sockets()
        except BaseException:
            folder.close()
            raise
        folder._at_end(folder._remove_sockets)
        return folder

    def address(self, socket: str) -> str:
        """Return a path of the socket that is valid in this process, and short enough."""
        return f"{self._short_path}/{socket}"

    def admit_all(self, socket: str) -> None:
        """Let all users connect who can enter the folder."""
        (self._pinned.path / socket).chmod(0o666)

    def is_in_place(self) -> bool:
        """Return whether the folder still exists at its path."""
        return is_at(self._place, self._identity)

    def try_to_register(self, history_seconds: float) -> bool:
        """Register this process as a guest until `close`, by locking a file `history-N`.

        Returns False if another process is testing that lock at this moment
        (`guests_history_seconds`). The caller should then try again.
        """
        name = f"{_HISTORY}{math.ceil(history_seconds)}"
        flags = os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW
        descriptor = os.open(name, flags, 0o444, dir_fd=self._descriptor)
        with suppress(PermissionError):  # another user has created the file
            os.fchmod(descriptor, 0o444)
        self._registration = descriptors.FileLock.take(descriptor, shared=True)
        return self._registration is not None

    def unregister(self) -> None:
        if self._registration is not None:
            self._registration.release()

    def announce(self, helper: Helper) -> None:
        """Record that this process is a helper and the owner, so that `last_helper` finds it."""
        with os.fdopen(self._open_for_writing(_HELPER, os.O_TRUNC), "w", encoding="ascii") as file:
            file.write(f"{helper.pid} {helper.version}\n")

    def open_log(self) -> int:
        """Return a descriptor that appends to the file of `helper_log`."""
        return self._open_for_writing(_LOG, os.O_APPEND)

    def close(self) -> None:
        """Release the folder and the registration as a guest. A second call does nothing."""
        while self._cleanups:
            self._cleanups.pop()()

    def _open_for_writing(self, name: str, flags: int) -> int:
        flags |= os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW
        try:
            return os.open(name, flags, 0o644, dir_fd=self._descriptor)
        except PermissionError:  # another user has created the file
            os.unlink(name, dir_fd=self._descriptor)
            return os.open(name, flags, 0o644, dir_fd=self._descriptor)

    def _shorten(self) -> str:
        if _USABLE_PATH.fullmatch(str(self._pinned.path)):
            return str(self._pinned.path)
        # Only this user can enter the new directory. $TMPDIR may be too long itself.
        private = tempfile.mkdtemp(prefix="kvorum-", dir="/tmp")
        self._at_end(lambda: shutil.rmtree(private, ignore_errors=True))
        link = Path(private, _FOLDER)
        link.symlink_to(self.path)
        return str(link)

    def _restrict(self, directory: os.stat_result) -> None:
        """Close the folder to all users who cannot write to both it and the data directory."""
        # A process of root must not lock out the user of the directory.
        for user in (directory.st_uid, -1):
            with suppress(OSError):
                os.fchown(self._descriptor, user, directory.st_gid)
                break
        folder = os.fstat(self._descriptor)
        # With the sticky bit, as in /tmp, users can add files, but cannot replace the store.
        both = 0 if directory.st_mode & stat.S_ISVTX else folder.st_mode & directory.st_mode
        mode = stat.S_IRWXU
        if both & stat.S_IWGRP and folder.st_gid == directory.st_gid:
            mode |= stat.S_IRWXG
        if both & stat.S_IWOTH:
            mode |= stat.S_IRWXO
        if folder.st_mode & 0o777 != mode:
            os.fchmod(self._descriptor, mode)

    def _remove_sockets(self) -> None:
        for name in (OWNER_SOCKET, GRPC_SOCKET):
            with suppress(OSError):  # if a socket remains, binding reports it
                os.unlink(name, dir_fd=self._descriptor)

    def _at_end(self, cleanup: Callable[[], object]) -> None:
        """Run the function in `close`, or else when this process exits, but not in its children."""
        stamp = ProcessStamp()
        self._cleanups.append(weakref.finalize(self, lambda: stamp.is_inherited() or cleanup()))


def last_helper(directory: Path) -> Helper | None:
    """Return the process that has opened the store last, if it is a helper. It may have ended."""
    with suppress(OSError, ValueError):
        pid, version = (directory / _FOLDER / _HELPER).read_text("ascii").split()
        if pid == last_pid(directory):
            return Helper(int(pid), version)
    return None


def helper_log(directory: Path) -> Path:
    return directory / _FOLDER / _LOG


def guests_history_seconds(directory: Path | None) -> int:
    """Return the longest history that a guest of the directory needs; 0 if there is no guest."""
    files = () if directory is None else (directory / _FOLDER).glob(f"{_HISTORY}*")
    wanted = {file.name.removeprefix(_HISTORY): file for file in files}
    return max(
        (int(text) for text, file in wanted.items() if text.isdecimal() and _is_locked(file)),
        default=0,
    )


def _is_locked(file: Path) -> bool:
    try:
        return descriptors.FileLock.is_taken(file)
    except OSError:
        return True  # Assume that there is a guest, so that its history is kept.
