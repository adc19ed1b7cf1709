"""The checks of the disk, with given durations for the syncs of the log."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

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
        patch.setattr(monitor, "_time_sync", lambda _: 0.003)
        with pytest.raises(EOFError):
            await disk.run()
    disk.close()
    return [call.args[0] for call in reports.announce_disk.call_args_list]


async def test_large_writes_do_not_make_a_disk_slow(tmp_path: Path) -> None:
    assert (await reported([0.06] * 10, tmp_path))[-1] == DiskReport(sync_seconds=0.003)


@pytest.mark.parametrize("disk_seconds", [0.003, 0.2])
def test_a_busy_process_does_not_blame_its_disk(
    disk_seconds: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first blocking call is the sync. Each one is followed by a wait for the GIL."""
    monkeypatch.setattr(monitor, "timed", Mock(side_effect=[disk_seconds + 0.14, 0.01, 0.1, 0.03]))
    assert monitor._time_sync(tmp_path) == pytest.approx(disk_seconds)


async def test_a_disk_hangs_until_a_sync_is_fast_enough() -> None:
    long_sync = [*[None] * 7, 8.0]
    disks = await reported([*long_sync, *long_sync, 0.1], None)
    assert [disk.hangs for disk in disks] == [False] * 4 + [True] * 12 + [False]
