"""Saves, restores and recovers namespaces with real nodes and the real commands."""

import asyncio
import json
import shutil
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

import kvorum
from kvorum import KV
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.errors import Compacted, KvorumError
from kvorum_node.group.snapshots.revisions import SKIPPED_REVISIONS
from kvorum_node.namespaces.store import SKIPPED_GROUPS
from tests.support import command_line
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tools.support import shell

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]

RECORDS = {f"key:{number}": number for number in range(12)}


@pytest_asyncio.fixture(loop_scope="session")
async def kv(cluster: LocalCluster, request: pytest.FixtureRequest) -> AsyncIterator[KV]:
    """A store of a cluster with three nodes, or with as many as the parameter says."""
    await cluster.up(nodes=getattr(request, "param", 3), base_port=0)
    async with kvorum.open(cluster.target, timeout=DEADLINE_SECONDS) as kv:
        yield kv


async def run(*arguments: object, status: int = 0) -> command_line.Ran:
    """Run a command in this process, which saves the time for its start."""
    ran = await asyncio.to_thread(command_line.kvorum, *map(str, arguments))
    assert ran.status == status, ran.err
    return ran


async def create(kv: KV, name: str, **settings: int) -> list[str]:
    """Create a namespace with RECORDS, and return the nodes of its first group."""
    created = await kv.namespaces.create(name, **settings)
    await asyncio.gather(*(kv.namespace(name).put(*record) for record in RECORDS.items()))
    return [replica.node for replica in created.groups[0].replicas]


async def records(kv: KV, name: str) -> dict[str, object]:
    return {entry.key: entry.value async for entry in kv.namespace(name).scan("key:")}


async def until_replicated(kv: KV, name: str, count: int) -> None:
    async with asyncio.timeout(DEADLINE_SECONDS):
        while any(  # noqa: ASYNC110 - the cluster announces nothing
            [replica.state for replica in group.replicas] != ["active"] * count
            for group in (await kv.namespaces.get(name)).groups
        ):
            await asyncio.sleep(0.05)


def group_folders(cluster: LocalCluster) -> set[Path]:
    return {folder for node in cluster.nodes for folder in node.data_dir.glob("states/*")}


