"""Protects forked processes from the RocksDB of their parent.

RocksDB starts its threads once per process and never ends them, and a fork does not copy them. In
a child, each flush would wait for them forever. A child therefore must not open RocksDB
(sharing/helper.py does it instead). When the child exits, RocksDB would join the threads, which
crashes it:

- With glibc, the child exits without the destructors of native libraries.
- On other systems, the parent ends the threads for the time of a fork. A child still crashes at
  its exit if a thread was busy at the fork.
"""

import atexit
from collections.abc import Callable
from typing import Final

from kvorum._base.platform import system
from kvorum._base.platform.primitives import sleep
from kvorum._base.platform.process_stamp import ProcessStamp
from kvorum.errors import StorageError

_ENDING_SECONDS: Final = 0.01
"""How long a fork waits for idle threads to end. RocksDB does not report their end."""

_first_user: ProcessStamp | None = None
"""The process that has opened RocksDB first: this one, or an ancestor."""


def is_inherited() -> bool:
    """Whether RocksDB relies on threads that only an ancestor of this process has."""
    return _first_user is not None and _first_user.is_inherited()


def prepare_opening(set_threads: Callable[[int], None]) -> None:
    """Call this before a database is opened. Raises StorageError if RocksDB is inherited."""
    global _first_user  # noqa: PLW0603 - state of the process
    if is_inherited():
        raise StorageError(
            "this process was forked from one that has opened a data directory, so it cannot have"
            " a directory for itself: share the directory, or start the process with spawn"
        )
    if _first_user is not None:
        return
    _first_user = ProcessStamp()
    if system.has_glibc():
        atexit.register(_prepare_exit)
        return

    def end_threads() -> None:
        if not is_inherited():
            set_threads(0)
            sleep(_ENDING_SECONDS)

    def start_threads() -> None:
        if not is_inherited():  # In a child, they would run the waiting flushes of the parent.
            set_threads(1)

    system.register_at_fork(before=end_threads, after_in_parent=start_threads)


def _prepare_exit() -> None:
    if is_inherited():
        system.skip_native_destructors()
