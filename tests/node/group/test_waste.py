"""Tests that the history gives way before a write is refused, unless an operator has set it."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random
from shutil import disk_usage
from typing import Any

import pytest

import kvorum
from kvorum import KV, Compacted, QuotaExceeded
from kvorum._transport.cluster.watch_stream import SILENT_INTERVALS
from kvorum.limits import DEFAULT_PROGRESS_INTERVAL_MS, KIB, MIB
from kvorum_node.group import housekeeping
from kvorum_node.group.waste import SHORT_MS
from kvorum_node.requests import space
from tests.support.eventually import DEADLINE_SECONDS

pytestmark = pytest.mark.slow

QUOTA = 2 * MIB
RANDOM = Random(1)


@pytest.fixture(autouse=True)
def short_times(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvorum_node.group.waste.SHORT_MS", 200)
    monkeypatch.setattr("kvorum_node.group.waste.SHORTEST_MS", 50)
    monkeypatch.setattr("kvorum_node.group.housekeeping.SPACE_SECONDS", 0.0)
    monkeypatch.setattr(space, "PERIOD_SECONDS", 0.02)


async def write(kv: KV, key_of: Callable[[int], str], total: int, size: int, **more: Any) -> int:
    """Write values that cannot be compressed. Returns the first revision."""
    keys = map(key_of, range(total // size))
    return min([await kv.put(key, RANDOM.randbytes(size), type="bytes", **more) for key in keys])


async def until_compacted(kv: KV, revision: int) -> None:
    async with asyncio.timeout(DEADLINE_SECONDS):
        with suppress(Compacted):
            while True:
                await kv.get("k", revision=revision, type="bytes")
                await asyncio.sleep(0.01)


def test_the_shortened_history_outlasts_the_wait_of_a_watch_for_a_frozen_node() -> None:
    """The watch also needs time to reach another node."""
    assert SHORT_MS >= 2 * SILENT_INTERVALS * DEFAULT_PROGRESS_INTERVAL_MS


@pytest.mark.parametrize("is_on_disk", [False, True])
@pytest.mark.parametrize("size", [3 * KIB, 100 * KIB])
async def test_replaced_values_do_not_fill_a_quota(
    tmp_path: Path, is_on_disk: bool, size: int
) -> None:
    async with kvorum.open(tmp_path if is_on_disk else "memory:") as root:
        await root.namespaces.create("shop", quota=QUOTA)
        kv = root.namespace("shop")
        first = await write(kv, lambda _: "k", 3 * QUOTA, size)
        await until_compacted(kv, first)
        async with asyncio.timeout(DEADLINE_SECONDS):
            while (await root.namespaces.get("shop")).size_bytes >= QUOTA:  # noqa: ASYNC110 - no event
                await asyncio.sleep(0.05)
        with pytest.raises(QuotaExceeded):
            await write(kv, str, 2 * QUOTA, size)


async def test_the_history_stays_while_there_is_room() -> None:
    async with kvorum.open("memory:") as root:
        await root.namespaces.create("shop", quota=QUOTA)
        await root.namespaces.create("full", quota=QUOTA)
        kv, full = root.namespace("shop"), root.namespace("full")
        first = await write(kv, lambda _: "k", QUOTA // 3, 10 * KIB)
        await until_compacted(full, await write(full, lambda _: "k", QUOTA, 10 * KIB))
        assert await kv.get("k", revision=first, type="bytes")


@pytest.mark.parametrize(
    ("of_store", "of_namespace"), [({"history": 600}, {}), ({}, {"history": 600})]
)
async def test_a_history_that_was_set_is_binding(
    of_store: dict[str, Any], of_namespace: dict[str, Any]
) -> None:
    async with kvorum.open("memory:", **of_store) as root:
        await root.namespaces.create("shop", quota=QUOTA, **of_namespace)
        kv = root.namespace("shop")
        first = await kv.put("k", b"first", type="bytes")
        with pytest.raises(QuotaExceeded, match="If you have set a history"):
            await write(kv, lambda _: "k", 2 * QUOTA, 10 * KIB)
        assert await kv.get("k", revision=first, type="bytes")


async def test_the_history_gives_way_before_a_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    usage = disk_usage(tmp_path)._replace(free=space.MIN_FREE_BYTES * 5 // 4 + MIB)
    monkeypatch.setattr(space, "disk_usage", lambda _: usage)
    async with kvorum.open(tmp_path) as kv:
        await until_compacted(kv, await write(kv, lambda _: "k", 2 * MIB, 100 * KIB))


async def test_a_few_writes_keep_their_short_history_on_a_nearly_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other files have left no space at all, but the disk has no alarm yet."""
    monkeypatch.setattr("kvorum_node.group.waste.SHORT_MS", 600_000)
    usage = disk_usage(tmp_path)._replace(free=space.MIN_FREE_BYTES + MIB)
    monkeypatch.setattr(space, "disk_usage", lambda _: usage)
    async with kvorum.open(tmp_path) as kv:
        await kv.namespaces.create("busy")
        busy = kv.namespace("busy")
        first = await write(kv, lambda _: "k", 3 * KIB, KIB)
        await until_compacted(busy, await write(busy, lambda _: "k", 2 * MIB, 100 * KIB))
        await asyncio.sleep(2 * housekeeping.QUIET_PERIOD_SECONDS)  # a further check of the space
        assert await kv.get("k", revision=first, type="bytes")


@pytest.mark.parametrize("has_large_value", [False, True])
async def test_a_tiny_history_stays_on_a_nearly_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_large_value: bool
) -> None:
    """The node does not know the size of what was written before its start."""
    usage = disk_usage(tmp_path)._replace(free=space.MIN_FREE_BYTES + MIB)
    monkeypatch.setattr(space, "disk_usage", lambda _: usage)
    async with kvorum.open(tmp_path) as kv:
        await kv.namespaces.create("busy")
        await kv.put("large", RANDOM.randbytes(100 * KIB), type="bytes")
        earlier = await write(kv, lambda _: "k", 2 * KIB, KIB)
    async with kvorum.open(tmp_path) as kv:
        await until_compacted(kv, earlier)
        first = await write(kv, lambda _: "k", 3 * KIB, KIB)
        if has_large_value:
            await kv.delete("large")
            await until_compacted(kv, first)
        else:
            busy = kv.namespace("busy")
            await until_compacted(busy, await write(busy, lambda _: "k", 2 * MIB, 100 * KIB))
            await asyncio.sleep(2 * housekeeping.QUIET_PERIOD_SECONDS)  # a further check
            assert await kv.get("k", revision=first, type="bytes")


async def test_even_a_tiny_history_gives_way_at_the_quota() -> None:
    async with kvorum.open("memory:") as root:
        await root.namespaces.create("shop", quota=QUOTA)
        kv = root.namespace("shop")
        await write(kv, str, QUOTA * 9 // 10, 100 * KIB)
        await asyncio.sleep(2 * housekeeping.QUIET_PERIOD_SECONDS)  # a check of the space
        await until_compacted(kv, await write(kv, lambda _: "k", QUOTA // 4, 3 * KIB))
