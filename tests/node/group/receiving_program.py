"""Receives the files of a snapshot in many processes, each of which is killed one step later.

    python -m tests.node.group.receiving_program DIRECTORY INDEX

DIRECTORY contains the data directory `before` and the file `stream`. Process n works on a copy of
`before` with the name n. The last process is not killed, and the program prints its number.
"""

import asyncio
import os
import shutil
import signal
import sys
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any

from kvorum_node.storage import checkpoint, data_directory
from kvorum_node.storage.checkpoint import CheckpointWriter
from kvorum_node.storage.rocks import RocksEngine
from tests.support.eventually import eventually
from tests.support.node.driven_node import DrivenNode
from tests.support.node.state_files import databases_in, open_storage, receive

STEPS = (
    (CheckpointWriter, "write"),
    (CheckpointWriter, "finish"),
    (data_directory, "write_durably"),
    (RocksEngine, "check_files"),
    (RocksEngine, "write"),
    (RocksEngine, "sync"),
    (RocksEngine, "close"),
    (checkpoint, "delete"),
)


def die_at(number: int) -> None:
    steps = count()

    def counted(function: Callable[..., Any]) -> Callable[..., Any]:
        def step(*arguments: Any, **options: Any) -> Any:
            if next(steps) == number:
                os.kill(os.getpid(), signal.SIGKILL)
            return function(*arguments, **options)

        return step

    for owner, name in STEPS:
        setattr(owner, name, counted(getattr(owner, name)))


async def run(directory: Path, stream: bytes, last: int, step: int) -> None:
    async with DrivenNode(storage=open_storage(directory)) as n1:
        die_at(step)
        await receive(n1, last, [stream[:1000], stream[1000:]])
        await eventually(lambda: len(databases_in(directory)) == 1)


def main(directory: Path, last: int) -> None:
    for step in count():
        copy = shutil.copytree(directory / "before", directory / str(step))
        child = os.fork()
        if child == 0:
            asyncio.run(run(copy, (directory / "stream").read_bytes(), last, step))
            os._exit(0)
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        if status != -signal.SIGKILL:
            print(step)
            sys.exit(status)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
