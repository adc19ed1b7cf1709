"""A store and a fork: parent and child go on or get an error, and never hang.

Each program runs in its own process, because gRPC can be initialized only once in a process.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum._base.platform import poller
from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support.programs import run_program

pytestmark = pytest.mark.slow

IMPORTS = """
import asyncio, kvorum
from kvorum.patterns.sync import Cache, FeatureFlags, Lock, Queue, Stream
"""
REFUSED = "child Closed this process was forked while a connection was open"


@pytest.fixture
def cluster(three_nodes: LocalCluster) -> str:
    return three_nodes.target


def run(program: str, target: object, **environment: str) -> list[str]:
    return run_program(IMPORTS + program, target, **environment)


def test_a_child_makes_calls_together(cluster: str) -> None:
    program = """
kv = kvorum.open_sync(target, timeout=30)
pages = Cache(kv, "pages", ttl=60)

def request():
    return kv.together(lambda: kv.add("n"), lambda: pages.get_or_compute("home", lambda: "text"))

print(request())
forked(request)
print(request())
"""
    assert run(program, cluster) == ["(1, 'text')", "child (2, 'text')", "(3, 'text')"]


@pytest.mark.parametrize("handlers", ["0", "1"], ids=["", "with gRPC's fork handlers"])
def test_parent_and_child_go_on_with_an_open_store(cluster: str, handlers: str) -> None:
    """Threads write and watch during the forks. Each write is applied and reported once."""
    program = """
kv = kvorum.open_sync(target, timeout=30)
ended, sums, seen = threading.Event(), [], []
watch = kv.watch(key="n")
watch.begin()

def write():
    while not ended.is_set():
        sums.append(kv.add("n"))

def follow():
    for change in watch:
        if change.entry is None:
            return
        seen.append(change.entry.value)

def child():
    forked(lambda: kv.add("forks"))
    with kvorum.open_sync(target) as own:
        own.add("forks")
    forks = kv.add("forks")
    kv.close()
    return forks

threads = [threading.Thread(target=work) for work in (write, write, write, follow)]
for thread in threads:
    thread.start()
for _ in range(3):
    kv.get("n")
    forked(child)
ended.set()
for thread in threads[:-1]:
    thread.join()
kv.delete("n")
threads[-1].join()
print(sorted(sums) == seen == list(range(1, len(sums) + 1)))
"""
    printed = run(program, cluster, GRPC_ENABLE_FORK_SUPPORT=handlers)
    assert printed == [*(f"child {forks}" for forks in (1, 3, 4, 6, 7, 9)), "True"]


def test_patterns_and_watches_go_on_in_a_child(cluster: str) -> None:
    """At the fork, the parent holds the lock, computes the key and has consumed from the queue."""
    program = """
kv = kvorum.open_sync(target, timeout=30)
lock, cache, queue = Lock(kv, "l", wait=0), Cache(kv, "c", ttl=60), Queue(kv, "q")
queue.put("first"), queue.put("second")
with next(queue.consume()):
    pass
watch = kv.watch("w")
watch.begin()
kv.put("w", 1), kv.put("w", 2), next(watch)
computing, forking = threading.Event(), threading.Event()

def compute():
    computing.set()
    forking.wait()
    return "of the parent"

def child():
    print("watch", next(watch).entry.value)
    print("lock", lock.release(held), lock.acquire())
    with next(queue.consume()) as job:
        print("job", job.value)
    print("flag", flags.is_enabled("f"))
    FeatureFlags(kv).turn_off("f")
    while flags.is_enabled("f"):
        time.sleep(0.01)
    return cache.get_or_compute("k", lambda: "of the child")

with FeatureFlags(kv) as flags, lock as held:
    flags.turn_on("f")
    threading.Thread(target=cache.get_or_compute, args=("k", compute)).start()
    computing.wait()
    os.register_at_fork(after_in_parent=forking.set)
    forked(child)
    print("parent", next(watch).entry.value, len(lock.line().holders))
