"""Namespaces that evict, as programs see them. The simulator covers failovers."""

import asyncio
import os
from pathlib import Path

import pytest

import kvorum
from kvorum import KV
from kvorum.limits import KIB, MIB
from kvorum.patterns import Cache
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.node_group import NEWEST, NodeGroup

pytestmark = pytest.mark.slow

PAGE = bytes(20 * KIB)


async def keys_of(kv: KV) -> list[str]:
    return [entry.key for entry in (await kv.list(keys_only=True, limit=1000)).entries]


async def wait_for_at_most(kv: KV, count: int) -> list[str]:
    async with asyncio.timeout(DEADLINE_SECONDS):
        while len(keys := await keys_of(kv)) > count:  # noqa: ASYNC110 - eviction has no event
            await asyncio.sleep(0.01)
    return keys


def disk_bytes(directory: Path) -> int:
    """The size of the states of all namespaces except `default`."""
    try:
        return sum(file.stat().st_size for file in directory.glob("states/*/*/*"))
    except FileNotFoundError:  # RocksDB has replaced a file
        return disk_bytes(directory)


async def test_a_guest_sees_that_the_oldest_record_is_evicted(tmp_path: Path) -> None:
    with kvorum.open_sync(tmp_path):
        async with kvorum.open(tmp_path) as root:
            await root.namespaces.create("pages", quota=100 * KIB, evict=True)
            kv = root.namespace("pages")
            for key, ttl in (("forever", None), ("soon", 600), ("later", 700)):
                await kv.put(key, PAGE, ttl=ttl, type="bytes")
            assert await kv.get("forever", type="bytes") is not None  # The guest keeps a copy.
            async with kv.watch("forever") as watch:
                await kv.put("new", PAGE, ttl=800, type="bytes")
                assert (await anext(watch)).kind == "delete"
            assert await kv.get("forever", type="bytes") is None
            assert await keys_of(kv) == ["later", "new", "soon"]


async def test_a_tag_that_new_entries_use_outlives_the_tags_of_old_entries() -> None:
    async with kvorum.open("memory:") as root:
        await root.namespaces.create("pages", quota=300 * KIB, evict=True)
        kv = root.namespace("pages")
        cache, generations = Cache(kv, "c", ttl=600), set()
        for number in range(400):
            await cache.set(str(number), "x" * KIB, tags=[f"item:{number}", "users"])
            generations.add((await kv.get("cache:c:t:users")).revision)
        assert await cache.get("350") is not None
        assert await kv.get("cache:c:t:item%3A0") is None
        assert len(generations) == 1


@pytest.mark.parametrize("ttl", [None, 86400])
async def test_a_counter_with_a_short_ttl_outlives_older_records(ttl: int | None) -> None:
    async with kvorum.open("memory:") as root:
        await root.namespaces.create("pages", quota=300 * KIB, evict=True)
        kv = root.namespace("pages")
        for number in range(40):
            await kv.add("attempts", ttl=600)
            await kv.put(f"page:{number}", PAGE, ttl=ttl, type="bytes")
            keys = await wait_for_at_most(kv, 11)
        assert keys == ["attempts", *(f"page:{number}" for number in range(30, 40))]
        assert (await kv.get("attempts")).value == 40


async def test_each_partition_keeps_its_share_and_follows_a_lower_quota() -> None:
    async with kvorum.open("memory:") as root:
        await root.namespaces.create("pages", partitions=2, quota=600 * KIB, evict=True)
        kv = root.namespace("pages")
        await asyncio.gather(*(kv.put(f"{n}", PAGE, type="bytes") for n in range(300)))
        for partition in await kv.partitions():
            assert len(await wait_for_at_most(partition, 10)) == 10
        await root.namespaces.set("pages", quota=150 * KIB)
        for partition in await kv.partitions():
            assert len(await wait_for_at_most(partition, 2)) == 2


async def test_overwrites_evict_nothing_and_leave_little_history_despite_guests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum_node.group.eviction.HISTORY_SECONDS", 0.05)
    with kvorum.open_sync(tmp_path):
        async with kvorum.open(tmp_path) as root, asyncio.timeout(DEADLINE_SECONDS):
            await root.namespaces.create("small", quota=100 * KIB, history=3600, evict=True)
            await root.namespaces.create("large", quota=100 * MIB, evict=True)
            for kv in map(root.namespace, ("small", "large")):
                for number in range(12):
                    await kv.put(f"{number % 3}", PAGE, type="bytes")
                with pytest.raises(kvorum.Compacted):  # noqa: PT012 - waits for the error
                    while await kv.get("0", revision=6, type="bytes"):  # noqa: ASYNC110 - no event
                        await asyncio.sleep(0.01)
                assert await keys_of(kv) == ["0", "1", "2"]


@pytest.mark.slow
async def test_ten_times_the_quota_is_accepted_and_needs_at_most_twice_of_it_on_each_node(
    tmp_path: Path,
) -> None:
    quota, value_bytes = 4 * MIB, 40 * KIB
    numbers = iter(range(10 * quota // value_bytes))
    async with NodeGroup(3, tmp_path, report=NEWEST) as nodes:
        target = "kvorum://" + ",".join(member.address for member in nodes.members.values())
        async with kvorum.open(target) as root:
            await root.namespaces.create("pages", quota=quota, evict=True)
            kv = root.namespace("pages")

            async def write() -> None:
                for number in numbers:
                    await kv.put(f"{number}", os.urandom(value_bytes), ttl=600, type="bytes")

            await asyncio.gather(*(write() for _ in range(8)))
            assert len(await wait_for_at_most(kv, quota * 7 // 10 // value_bytes)) > 60
            for node in nodes.members:
                directory = tmp_path / f"n{node}"
                await eventually(lambda at=directory: quota / 2 < disk_bytes(at) <= 2 * quota)


async def test_a_full_cache_stores_the_result_of_a_long_computation():
    async def compute():
        for number in range(100):
            await kv.put(f"other:{number}", PAGE, ttl=300, type="bytes")
        await wait_for_at_most(kv, 50)
        return "result"

    async with kvorum.open("memory:") as root:
        await root.namespaces.create("pages", quota=MIB, evict=True)
        kv = root.namespace("pages")
        cache = Cache(kv, "pages", ttl=600)
        await cache.get_or_compute("slow", compute)
        assert await cache.get("slow") == "result"
