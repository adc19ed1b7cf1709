"""The store for threads."""

import asyncio
import gc
import inspect
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NoReturn

import pytest

import kvorum
from kvorum import (
    KV,
    Atomic,
    Attempts,
    Closed,
    Entry,
    Page,
    SyncAtomic,
    SyncAttempts,
    SyncKV,
    SyncTransaction,
    SyncWatch,
    Transaction,
    Watch,
)
from kvorum._base.threads.loop_thread import LoopThread
from kvorum._blocking.wrapper import entries
from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support.client.backends import hold_batches, unanswered_calls
from tests.support.client.fake_server import Nodes, silent, succeed, target_of
from tests.support.eventually import eventually

pytestmark = pytest.mark.slow

TWINS = [
    (KV, SyncKV),
    (Atomic, SyncAtomic),
    (Transaction, SyncTransaction),
    (Attempts, SyncAttempts),
    (Watch, SyncWatch),
    (kvorum.Namespaces, kvorum.SyncNamespaces),
    (kvorum.Leases, kvorum.SyncLeases),
    (kvorum.KeyLease, kvorum.SyncKeyLease),
]


def public(cls: type) -> dict[str, Any]:
    """Return the methods of a class by name, and the getters of its properties."""
    return {
        name: value.fget if isinstance(value, property) else value
        for base in cls.__mro__
        for name, value in vars(base).items()
        if not name.startswith("_")
    }


def shape(function: Any) -> list[tuple[str, Any, Any]]:
    parameters = inspect.signature(function).parameters.values()
    return [(parameter.name, parameter.kind, parameter.default) for parameter in parameters]


@pytest.mark.parametrize(("waits", "blocks"), TWINS)
def test_both_have_the_same_methods_with_the_same_parameters(waits: type, blocks: type) -> None:
    # `open` creates a SyncKV, and `run` passes a KV to a function, so both exist only there.
    own = {"open", "run", "submit", "together"} if blocks is SyncKV else set()
    names = public(blocks).keys() - own
    assert public(waits).keys() == names
    for name in names:
        assert shape(public(waits)[name]) == shape(public(blocks)[name]), name


@pytest.mark.parametrize(("waits", "blocks"), TWINS)
def test_both_return_the_same(waits: type, blocks: type) -> None:
    for name, function in public(waits).items():
        expected = inspect.signature(function).return_annotation
        actual = inspect.signature(public(blocks)[name]).return_annotation
        twins: dict[Any, Any] = {**dict(TWINS), Watch[Any]: SyncWatch[Any]}
        twins |= {KV: SyncKV, Sequence[KV]: Sequence[SyncKV]}
        if getattr(expected, "__origin__", None) is AsyncIterator:
            assert actual.__origin__ is Iterator
            assert repr(actual.__args__) == repr(expected.__args__)
        else:
            # Each class has its own type parameters, so only their names are equal.
            assert repr(actual) == repr(twins.get(expected, expected)), name


def test_a_scan_that_is_left_early_ends_its_reading() -> None:
    closed = threading.Event()
    entry = Entry("a", 1, 1, 1, 1, datetime.now(UTC))

    async def pages() -> AsyncIterator[Page[int]]:
        try:
            yield Page((entry,), cursor="1", complete=False, revision=1)
        finally:
            closed.set()

    thread = LoopThread()
    scan = entries(thread.call, pages())
    assert next(scan) is entry
    del scan
    assert closed.wait(timeout=30)
    thread.stop()


@pytest.mark.slow
@pytest.mark.cluster
def test_several_stores_of_a_process_log_nothing(
    three_nodes: LocalCluster, caplog: pytest.LogCaptureFixture
) -> None:
    """gRPC raises an exception without meaning in event loops that it has woken without reason."""
    target = three_nodes.target
    with (
        kvorum.open_sync(target, timeout=30) as one,
        kvorum.open_sync(target, timeout=30) as two,
        ThreadPoolExecutor(2) as pool,
    ):
        list(pool.map(lambda kv: [kv.get("k") for _ in range(200)], [one, two]))
    assert [record for record in caplog.records if record.name == "asyncio"] == []


def test_unhandled_exceptions_of_the_event_loop_are_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def fail_later(_: KV) -> None:
        asyncio.get_running_loop().call_soon(lambda: 1 // 0)

    with kvorum.open_sync("memory:") as kv:
        kv.run(fail_later)
    [record] = caplog.records
    assert record.exc_info is not None
    assert record.exc_info[0] is ZeroDivisionError


async def test_threads_share_one_stream(nodes: Nodes) -> None:
    n1, _, _ = nodes

    def work() -> None:
        with kvorum.open_sync(target_of(*nodes)) as kv, ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda i: kv.put(f"k{i}", i), range(50)))

    thread = threading.Thread(target=work)
    thread.start()
    # The fake nodes run in this event loop, so a join must not block it.
    await eventually(lambda: not thread.is_alive())
    assert len(n1.calls) == 50
    assert n1.sessions_opened == 1


def in_threads(work: Callable[[int], object], threads: int) -> threading.Thread:
    """Run the function in several threads at once, while the event loop of this test runs."""

    def run() -> None:
        with ThreadPoolExecutor(threads) as pool:
            list(pool.map(work, range(threads)))

    thread = threading.Thread(target=run)
    thread.start()
    return thread


