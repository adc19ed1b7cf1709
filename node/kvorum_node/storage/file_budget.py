"""Divides the limit on open files between the databases, the connections and the rest.

RocksDB opens files at any time, and a node stops if that fails. Each use therefore has its share:

    the log, the state of `default`    an eighth each, at most 256
    the admin port                     a sixteenth, at most 256
    spare                              an eighth: for connections to peers, snapshots, backups, and
                                       the files that RocksDB is writing
    other replicas                     at most half of the remainder
    incoming connections               all others. In an embedded store, the program has them

A replica gets at least 17 files. If the limit is high, it gets more, so that a large database does
not have to open its files again and again.

A node raises its soft limit to the hard limit at its start. An embedded store leaves the limit of
its program alone until its replicas do not fit. It then raises the limit only as far as they need,
because each process that shares a directory must be able to open what another one has created.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Self

from kvorum import limits
from kvorum._base.platform import system
from kvorum.errors import LimitExceeded

FIXED_FILES: Final = 7
"""Each database keeps these open: its lock, WAL, MANIFEST and text log, and its folder 3 times."""
MIN_DATABASE_FILES: Final = FIXED_FILES + 10
"""RocksDB does not accept a smaller cache of open data files."""
_MAX_DATABASE_FILES: Final = 256
_MAX_ADMIN_CONNECTIONS: Final = 256
_MAX_LIMIT: Final = 2**31 - 1
"""The largest value of a gRPC option."""

HOW_TO_RAISE: Final = (
    "raise the limit on open files (`ulimit -n`, LimitNOFILE of systemd, ulimits of a container)"
    " to 16384 or more, and restart the process"
)


@dataclass(frozen=True, slots=True)
class FileBudget:
    """The shares of a process that may open `limit` files."""

    limit: int

    @classmethod
    def current(cls) -> Self:
        """The budget for the soft limit of this process."""
        return cls(min(system.open_files_limit(), _MAX_LIMIT))

    @classmethod
    def highest(cls) -> Self:
        """The budget for the limit that this process may set."""
        return cls(min(system.highest_open_files_limit(), _MAX_LIMIT))

    @classmethod
    def raised_for(cls, replicas: int) -> Self:
        """Double the soft limit until the replicas fit, as far as the system allows it."""
        budget, highest = cls.current(), cls.highest()
        while budget != highest and budget.replicas < min(replicas, limits.MAX_NODE_REPLICAS):
            budget = cls(min(2 * budget.limit, highest.limit))
        with suppress(OSError, ValueError):  # a sandbox may forbid it
            system.raise_open_files_limit(budget.limit)
        return cls.current()

    @property
    def main_database_files(self) -> int:
        """How many files the log may keep open. The state of `default` gets the same number."""
        return _for_database(self.limit // 8)

    @property
    def admin_connections(self) -> int:
        return min(self.limit // 16, _MAX_ADMIN_CONNECTIONS)

    @property
    def spare_files(self) -> int:
        return self.limit // 8

    @property
    def replica_files(self) -> int:
        """How many files each replica may keep open, except for the replica of `default`."""
        return _for_database(self._remainder // 4 // limits.MAX_NODE_REPLICAS)

    @property
    def replicas(self) -> int:
        """How many replicas fit, besides that of `default`."""
        return min(self._remainder // 2 // self.replica_files, limits.MAX_NODE_REPLICAS)

    @property
    def tolerated_replicas(self) -> int:
        """How many replicas are opened if there are more than fit, as after a lower limit was set.

        They can run out of files only if most of them have much data.
        """
        return self.limit // MIN_DATABASE_FILES

    def connections(self, replicas: int) -> int:
        """How many connections of clients and peers fit, if the node starts with these replicas."""
        files = max(replicas, self.replicas) * self.replica_files
        return max(self._remainder - files, self.limit // 32)

    @property
    def _remainder(self) -> int:
        reserved = 2 * self.main_database_files + self.admin_connections + self.spare_files
        return max(self.limit - reserved, 0)


def too_many_replicas(node: str, replicas: int, *, maximum: int, limit: int) -> LimitExceeded:
    """The error for a node whose `limit` on open files has room for `maximum` replicas."""
    return LimitExceeded(
        f"{node} may open only {limit:,} files, which is enough for {maximum} replicas of"
        f" namespaces and partitions, not for {replicas:,}. Drop a namespace, or {HOW_TO_RAISE}",
        limit="open_files",
        maximum=maximum,
        actual=replicas,
    )


def _for_database(files: int) -> int:
    return max(MIN_DATABASE_FILES, min(files, _MAX_DATABASE_FILES))
