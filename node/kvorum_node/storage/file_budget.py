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
"""

from dataclasses import dataclass
from typing import Final, Self

from kvorum import limits
from kvorum.base import system

FIXED_FILES: Final = 7
"""Each database keeps these open: its lock, WAL, MANIFEST and text log, and its folder 3 times."""
MIN_DATABASE_FILES: Final = FIXED_FILES + 10
"""RocksDB does not accept a smaller cache of open data files."""
_MAX_DATABASE_FILES: Final = 256
_MAX_ADMIN_CONNECTIONS: Final = 256
_MAX_LIMIT: Final = 2**31 - 1
"""The largest value of a gRPC option."""


@dataclass(frozen=True, slots=True)
class FileBudget:
    """The shares of a process that may open `limit` files."""

    limit: int

    @classmethod
    def current(cls) -> Self:
        """The budget for the soft limit of this process."""
        return cls(min(system.open_files_limit(), _MAX_LIMIT))

    @property
    def main_database_files(self) -> int:
        """For the log, and again for the state of `default`."""
        return _for_database(self.limit // 8)

    @property
    def admin_connections(self) -> int:
        return min(self.limit // 16, _MAX_ADMIN_CONNECTIONS)

    @property
    def spare_files(self) -> int:
        return self.limit // 8

    @property
    def replica_files(self) -> int:
        """For each replica besides that of `default`."""
        return _for_database(self._remainder // 4 // limits.MAX_NODE_REPLICAS)

    @property
    def replicas(self) -> int:
        """How many replicas fit, besides that of `default`."""
        return min(self._remainder // 2 // self.replica_files, limits.MAX_NODE_REPLICAS)

    @property
    def connections(self) -> int:
        """For the ports of clients and peers together."""
        return self._remainder - self.replicas * self.replica_files

    @property
    def _remainder(self) -> int:
        reserved = 2 * self.main_database_files + self.admin_connections + self.spare_files
        return max(self.limit - reserved, 0)


def _for_database(files: int) -> int:
    return max(MIN_DATABASE_FILES, min(files, _MAX_DATABASE_FILES))
