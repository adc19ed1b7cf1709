"""Tests the tool that delays the fsyncs of a process."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support.cluster.slow_disks import slow_disks
from tools.support.slow_disk import HANG, SlowDisk, missing

pytestmark = pytest.mark.slow

SYNC = """
import os, sys, time
with open(sys.argv[1], "wb") as file:
    for sync in (os.fsync, os.fdatasync):
        began = time.monotonic()
        sync(file)
        print(time.monotonic() - began)
"""


def test_both_kinds_of_sync_wait_for_the_delay(tmp_path: Path) -> None:
    if missing():
        pytest.skip(missing())
    disk = SlowDisk(tmp_path / "delay")
    disk.set_delay(0.3)
    # The output ends only if the process that delays the syncs ends too.
    output = subprocess.check_output([*disk.prefix, sys.executable, "-c", SYNC, tmp_path / "file"])
    assert [float(seconds) >= 0.3 for seconds in output.split()] == [True, True]


@pytest.mark.cluster
async def test_a_write_waits_until_the_disk_of_the_node_recovers(
    empty_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    disks = slow_disks(monkeypatch, tmp_path)
    await empty_cluster.up(nodes=1, base_port=0)
    async with kvorum.open(empty_cluster.target, timeout=60) as kv:
        await kv.put("key", 1)
        disks["n1"].set_delay(HANG)
        put = asyncio.ensure_future(kv.put("key", 2))
        await asyncio.wait([put], timeout=1)
        assert not put.done()
        disks["n1"].set_delay(0)
        await put