"""
    assert run(program, cluster) == [
        *("watch 2", "lock False None", "job second", "flag True"),
        *("child of the parent", "parent 2 1"),
    ]


def test_a_child_does_not_wait_for_the_stream_reader_of_its_parent(cluster: str) -> None:
    program = """
stream = Stream(kvorum.open_sync(target), "s")
stream.append(1), stream.append(2)
entries = stream.read()
next(entries), next(entries)
if os.fork() == 0:
    try:
        next(entries)
    except kvorum.errors.Closed:
        print("closed", next(stream.read()).value)
    sys.exit()
status = os.wait()[1]
stream.append(3)
print(status, next(entries).value)
"""
    assert run(program, cluster) == ["closed 1", "0 3"]


def test_a_child_that_leaves_a_block_keeps_the_lock_of_its_parent(cluster: str) -> None:
    program = """
lock = Lock(kvorum.open_sync(target), "l")
with lock:
    if os.fork() == 0:
        lock.line()
        sys.exit()
    print(os.wait()[1], len(lock.line().holders))
"""
    assert run(program, cluster) == ["0 1"]


def test_a_child_has_its_own_memory_and_shares_a_directory(tmp_path: Path) -> None:
    program = """
for where in "memory:", target:
    kv = kvorum.open_sync(where)
    kv.put("a", 5)
    forked(lambda: kv.add("a"))
    forked(kv.close)
    print("parent", kv.add("a"))

def open_and_close_another():
    with kvorum.open_sync(target + "2") as another:
        return another.add("a")

forked(open_and_close_another)
"""
    assert run(program, tmp_path / "data") == [
        *("child 1", "child None", "parent 6"),
        *("child 6", "child None", "parent 7"),
        "child 1",
    ]


def test_a_store_that_its_first_call_has_opened_goes_on(cluster: str) -> None:
    program = """
kv = kvorum.open(target)
print(asyncio.run(kv.add("n")))
forked(lambda: asyncio.run(kv.add("n")))
print(asyncio.run(kv.add("n")))
"""
    assert run(program, cluster) == ["1", "child 2", "3"]


def test_closed_stores_and_stored_exceptions_keep_no_connection(cluster: str) -> None:
    program = """
async def use():
    async with kvorum.open(target + ",127.0.0.1:1") as kv, kv.watch("a"):
        await kv.put("a", 1)
    try:
        async with kvorum.open("kvorum://127.0.0.1:1", timeout=0.3) as away:
            await away.put("a", 1)
    except kvorum.NoNodeReachable as error:
        return error

kept = asyncio.run(use())
forked(lambda: kvorum.open_sync(target).add("a"))
print(type(kept).__name__)
"""
    assert run(program, cluster) == ["child 2", "NoNodeReachable"]


def test_a_fork_waits_for_a_long_attempt_to_connect() -> None:
    program = """
import contextlib, socket
from kvorum._base.platform import forks
from kvorum._base.network import channels

channels.CONNECT_SECONDS = 7
frozen = socket.create_server(("127.0.0.1", 0))
kv = kvorum.open_sync(f"kvorum://127.0.0.1:{frozen.getsockname()[1]}", timeout=0.3)
with contextlib.suppress(kvorum.NoNodeReachable):
    kv.get("a")
forked(forks.check)
"""
    assert run(program, "") == ["child None"]


def test_a_fork_does_not_wait_for_the_timeout_of_a_refused_attempt() -> None:
    program = """
import contextlib, socket
from kvorum._base.platform import forks
from kvorum._base.network import channels

channels.CONNECT_SECONDS = 3600
stopped = socket.socket()
stopped.bind(("127.0.0.1", 0))
kv = kvorum.open_sync(f"kvorum://127.0.0.1:{stopped.getsockname()[1]}", timeout=0.3)
with contextlib.suppress(kvorum.NoNodeReachable):
    kv.get("a")
