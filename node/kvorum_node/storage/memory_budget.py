"""Divides the memory of a process between RocksDB and the rest.

The log and the state use memory for two purposes: write buffers, which collect writes until they
are flushed to disk, and a cache of blocks that were read from disk. The state databases of all
groups share the budget of one engine.

    memory_bytes               the memory limit of the process, for example of its container
    memory for RocksDB         half of (memory_bytes - PROCESS_BYTES). The rest is for the
                               interpreter, messages and values in progress, and the allocator
    budget for messages        a quarter of memory_bytes (budget.py)
    memory for watches         up to a third of memory_bytes, partly from that budget
    connections                up to a third of memory_bytes, which includes the reserves for peers
                               and administrators (services/connections.py)

    write buffer of an engine  1/12 of the memory for RocksDB, at most DEFAULT_WRITE_BUFFER_BYTES:
                               larger ones only make flushes longer
    cache of the log           1/6, at most DEFAULT_CACHE_BYTES: mostly the end of a log is read
    cache of the state         the remainder

With 1 GiB, these are the default sizes. The budget does not include the page cache of the operating
system, which uses free memory.
"""

from dataclasses import dataclass
from typing import Final, Self

from kvorum.limits import KIB, MIB
from kvorum_node.budget import DEFAULT_BUDGET_BYTES

MAX_WRITE_BUFFERS: Final = 4
"""The number of write buffers of an engine. When all are full, writes wait for a flush."""

DEFAULT_WRITE_BUFFER_BYTES: Final = 32 * MIB
DEFAULT_CACHE_BYTES: Final = 64 * MIB

PROCESS_BYTES: Final = 256 * MIB
MIN_MEMORY_BYTES: Final = 384 * MIB
"""Leaves 64 MiB for RocksDB. With less, its write buffers would be so small that it flushes all the
time."""

CONNECTION_BYTES: Final = 56 * KIB
TLS_CONNECTION_BYTES: Final = 100 * KIB
"""The memory of an idle connection with a session, in gRPC and in Python. It was measured as 48 and
85 KiB."""


@dataclass(frozen=True, slots=True)
class EngineBudget:
    """The memory of one engine."""

    write_buffer_bytes: int = DEFAULT_WRITE_BUFFER_BYTES
    cache_bytes: int = DEFAULT_CACHE_BYTES
    """For blocks of files with their indexes and filters, uncompressed."""

    @property
    def total_bytes(self) -> int:
        return MAX_WRITE_BUFFERS * self.write_buffer_bytes + self.cache_bytes


@dataclass(frozen=True, slots=True)
class MemoryBudget:
    """The memory of the log, of all state databases together, and of messages."""

    log: EngineBudget = EngineBudget()
    state: EngineBudget = EngineBudget()
    message_bytes: int = DEFAULT_BUDGET_BYTES

    def connections(self, *, has_tls: bool) -> int:
        """How many connections of clients and peers fit."""
        a_third = self.message_bytes * 4 // 3
        return a_third // (TLS_CONNECTION_BYTES if has_tls else CONNECTION_BYTES)

    @classmethod
    def of(cls, memory_bytes: int) -> Self:
        """The budget of a process with this memory limit; 0 selects the default sizes.

        Raises:
            ValueError: the limit is less than MIN_MEMORY_BYTES.
        """
        if not memory_bytes:
            return cls()
        if memory_bytes < MIN_MEMORY_BYTES:
            raise ValueError(
                f"memory_bytes ({memory_bytes}) must be at least {MIN_MEMORY_BYTES}, or 0: with"
                " less, too little would remain for RocksDB"
            )
        total = (memory_bytes - PROCESS_BYTES) // 2
        write_buffer = min(total // 12, DEFAULT_WRITE_BUFFER_BYTES)
        log = EngineBudget(write_buffer, min(total // 6, DEFAULT_CACHE_BYTES))
        state_cache = total - log.total_bytes - MAX_WRITE_BUFFERS * write_buffer
        return cls(log, EngineBudget(write_buffer, state_cache), memory_bytes // 4)
