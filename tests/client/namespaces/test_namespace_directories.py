"""Namespaces of embedded stores: their files, other threads, other processes and forks."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import kvorum
from kvorum import NamespaceNotFound, QuotaExceeded
from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support.client.backends import node_of
from tests.support.eventually import eventually
from tests.support.programs import run_program

pytestmark = pytest.mark.slow


def files_of(directory: Path) -> set[str]:
    """The names in the first two levels, except for those that RocksDB chooses."""
    found = (*directory.glob("*"), *directory.glob("*/*/"))
    return {str(path.relative_to(directory)) for path in found}


def test_a_drop_deletes_the_files_while_other_threads_read(tmp_path: Path) -> None:
    with kvorum.open_sync(tmp_path) as kv:
        kv.namespaces.create("kept")
        before = files_of(tmp_path)
        kv.namespaces.create("shop")
        shop, reading = kv.namespace("shop"), threading.Barrier(3)
        shop.put("k", 1)
        assert files_of(tmp_path) > before

        def read(with_lists: bool) -> None:
            reading.wait()
            while shop.list().entries if with_lists else shop.get("k"):
                pass

        with ThreadPoolExecutor(2) as threads:
            readers = [threads.submit(read, with_lists) for with_lists in (False, True)]
            reading.wait()
            kv.namespaces.drop("shop")
        assert [type(reader.exception()) for reader in readers] == [NamespaceNotFound] * 2
    assert files_of(tmp_path) <= before


def test_blocking_reads_need_no_event_loop_and_writes_obey_the_quota(tmp_path: Path) -> None:
    with kvorum.open_sync(tmp_path, namespace="shop") as kv:
        kv.namespaces.create("shop", quota=1000)
        kv.put("k", 1)
        blocked, ending = threading.Event(), threading.Event()

        async def block(_: object) -> None:
            blocked.set()
            ending.wait()

        kv.submit(block)
        blocked.wait()
        try:
            assert kv.namespace("shop").get("k") is not None
            assert len(kv.list().entries) == 1
            assert kv.namespace("default").get("k") is None
        finally:
            ending.set()
        with pytest.raises(QuotaExceeded):  # noqa: PT012 - the size is measured from time to time
            for number in range(100_000):
                kv.put(f"k{number}", "x" * 1000)
        for _ in range(10):
            with pytest.raises(QuotaExceeded):
                kv.put("k", 2)
        kv.namespace("default").put("k", 1)


@pytest.mark.slow
async def test_old_versions_in_the_write_buffer_do_not_fill_the_quota(tmp_path: Path) -> None:
    async with kvorum.open(tmp_path, namespace="shop") as kv:
        await kv.namespaces.create("shop", quota=1_000_000)
        await kv.put("session", "x" * 2000, ttl=600)
        *_, replica = node_of(kv).replicas.values()
        for _ in range(4):
            for _ in range(150):
                await kv.touch("session", ttl=600)
            await eventually(lambda: replica.group.state.engine.data_bytes() < 300_000)


async def test_a_guest_keeps_its_namespaces_when_it_becomes_the_owner(tmp_path: Path) -> None:
    owner = await kvorum.open(tmp_path)
    await owner.namespaces.create("shop")
    async with kvorum.open(tmp_path, namespace="shop") as guest, guest.watch("n") as watch:
        sums = [await guest.add("n")]
        adding = asyncio.gather(*(guest.add("n") for _ in range(20)))
        await owner.close()
        sums += [*await adding, await guest.add("n")]
        assert sorted(sums) == [(await anext(watch)).revision for _ in sums] == [*range(1, 23)]
        await guest.namespaces.drop("shop")
        with pytest.raises(NamespaceNotFound):
            await anext(watch)


FORKS = """
import kvorum
kv = kvorum.open_sync(target, timeout=30)
kv.namespaces.create("forked")
shop = kv.namespace("forked")
watch = shop.watch("n")
watch.begin()
for _ in range(100):  # enough for a blocking session
    shop.add("n")
for _ in range(2):
    forked(lambda: (int(shop.add("n")), next(watch).revision))
print(int(shop.add("n")), kv.get("n"))
watch.close()

def after_a_drop():
    with kvorum.open_sync(target) as other:
        other.namespaces.drop("forked")
        other.namespaces.create("forked")
    try:
        shop.add("n")
    except kvorum.NamespaceNotFound:
        return int(kv.namespace("forked").add("n"))

forked(after_a_drop)
kv.namespaces.drop("forked")
"""
AFTER_FORKS = ["child (101, 1)", "child (102, 1)", "103 None", "child 1"]


@pytest.mark.slow
def test_a_forked_guest_stays_with_its_namespace(tmp_path: Path) -> None:
    assert run_program(FORKS, tmp_path) == AFTER_FORKS


@pytest.mark.slow
@pytest.mark.cluster
def test_a_forked_client_stays_with_its_namespace(three_nodes: LocalCluster) -> None:
    assert run_program(FORKS, three_nodes.target) == AFTER_FORKS


@pytest.mark.slow
def test_a_forked_store_in_memory_resolves_its_names_again() -> None:
    program = """
import kvorum
kv = kvorum.open_sync(target, namespace="own")
kv.namespaces.create("shop")
shop = kv.namespace("shop")
kv.add("n"), shop.add("n")
forked(lambda: int(kv.add("n")))
forked(lambda: (kv.namespaces.create("other"), shop.add("n")))
forked(lambda: [kv.namespaces.create(name) for name in ("other", "shop")] and int(shop.add("n")))
"""
    first, second, third = run_program(program, "memory:")
    assert first == third == "child 1"
    assert second.startswith("child NamespaceNotFound there is no namespace 'shop'")
