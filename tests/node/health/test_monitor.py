"""The checks of the disk, with given durations for the syncs of the log."""

import asyncio
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvorum._base.platform import system
from kvorum_node.group.sync_thread import SyncThread
from kvorum_node.group.sync_timer import Measurement
from kvorum_node.health import monitor
from kvorum_node.raft.types import DEFAULT_GROUP
from kvorumpb.v1.namespace_pb2 import DiskReport
from tests.support.eventually import eventually
from tests.support.node.node_group import NEWEST, NodeGroup

FAST_DISK = DiskReport(sync_seconds=0.003, stall_seconds=0)


async def reported(durations: list[float | None], directory: Path | None) -> list[DiskReport]:
    """Make one check for each duration, beside a fast peer. None means that no sync ends."""
    remaining = list(durations)
    reports = Mock(heard=[2], current_disk=lambda _: FAST_DISK)
    groups = {DEFAULT_GROUP: Mock(raft=Mock(node=1), state=Mock(is_damaged=False))}
    disk = monitor.DiskMonitor(groups, reports, Mock(), directory=directory)

    async def sleep(_: float) -> None:
        if disk._probe is not None:
            await disk._probe
        if not remaining:
            raise EOFError
        if (seconds := remaining.pop(0)) is not None:
            disk.on_log_sync(Measurement(seconds, seconds), 0)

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
@pytest.mark.slow
async def test_neither_large_writes_nor_a_busy_process_make_a_disk_slow(
    delay, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(
        system, "sync_data", lambda _: asyncio.run_coroutine_threadsafe(delay(), loop).result()
    )
    disks = await reported([0.06] * 6, tmp_path)
    assert disks[-1].is_slow == (delay is slow_sync)


@pytest.mark.parametrize("delay", [slow_sync, busy_process])
async def test_a_busy_process_raises_only_the_upper_bound_for_a_sync_of_the_log(delay) -> None:
    loop = asyncio.get_running_loop()
    ended = loop.create_future()
    thread = SyncThread(
        lambda: asyncio.run_coroutine_threadsafe(delay(), loop).result(),
        synced=ended.set_result,
        failed=ended.set_exception,
    )
    thread.begin()
    at_least, at_most = await ended
    thread.close()
    assert (at_least > 0.1, at_most > 0.1) == (delay is slow_sync, True)


async def test_slow_syncs_of_the_log_count_although_the_probes_are_fast(tmp_path: Path) -> None:
    assert (await reported([0.2] * 16, tmp_path))[-1].is_slow


async def test_the_writes_to_the_log_reach_the_reports_of_the_peers() -> None:
    async with NodeGroup(3, report=NEWEST) as nodes:
        leader = await nodes.leader()
        await leader.put(b"key", bytes(10_000))
        reports = (await nodes.followers())[0].node.reports
        await eventually(lambda: reports.current_disk(leader.id).written_bytes > 10_000)


async def test_a_disk_hangs_until_a_sync_is_fast_enough() -> None:
    long_sync = [*[None] * 7, 8.0]
    disks = await reported([*long_sync, *long_sync, 0.1], None)
    assert [disk.hangs for disk in disks] == [False] * 4 + [True] * 12 + [False]