forked(forks.check)
"""
    assert run(program, "") == ["child None"]


def test_the_errors_of_watches_keep_no_connection(cluster: str) -> None:
    """One watch is sent to another node, and the other one ends with a status of gRPC."""
    program = """
from unittest.mock import patch
from kvorum._transport.cluster import watch_stream

def refuse_once(*_, add=watch_stream.Assembly.add):
    watch_stream.Assembly.add = add
    raise kvorum.errors.NoLeader("watch at another node")

watch_stream.Assembly.add = refuse_once
with kvorum.open_sync(target, timeout=30) as kv, kv.watch("a") as moved:
    forked(lambda: kv.add("a"))
    print(kv.add("a"), next(moved).entry.value)
    moved.close()
    try:
        with patch.object(watch_stream, "_METHOD", "/unknown/Method"):
            kv.watch("a").begin()
    except kvorum.KvorumError:
        forked(lambda: kv.add("a"))
"""
    assert run(program, cluster) == ["child 1", "2 1", "child 3"]


def test_an_event_loop_can_wake_up_while_another_thread_ends_grpc() -> None:
    reader, writer = poller._create_sockets()
    writer.close()
    reader.close()
    assert reader.recv(1) == b""


def test_a_child_gets_an_error_if_the_parent_still_uses_grpc(cluster: str) -> None:
    """kvorum can disconnect neither another library nor a store in the event loop that forks."""
    program = """
import grpc.aio
from kvorum.patterns import FeatureFlags

async def main():
    async with kvorum.open(target) as kv, FeatureFlags(kv) as flags:
        forked(lambda: kvorum.open_sync(target))
        forked(lambda: flags.is_enabled("f", default=False))
        print("parent", await kv.add("n"))
    async with grpc.aio.insecure_channel("127.0.0.1:1"):
        forked(lambda: kvorum.open_sync(target))

asyncio.run(main())
"""
    own, flags, parent, foreign = run(program, cluster, GRPC_ENABLE_FORK_SUPPORT="0")
    assert (own.startswith(REFUSED), foreign, parent) == (True, own, "parent 1")
    assert "gunicorn without --preload" in own
    assert flags.startswith("child Closed the feature flags were opened before a fork")


def test_only_the_first_store_registers_hooks() -> None:
    program = """
import atexit
hooks = []
def recording(register):
    def record(*arguments, **options):
        if sys._getframe(1).f_globals["__name__"].startswith("kvorum"):
            hooks.append(register.__name__)
        return register(*arguments, **options)
    return record
os.register_at_fork, atexit.register = recording(os.register_at_fork), recording(atexit.register)

import kvorum, kvorum._programs.admin.cluster, kvorum.patterns.sync, kvorum_node.embedded
print(hooks)
for _ in range(2):
    kvorum.open_sync(target).close()
    print(hooks)
"""
    assert run_program(program, "memory:") == ["[]", *["['register_at_fork', 'register']"] * 2]


def test_a_pool_of_processes_uses_the_store_of_its_parent(cluster: str) -> None:
    program = """
import multiprocessing

kv = kvorum.open_sync(target, timeout=30)
kv.put("n", 0)

def work(_):
    return int(kv.add("n"))

with multiprocessing.get_context("fork").Pool(3) as pool:
    print(sorted(pool.map(work, range(6))), kv.add("n"))
"""
    assert run(program, cluster) == ["[1, 2, 3, 4, 5, 6] 7"]


def test_starting_a_program_does_not_disturb_a_store(cluster: str) -> None:
    """uvloop runs the hooks of a fork for this, and so does `preexec_fn`."""
    program = """
import subprocess, uvloop
from kvorum._transport.cluster.backend import ClusterBackend
from kvorum.integrations.shared_store import shared_store

