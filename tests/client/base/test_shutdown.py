"""Stores work, and stay quiet, while gRPC or the interpreter shuts down."""

import asyncio
from pathlib import Path

import pytest

from tests.support.client.fake_server import target_of
from tests.support.client.fake_watches import WatchingNode
from tests.support.programs import run_program

pytestmark = pytest.mark.slow

LATE_THREAD = "threading.Thread(target=lambda: (threading.main_thread().join(), work())).start()"


def test_a_store_works_after_the_main_thread_has_ended(target: str) -> None:
    """The next test closes a store in a late thread."""
    program = """
import atexit, kvorum

kv = kvorum.open_sync(target, timeout=30)
kv.put("a", 1)

def work():
    print(kv.add("a"))

atexit.register(lambda: (work(), kv.close(), print(kv)))
"""
    *sums, store = run_program(program + LATE_THREAD, target)
    assert (sums, store.endswith("closed>")) == (["2", "3"], True)


def test_a_late_thread_opens_the_first_store(target: str) -> None:
    """Some modules of the standard library cannot be imported any more at this time."""
    program = """
def work():
    import kvorum
    with kvorum.open_sync(target, timeout=30) as kv:
        print(kv.add("a"))

"""
    assert run_program(program + LATE_THREAD, target) == ["1"]


def test_a_late_thread_gets_the_usual_error_for_an_unreachable_node() -> None:
    """The client resolves the name to explain the failure, for which asyncio uses an executor."""
    program = """
import kvorum

def work():
    try:
        kvorum.open_sync(target, timeout=0.5).get("a")
    except kvorum.NoNodeReachable:
        print("unreachable")

"""
    assert run_program(program + LATE_THREAD, "kvorum://localhost:1") == ["unreachable"]


def test_a_process_exits_quietly_after_it_has_lost_its_connections() -> None:
    """Without streams, only modules refer to the channels, and Python frees them after gRPC."""
    program = """
import asyncio, kvorum, grpc._cython.cygrpc as extension

time.extension = extension

async def is_connecting(_):
    await asyncio.sleep(0.01)
    return any("session" in task.get_name() for task in asyncio.all_tasks())

# Python clears modules that are still referenced, as in Django, and this one after gRPC's.
time.kept = kvorum.open_sync(target)
while time.kept.run(is_connecting):
    pass
"""
    assert run_program(program, "kvorum://127.0.0.1:1") == []


async def test_grpc_ends_after_more_events_than_its_event_loop_has_read() -> None:
    """The end of each watch causes several events. They fill the socket of gRPC's poller."""
    program = """
import asyncio, gc, kvorum

async def follow(kv, begun):
    async with kv.watch("k") as watch:
        await begun.wait()
        await anext(watch)

async def main():
    async with kvorum.open(target, timeout=30) as kv:
        begun = asyncio.Barrier(301)
        tasks = [asyncio.create_task(follow(kv, begun)) for _ in range(300)]
        await begun.wait()
        for task in tasks:
            task.cancel()
        await asyncio.sleep(0)
        time.sleep(0.2)  # the event loop is busy

asyncio.run(main())
gc.collect()
print(threading.active_count())
"""
    async with WatchingNode("n1") as node:
        node.lead(term=1)
        assert await asyncio.to_thread(run_program, program, target_of(node)) == ["1"]


def test_a_process_exits_cleanly_while_its_directory_is_synced(tmp_path: Path) -> None:
    """The handler was registered before kvorum was imported, and therefore runs after its own."""
    program = """
import atexit
atexit.register(lambda: print(kv.add("b")))
import kvorum, kvorum._transport.embedded.backend, kvorum_node.embedded

async def write_forever(kv):
    while True:
        await kv.put("a", 1)

for _ in range(7):  # A sync is running at about every second exit. The forks share the imports.
    if os.fork() == 0:
        signal.alarm(50)
        break
    assert os.wait()[1] == 0

kv = kvorum.open_sync(target, timeout=30)
kv.submit(write_forever)
"""
    assert run_program(program, tmp_path / "data") == list("12345678")


@pytest.mark.slow
def test_a_waiting_main_thread_handles_a_signal_that_another_thread_has_received() -> None:
    """The system can choose any thread, for example for a SIGTERM directly after a SIGCONT."""
    program = """
import asyncio, signal, threading, kvorum
signal.signal(signal.SIGTERM, signal.default_int_handler)

async def wait(_):
    await asyncio.sleep(0.1)  # With an earlier signal, the test would pass in any case.
    signal.pthread_kill(threading.get_ident(), signal.SIGTERM)
    await asyncio.Event().wait()

with kvorum.open_sync(target) as kv:
    try:
        kv.run(wait)
    except KeyboardInterrupt:
        print("handled")
"""
    assert run_program(program, "memory:") == ["handled"]
