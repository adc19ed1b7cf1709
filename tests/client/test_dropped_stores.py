"""Stores and near caches end with their last reference, and no earlier."""

import asyncio
import gc
from contextvars import Context, copy_context
from pathlib import Path
from typing import Any
from weakref import ref

import pytest

import kvorum
from kvorum import KV, patterns
from kvorum.patterns import sync
from kvorum.toolkit import CallingThread
from tests.support.client.targets import on_every_kind
from tests.support.eventually import eventually
from tests.support.programs import run_program

BEGINNING = """
import asyncio, contextvars, gc, logging
import psutil
import kvorum
from kvorum import patterns
from kvorum.patterns import sync

def used():
    return threading.active_count(), psutil.Process().num_fds()

def wait_until(condition):
    end = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < end, (used(), threading.enumerate())
        time.sleep(0.005)
        gc.collect()
"""

WAYS_TO_DROP = """
variable = contextvars.ContextVar("variable")

def blocking():
    kvorum.open_sync(target).add("n")

def with_watches():
    kv = kvorum.open_sync(target)
    sync.Cache(kv, "pages", ttl=60, near_cache=True).get("a")
    kv.watch("a").begin()

def with_ended_leases():
    kv = kvorum.open_sync(target)
    with sync.Lock(kv, "a", ttl=600), kv.lease(ttl=600):
        pass

def in_a_context_variable():
    def view():
        variable.set(request := [])
        request.append(kvorum.open_sync(target))
        request[0].put("a", 1, ttl=600)

    contextvars.Context().run(view)

def opened_by_its_first_call():
    asyncio.run(kvorum.open(target).add("n"))

async def view():
    kv = await kvorum.open(target)
    await kv.add("n")
    return kv

def at_the_end_of_its_event_loop():
    async def main():
        await view()

    asyncio.run(main())

def in_an_event_loop_that_goes_on():
    async def main():
        await view()
        while len(asyncio.all_tasks()) > 1:
            await asyncio.sleep(0.005)

    asyncio.run(main())

def after_the_end_of_its_event_loop():
    # gRPC can deliver the end of a cancelled stream after the end of its event loop.
    logging.getLogger("asyncio").addFilter(lambda record: "_handle_events" not in record.msg)
    asyncio.run(view())

with kvorum.open_sync(target) as first:
    first.add("n")
    threads, files = used()  # gRPC keeps a thread and some files for the whole process.
for way in (
    blocking,
    with_watches,
    with_ended_leases,
    in_a_context_variable,
    opened_by_its_first_call,
    at_the_end_of_its_event_loop,
    in_an_event_loop_that_goes_on,
    after_the_end_of_its_event_loop,
):
    way(), way()
    wait_until(lambda: not any(one.name.startswith("kvorum") for one in threading.enumerate()))
    wait_until(lambda: used()[1] < files or used() == (1, files))
print("done")
"""


@pytest.mark.slow
@on_every_kind
def test_a_dropped_store_leaves_no_thread_and_no_file(target: str) -> None:
    assert run_program(BEGINNING + WAYS_TO_DROP, target) == ["done"]


@pytest.mark.slow
def test_an_opening_a_fork_and_the_exit_follow_a_dropped_store(tmp_path: Path) -> None:
    program = """
def add():
    return kvorum.open_sync(target, exclusive=True).add("n")

kept = kvorum.open_sync(target + "-kept")
kept.add("n")
add(), add()

def child():
    global kept
    del kept  # The parent still uses it.
    gc.collect()
    return not any(one.name.startswith("kvorum") for one in threading.enumerate())

forked(child)
print(int(kept.add("n")), int(add()))
"""
    assert run_program(BEGINNING + program, tmp_path / "store") == ["child True", "2 3"]


def connection_of(kv: Any) -> ref[Any]:
    return ref(getattr(kv, "_inner", kv)._backend.connection)


def test_the_context_of_an_ended_call_does_not_keep_its_store() -> None:
    """A timer keeps the context of the call that has set it, also after it was cancelled."""
    contexts: list[Context] = []

    async def work(inner: KV) -> KV:
        contexts.append(copy_context())
        return inner

    kv = kvorum.open_sync("memory:")
    connection = connection_of(kv)
    CallingThread(kv).run(work)
    del kv
    asyncio.run(eventually(lambda: gc.collect() is None or connection() is None))
    assert contexts


def test_a_held_lock_keeps_its_store_open(tmp_path: Path) -> None:
    kv = kvorum.open_sync(tmp_path)
    connection = connection_of(kv)
    assert sync.Lock(kv, "a", ttl=600).acquire() is not None
    thread = kv._thread
    del kv
    gc.collect()
    kept = connection()
    assert kept is not None
    assert not kept.is_closed
    thread.call(kept.close())
    thread.stop()


@pytest.mark.parametrize("user", ["watch", "call", "worker"])
async def test_work_under_way_keeps_its_store_open(tmp_path: Path, user: str) -> None:
    done: asyncio.Future[object] = asyncio.get_running_loop().create_future()

    async def handle(job: Any) -> None:
        done.set_result(job.value)

    async def work(kv: KV) -> None:
        if user == "worker":
            await patterns.Queue(kv, "mail").run(handle, stop=stop)
        elif user == "watch":
            watch = kv.watch("a", since=0)
            del kv
            done.set_result((await anext(watch)).entry.value)  # type: ignore[union-attr]  # a put
        else:
            call = kv.put("b", 1)
            del kv
            gc.collect()
            done.set_result(await call and 1)

    stop = asyncio.Event()
    async with kvorum.open(tmp_path) as other:
        kv = await kvorum.open(tmp_path)
        connection, working = connection_of(kv), asyncio.create_task(work(kv))
        del kv
        await asyncio.sleep(0)
        gc.collect()
        await other.put("a", 1)
        await patterns.Queue(other, "mail").put(1)
        assert await done == 1
        stop.set()
        await working
        await eventually(lambda: gc.collect() is None or connection() is None, pause_seconds=0.01)
        await eventually(lambda: not tasks_named("kvorum dropped"))


def tasks_named(prefix: str) -> list[asyncio.Task[Any]]:
    return [task for task in asyncio.all_tasks() if task.get_name().startswith(prefix)]


@pytest.mark.parametrize(
    "create",
    [
        lambda kv: patterns.NearCache(kv, "a"),
        lambda kv: patterns.Cache(kv, "pages", ttl=60, near_cache=True),
    ],
)
async def test_a_dropped_near_cache_ends_its_watch(create: Any) -> None:
    async with kvorum.open("memory:") as kv:
        cache = create(kv)
        await cache.get("a")
        await eventually(lambda: tasks_named("kvorum near cache confirm"))
        del cache
        async with asyncio.timeout(30):  # An idle near cache ends by itself after a minute.
            await eventually(lambda: not tasks_named("kvorum near cache"))
        assert await kv.add("n") == 1