async def interrupt_a_restore(cluster: LocalCluster, file: Path, *, kill_node: bool) -> None:
    """Kill the command or the node when a part of the namespace `cache` is on the disk."""
    before, data = group_folders(cluster), await asyncio.to_thread(file.read_bytes)
    command = shell.command("namespace", "restore", "half", "-", "--target", cluster.target)
    client = await asyncio.create_subprocess_exec(
        *command, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL
    )
    try:
        assert client.stdin is not None
        client.stdin.write(data[: len(data) * 3 // 4])
        await eventually(lambda: len(group_folders(cluster) - before) >= 2)
        if kill_node:
            leader = await cluster.leader()
            cluster.kill(leader)
            await cluster.restart(leader)
    finally:
        client.kill()
        await client.wait()
    await eventually(lambda: group_folders(cluster) == before)


async def test_backups_are_restored_into_a_running_and_into_a_new_cluster(
    cluster: LocalCluster, kv: KV, tmp_path: Path
) -> None:
    target, full, alone = ("--target", cluster.target), tmp_path / "full", tmp_path / "cache"
    await kv.put("key:0", "of default")
    await create(kv, "shop", replicas=2, history=600, quota=1 << 30)
    await create(kv, "cache", partitions=3)
    saved = json.loads((await run("snapshot", "save", full, "--json", *target)).out)
    assert saved == json.loads((await run("snapshot", "verify", full, "--json")).out)
    counts = {namespace["name"]: namespace["record_count"] for namespace in saved["namespaces"]}
    assert (saved["format"], counts) == (3, {"default": 1, "shop": 12, "cache": 12})
    await run("snapshot", "save", alone, "--namespace", "cache", "--max-format", 1, *target)
    assert "cache/2" in (await run("snapshot", "verify", alone)).out
    for kill_node in (False, True):
        await interrupt_a_restore(cluster, alone, kill_node=kill_node)
    assert "has all its replicas" in (await run("namespace", "restore", "half", alone, *target)).err
    await run("namespace", "restore", "moved", full, "--from", "default", "--no-wait", *target)
    assert await records(kv, "half") == RECORDS
    assert await records(kv, "moved") == {"key:0": "of default"}
    assert [len(group.replicas) for group in (await kv.namespaces.get("half")).groups] == [3] * 3

    shop = await kv.namespaces.get("shop")
    await cluster.down(wipe=True)
    await cluster.up(nodes=1, base_port=0)
    [node] = cluster.nodes
    cluster.kill_all()
    shutil.rmtree(node.data_dir)
    place = ("--data-dir", node.data_dir, "--advertise", node.address)
    assert (
        "namespace restore cache" in (await run("snapshot", "restore", alone, *place, status=1)).err
    )
    assert "restored 3 namespaces" in (await run("snapshot", "restore", full, *place)).out
    await cluster.restart("n1")
    async with kvorum.open(cluster.target, timeout=DEADLINE_SECONDS) as restored:
        assert await records(restored, "shop") == await records(restored, "cache") == RECORDS
        found = await restored.namespaces.get("shop")
        assert (found.id, found.replicas, found.history, found.quota) == (shop.id, 2, 600, 1 << 30)
        assert await restored.namespace("shop").put("new", 1) > SKIPPED_REVISIONS
        assert (await restored.namespaces.create("half")).id > SKIPPED_GROUPS
        await cluster.add(lambda member, lag: None)
        await until_replicated(restored, "cache", 2)
    await run("verify", "--target", cluster.target)


@pytest.mark.parametrize("kv", [5], indirect=True)
async def test_a_namespace_continues_from_its_last_replica(cluster: LocalCluster, kv: KV) -> None:
    recover = ("namespace", "recover", "shop", "--yes", "--target", cluster.target)
    holders = await create(kv, "shop")
    await kv.namespaces.pause_moves()
    assert "needs no recovery" in (await run(*recover, status=1)).err
    survivor = (await kv.namespaces.get("shop")).groups[0].leader
    lost = [name for name in holders if name != survivor]
    for name in lost:
        cluster.kill(name)
    async with asyncio.timeout(DEADLINE_SECONDS):
        while (overview := await kv.namespaces.overview()).namespaces[1].groups[0].leader or any(  # noqa: ASYNC110 - no event
            node.up for node in overview.nodes if node.name in lost
        ):
            await asyncio.sleep(0.1)
    save = ("snapshot", "save", cluster.nodes[0].data_dir.parent / "a.snap", *recover[-2:])
    assert "cannot save shop" in (await run(*save, "--timeout", "3", status=1)).err
    assert "2 namespaces: 12 records" in (await run(*save, "--stale")).out

    ran = await run(*recover)
    assert f"Acknowledged writes that had not reached {survivor} are lost" in ran.err
    assert f"This removes {', '.join(lost)} from the cluster" in ran.err
    shop = kv.namespace("shop")
    assert await records(kv, "shop") == RECORDS
    with pytest.raises(Compacted):
        await shop.get("key:0", revision=len(RECORDS))

    # The lost nodes return together, as a majority of the old group.
    await asyncio.gather(*(returns_in_vain(cluster, name) for name in lost))
    await kv.namespaces.resume_moves()
    await until_replicated(kv, "shop", 3)
    await run("verify", "--namespace", "shop", *recover[-2:])


async def returns_in_vain(cluster: LocalCluster, name: str) -> None:
    node = cluster.node(name)
    ran = await shell.run("node", name, "--data-dir", str(node.data_dir), "--listen", node.address)
    assert "was removed from the cluster" in ran.stderr
    assert ": leads" not in ran.stderr


async def test_a_recovered_cluster_has_the_namespaces_of_all_survivors(
    cluster: LocalCluster, kv: KV
) -> None:
    await create(kv, "shop")
    only_on = {(await create(kv, name, replicas=1))[0]: name for name in ("a", "b", "c")}
    await cluster.down()
    moved = [
        f"{node.name}={node.address.replace('127.0.0.1', 'localhost')}" for node in cluster.nodes
    ]
    for node in cluster.nodes:
        await run("member", "set-address", *moved, "--data-dir", node.data_dir)
    await cluster.up()
    await kv.namespace("shop").put("after", 1)
    cluster.kill_all()

    first, second, _ = cluster.nodes
    recover = ("recover", "--data-dir", first.data_dir, "--advertise", first.address)
    advice = (await run(*recover)).err
    assert "No replica of b, c was found" in advice
    assert "n2, n3 may have newer writes" in advice
    assert only_on == {"n1": "a", "n2": "b", "n3": "c"}
    ran = await run(*recover, "--survivor", second.data_dir, "--force-new-cluster", "--yes")
    assert "No replica of c was found" in ran.err
    await cluster.restart("n1")
    for name in ("shop", "a", "b"):
        assert await records(kv, name) == RECORDS
    assert await kv.namespace("shop").exists("after")
    with pytest.raises(KvorumError):
        await kv.namespace("c").get("key:0", timeout=0.3)

    recover_c = ("namespace", "recover", "c", "--yes", "--target", first.address)
    assert "no running node has a replica of c" in (await run(*recover_c, status=1)).err
    assert "continues EMPTY" in (await run(*recover_c, "--empty")).err
    assert await records(kv, "c") == {}