ClusterBackend.disconnect = None  # calling it would log an error
kv = shared_store(target)
kv.put("n", 1)

async def start():
    await (await asyncio.create_subprocess_exec("true")).wait()

uvloop.run(start())
subprocess.run("true", preexec_fn=os.setsid)
print(kv.add("n"))
"""
    assert run(program, cluster, GRPC_ENABLE_FORK_SUPPORT="0") == ["2"]


@pytest.mark.parametrize("first", ["kvorum", "grpc"])
def test_started_programs_run_without_the_fork_handlers_of_grpc(cluster: str, first: str) -> None:
    """The handlers abort only some children, but they always replace the threads of the parent."""
    program = f"""
import {first}, subprocess, kvorum
from kvorum._base.platform import forks

def threads_of_grpc():
    return {{task for task, name in forks._native_threads().items() if name == "lifeguard"}}

with kvorum.open_sync(target, timeout=30) as kv:
    kv.get("n")
    before = threads_of_grpc()
    for _ in range(20):
        subprocess.run("true", preexec_fn=os.setsid, check=True)
    print(bool(before & threads_of_grpc()))
    print(subprocess.getoutput("echo ${{GRPC_ENABLE_FORK_SUPPORT-not inherited}}"))
"""
    assert run_program(program, cluster) == ["True", "not inherited"]


def test_a_variable_that_the_user_has_set_is_kept(cluster: str) -> None:
    program = """
with kvorum.open_sync(target, timeout=30) as kv:
    kv.get("n")
from grpc._cython import cygrpc
print(os.environ["GRPC_ENABLE_FORK_SUPPORT"], cygrpc.is_fork_support_enabled())
"""
    assert run(program, cluster, GRPC_ENABLE_FORK_SUPPORT="1") == ["1 True"]


UWSGI_APPLICATION = """
import os, sys, uwsgi, kvorum
from kvorum.patterns.sync import FeatureFlags

kv = kvorum.open_sync(os.environ["TARGET"], timeout=30)
kv.put("n", 0)
if os.environ["FLAGS"]:
    flags = FeatureFlags(kv).__enter__()

def work():
    try:
        result = kv.add("n") > 0
    except kvorum.Closed as error:
        result = error
    os.write(1, f"worker {result}\\n".encode())

uwsgi.post_fork_hook = work
application = print
"""


@pytest.mark.parametrize(
    ("options", "flags", "result"),
    [
        ((), "", "worker True"),
        ((), "open", "start uWSGI with --py-call-uwsgi-fork-hooks or --lazy-apps"),
        (("--py-call-uwsgi-fork-hooks",), "open", "worker True"),
    ],
)
def test_workers_of_uwsgi(
    cluster: str, tmp_path: Path, options: tuple[str, ...], flags: str, result: str
) -> None:
    """uWSGI runs no hooks by default. Only a watch keeps the connection open between two calls."""
    (tmp_path / "app.py").write_text(UWSGI_APPLICATION)
    command = [
        *(str(Path(sys.executable).with_name("pyuwsgi")), "--master", "--die-on-term", *options),
        *("--processes", "2", "--enable-threads", "--need-app"),
        *("--socket", "127.0.0.1:0", "--wsgi-file", "app.py", "--worker-reload-mercy", "1"),
    ]
    environment = {**os.environ, "TARGET": cluster, "FLAGS": flags}
    with subprocess.Popen(
        command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True
    ) as server:
        try:
            assert server.stdout is not None
            lines = [server.stdout.readline().strip() for _ in range(2)]
        finally:
            server.terminate()
    assert [line[-len(result) :] for line in lines] == [result] * 2


def test_a_read_leaves_the_bytes_of_later_events() -> None:
    """Without them, an event of a closed event loop would block those of the other loops."""
    reader, writer = poller._create_sockets()
    with writer:
        writer.send(b"111")
        assert reader.recv(1) == b"1"
    reader.close()
