"""Tests backups of a cluster under load, and new clusters that are restored from them."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
from pathlib import Path
from typing import Any

import psutil
import pytest

import kvorum
from kvorum import KV, IndexEntry, RateLimit
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.errors import Compacted, Conflict, OutOfBounds, UniqueViolation
from kvorum.limits import MIB
from kvorum_node.bootstrap.recover import examine
from kvorum_node.group.snapshots.revisions import SKIPPED_REVISIONS
from tests.support import command_line
from tests.support.cluster import lasting_nodes as shared
from tests.support.cluster.file_systems import small_file_system
from tests.support.cluster.peak import Peak
from tests.support.cluster.workload import (
    Workload,
    agreed_content,
    assert_nothing_lost,
    followers,
)
from tests.support.eventually import eventually
from tools.support import shell

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]

lasting_nodes = shared.lasting_nodes
three_nodes = shared.three_nodes

LARGE_RECORDS = 512
LARGE_BYTES = 256 * 1024
"""The total size is 128 MiB, so saving takes a while and would be visible in the memory."""


def names(folder: Path) -> list[str]:
    return sorted(one.name for one in folder.iterdir())


def size_of(file: Path) -> int:
    return file.stat().st_size


async def run(*arguments: str) -> command_line.Ran:
    """Run a command in a thread, which costs much less than a new process."""
    return await asyncio.to_thread(command_line.kvorum, *arguments)


async def output(*arguments: str) -> str:
    ran = await run(*arguments)
    assert ran.status == 0, ran.err
    return ran.out


async def error_of(*arguments: str) -> str:
    ran = await run(*arguments)
    assert ran.status == 1
    assert "Traceback" not in ran.err
    return ran.err


async def save(cluster: LocalCluster, file: Path, *options: str) -> dict[str, Any]:
    """Save a snapshot, verify it, and return the output of the command."""
    saved: dict[str, Any] = json.loads(
        await output("snapshot", "save", str(file), "--json", "--target", cluster.target, *options)
    )
    assert json.loads(await output("snapshot", "verify", str(file), "--json")) == saved
    assert size_of(file) == saved["file_bytes"]
    return saved


async def restore_into(cluster: LocalCluster, file: Path) -> None:
    """Replace the data of a cluster with one node by the snapshot, at the same address."""
    [node] = cluster.nodes
    cluster.kill_all()
    shutil.rmtree(node.data_dir)
    restored = await shell.output(
        *("snapshot", "restore", str(file), "--data-dir", str(node.data_dir)),
        *("--advertise", node.address),
    )
    assert f"kvorum node n1 --data-dir {node.data_dir} --listen {node.address}" in restored
    await cluster.restart(node.name)


async def test_a_snapshot_of_any_node_under_load_becomes_a_cluster_with_all_there_was(
    three_nodes: LocalCluster, kv: KV, cluster: LocalCluster, tmp_path: Path
) -> None:
    limit = RateLimit("limited", limit=2, window=3600)
    await kv.put("user:1", {"name": "a"}, index_entries=[IndexEntry("mail", "a@x", unique=True)])
    await kv.put("user:2", {"name": "b"}, index_entries=[IndexEntry("city", "Rome")])
    await kv.put("lives", 1, ttl=3600)
    await kv.put("dies", 1, ttl=0.01)
    await kv.put("large", "x" * 3_000_000)
    await kv.add("counter", 41, max=42)
    assert (await kv.rate_limit(limit)).allowed
    taken: dict[str, tuple[Path, dict[str, Any], dict[str, Any]]] = {}
    async with Workload(kv, writers=8, bursts=True) as work:
        for name in ("n1", "n2", "n3", ""):
            before = dict(work.acknowledged)
            file = tmp_path / f"{name}.snap"
            saved = await save(three_nodes, file, *(("--node", name) if name else ()))
            assert name in ("", saved["node"])
            assert saved["format"] == 2
            assert saved["record_count"] >= len(before)
            taken[name] = (file, saved, before)
            await work.progress(50)
    assert work.kinds_of_failure == {}

    await cluster.up(nodes=1, base_port=0)
    file, saved, before = taken["n2"]
    await restore_into(cluster, file)
    for _ in range(2):
        await cluster.add(lambda member, lag: None)
    await agreed_content(cluster)
    assert [node.name for node in cluster.nodes] == ["n1", "n2", "n3"]
    async with kvorum.open(cluster.target, timeout=15) as restored:
        found = {entry.key: entry.value async for entry in restored.scan("work:")}
        assert {key: found.get(key) for key in before} == before
        assert found.keys() <= work.acknowledged.keys()
        [rome] = await restored.list(index="city", value="Rome")
        assert rome.key == "user:2"
        with pytest.raises(UniqueViolation, match="user:1"):
            await restored.put("user:3", 1, index_entries=[IndexEntry("mail", "a@x", unique=True)])
        left = await restored.ttl("lives")
        assert left is not None
        assert 0 < left < 3600
        assert await restored.get("dies") is None
        large = await restored.get("large")
        assert large is not None
        assert len(large.value) == 3_000_000
        assert await restored.add("counter", 1, max=42) == 42
        with pytest.raises(OutOfBounds):
            await restored.add("counter", 1, max=42)
        assert [(await restored.rate_limit(limit)).allowed for _ in range(2)] == [True, False]
        async with restored.watch("after:") as watch:
            revision = await restored.put("after:1", 1)
            assert (await anext(aiter(watch))).revision == revision
        assert revision > saved["revision"] + SKIPPED_REVISIONS
        await restored.put("after:1", 2)
        past = await restored.get("after:1", revision=revision)
        assert past is not None
        assert past.value == 1
        cluster.kill(await cluster.leader())
        await restored.put("after:2", 1)
    await assert_nothing_lost(three_nodes, work)  # the saved cluster still works


async def test_it_has_the_hash_that_the_node_gives_at_that_index(
    three_nodes: LocalCluster, kv: KV, tmp_path: Path
) -> None:
    async with Workload(kv, writers=4):
        pass
    options = ("--force", "--max-format", "1")
    content = await agreed_content(three_nodes)
    saved = await save(three_nodes, tmp_path / "a", *options)
    while saved["index"] != content.applied_index:  # an entry was added
        content = await agreed_content(three_nodes)
        saved = await save(three_nodes, tmp_path / "a", *options)
    assert saved["hash"] == content.hash.hex()
    assert saved["record_count"] == content.record_count
    assert saved["revision"] == content.revision


async def test_all_that_was_acknowledged_before_is_in_it_wherever_it_is_from(
    three_nodes: LocalCluster, kv: KV, tmp_path: Path
) -> None:
    """This includes snapshots of a node that was suspended and does not know that it lags."""
    lagging, _ = await followers(three_nodes)
    three_nodes.pause(lagging.name)
    revisions = [await kv.put("k", number) for number in range(100)]
    three_nodes.resume(lagging.name)
    saved = await save(three_nodes, tmp_path / "a", "--node", lagging.name)
    assert saved["node"] == lagging.name
    assert saved["revision"] >= revisions[-1]


async def test_clients_of_the_lost_cluster_go_on_and_are_told_what_is_gone(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    """The new cluster has the same address, and the client continues to use its open store."""
    await cluster.up(nodes=1, base_port=0)
    async with kvorum.open(cluster.target, timeout=30) as kv:
        for number in range(10):
            await kv.put(f"k{number}", "kept")
        watch = await kv.watch("").__aenter__()
        changes = aiter(watch)
        old = await kv.put("k0", "kept")
        assert (await anext(changes)).revision == old
        await save(cluster, tmp_path / "a.snap")
        lost = [await kv.put(f"k{number}", "lost") for number in range(5)]
        for revision in lost:
            assert (await anext(changes)).revision == revision
        plain = await kv.list("k", limit=3)
        pinned = await kv.list("k", limit=3, snapshot=True)
        await restore_into(cluster, tmp_path / "a.snap")

        assert await kv.add("written", 1) == 1  # the client registers again
        found = [await kv.get(f"k{number}") for number in range(5)]
        assert [entry and entry.value for entry in found] == ["kept"] * 5
        with pytest.raises(Compacted):
            await anext(changes)
        await watch.close()
        with pytest.raises(Conflict):
            await kv.put("k1", 1, revision=lost[1])
        with pytest.raises(Compacted):
            await kv.get("k1", revision=lost[1])
        with pytest.raises(Compacted):
            async with kv.watch("", since=lost[-1]) as again:
                await anext(aiter(again))
        assert [entry.key for entry in await kv.list("k", limit=3, cursor=plain.cursor)] == [
            f"k{number}" for number in (3, 4, 5)
        ]
        with pytest.raises(Compacted):
            await kv.list("k", limit=3, snapshot=True, cursor=pinned.cursor)


async def test_without_a_majority_it_is_taken_as_it_is_if_that_is_wanted(
    three_nodes: LocalCluster, kv: KV, tmp_path: Path
) -> None:
    async with Workload(kv, writers=4) as work:
        pass
    survivor, lost = await followers(three_nodes)
    await agreed_content(three_nodes)
    for node in three_nodes.nodes:
        if node != survivor:
            three_nodes.kill(node.name)
    command = ("snapshot", "save", str(tmp_path / "a"), "--target", three_nodes.target)
    assert "no node leads" in await error_of(*command, "--timeout", "3")
    said = await error_of(*command, "--stale", "--node", lost.name, "--timeout", "3")
    assert f"error: {lost.name} does not answer: asked " in said
    assert "a" not in names(tmp_path)
    assert "a.part" not in names(tmp_path)
    saved = await save(three_nodes, tmp_path / "a", "--stale")
    assert saved["node"] == survivor.name
    assert saved["record_count"] >= len(work.acknowledged)

    three_nodes.kill_all()
    (tmp_path / "a").unlink()
    for options in ((), ("--stale",)):
        said = await error_of(*command, "--timeout", "0.5", *options)
        assert "error: no node answers: asked 127.0.0.1:" in said
    assert "a" not in names(tmp_path)
    assert "a.part" not in names(tmp_path)


async def fill(kv: KV) -> None:
    data = os.urandom(LARGE_BYTES)
    for start in range(0, LARGE_RECORDS, 8):
        await asyncio.gather(
            *(
                kv.put(f"{number}", data + b"%d" % number, type="bytes", timeout=60)
                for number in range(start, start + 8)
            )
        )


async def ended(process: subprocess.Popen[str]) -> tuple[int, str]:
    _, said = await asyncio.to_thread(process.communicate, timeout=shell.END_SECONDS)
    assert "Traceback" not in said
    return process.returncode, said


async def test_a_large_state_takes_little_memory_and_what_breaks_off_leaves_no_file(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    await cluster.up(nodes=1, base_port=0)
    [node] = cluster.nodes
    assert node.process is not None
    folder, file = tmp_path / "files", tmp_path / "files" / "a.snap"
    folder.mkdir()
    command = ["snapshot", "save", str(file), "--target", cluster.target]

    def begun() -> bool:
        part = folder / "a.snap.part"
        return part.exists() and part.stat().st_size > 0

    async with kvorum.open(cluster.target, timeout=15) as kv:
        await fill(kv)
    idle = psutil.Process(node.process.pid).memory_info().rss
    async with Peak(psutil.Process(node.process.pid)) as peak:
        process = shell.start(command)
        async with Peak(psutil.Process(process.pid)) as other:
            assert (await ended(process))[0] == 0
    print(f"\nnode {idle >> 20} to {peak.rss_bytes >> 20} MiB, command {other.rss_bytes >> 20} MiB")
    content_bytes = LARGE_RECORDS * LARGE_BYTES
    assert content_bytes < file.stat().st_size < 1.1 * content_bytes
    assert peak.rss_bytes - idle < content_bytes // 2
    assert other.rss_bytes < content_bytes
    restored = shell.start(
        ["snapshot", "restore", str(file), "--data-dir", str(tmp_path / "r"), "--advertise", "h:1"]
    )
    assert (await ended(restored))[0] == 0
    file.unlink()

    # Two commands write to one file while the node is paused. Then the first one gets Ctrl-C.
    process = shell.start(command)
    await eventually(begun)
    cluster.pause(node.name)
    assert "is being written by another process" in await error_of(*command)
    assert process.poll() is None
    process.send_signal(signal.SIGINT)
    assert (await ended(process))[0] == 130
    assert names(folder) == []
    cluster.resume(node.name)

    # The command is killed. Its incomplete file does not prevent the next command.
    process = shell.start(command)
    await eventually(begun)
    process.kill()
    process.communicate()
    assert names(folder) == ["a.snap.part"]
    await eventually(lambda: names(node.data_dir / "checkpoints") == [])
    await output(*command)
    assert names(folder) == ["a.snap"]
    file.unlink()

    # The node is killed during the command.
    process = shell.start(command)
    await eventually(begun)
    cluster.kill(node.name)
    status, said = await ended(process)
    assert status == 1
    assert said.startswith(f"error: {node.address} does not answer: ")
    assert names(folder) == []
    assert names(node.data_dir / "checkpoints") != []
    await cluster.restart(node.name)
    assert "checkpoints" not in names(node.data_dir)


async def test_a_disk_that_is_too_small_is_said_and_left_empty(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    await cluster.up(nodes=1, base_port=0)
    target, file = cluster.target, tmp_path / "a.snap"
    async with kvorum.open(target, timeout=60) as kv:
        for number in range(12):
            await kv.put(f"{number}", os.urandom(MIB), type="bytes")
    await save(cluster, file)
    small = tmp_path / "small"
    with small_file_system(small, 8 * MIB):
        said = await error_of("snapshot", "save", str(small / "a"), "--target", target)
        assert "No space left on device" in said
        assert names(small) == []
        directory = ("--data-dir", str(small / "n1"), "--advertise", "127.0.0.1:1")
        ran = await shell.run("snapshot", "restore", str(file), *directory)
        assert ran.returncode == 1
        assert "No space left on device" in ran.stderr
        assert "Traceback" not in ran.stderr
        assert names(small) == []
        assert json.loads(await shell.output("init", *directory, "--json"))["name"] == "n1"


async def test_nothing_is_written_over_a_node_and_a_new_cluster_begins_with_init(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    await cluster.up(nodes=1, base_port=0)
    [node] = cluster.nodes
    directory = ("--data-dir", str(node.data_dir), "--advertise", node.address)
    async with kvorum.open(cluster.target, timeout=30) as kv:
        await save(cluster, tmp_path / "a.snap")
        await kv.put("k", 1)
        restore = ("snapshot", "restore", str(tmp_path / "a.snap"))
        refusal = f"error: {node.data_dir} holds n1 of cluster"
        assert refusal in await error_of(*restore, *directory)
        assert refusal in await error_of("init", *directory)
        cluster.kill_all()
        assert refusal in await error_of(*restore, *directory)
        await cluster.restart(node.name)
        assert await kv.exists("k")

    cluster.kill_all()
    shutil.rmtree(node.data_dir)
    said = await shell.output("init", *directory)
    assert f"kvorum node n1 --data-dir {node.data_dir} --listen {node.address}" in said
    made = examine(node.data_dir)
    await cluster.restart(node.name)
    await cluster.add(lambda member, lag: None)
    await agreed_content(cluster)
    async with ClusterAdmin() as admin:
        for one in cluster.nodes:
            assert (await admin.status(one.address)).cluster_id == made.identity.cluster_id


async def test_a_directory_that_is_not_complete_is_refused_by_a_node(tmp_path: Path) -> None:
    (tmp_path / "n1").mkdir()
    (tmp_path / "n1" / "kvorum.json.unfinished").write_text("{}")
    ran = await shell.run(
        *("node", "n1", "--data-dir", str(tmp_path / "n1"), "--listen", "127.0.0.1:1"),
        *("--cluster", "n1=127.0.0.1:1"),
    )
    assert ran.returncode == 1
    assert "is not complete: a `kvorum init` or a `kvorum snapshot restore`" in ran.stderr