async def test_calls_of_64_threads_share_messages(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Like the threads of a Flask or Django process: calls wait while a message is in flight."""
    hold_batches(monkeypatch)
    n1, _, _ = nodes
    kv = await asyncio.to_thread(kvorum.open_sync, target_of(*nodes))
    await asyncio.to_thread(kv.put, "warm", 1)
    n1.script = silent
    n1.messages.clear()
    first = in_threads(lambda _: kv.get("first"), 1)
    await eventually(lambda: n1.messages)
    others = in_threads(lambda i: kv.put(f"k{i}", i), 64)
    await eventually(lambda: unanswered_calls(kv) == 65)
    n1.script = succeed
    n1.answer(n1.calls[-1])
    await eventually(lambda: not (first.is_alive() or others.is_alive()))
    assert [len(message.calls) for message in n1.messages] == [1, 64]
    assert n1.sessions_opened == 1
    await asyncio.to_thread(kv.close)


async def test_threads_that_call_all_the_time_share_messages(nodes: Nodes) -> None:
    """How many calls share a message depends on the machine."""
    n1, _, _ = nodes
    kv = await asyncio.to_thread(kvorum.open_sync, target_of(*nodes))

    def write(thread: int) -> None:
        for index in range(20):
            kv.put(f"{thread}:{index}", index)

    writing = in_threads(write, 64)
    await eventually(lambda: not writing.is_alive())
    assert len(n1.calls) == 64 * 20
    assert len(n1.messages) <= len(n1.calls) / 2
    await asyncio.to_thread(kv.close)


def threads_of_stores() -> set[threading.Thread]:
    """The result can contain threads of stores that other tests have left open."""
    return {thread for thread in threading.enumerate() if thread.name == "kvorum"}


def test_close_ends_the_thread_and_may_be_repeated() -> None:
    before = threads_of_stores()
    kv = kvorum.open_sync("memory:")
    assert threads_of_stores() - before
    kv.close()
    kv.close()
    assert threads_of_stores() <= before
    with pytest.raises(Closed):
        kv.get("a")
    with pytest.raises(Closed):
        kv.atomic().put("a", 1).commit()


def test_a_store_that_cannot_be_opened_leaves_no_thread(tmp_path: Any) -> None:
    (tmp_path / "file").write_text("")
    before = threads_of_stores()
    with pytest.raises((kvorum.StorageError, OSError)):
        kvorum.open_sync(tmp_path / "file")
    assert threads_of_stores() <= before


def write_for_ever(kv: SyncKV) -> NoReturn:
    while True:
        kv.put("a", 1)


def test_threads_that_race_with_close_end_all() -> None:
    """A call that is submitted while the event loop stops gets an answer, or `Closed`."""
    for _ in range(20):
        kv = kvorum.open_sync("memory:")
        begun = threading.Barrier(5)

        def work(kv: SyncKV = kv, begun: threading.Barrier = begun) -> None:
            begun.wait()
            with pytest.raises(Closed):
                write_for_ever(kv)

        threads = [threading.Thread(target=work) for _ in range(4)]
        for thread in threads:
            thread.start()
        begun.wait()
        kv.close()
        for thread in threads:
            thread.join(10)
            assert not thread.is_alive()


def test_a_coroutine_that_was_submitted_before_the_stop_ends() -> None:
    thread = LoopThread()
    begun = threading.Event()

    async def slow() -> str:
        begun.set()
        await asyncio.sleep(0.05)
        return "done"

    with ThreadPoolExecutor() as pool:
        result = pool.submit(lambda: thread.call(slow()))
        assert begun.wait(10)
        thread.stop()
        assert result.result(10) == "done"


@pytest.mark.parametrize("target", ["memory:", "./data", "kvorum://127.0.0.1:1"])
def test_a_program_that_forgets_to_close_ends_quietly(target: str, tmp_path: Path) -> None:
    code = f"import kvorum; kv = kvorum.open_sync({target!r})"
    if "//" not in target:
        code += "; kv.put('a', 1)"
    ended = subprocess.run(
        [sys.executable, "-c", code],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=20,
        check=False,
    )
    assert (ended.returncode, ended.stderr) == (0, "")


def test_an_interrupted_call_is_cancelled(pytestconfig: pytest.Config) -> None:
    """Ctrl-C raises an exception in the waiting thread. The call must not continue."""
    code = (
        "import kvorum, signal, threading, time, os\n"
        "from tests.support.client.backends import unanswered_calls\n"
        "kv = kvorum.open_sync('kvorum://127.0.0.1:1')\n"
        "try:\n"
        "    threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGINT)).start()\n"
        "    kv.get('a', timeout=300)\n"
        "except KeyboardInterrupt: print('interrupted')\n"
        "while unanswered_calls(kv): time.sleep(0.01)\n"
        "kv.close()\n"
    )
    ended = subprocess.run(
        [sys.executable, "-c", code],
        cwd=pytestconfig.rootpath,
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    assert ended.stdout == "interrupted\n"


def test_an_async_function_runs_in_the_loop_of_the_store() -> None:
    async def work(kv: KV) -> int:
        await asyncio.gather(kv.put("a", 1), kv.put("b", 2))
        return await kv.put("c", 3)

    with kvorum.open_sync("memory:") as kv:
        assert kv.run(work) == 3
        assert kv.submit(work).result(timeout=30) == 6


def test_the_error_of_a_cancelled_future_is_not_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """asyncio logs the exception of a task if no code has retrieved it."""
    begun = threading.Event()

    async def fail(_: KV) -> None:
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            raise ValueError

    with kvorum.open_sync("memory:") as kv:
        future = kv.submit(fail)
        assert begun.wait(timeout=30)
        assert future.cancel()
    gc.collect()
    assert [record for record in caplog.records if record.name == "asyncio"] == []
