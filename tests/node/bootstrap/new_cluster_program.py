"""Restores a snapshot file repeatedly. Each restore is killed one step later than the previous one.

    python new_cluster_program.py FILE DIRECTORY

The restores use DIRECTORY/0, DIRECTORY/1, ... A step is anything that reaches the disk: a write or
a sync of an engine, a small file, a rename. The program prints the number of the first restore that
was complete before it was killed. Each restore runs in a forked process, because importing the
modules for each one would take longer than everything else.
"""

import os
import signal
import sys
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any

from kvorum._base import atomic_file
from kvorum._base.protocol.snapshot_file import SnapshotFile
from kvorum_node.bootstrap import new_cluster
from kvorum_node.raft.types import NodeId
from kvorum_node.storage import data_directory
from kvorum_node.storage.rocks import RocksEngine


def restore(file: Path, directory: Path) -> None:
    with file.open("rb") as source:
        new_cluster.restore(
            directory,
            SnapshotFile(source, str(file)),
            node=NodeId(1),
            address="127.0.0.1:1",
            written=lambda _: None,
            checked=lambda _: None,
        )


def die_at(number: int) -> None:
    """Kill the process after this number of steps."""
    left = number

    def counted(function: Callable[..., Any]) -> Callable[..., Any]:
        def step(*arguments: Any, **options: Any) -> Any:
            nonlocal left
            left -= 1
            if left < 0:
                os.kill(os.getpid(), signal.SIGKILL)
            return function(*arguments, **options)

        return step

    for owner, name in (
        (RocksEngine, "write"),
        (RocksEngine, "sync"),
        (RocksEngine, "close"),
        (data_directory, "write_durably"),
        (data_directory, "sync_directory"),
        (atomic_file, "sync_directory"),
        (Path, "rename"),
        (Path, "replace"),
        (Path, "mkdir"),
    ):
        setattr(owner, name, counted(getattr(owner, name)))


def main(file: Path, directory: Path) -> None:
    for step in count():
        child = os.fork()
        if child == 0:
            die_at(step)
            restore(file, directory / f"{step}")
            os._exit(0)
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        if status != -signal.SIGKILL:
            print(step)
            sys.exit(status)


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
