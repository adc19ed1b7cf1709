"""Tests a site whose cache writes ten times its quota, on a cluster with default options."""

import asyncio
import os

import pytest

import kvorum
from kvorum import QuotaExceeded
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.limits import KIB, MIB

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]

QUOTA = 64 * MIB
PAGES, PAGE_BYTES = 4, 256 * KIB
WRITES = 10 * QUOTA // PAGE_BYTES


@pytest.mark.timeout(900)
async def test_only_live_data_fills_a_quota(empty_cluster: LocalCluster) -> None:
    await empty_cluster.up(nodes=3, base_port=0)
    addresses = [node.address for node in empty_cluster.nodes]
    async with (
        kvorum.open(empty_cluster.target, timeout=30, type="bytes") as root,
        ClusterAdmin(addresses) as admin,
    ):
        await root.namespaces.create("shop", quota=QUOTA)
        kv, written, watched, sizes = root.namespace("shop"), list[int](), list[int](), [0]
        async with kv.watch(prefix="page:") as changes:

            async def follow() -> None:
                async for event in changes:
                    watched.append(event.revision)
                    if len(watched) == WRITES:
                        return

            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(follow())
                for _ in range(WRITES // PAGES):
                    written += await asyncio.gather(
                        *(
                            kv.put(f"page:{n}", os.urandom(PAGE_BYTES), ttl=300)
                            for n in range(PAGES)
                        )
                    )
                    sizes.append((await root.namespaces.get("shop")).size_bytes)
        status = await admin.status(addresses[0], namespace="shop")
        print(f"\nlargest size: {max(sizes) / MIB:.0f} MiB, history: {status.history_ms} ms")
        assert watched == written
        assert max(sizes) < 4 * QUOTA
        assert status.oldest_revision > written[WRITES // 2]

        with pytest.raises(QuotaExceeded):  # noqa: PT012 - some write is refused
            for number in range(2 * QUOTA // PAGE_BYTES):
                await kv.put(f"order:{number}", os.urandom(PAGE_BYTES))
