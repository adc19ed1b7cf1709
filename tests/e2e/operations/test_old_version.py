"""Tests upgrades from the previous release, and the refusal of older peers."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from subprocess import PIPE
from unittest import mock

import grpc.aio
import pytest

import kvorum
from kvorum import KV
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.rolling_restart import wait_until_ready
from kvorum.patterns import RateLimiter, Stream
from kvorum_node.bootstrap.joining import CannotJoin, first_identity
from kvorum_node.config import NodeConfig
from kvorumpb.v1.kv_pb2 import PutRequest
from tests.support.cluster.fleet import running_fleet
from tests.support.cluster.workload import Workload, assert_found, let_lead
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.state_files import databases_in
from tests.support.releases import PREVIOUS, VERSIONS, python_of
from tools.chaos.nodes import until
from tools.support.wire_client import WireClient

NAMES = ("n1", "n2", "n3")
OLD_CLIENT = Path(__file__).with_name("old_client_program.py")

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]


async def start_old(cluster: LocalCluster, version: str, directory: Path, *flags: str) -> str:
    """Start all nodes with this release, and return its interpreter."""
    python = python_of(version, directory)
    with mock.patch.object(sys, "executable", python):
        await cluster.up(base_port=0, flags=flags)
    return python


async def leader_first(cluster: LocalCluster) -> list[str]:
    leader = await cluster.leader()
    return sorted(NAMES, key=lambda name: name != leader)


class Versions:
    """Runs each node of a cluster with the old or the new version."""

    def __init__(self, cluster: LocalCluster, admin: ClusterAdmin, old_python: str) -> None:
        self._cluster, self._admin, self._old_python = cluster, admin, old_python

    async def run_old(self, name: str) -> None:
        with mock.patch.object(sys, "executable", self._old_python):
            await self._cluster.restart(name)

    async def run_new(self, name: str) -> None:
        await self._cluster.restart(name)

    async def leave_behind(self, name: str, *, leader: str) -> None:
        """Kill a node, and write until the leader has deleted the entries that it lacks."""
        await let_lead(self._cluster, leader)
        self._cluster.kill(name)
        address = self._cluster.node(leader).address
        behind = (await self._admin.status(address)).last_index
        async with kvorum.open(self._cluster.target, type="bytes", timeout=DEADLINE_SECONDS) as kv:
            while (status := await self._admin.status(address)).first_index <= behind + 1:
                await kv.put(f"key:{status.last_index}", os.urandom(10_000))

    async def agree(self) -> None:
        async def have_one_hash() -> bool:
            hashes = [await self._admin.content_hash(node.address) for node in self._cluster.nodes]
            return len({(one.applied_index, one.hash) for one in hashes}) == 1

        await until("all nodes have the same state", have_one_hash)


@pytest.mark.timeout(600)
async def test_nodes_are_upgraded_in_the_middle_of_transfers(
    empty_cluster: LocalCluster, tmp_path: Path
) -> None:

    async def begin_transfer(name: str, *, leader: str, start: Awaitable[None]) -> None:
        await versions.leave_behind(name, leader=leader)
        folder = cluster.node(name).data_dir
        before = {*folder.glob("states/1/*")}
        await start
        await eventually(lambda: {*folder.glob("states/1/*")} - before, pause_seconds=0.05)

    cluster, flags = empty_cluster, ("--log-max-bytes=65536", "--snapshot-rate-bytes=1048576")
    old_python = await start_old(cluster, PREVIOUS, tmp_path, *flags)
    async with ClusterAdmin([node.address for node in cluster.nodes]) as admin:
        versions = Versions(cluster, admin, old_python)
        async with kvorum.open(cluster.target, type="bytes", timeout=DEADLINE_SECONDS) as kv:
            for number in range(40):
                await kv.put(f"large:{number}", os.urandom(200_000))

        await begin_transfer("n3", leader="n1", start=versions.run_old("n3"))
        await versions.run_new("n3")  # An old leader continues with a new follower.
        await versions.agree()

        await begin_transfer("n2", leader="n1", start=versions.run_old("n2"))
        await let_lead(cluster, "n3")  # A new leader continues with an old follower.
        await versions.run_new("n1")
        await versions.agree()
        await eventually(  # A node deletes its old state after it has begun to serve the new one.
            lambda: [len(databases_in(node.data_dir)) for node in cluster.nodes] == [1, 1, 1],
            pause_seconds=0.05,
        )


@pytest.mark.timeout(300)
async def test_snapshots_work_at_every_step_of_an_upgrade(
    empty_cluster: LocalCluster, tmp_path: Path
) -> None:
    cluster = empty_cluster
    old_python = await start_old(cluster, PREVIOUS, tmp_path, "--log-max-bytes=65536")
    async with ClusterAdmin([node.address for node in cluster.nodes]) as admin:
        versions = Versions(cluster, admin, old_python)

        await versions.leave_behind("n3", leader="n1")  # from old to new
        await versions.run_new("n3")
        await versions.agree()

        await versions.leave_behind("n2", leader="n3")  # from new to old
        await versions.run_old("n2")
        await versions.agree()

        await versions.run_old("n3")  # a rollback
        await versions.agree()


@asynccontextmanager
async def under_load(kv: KV, cluster: LocalCluster, old_python: str) -> AsyncIterator[None]:
    """Use the namespace of `kv` with the old and the new library. No call may fail."""
    target = cluster.target + ("" if kv.namespace_name == "default" else f"/{kv.namespace_name}")
    process = await asyncio.create_subprocess_exec(
        old_python, "-P", OLD_CLIENT, target, stdin=PIPE, stdout=PIPE
    )
    try:
        assert process.stdout is not None
        assert await process.stdout.readline() == b"started\n"
        async with Workload(kv, writers=3) as workload:
            yield
            await workload.progress()
        said, _ = await process.communicate(b"end")
        print(said.decode())
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()
    assert (process.returncode, workload.failures) == (0, [])
    await assert_found(workload)


async def update(cluster: LocalCluster, name: str, *, leader: str) -> None:
    """Restart a node with the new version. Then make `leader` the leader of `default`."""
    await cluster.restart(name)
    await wait_until_ready(cluster)
    await let_lead(cluster, leader)


async def loses_expiry(kv: KV) -> bool:
    """Whether an append without a TTL removes that of its stream, as from feature level 10 on."""
    await Stream(kv, "chat", ttl=3600).append(1)
    await Stream(kv, "chat").append(2)
    return (await Stream(kv, "chat").info()).expires_at is None


@pytest.mark.timeout(300)
async def test_calls_and_rate_limits_outlast_an_upgrade(
    empty_cluster: LocalCluster, tmp_path: Path
) -> None:
    cluster = empty_cluster
    old_python = await start_old(cluster, PREVIOUS, tmp_path)
    async with kvorum.open(cluster.target, timeout=DEADLINE_SECONDS) as kv:
        await kv.namespaces.create("cache", quota=1 << 30, evict=True)
        await kv.namespaces.create("parts", partitions=3)
        daily = RateLimiter(kv, "api", limit=3, window=86400)
        async with (
            under_load(kv, cluster, old_python),
            under_load(kv.namespace("cache"), cluster, old_python),
            under_load(kv.namespace("parts"), cluster, old_python),
        ):
            first, second, last = await leader_first(cluster)
            for name, leader in ((first, second), (second, first), (last, first)):
                assert await daily.check("ann")
                await (
                    kv.atomic()
                    .check(name, unchanged_since=await kv.revision())
                    .put(name, 1)
                    .commit()
                )
                await update(cluster, name, leader=leader)
                if name == second:  # A new node leads, and an old one would stop at new fields.
                    await Stream(kv, "brief", ttl=0.001).append(1)
                    assert not await loses_expiry(kv)
        await until("the cluster has the new level", lambda: loses_expiry(kv.namespace("parts")))
        assert await RateLimiter(kv, "api", limit=3, window=0.001).check("ann")
        assert not await daily.check("ann")


@pytest.mark.timeout(300)
async def test_old_and_new_nodes_forward_to_each_other(
    empty_cluster: LocalCluster, tmp_path: Path
) -> None:
    cluster = empty_cluster
    old_python = await start_old(cluster, PREVIOUS, tmp_path)
    async with (
        kvorum.open(cluster.target, timeout=DEADLINE_SECONDS) as kv,
        under_load(kv, cluster, old_python),
        running_fleet([node.address for node in cluster.nodes], workers=6) as fleet,
    ):
        first, second, last = await leader_first(cluster)
        for name, leader in ((first, second), (second, first), (last, first)):
            await update(cluster, name, leader=leader)
            for node in cluster.nodes:
                async with WireClient(node.address) as client:
                    await until(f"{node.name} accepts a write", partial(accepts_write, client))
            await fleet.progress()


@pytest.mark.timeout(300)
@pytest.mark.parametrize("version", ["0.2.0-dev", VERSIONS[VERSIONS.index(PREVIOUS) - 1]])
async def test_an_older_cluster_must_stop_for_its_upgrade(
    empty_cluster: LocalCluster, tmp_path: Path, version: str
) -> None:
    cluster = empty_cluster
    old_python = await start_old(cluster, version, tmp_path)
    async with ClusterAdmin([node.address for node in cluster.nodes]) as admin:
        versions, address = Versions(cluster, admin, old_python), cluster.node("n3").address

        async def put(key: str) -> None:
            arguments = ("-P", "-m", "kvorum", "put", key, "1", "--target", cluster.target)
            assert await (await asyncio.create_subprocess_exec(old_python, *arguments)).wait() == 0

        await let_lead(cluster, "n1")
        await put("before")
        await versions.agree()
        before = await admin.status(address)
        cluster.kill("n3")
        cluster._spawn("n3")
        await eventually(
            lambda: f"all nodes to {PREVIOUS} first" in "".join(cluster.log_tail("n3", 100)),
            pause_seconds=0.05,
        )
        await put("meanwhile")
        refusing = await admin.status(address)
        assert (refusing.term, refusing.last_index) == (before.term, before.last_index)
        assert not refusing.leader

        join = [cluster.node("n1").address]
        config = NodeConfig(name="n4", data_dir=tmp_path / "n4", listen="127.0.0.1:1", join=join)
        with pytest.raises(CannotJoin, match="stop all nodes and start the new version"):
            await first_identity(config)

        await versions.run_old("n3")
        await versions.agree()

    await cluster.down()
    await cluster.up()
    async with kvorum.open(cluster.target, timeout=DEADLINE_SECONDS) as kv:
        assert [entry.key async for entry in kv.scan()] == ["before", "meanwhile"]
        await kv.namespaces.create("cache", quota=1 << 30, evict=True)


async def accepts_write(client: WireClient) -> bool:
    """False while the node does not know the new leader yet."""
    with suppress(grpc.aio.AioRpcError):
        return bool(await client.kv(PutRequest(key=b"forwarded")))
    return False


async def test_a_directory_with_checked_writes_moves_between_the_versions(tmp_path: Path) -> None:
    """Each version replays the log of the other one, as when it takes over a shared directory."""
    program = """
import os, sys, kvorum
from kvorum.patterns import Index, sync
with kvorum.open_sync(sys.argv[1]) as kv:
    kv.put("note:1", "plain")
    kv.put("note:2", "without entries", index_entries=[])
    sync.Collection(kv, "user", indexes={"city": Index("city")}).put(1, {})
    sync.Stream(kv, "chat", ttl=60).append(1)
    kv.atomic().check("runs", unchanged_since=kv.revision()).add("runs").commit()
    print(kv.get("runs").value, flush=True)
    if kv.get("runs").value < 3:
        os._exit(0)
"""
    old_python = python_of(PREVIOUS, tmp_path)
    for runs, python in enumerate((old_python, sys.executable, old_python), start=1):
        process = await asyncio.create_subprocess_exec(
            python, "-c", program, tmp_path / "store", stdout=PIPE
        )
        assert int((await process.communicate())[0]) == runs

    async with kvorum.open(tmp_path / "store") as kv:  # The new commands leave no new state.
        assert await loses_expiry(kv)
    process = await asyncio.create_subprocess_exec(
        old_python, "-c", program, tmp_path / "store", stdout=PIPE
    )
    assert int((await process.communicate())[0]) == 4
