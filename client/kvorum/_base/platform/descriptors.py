"""File locks and sockets that a forked process does not keep.

A child gives up the locks and sockets of a data directory. Otherwise other processes would not
notice the end of its parent. After a fork without hooks, it does this when it first uses a store.
"""

import os
import socket
from array import array
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, Self

from kvorum._base.platform import system
from kvorum._base.platform.greenlets import original
from kvorum._base.platform.process_stamp import ProcessStamp

_private: Final[dict[int, tuple[ProcessStamp, os.stat_result]]] = {}
"""The descriptors that children must not keep, with the process and the file of each one."""


class FileLock:
    """A lock (flock) that forked processes do not inherit."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor: Final = descriptor
        self._stamp = ProcessStamp()
        self._is_open = True
        _make_private(descriptor)

    @classmethod
    def take(cls, descriptor: int, *, shared: bool = False) -> Self | None:
        """Lock an open file. Closes it if it is locked (None), or after an OSError."""
        lock, is_taken = cls(descriptor), False
        try:
            is_taken = system.try_lock(descriptor, shared=shared)
        finally:
            if not is_taken:
                lock.close()
        return lock if is_taken else None

    @classmethod
    def is_taken(cls, file: Path, *, shared: bool = False) -> bool:
        """Return whether `take` would fail. This holds the lock for a moment. Raises OSError."""
        lock = cls.take(os.open(file, os.O_RDONLY), shared=shared)
        if lock is not None:
            lock.release()
        return lock is None

    def release(self) -> None:
        """Unlock and close the file, also if a fork without hooks has copied its descriptor."""
        if self._is_open and not self._stamp.is_inherited():
            system.unlock(self.descriptor)
        self.close()

    def close(self) -> None:
        """Close the file. It stays locked if it was passed to another process."""
        if self._is_open:
            self._is_open = False
            _private.pop(self.descriptor, None)
            close_descriptor(self.descriptor)


def close_descriptor(descriptor: int) -> None:
    """Close a directory or a pipe. gevent would leave this to a hub, which a store never runs."""
    original("os", "close")(descriptor)


def keep_from_children(connection: socket.socket) -> socket.socket:
    """Return the socket, which forked processes will not inherit. Close it with `close_socket`."""
    _make_private(connection.fileno())
    return connection


def send_files(connection: socket.socket, message: bytes, files: Sequence[int]) -> None:
    """Like `socket.send_fds`, which drops its flags, and would cause SIGPIPE. Raises OSError."""
    attached = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", files))] if files else []
    connection.sendmsg([message], attached, getattr(socket, "MSG_NOSIGNAL", 0))


def close_socket(connection: socket.socket) -> None:
    """Close the socket, also if a fork without hooks has copied it."""
    give_up_inherited()  # Otherwise a child would shut down the connection of its parent.
    _private.pop(connection.fileno(), None)
    with suppress(OSError):  # it is not connected
        connection.shutdown(socket.SHUT_RDWR)
    connection.close()


def give_up_inherited() -> None:
    """Replace the files by /dev/null, because inherited objects still have their numbers."""
    for descriptor, (stamp, file) in _private.copy().items():
        if stamp.is_inherited():
            _private.pop(descriptor, None)
            with suppress(OSError):  # After a fork without hooks, the program may have closed it.
                if os.path.samestat(os.fstat(descriptor), file):
                    with Path(os.devnull).open("rb") as nothing:
                        os.dup2(nothing.fileno(), descriptor, inheritable=False)


def _make_private(descriptor: int) -> None:
    system.register_at_fork(after_in_child=give_up_inherited)
    give_up_inherited()
    _private[descriptor] = ProcessStamp(), os.fstat(descriptor)
