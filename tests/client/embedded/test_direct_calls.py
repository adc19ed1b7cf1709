"""Calls that a store in this process executes without a batch: direct reads, and writes alone."""

import asyncio
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import kvorum
from kvorum import (
    KV,
    Closed,
    Codec,
    DeadlineExceeded,
    FutureRevision,
    InvalidCursor,
    NotAnInteger,
    OutcomeUnknown,
    StorageError,
    SyncKV,
)
from kvorum._transport.embedded import backend as embedded
from kvorum.errors import ShuttingDown
from kvorum.patterns.sync import Cache, Collection, Lock, Queue, SessionStore
from kvorum.toolkit import DECLINED, enter_event_loop
from kvorum_node.group import driver
from tests.support.client.backends import backend_of, node_of
from tests.support.programs import run_program

WAIT_SECONDS = 30


@pytest.fixture(autouse=True)
def on_a_slow_machine_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(embedded, "DIRECT_SECONDS", 1000)
    monkeypatch.setattr(driver, "SLOW_SYNC_SECONDS", 1000)


@pytest.fixture(params=["memory", "directory"])
def kv(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[SyncKV]:
    with kvorum.open_sync("memory:" if request.param == "memory" else tmp_path / "data") as store:
        store.atomic().put("a", 1).put("b", 1).commit()
        yield store


def engine_of(kv: SyncKV) -> Any:
    return node_of(kv).replica.group.state.engine


class Pause:
    """Stops another thread until the end of a `with` block."""

    def __init__(self) -> None:
        self._has_begun, self._may_end = threading.Event(), threading.Event()

    def wait(self) -> None:
        self._has_begun.set()
        self._may_end.wait(WAIT_SECONDS)

    def __enter__(self) -> None:
        assert self._has_begun.wait(WAIT_SECONDS)

    def __exit__(self, *_: object) -> None:
        self._may_end.set()


def blocked_loop(kv: KV | SyncKV) -> Pause:
    pause = Pause()
    backend_of(kv)._loop.call_soon_threadsafe(pause.wait)
    return pause


def after_next_call(owner: object, name: str, then: Callable[[], object]) -> None:
    """Run `then` in this thread, when this thread has called the method the next time."""
    method, thread = getattr(owner, name), threading.get_ident()

    def once(*arguments: Any, **options: Any) -> Any:
        result = method(*arguments, **options)
        if threading.get_ident() == thread:
            delattr(owner, name)
            then()
        return result

    setattr(owner, name, once)


def short_reads(kv: SyncKV) -> list[object]:
    page = kv.list(limit=1)
    return [
        kv.get("a"),
        kv.get("a", revision=1),
        kv.get("b", consistency="stale", max_staleness=600),
        kv.get("absent", consistency="stale"),
        kv.exists("b"),
        (page.entries, page.cursor, page.revision),
        kv.list(cursor=page.cursor).entries,
        kv.atomic().get("a").get("absent").commit(),
    ]


# Reads.


def test_short_reads_need_no_event_loop(kv: SyncKV, monkeypatch: pytest.MonkeyPatch) -> None:
    kv.put("a", "large" * 20_000, ttl=1000, metadata=b"m")
    with monkeypatch.context() as patch:
        patch.setattr(backend_of(kv)._node.reads, "_validated", lambda *_: DECLINED)
        of_the_dispatcher = short_reads(kv)
    with blocked_loop(kv):
        assert short_reads(kv) == of_the_dispatcher


def test_hits_of_patterns_need_no_event_loop(kv: SyncKV) -> None:
    cache, sessions = Cache(kv, "c", ttl=1000), SessionStore(kv, ttl=1000)
    assert cache.get_or_compute("k", lambda: 7, tags=["t"]) == 7
    token, session = sessions.create("ann")
    with blocked_loop(kv):
        assert cache.get("k") == cache.get_or_compute("k", int) == 7
        assert sessions.get(token) == session


def test_searches_need_no_event_loop(kv: SyncKV) -> None:
    users = Collection(kv, "user", indexes={"mail": kvorum.patterns.Unique("mail")})
    users.put(1, {"mail": "a"})
    time.sleep(0.002)  # In the millisecond of a write, the node does not look.
    users.count()  # The node finds out that no record is about to expire.
    with blocked_loop(kv):
        assert [users.get_by("mail", "a")] == list(users.find("mail")) != []
        assert users.count("mail", "a") == users.count() == 1


def test_work_that_starts_in_the_calling_thread_can_move_to_the_event_loop(kv: SyncKV) -> None:
    async def work(store: KV) -> list[str]:
        await store.put("a", 2)
        first = threading.current_thread().name
        await enter_event_loop()
        await asyncio.gather(store.put("a", 3), store.put("b", 3))
        return [first, threading.current_thread().name]

    assert kv.run(work, start_here=True) == [threading.current_thread().name, "kvorum"]


async def test_an_awaited_get_does_not_suspend() -> None:
    """The first call opens the second store, which therefore has its own event loop."""
    for kv in (await kvorum.open("memory:"), kvorum.open("memory:")):
        await kv.put("a", 1)
        with pytest.raises(StopIteration) as end:
            kv.get("a").send(None)
        assert end.value.value.value == 1
        await kv.close()


async def test_a_task_that_only_reads_lets_others_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(embedded, "DIRECT_SECONDS", 0.001)
    async with kvorum.open("memory:") as kv:
        await kv.put("a", 0)
        for value in (1, 2):
            writing = asyncio.create_task(kv.put("a", value))
            for _ in range(100_000):
                if (entry := await kv.get("a")) and entry.value == value:
                    break
            else:
                pytest.fail("the other task has not run")
            await writing


@pytest.mark.slow
def test_a_greenlet_that_only_reads_lets_others_run() -> None:
    program = """
import gevent.monkey; gevent.monkey.patch_all(ssl=False)
import kvorum
with kvorum.open_sync(target) as kv:
    kv.put("a", 0)
    gevent.spawn(kv.put, "a", 1)
    while not kv.get("a").value:
        pass
"""
    run_program(program, "memory:")


def test_a_thread_that_only_reads_releases_the_gil(kv: SyncKV) -> None:
    before = sys.getswitchinterval()
    sys.setswitchinterval(1000)
    try:
        writing = kv.submit(lambda store: store.put("c", 1))
        assert any(kv.get("c") for _ in range(1_000_000))
    finally:
        sys.setswitchinterval(before)
    writing.result()


def test_the_dispatcher_reports_the_errors(kv: SyncKV) -> None:
    with pytest.raises(FutureRevision):
        kv.get("a", revision=99)
    with pytest.raises(InvalidCursor):
        kv.list("b", cursor=kv.list(limit=1).cursor)


@pytest.mark.parametrize(
    "is_visible",
    [
        pytest.param(lambda kv: kv.get("c"), id="get"),
        pytest.param(lambda kv: kv.exists("c"), id="list"),
        pytest.param(lambda kv: not kv.list(limit=2).complete, id="next page"),
        pytest.param(lambda kv: kv.list(index="i", limit=1, count=True).count, id="count"),
        pytest.param(lambda kv: Collection(kv, "c").count(), id="collection"),
        pytest.param(lambda kv: kv.atomic().get("a").get("c").commit().results[1], id="batch"),
    ],
)
def test_expiry_is_exact(is_visible: Callable[[SyncKV], object]) -> None:
    with kvorum.open_sync("memory:") as kv:
        replica = node_of(kv).replica
        kv.run(lambda _: replica._background.cancel())  # no sweeps
        kv.atomic().put("a", 1).put("b", 1).put("c", 1, ttl=100).commit()
        kv.put("c:1", 1, ttl=100, index_entries=[kvorum.IndexEntry("i", "")])
        assert is_visible(kv)
        with blocked_loop(kv):
            replica.group.clock.observe(replica.group.clock.peek_ms() + 100_000)
            assert kv.get("a"), "other keys do not wait for a log entry"
        assert not is_visible(kv)


@pytest.mark.parametrize(
    ("method", "read"),
    [
        ("get", lambda kv: kv.atomic().get("a").get("b").commit().results),
        ("scan", lambda kv: kv.list().entries),
    ],
)
def test_a_write_in_the_middle_of_a_read(
    kv: SyncKV, method: str, read: Callable[[SyncKV], Any]
) -> None:
    """A signal handler could make this write. The read must not block it."""
    after_next_call(engine_of(kv), method, kv.atomic().put("a", 2).put("b", 2).commit)
    assert [entry.value for entry in read(kv)] == [2, 2]


def test_no_direct_read_while_a_run_is_written(kv: SyncKV) -> None:
    engine, pause = engine_of(kv), Pause()
    write = engine.write

    def write_and_pause(batch: object) -> None:
        write(batch)
        if node_of(kv).replica.group.machine.version % 2:  # Otherwise it has stored the clock.
            pause.wait()

    engine.write = write_and_pause
    writing = kv.submit(lambda store: store.put("a", 2))
    with pause, pytest.raises(DeadlineExceeded) as late:
        kv.get("a", timeout=0.01)
    assert not late.value.maybe_applied
    writing.result()


def test_threads_list_while_another_one_writes(kv: SyncKV) -> None:
    def write() -> None:
        for number in range(60):
            kv.atomic().put("a", number).put(f"a{number}", number).put("b", number).commit()

    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(2) as threads:
            writing = threads.submit(write)
            while not writing.done():
                page = kv.list()
                assert page.entries[0].value == page.entries[-1].value
                assert page.entries[0].revision == page.revision
            writing.result()
    finally:
        sys.setswitchinterval(before)


@pytest.mark.slow
def test_the_first_read_sees_entries_that_a_crash_has_left_in_the_log(tmp_path: Path) -> None:
    program = """
import kvorum
kv = kvorum.open_sync(target)
for number in range(300):
    kv.put("a", number)
os._exit(0)
"""
    run_program(program, tmp_path)

    async def first_read() -> object:
        async with kvorum.open(tmp_path) as kv:
            entry = await kv.get("a")
            return entry and entry.value

    assert asyncio.run(first_read()) == 299


def test_close_waits_for_a_list_in_another_thread(tmp_path: Path) -> None:
    """RocksDB keeps the directory locked while it has an iterator."""
    kv = kvorum.open_sync(tmp_path)
    kv.put("a", 1)
    engine, reads, closing = (
        engine_of(kv),
        backend_of(kv)._node.reads,
        threading.Thread(target=kv.close),
    )

    def close() -> None:
        closing.start()
        while not reads._closed:
            closing.join(0.001)
        closing.join(0.05)
        assert not engine._closed

    after_next_call(engine, "scan", close)
    assert kv.list("a", limit=2).entries
    closing.join()
    with pytest.raises(Closed):
        kv.get("a")
    kvorum.open_sync(tmp_path).close()


class TimeLimit(TimeoutError):
    pass


@contextmanager
def time_limit() -> Iterator[Callable[[], Any]]:
    """Return a function that makes a signal handler raise `TimeLimit`."""

    def handler(*_: object) -> None:
        raise TimeLimit

    before = signal.signal(signal.SIGUSR1, handler)
    try:
        yield lambda: signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_the_exception_of_a_signal_handler_is_not_taken_for_an_error(kv: SyncKV) -> None:
    with time_limit() as interrupt:
        after_next_call(engine_of(kv), "get", interrupt)
        with pytest.raises(TimeLimit):
            kv.get("a")

        class Slow(dict[str, int]):
            def items(self) -> Any:
                return interrupt()

        with pytest.raises(TimeLimit):
            kv.put("a", Slow(n=1))
        slow: Codec[Any] = Codec(
            "slow", lambda _: interrupt(), lambda _: interrupt(), errors=(ValueError,)
        )
        with pytest.raises(TimeLimit):
            kv.get("a", type=slow)
        with pytest.raises(TimeLimit):
            kv.put("a", 2, type=slow)


def test_the_exception_of_a_signal_handler_is_not_taken_for_one_of_the_disk(tmp_path: Path) -> None:
    with kvorum.open_sync(tmp_path) as kv, time_limit() as interrupt:
        kv.put("a", 1)
        engine, lock = engine_of(kv), node_of(kv).storage.directory.lock
        with blocked_loop(kv):
            with patch.object(engine, "_database") as database:
                database.get.side_effect = database.iter.side_effect = lambda _: interrupt()
                for read in (kv.get, kv.exists, kv.list):
                    with pytest.raises(TimeLimit):
                        read("a")
            with patch("os.path.samestat", lambda *_: interrupt()), pytest.raises(TimeLimit):
                lock.check()
        assert kv.get("a")


@pytest.mark.slow
@pytest.mark.parametrize("in_memory", [True, False])
def test_signal_handlers_interrupt_calls_at_any_point(in_memory: bool, tmp_path: Path) -> None:
    """Each handler writes, and then raises an exception. None of them may get lost."""
    program = """
import kvorum, random, warnings
warnings.filterwarnings("ignore", "coroutine .* was never awaited")

class TimeLimit(Exception):
    pass

def handler(number, frame):
    kv.add("handled")
    raise TimeLimit

signal.signal(signal.SIGALRM, handler)
with kvorum.open_sync(target) as kv:
    for round in range(300):
        try:
            signal.setitimer(signal.ITIMER_REAL, random.uniform(1e-5, 5e-4))
            for _ in range(100_000):
                [lambda: kv.get("a"), lambda: kv.exists("a"), lambda: kv.add("a")][round % 3]()
            print("lost")
        except TimeLimit:
            pass
    print(kv.get("handled").value)
"""
    assert run_program(program, "memory:" if in_memory else tmp_path) == ["300"]


# Writes.


def threads_that_sync(kv: KV | SyncKV, before: Callable[[], object] = lambda: None) -> list[str]:
    """Record the thread of each further sync of the log."""
    disk, names = node_of(kv).driver._log_disk, list[str]()
    sync = disk._sync

    def recording() -> None:
        names.append(threading.current_thread().name)
        before()
        sync()

    disk._sync = recording
    return names


def until_alone(kv: SyncKV, write: Callable[[], object]) -> None:
    """Make a write while the driver is idle, and stays idle."""

    async def stop_ticks(_: KV) -> None:
        node = node_of(kv)
        await node.replica._background.cancel()
        node.driver._timer.cancel()
        driver = node.driver
        while driver._busy or driver._syncing or not backend_of(kv)._idle.is_set():  # noqa: ASYNC110 - no event
            await asyncio.sleep(0)

    kv.run(stop_ticks)
    write()


def test_a_write_alone_is_synced_by_the_event_loop_before_it_is_visible(kv: SyncKV) -> None:
    machine, seen = node_of(kv).replica.group.machine, list[object]()
    names = threads_that_sync(kv, lambda: seen.append(machine.get(b"c")))
    with kv.watch("c") as watch:
        until_alone(kv, lambda: kv.put("c", "text"))
        assert (names, seen) == (["kvorum"], [None])
        assert next(watch).entry == kv.get("c")
    with pytest.raises(NotAnInteger):
        kv.add("c")


def test_the_single_writes_of_patterns_are_synced_by_the_event_loop(kv: SyncKV) -> None:
    users = Collection(kv, "user")
    users.put(1, {})
    names = threads_that_sync(kv)
    until_alone(kv, lambda: users.update(1, {"age": 1}))
    until_alone(kv, lambda: Queue(kv, "mail").put(1))
    assert "kvorum-log-disk" not in names


@pytest.mark.parametrize("pattern", ["lock", "miss"])
def test_patterns_time_out_while_the_disk_hangs(tmp_path: Path, pattern: str) -> None:
    may_end = threading.Event()
    with kvorum.open_sync(tmp_path, timeout=0.5) as kv:
        kv.put("a", 1, timeout=WAIT_SECONDS)
        lock, pages = Lock(kv, "a"), Cache(kv, "pages", ttl=60)
        write = lock.acquire if pattern == "lock" else lambda: pages.get_or_compute("a", lambda: 1)
        syncs = threads_that_sync(kv, lambda: may_end.wait(WAIT_SECONDS))
        try:
            with pytest.raises(DeadlineExceeded):
                until_alone(kv, write)
            assert "kvorum" not in syncs
        finally:
            may_end.set()


def test_a_single_call_in_the_event_loop_leaves_the_sync_to_a_thread(kv: SyncKV) -> None:
    """Otherwise, it would not time out while the disk hangs."""
    names = threads_that_sync(kv)
    until_alone(kv, lambda: kv.together(lambda: kv.put("a", 2), lambda: None))
    assert names == ["kvorum-log-disk"]


async def test_the_event_loop_of_a_program_never_syncs(tmp_path: Path) -> None:
    async with kvorum.open(tmp_path) as kv:
        await kv.put("a", 1)
        names = threads_that_sync(kv)
        await kv.put("a", 2)
        assert names
        assert threading.current_thread().name not in names


def test_the_event_loop_does_not_wait_for_a_slow_disk(
    kv: SyncKV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(driver, "SLOW_SYNC_SECONDS", 0)
    names = threads_that_sync(kv)
    until_alone(kv, lambda: kv.put("a", 2))
    assert names == ["kvorum-log-disk"]


def test_writes_that_arrive_during_a_sync_share_the_next_one(kv: SyncKV) -> None:
    arrived, writes = backend_of(kv)._handover._arrived, list[Any]()

    def write_meanwhile() -> None:
        if not writes:
            writes.extend(threads.submit(kv.put, f"k{number}", 1) for number in range(8))
            while len(arrived) < 8:
                threading.Event().wait(0.001)

    names = threads_that_sync(kv, write_meanwhile)
    with ThreadPoolExecutor(8) as threads:
        until_alone(kv, lambda: kv.put("a", 2))
    assert len({write.result() for write in writes}) == 8
    assert len(names) == 2


def test_calls_time_out_while_the_disk_hangs(kv: SyncKV) -> None:
    may_end = threading.Event()
    syncs = threads_that_sync(kv, lambda: may_end.wait(WAIT_SECONDS))

    def write_until_the_disk_hangs() -> None:
        while not syncs:  # On a busy machine, a call can time out before the event loop takes it.
            with pytest.raises(DeadlineExceeded, match="the disk is too slow") as late:
                kv.put("a", 2, timeout=0.05)
            assert late.value.maybe_applied

    until_alone(kv, write_until_the_disk_hangs)
    with pytest.raises(DeadlineExceeded):
        kv.put("abandoned", 1, timeout=0.01)
    assert kv.get("b")
    may_end.set()
    kv.put("b", 2)
    assert not kv.exists("abandoned")


def test_a_failed_sync_stops_the_store(kv: SyncKV) -> None:
    def fail() -> None:
        raise StorageError("the disk is gone")

    threads_that_sync(kv, fail)
    with pytest.raises(OutcomeUnknown, match="the disk is gone"):
        until_alone(kv, lambda: kv.put("a", 2))
    with suppress(ShuttingDown):  # Now the driver has ended.
        kv.put("a", 3)
    with pytest.raises(ShuttingDown, match="the disk is gone"):
        kv.get("a")
    assert node_of(kv).replica.group.machine.revision == 1
