"""The checks of the disk, with given durations for the syncs of the log."""

import asyncio
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvorum._platform import system
from kvorum_node.health import monitor
from kvorum_node.raft.types import DEFAULT_GROUP
from kvorum_node.stats import Histogram
from kvorumpb.v1.namespace_pb2 import DiskReport


async def reported(durations: list[float | None], directory: Path | None) -> list[DiskReport]:
    """Make one check for each duration, beside a fast peer. None means that no sync ends."""
    syncs, remaining = Histogram([1]), list(durations)
    reports = Mock(heard=[2], sync_seconds=lambda _: 0.003)
    groups = {DEFAULT_GROUP: Mock(raft=Mock(node=1), state=Mock(is_damaged=False))}
    disk = monitor.DiskMonitor(groups, reports, Mock(), syncs=syncs, directory=directory)

    async def sleep(_: float) -> None:
        if disk._probe is not None:
            await disk._probe
        if not remaining:
            raise EOFError
        if (seconds := remaining.pop(0)) is not None:
            syncs.observe(seconds)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(monitor, "asyncio", Mock(wraps=asyncio, sleep=sleep))
        with pytest.raises(EOFError):
            await disk.run()
    disk.close()
    return [call.args[0] for call in reports.announce_disk.call_args_list]


async def quick_sync() -> None:
    pass


async def slow_sync() -> None:
    for _ in range(20):
        await asyncio.sleep(0.01)


async def busy_process() -> None:
    time.sleep(0.2)  # noqa: ASYNC251 - like a call that holds the GIL, it stops the loop and the probe


@pytest.mark.parametrize("delay", [quick_sync, slow_sync, busy_process])
async def test_neither_large_writes_nor_a_busy_process_make_a_disk_slow(
    delay, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(
        system, "sync_data", lambda _: asyncio.run_coroutine_threadsafe(delay(), loop).result()
    )
    disks = await reported([0.06] * 6, tmp_path)
    assert disks[-1].is_slow == (delay is slow_sync)


async def test_a_disk_hangs_until_a_sync_is_fast_enough() -> None:
    long_sync = [*[None] * 7, 8.0]
    disks = await reported([*long_sync, *long_sync, 0.1], None)
    assert [disk.hangs for disk in disks] == [False] * 4 + [True] * 12 + [False]
