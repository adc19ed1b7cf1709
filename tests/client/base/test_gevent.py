"""Stores and patterns in a process that gevent has patched."""

from pathlib import Path

import pytest

from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support.programs import run_program

pytestmark = pytest.mark.slow

PATCH = "import gevent.monkey; gevent.monkey.patch_all(ssl=False)\n"
IMPORTS = """
import asyncio, gevent, kvorum
from kvorum.integrations.shared_store import shared_store
from kvorum.patterns.sync import Cache, Collection, Lock
"""

WORK = """
import django.conf, django.db
django.conf.settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
)
django.setup()

def query():
    return django.db.connection.cursor().execute("select 7").fetchone()[0]

def all_of(work, count):
    return [one.get() for one in [gevent.spawn(work) for _ in range(count)]]

print("stores", len(set(all_of(lambda: shared_store(target), 5))))
kv = shared_store(target)
print("query", kv.add("n"), query())

with kv.watch("news") as watch:
    waiting = gevent.spawn(next, watch)
    gevent.sleep(0)
    kv.put("news", "good")
    print("watch", waiting.get().entry.value)
    with gevent.Timeout(0.01, False):
        next(watch)

lock = Lock(kv, "n")
def count():
    with lock:
        kv.put("n", kv.get("n").value + 1)
all_of(count, 10)
print("lock", kv.get("n").value)

cache = Cache(kv, "c", ttl=60)
print("cache", set(all_of(lambda: cache.get_or_compute("k", query), 5)))
carts = Collection(kv, "cart", indexes={})
carts.put("ann", 0)
all_of(lambda: carts.update("ann", lambda total: gevent.sleep(0.001) or total + query()), 5)
print("update", carts.get("ann").value)
def request():
    page = lambda: cache.get_or_compute("page", lambda: gevent.sleep(0.001) or query())
    return kv.together(lambda: kv.add("requests"), page, lambda: kv.get_value("n"))
print("together", sorted(all_of(request, 3)))
with gevent.Timeout(0.01, False):
    kv.together(lambda: kv.run(lambda _: asyncio.Event().wait()), kv.revision)
print("future", kv.submit(lambda store: store.get("n")).result().value)
print("executor", kv.run(lambda _: asyncio.to_thread(int, "3")))
"""
RESULTS = [
    *("stores 1", "query 1 7", "watch good", "lock 11"),
    *("cache {7}", "update 35", "together [(1, 7, 11), (2, 7, 11), (3, 7, 11)]"),
    *("future 11", "executor 3"),
]


@pytest.mark.parametrize(
    "program",
    [
        pytest.param(PATCH + IMPORTS + WORK, id="patched first"),
        pytest.param(IMPORTS + PATCH + WORK + "kv.close()", id="imported first"),
    ],
)
def test_a_waiting_greenlet_lets_others_run(target: str, program: str) -> None:
    assert run_program(program, target) == RESULTS


@pytest.mark.parametrize("parent", ["", PATCH], ids=["plain parent", "patched parent"])
def test_a_worker_uses_the_store_of_its_parent(three_nodes: LocalCluster, parent: str) -> None:
    """Like `gunicorn -k gevent --preload`."""
    program = f"""
shared_store(target).put("warm", 1)
forked(lambda: exec({("" if parent else PATCH) + WORK!r}, globals()))
print("parent", shared_store(target).get("n").value)
"""
    printed = run_program(parent + IMPORTS + program, three_nodes.target)
    assert printed == [*RESULTS, "child None", "parent 11"]


def test_a_lock_that_the_thread_of_a_store_releases_wakes_its_waiter(tmp_path: Path) -> None:
    """gRPC, asyncio and `logging` have such locks, and all stores use them during a failover."""
    program = """
import threading
lock = threading.Lock()

async def hold(_):
    with lock:
        while not lock.linkcount():
            await asyncio.sleep(0.001)

with kvorum.open_sync(target) as kv:
    kv.submit(hold)
    while not lock.locked():
        gevent.sleep(0.001)
    print(lock.acquire())
"""
    assert run_program(PATCH + IMPORTS + program, tmp_path) == ["True"]


def test_a_future_wakes_an_event_loop_in_another_greenlet() -> None:
    """The channel layer waits like this, for `async_to_sync(group_send)` in a task or a view."""
    program = """
async def main(kv):
    return await asyncio.wrap_future(kv.submit(lambda _: asyncio.sleep(0.05, "done")))

with kvorum.open_sync(target) as kv:
    print(asyncio.run(main(kv)))
"""
    assert run_program(PATCH + IMPORTS + program, "memory:") == ["done"]


def test_closed_stores_leave_no_file_descriptors(target: str) -> None:
    program = """
import psutil

def use():
    with kvorum.open_sync(target) as kv:
        kv.put("a", 1)
        second = kvorum.open_sync(target if "//" in target else "memory:")
    second.put("a", 1)
    second.close()
    return psutil.Process().num_fds()

first = use()
print(min([use() for _ in range(8)][-3:]) - first < 10)
"""
    assert run_program(PATCH + IMPORTS + program, target) == ["True"]


def test_the_circuit_breaker_closes_for_a_greenlet_that_never_waits() -> None:
    """A refused call does not wait, so no other greenlet runs in a loop of such calls."""
    program = """
import contextlib, time
from kvorum.integrations._circuit_breaker import guard_sync

kv = shared_store(target)
with contextlib.suppress(kvorum.DeadlineExceeded), guard_sync(kv, 5, "key"):
    raise kvorum.DeadlineExceeded("no answer")
end = time.monotonic() + 10
while time.monotonic() < end:
    with contextlib.suppress(kvorum.DeadlineExceeded), guard_sync(kv, 5, "key"):
        print("closed")
        break
"""
    assert run_program(PATCH + IMPORTS + program, "memory:") == ["closed"]


WORKER = """
from kvorum.patterns.sync import Queue

with kvorum.open_sync(target) as kv:
    queue = Queue(kv, "jobs")
    queue.put("job")
    queue.run(lambda job: print(job.value), until_empty=True, on_outcome=lambda _: kv.add("n"))
    gevent.spawn_later(0.1, os.kill, os.getpid(), signal.SIGTERM)
    queue.run(print)
    try:
        queue.run(print, processes=True)
    except kvorum.InvalidArgument:
        print("refused", kv.get("n").value)
"""


def test_a_worker_has_threads_and_stops_but_has_no_children() -> None:
    assert run_program(PATCH + IMPORTS + WORKER, "memory:") == ["job", "refused 1"]
