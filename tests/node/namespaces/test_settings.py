"""Tests the limits of namespaces, and that each one has its own quota and history."""

import asyncio
from pathlib import Path
from random import Random

import pytest

from kvorum import limits
from kvorum.errors import InvalidArgument, LimitExceeded, QuotaExceeded
from kvorum_node.raft.types import GroupId
from kvorumpb.v1.kv_pb2 import Call, DeleteRequest, PutRequest
from kvorumpb.v1.namespace_pb2 import NamespaceSettings
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.node_group import NEWEST, NodeGroup

pytestmark = pytest.mark.slow

VALUE = Random(0).randbytes(400_000)
"""While RocksDB flushes, the measured size of a namespace can be too large by half of this."""


async def put(nodes: NodeGroup, namespace: str, key: int = 0) -> None:
    await nodes.call(Call(put=PutRequest(namespace=namespace, key=b"%d" % key, value=VALUE)))


async def fill(nodes: NodeGroup, namespace: str) -> int:
    """Write until the quota is reached. Returns the number of records."""
    for count in range(100):
        try:
            await put(nodes, namespace, count)
        except QuotaExceeded:
            return count
    raise AssertionError("no write was refused")


async def change(nodes: NodeGroup, name: str, **settings: int) -> None:
    call = Call()
    call.change_namespaces.set.name = name
    call.change_namespaces.set.settings.CopyFrom(NamespaceSettings(**settings))
    await nodes.call(call)


async def test_a_namespace_beyond_a_limit_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_GROUPS", limits.MAX_PARTITIONS + 1)
    async with NodeGroup(1, report=NEWEST) as nodes:
        longest = "n" * limits.MAX_NAMESPACE_NAME_CHARACTERS
        with pytest.raises(InvalidArgument, match="not the name of a namespace"):
            await nodes.create(longest + "n")
        with pytest.raises(LimitExceeded, match="8 replicas"):
            await nodes.create("a", replicas=limits.MAX_REPLICAS + 1)
        with pytest.raises(LimitExceeded, match="65 partitions"):
            await nodes.create("a", partitions=limits.MAX_PARTITIONS + 1)
        await nodes.create(longest, replicas=limits.MAX_REPLICAS)
        await nodes.create("a", partitions=limits.MAX_PARTITIONS)
        with pytest.raises(LimitExceeded, match="66 namespaces and partitions"):
            await nodes.create("b")


async def test_a_quota_refuses_only_the_writes_of_its_namespace(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum_node.requests.space.PERIOD_SECONDS", 0.02)
    monkeypatch.setattr("kvorum_node.storage.rewrites.RECLAIM_SECONDS", 0.02)
    async with NodeGroup(1, tmp_path, report=NEWEST) as nodes:
        shop = await nodes.create("shop", quota_bytes=10 * len(VALUE))
        await nodes.create("cache", partitions=2, quota_bytes=10 * len(VALUE))
        assert await fill(nodes, "shop") == pytest.approx(10, abs=1)
        assert await fill(nodes, "cache/1") == pytest.approx(5, abs=1)
        await put(nodes, "default")
        await put(nodes, "cache/0")

        await change(nodes, "cache", quota_bytes=0)
        await put(nodes, "cache/1")

        for key in range(10):
            await nodes.call(Call(delete=DeleteRequest(namespace="shop", key=b"%d" % key)))
        replica = nodes[1].node.replicas[GroupId(shop.id)]
        await replica.compact(replica.group.machine.revision)
        await eventually(lambda: replica.shortage() is None)
        await put(nodes, "shop")


async def test_each_namespace_keeps_its_history_for_its_own_time() -> None:
    async with NodeGroup(1, report=NEWEST) as nodes, asyncio.timeout(DEADLINE_SECONDS):
        await nodes.create("short")
        await nodes.create("long")
        for namespace in ("long", "default", "short") * 2:
            await put(nodes, namespace)
        await change(nodes, "short", history_ms=1000)
        default, short, long = (one.group.machine for one in nodes[1].node.replicas.values())
        await eventually(lambda: short.oldest_revision == 2)
        assert default.oldest_revision == long.oldest_revision == 0
