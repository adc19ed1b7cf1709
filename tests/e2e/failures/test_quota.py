"""Tests that the cluster refuses writes at its quota, and accepts them again with free space."""

import asyncio
from random import Random

import pytest

import kvorum
from kvorum import KV, QuotaExceeded
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.limits import MIB

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]

QUOTA_BYTES = 64 * MIB
ENOUGH = 1000
"""The number of writes of 512 KiB. The quota must stop them earlier."""
ROOM_SECONDS = 120.0
"""The timeout until all nodes have rewritten their files."""


async def write_until_refused(kv: KV) -> tuple[int, QuotaExceeded]:
    """Write until the first error. Return the number of written records, and the error."""
    random = Random(1)
    for number in range(ENOUGH):
        try:  # random values, which cannot be compressed
            await kv.put(f"k{number}", random.randbytes(MIB // 2), type="bytes")
        except QuotaExceeded as error:
            return number, error
    raise AssertionError("nothing was refused")


async def until_there_is_room(admin: ClusterAdmin) -> None:
    """Ask all nodes: a full leader hands over, and the next one hears of the alarms only later."""
    async with asyncio.timeout(ROOM_SECONDS):
        while any([(await admin.status(one)).alarms for one in admin.addresses]):  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.2)


async def test_writes_stop_at_the_quota_and_go_on_when_there_is_room(
    empty_cluster: LocalCluster,
) -> None:
    flags = ["--quota-bytes", str(QUOTA_BYTES), "--log-max-bytes", str(2 * MIB)]
    await empty_cluster.up(nodes=3, base_port=0, flags=flags)
    addresses = [node.address for node in empty_cluster.nodes]
    async with (
        kvorum.open(empty_cluster.target, timeout=30) as kv,
        ClusterAdmin(addresses) as admin,
    ):
        count, error = await write_until_refused(kv)
        assert error.metadata["node"] in ("n1", "n2", "n3")
        assert error.metadata["limit"] == "quota_bytes"
        assert "its quota is 67,108,864" in str(error)
        status = await admin.status(empty_cluster.node(error.metadata["node"]).address)
        assert status.quota_bytes == QUOTA_BYTES
        assert error.metadata["node"] in {alarm.node for alarm in status.alarms}

        assert (await kv.get("k0", type="bytes")) is not None
        assert len((await kv.list("k", limit=5, type="bytes")).entries) == 5
        assert (await kv.usage()).total.live_keys == count
        await asyncio.gather(*(kv.delete(f"k{number}") for number in range(count)))
        revision = (await admin.status(await admin.find_leader())).revision
        assert await admin.compact(revision) == revision

        await until_there_is_room(admin)
        await kv.put("k", "there is room")
