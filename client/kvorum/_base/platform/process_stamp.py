"""Tells an object that the process has forked since the object was created.

A forked process has copies of all objects, but none of the threads that served them. Hooks cannot
report the fork, because uWSGI runs none by default. A stamp therefore compares process IDs.
"""

from collections.abc import Callable
from os import getpid


class ProcessStamp:
    """Remembers the process that has created it. Any thread may use it."""

    __slots__ = ("_pid",)

    def __init__(self) -> None:
        self._pid = getpid()

    def is_inherited(self) -> bool:
        """Return True in a process that was forked after the stamp was created."""
        return self._pid != getpid()


class PerProcess[T]:
    """A value that each process creates for itself. All threads of a process get the same one."""

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._values: dict[int, T] = {}

    def get(self) -> T:
        if (pid := getpid()) not in self._values:
            self._values.setdefault(pid, self._create())  # Another thread may have been faster.
        return self._values[pid]
