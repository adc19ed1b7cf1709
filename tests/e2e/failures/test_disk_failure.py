"""Tests a node whose disk is full or nearly full. It works again when it has free space."""

import contextlib
import errno
import os
import resource
import shutil
import subprocess
from pathlib import Path

import pytest

import kvorum
from kvorum import KV
from kvorum._programs.local_cluster import processes
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.limits import KIB, MIB
from tests.support.cluster.file_systems import small_file_system
from tests.support.cluster.workload import (
    Workload,
    assert_nothing_lost,
    followers,
    leader_view,
    let_lead,
    until,
)
from tests.support.eventually import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]

FILE_BYTES = 1 * MIB


def fill(filler: Path) -> None:
    """Fill the file system completely."""
    with filler.open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while file.write(bytes(64 * KIB)):
            pass


def free(filler: Path) -> None:
    filler.unlink()


def process_of(cluster: LocalCluster, name: str) -> subprocess.Popen[bytes]:
    process = cluster.node(name).process
    assert process is not None
    return next(child for child in processes._children if child.pid == process.pid)


async def stopped_by_itself(cluster: LocalCluster, name: str) -> None:
    """Wait until the node has exited with an error, and check its last line."""
    process = process_of(cluster, name)
    await eventually(lambda: process.poll() is not None, pause_seconds=0.02)
    assert process.returncode == 1
    assert f"{name} stops: cannot " in cluster.log_tail(name)[-1]


async def test_the_leaders_disk_is_full(empty_cluster: LocalCluster) -> None:
    data_dir = empty_cluster.directory / "n1"
    with small_file_system(data_dir):
        # Disable the alarm that normally refuses writes before the disk is full.
        await empty_cluster.up(nodes=3, base_port=0, flags=["--min-free-bytes", "0"])
        try:
            await _fill_and_free(empty_cluster, data_dir / "filler")
        finally:
            empty_cluster.kill_all()  # before the file system is unmounted


async def _fill_and_free(cluster: LocalCluster, filler: Path) -> None:
    async with kvorum.open(cluster.target, timeout=15) as kv:
        await let_lead(cluster, "n1")
        async with Workload(kv, writers=8, padding_bytes=10_000) as work:
            fill(filler)
            await stopped_by_itself(cluster, "n1")
            assert "No space left on device" in cluster.log_tail("n1")[-1]
            await work.progress()
            assert await cluster.leader() in ("n2", "n3")
            free(filler)
            await cluster.restart("n1")
            await work.progress()
        assert work.kinds_of_failure == {}
        await assert_nothing_lost(cluster, work)


async def test_other_files_fill_a_followers_disk_and_then_the_leaders(
    empty_cluster: LocalCluster,
) -> None:
    with contextlib.ExitStack() as disks:
        for name in ("n1", "n2", "n3"):
            disks.enter_context(small_file_system(empty_cluster.directory / name, 128 * MIB))
        await empty_cluster.up(nodes=3, base_port=0, flags=["--min-free-bytes", "16MiB"])
        disks.callback(empty_cluster.kill_all)
        async with kvorum.open(empty_cluster.target, timeout=30) as kv:
            await let_lead(empty_cluster, "n1")
            async with Workload(kv, writers=2, padding_bytes=2000) as work:
                for name in ("n2", "n1"):
                    await _lose_and_regain_room(empty_cluster, name, work)
            assert work.kinds_of_failure == {}
            await assert_nothing_lost(empty_cluster, work)


async def _lose_and_regain_room(cluster: LocalCluster, name: str, work: Workload) -> None:
    async def is_left_out() -> bool:
        view = await leader_view(cluster)
        return view.name != name and [one.majority_has_room for one in view.alarms] == [True]

    async def stored() -> int:
        members = (await leader_view(cluster)).members
        return next(member.match_index for member in members if member.name == name)

    async def has_caught_up() -> bool:
        return await stored() >= goal

    filler = cluster.directory / name / "filler"
    with filler.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(filler).free - 12 * MIB)
    await until(is_left_out)
    await work.progress(200)
    before = await stored()
    assert process_of(cluster, name).poll() is None
    cluster.kill(name)
    await cluster.restart(name)
    await until(is_left_out)
    await work.progress(200)
    goal = (await leader_view(cluster)).last_index
    assert before <= await stored() < goal
    free(filler)
    await until(has_caught_up)


async def test_a_followers_file_cannot_grow(three_nodes: LocalCluster, kv: KV) -> None:
    follower = (await followers(three_nodes))[0].name
    pid = process_of(three_nodes, follower).pid
    async with Workload(kv, padding_bytes=1000) as work:
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (FILE_BYTES, FILE_BYTES))
        await stopped_by_itself(three_nodes, follower)
        assert os.strerror(errno.EFBIG) in three_nodes.log_tail(follower)[-1]
        await work.progress()
        await three_nodes.restart(follower)
        await work.progress()
    assert work.kinds_of_failure == {}
    await assert_nothing_lost(three_nodes, work)
