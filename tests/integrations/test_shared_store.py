"""One store for each target: for all threads, and again after a fork."""

import asyncio
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kvorum._programs.local_cluster.processes import free_ports
from kvorum.integrations.cachelib import KvorumCache
from kvorum.integrations.limits import KvorumStorage
from kvorum.integrations.shared_store import close_shared_stores, shared_store
from kvorum.toolkit._stores import thread_of
from tests.support.node.served import config_at, serving
from tests.support.programs import run_program

pytestmark = pytest.mark.slow


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[str]:
    """The target of a cluster with one node."""
    [port] = free_ports(1)
    async with serving(config_at(tmp_path / "n1", port)):
        yield f"kvorum://127.0.0.1:{port}"


async def run(program: str, target: str) -> list[str]:
    """Run a program that uses shared stores. The event loop keeps serving the node."""
    imports = "from kvorum.integrations.shared_store import shared_store\n"
    return await asyncio.to_thread(run_program, imports + program, target)


def test_all_threads_share_a_store() -> None:
    with ThreadPoolExecutor(20) as threads:
        stores = set(threads.map(lambda _: id(shared_store("memory:")), range(200)))
    assert len(stores) == 1


def test_a_directory_has_one_store_whatever_its_spelling(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    store = shared_store("./data")
    assert store is shared_store(tmp_path / "data") is shared_store("data/../data")


def test_clusters_are_shared_by_those_with_the_same_token() -> None:
    target = "kvorum://127.0.0.1:1"
    assert shared_store(target) is shared_store("127.0.0.1:1")
    assert shared_store(target) is not shared_store("kvorum://127.0.0.1:2")


def test_a_closed_store_is_opened_again(tmp_path: Path) -> None:
    shared_store(tmp_path).put("a", 1)
    close_shared_stores()
    assert shared_store(tmp_path).get("a") is not None


async def test_parent_and_child_reconnect_after_a_fork(node: str) -> None:
    """As the workers of `gunicorn --preload`, and children of children."""
    program = """
shared_store(target).put("a", 1)

def child():
    forked(lambda: shared_store(target).add("a"))
    return shared_store(target).add("a")

for _ in range(2):
    forked(child)
    print("parent", shared_store(target).add("a"))
"""
    assert await run(program, node) == [
        *("child 2", "child 3", "parent 4"),
        *("child 5", "child 6", "parent 7"),
    ]


async def test_other_threads_do_not_notice_a_fork(node: str) -> None:
    program = """
from kvorum.integrations.django import KvorumCache

def new_cache():
    return KvorumCache(target, {"OPTIONS": {"call_timeout": 30}})

errors, ended = [], threading.Event()

def work():
    while not ended.is_set():
        try:
            new_cache().set("a", 1)
            assert new_cache().get_many(["a"]) == {"a": 1}
        except BaseException as error:
            errors.append(error)

threads = [threading.Thread(target=work) for _ in range(4)]
for thread in threads:
    thread.start()
for _ in range(5):
    new_cache().set("n", 1)
    forked(lambda: new_cache().incr("n"))
    print("parent", new_cache().incr("n"))
ended.set()
for thread in threads:
    thread.join()
print(errors)
"""
    assert await run(program, node) == [*["child 2", "parent 3"] * 5, "[]"]


async def test_a_child_has_its_own_memory_and_shares_a_directory(tmp_path: Path) -> None:
    program = """
for where in "memory:", target:
    shared_store(where).put("a", 1)
    forked(lambda: (entry := shared_store(where).get("a")) and entry.value)
    print("parent", shared_store(where).get("a").value)
"""
    printed = await run(program, str(tmp_path / "data"))
    assert printed == ["child None", "parent 1", "child 1", "parent 1"]


async def test_the_path_of_a_target_selects_the_namespace_of_flask_extensions(node: str) -> None:
    def use() -> list[int]:
        whole = shared_store(node)
        for name in ("pages", "limits"):
            whole.namespaces.create(name)
        pages = shared_store(f"{node}/pages")
        assert pages is shared_store(node, namespace="pages")
        assert thread_of(pages) is thread_of(whole)
        KvorumCache(f"{node}/pages").set("k", 1)
        assert KvorumStorage(f"{node}/limits").incr("k", 60) == 1
        assert KvorumStorage(node, store_namespace="limits").incr("k", 60) == 2
        assert KvorumStorage(node).get("k") == 0
        return [len(store.list(type="bytes").entries) for store in (whole, pages)]

    assert await asyncio.to_thread(use) == [0, 1]
