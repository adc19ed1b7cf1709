"""Tests full disks, power failures and wrong clocks with single processes."""

import errno
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

import kvorum
from kvorum._programs.local_cluster.processes import free_ports
from tools.chaos.disks import Disks
from tools.chaos.faults import FAKE_TIME, Arena, find_fake_time, power_failure
from tools.chaos.network import Place
from tools.chaos.nodes import PATIENCE_SECONDS, Nodes

pytestmark = pytest.mark.slow


@pytest.fixture
def disks(tmp_path: Path) -> Iterator[Disks]:
    """A small file system for n1."""
    if os.geteuid() != 0:
        pytest.skip("only root may mount a file system")
    disks = Disks(tmp_path, ["n1"], may_mount=True)
    if disks.lacks_full:
        pytest.skip(disks.lacks_full)
    try:
        yield disks
    finally:
        disks.remove()


def test_a_full_disk_takes_nothing_until_it_is_freed(disks: Disks) -> None:
    disks.data_dir("n1").mkdir()
    file = disks.data_dir("n1") / "file"
    disks.fill("n1")
    with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        file.write_bytes(bytes(100_000))
    disks.free("n1")
    file.write_bytes(bytes(100_000))
    assert file.stat().st_size == 100_000
    disks.wipe("n1")
    assert not disks.data_dir("n1").exists()


@pytest.mark.parametrize("fsync", ["on", "off"])
async def test_writes_survive_a_power_failure_only_with_fsync(
    disks: Disks, tmp_path: Path, fsync: str
) -> None:
    """Without fsync, writes would survive a mere SIGKILL."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    nodes = Nodes(
        tmp_path, {"n1": Place("n1", address, address)}, ["n1"], disks, ["--fsync", fsync]
    )
    nodes.start("n1")
    try:
        async with kvorum.open(nodes.target, timeout=PATIENCE_SECONDS) as kv:
            for number in range(20):
                await kv.put(f"k:{number}", number)
        async with power_failure(Arena(nodes, Mock(), disks, ()), Random(1)):
            pass
        await nodes.answers("n1")
        if nodes.running:
            async with kvorum.open(nodes.target, timeout=PATIENCE_SECONDS) as kv:
                assert (len(await kv.list("k:")) == 20) == (fsync == "on")
        else:  # The node has noticed the loss, because it had flushed its state.
            assert fsync == "off"
            assert "the log was lost" in nodes.nodes["n1"].log_file.read_text()
    finally:
        nodes.kill_all()
        await nodes.admin.close()


def test_without_a_mount_namespace_nothing_is_mounted(tmp_path: Path) -> None:
    disks = Disks(tmp_path, ["n1"], may_mount=False)
    assert "need network namespaces" in disks.lacks_full
    assert not (tmp_path / "n1").exists()


@pytest.mark.skipif(find_fake_time() is None, reason=f"there is no {FAKE_TIME}")
def test_a_node_with_another_clock_keeps_the_time_it_measures_with(tmp_path: Path) -> None:
    nodes = Nodes(
        tmp_path,
        {"n1": Place("n1", "127.0.0.1:1", "127.0.0.1:1")},
        ["n1"],
        Disks(tmp_path, [], may_mount=False),
        fake_time_library=find_fake_time(),
    )
    node = nodes.nodes["n1"]
    assert nodes._clock(node) == ()
    node.clock_offset_seconds = -3600
    code = "import time; print(time.time(), time.monotonic())"
    clocks = [
        list(map(float, subprocess.check_output([*prefix, sys.executable, "-c", code]).split()))
        for prefix in ((), nodes._clock(node))
    ]
    (of_day, measured), (wrong_of_day, also_measured) = clocks
    assert -3700 < wrong_of_day - of_day < -3500
    assert 0 <= also_measured - measured < 100
