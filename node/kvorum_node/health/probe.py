"""Measures one sync of a small temporary file.

The clock gives only an upper bound, because the thread needs the GIL to read it after the sync. On
a leader that sends large values, this takes hundreds of milliseconds, as it would on the next one.

For a lower bound, the event loop counts the pauses that it completes during the sync. A call that
holds the GIL stops this count too, and each pause offers the GIL to the thread.
"""

import asyncio
from concurrent.futures import Executor
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import Final

from kvorum._platform import system
from kvorum_node.health.sync_times import Measurement
from kvorum_node.stats import timed

_PAUSE_SECONDS: Final = 0.01


def begin_probe(directory: Path, thread: Executor) -> asyncio.Future[Measurement | None]:
    """The result is None after an error, such as a full disk. Only real data may stop a node."""
    loop, pauses = asyncio.get_running_loop(), 0
    timer: asyncio.TimerHandle

    def sync() -> Measurement | None:
        try:
            with TemporaryFile(dir=directory, buffering=0) as file:
                file.write(b"probe")  # The sync of an unchanged file need not reach the disk.
                before = pauses
                seconds = timed(partial(system.sync_data, file.fileno()))
                return Measurement(min((pauses - before) * _PAUSE_SECONDS, seconds), seconds)
        except OSError:
            return None

    def count_pause() -> None:
        nonlocal pauses, timer
        pauses += 1
        timer = loop.call_later(_PAUSE_SECONDS, count_pause)

    probe = loop.run_in_executor(thread, sync)
    timer = loop.call_later(_PAUSE_SECONDS, count_pause)
    probe.add_done_callback(lambda _: timer.cancel())
    return probe
