"""The limit on open files, which also limits the number of connections.

A node that has reached the limit can neither write its log nor accept connections from peers.
Therefore, the node raises its soft limit to the hard limit, reserves descriptors for itself, and
refuses connections beyond the rest.
"""

import logging
from typing import Final

import psutil

from kvorum.base import system

MAX_ADMIN_CONNECTIONS: Final = 256

RESERVED: Final = 2 * 256 + MAX_ADMIN_CONNECTIONS + 128
"""For both RocksDB engines, the admin port, connections to the peers, and everything else."""

logger = logging.getLogger("kvorum.node")


def raise_limit() -> None:
    """Let the process open as many files as its hard limit allows."""
    try:
        system.raise_open_files_limit()
    except (OSError, ValueError) as error:
        logger.warning("cannot raise the limit of %d open files: %s", limit(), error)
    if limit() < 2 * RESERVED:
        logger.warning(
            "this process may open only %d files, so it accepts %d connections: raise the limit"
            " (LimitNOFILE of systemd, ulimits of containers, ulimit -Hn)",
            limit(),
            max_connections(),
        )


def limit() -> int:
    """Return how many files the process can have open at a time."""
    return min(system.open_files_limit(), _MOST)


def max_connections() -> int:
    """Return how many connections of clients and peers the node accepts at a time."""
    return max(limit() - RESERVED, limit() // 4)


def open_files() -> int:
    """Return how many files the process has open. Connections count as files."""
    return int(psutil.Process().num_fds())


_MOST: Final = 2**31 - 1
"""The largest value of a gRPC option."""
