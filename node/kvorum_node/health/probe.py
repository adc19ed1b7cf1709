"""Measures one sync of a small temporary file."""

import asyncio
from concurrent.futures import Executor
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile

from kvorum._base.platform import system
from kvorum_node.group.sync_timer import Measurement, SyncTimer


def begin_probe(directory: Path, thread: Executor) -> asyncio.Future[Measurement | None]:
    """Start a probe. Its result is None after an error, such as a full disk.

    A failed probe has lost no data, so it must not stop the node.
    """
    loop = asyncio.get_running_loop()
    timer = SyncTimer(loop)

    def sync() -> Measurement | None:
        try:
            with TemporaryFile(dir=directory, buffering=0) as file:
                file.write(b"probe")  # The sync of an unchanged file need not reach the disk.
                return timer.measure(partial(system.sync_data, file.fileno()))
        except OSError:
            return None

    probe = loop.run_in_executor(thread, sync)
    probe.add_done_callback(lambda _: timer.stop())
    return probe
