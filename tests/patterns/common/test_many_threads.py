"""Many threads use one object of each pattern. Its methods run in all of them at once."""

import signal
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from typing import Any

import pytest
from pydantic import BaseModel, model_validator

from kvorum import Conflict, SyncKV, SyncTransaction, UniqueViolation
from kvorum.codecs import JSON, Codec
from kvorum.patterns import sync as patterns
from tests.support.client.targets import on_every_kind

THREADS, ROUNDS = 8, 5
CALLS = THREADS * ROUNDS

pytestmark = on_every_kind


@pytest.fixture(autouse=True)
def frequent_switches() -> Iterator[None]:
    before = sys.getswitchinterval()
    sys.setswitchinterval(0.00001)
    yield
    sys.setswitchinterval(before)


def in_threads[T](work: Callable[[int], T]) -> list[T]:
    """Call the function with each number below CALLS, and return the results in this order."""
    start = threading.Barrier(THREADS, timeout=60)

    def run(thread: int) -> list[T]:
        start.wait()
        return [work(thread * ROUNDS + step) for step in range(ROUNDS)]

    with ThreadPoolExecutor(THREADS) as pool:
        return [result for results in pool.map(run, range(THREADS)) for result in results]


def test_usual_calls_stay_in_the_calling_thread(sync_kv: SyncKV) -> None:
    threads = set()

    def noting[T](function: Callable[[Any], T]) -> Callable[[Any], T]:
        def call(value: Any) -> T:
            threads.add(threading.get_ident())
            return function(value)

        return call

    codec = Codec[Any]("noting", noting(JSON.encode), noting(JSON.decode))
    users = patterns.Collection(sync_kv, "user", type=codec)
    users.put(1, {"age": 1})
    users.update(1, noting(lambda old: {"age": old["age"] + 1}))
    assert [entry and entry.value for entry in users.get_many([1])] == [
        users.list().entries[0].value
    ]
    queue = patterns.Queue(sync_kv, "mail", type=codec)
    assert queue.get(queue.put(1)) is not None
    assert len(patterns.Paginator(sync_kv, "user:", type=codec).page()) == 1
    patterns.NearCache(sync_kv, "near:").put("near:1", 1, type=codec)
    assert threads == {threading.get_ident()}


@pytest.mark.skipif(sys.platform == "win32", reason="needs pthread_kill")
def test_put_many_does_not_swallow_the_error_of_a_signal_handler(sync_kv: SyncKV) -> None:
    """The soft time limit of Celery is such an error."""

    class TimeLimitError(Exception):
        pass

    caller, is_handled = threading.get_ident(), threading.Event()

    def on_signal(*_: object) -> None:
        is_handled.set()
        raise TimeLimitError

    def age_of(user: dict[str, int]) -> int:
        if user["age"] == 2 and not is_handled.is_set():
            signal.pthread_kill(caller, signal.SIGUSR1)
            is_handled.wait(60)
        return user["age"]

    users = patterns.Collection(sync_kv, "user", indexes={"age": patterns.Index(age_of)})
    users.put(0, {"age": 0})
    before = signal.signal(signal.SIGUSR1, on_signal)
    try:
        with pytest.raises(TimeLimitError):
            users.put_many({n: {"age": n} for n in range(3)})
    finally:
        signal.signal(signal.SIGUSR1, before)


@pytest.mark.parametrize("where", ["index function", "validator"])
def test_a_write_does_not_swallow_a_time_limit_in_the_code_of_the_user(
    sync_kv: SyncKV, where: str
) -> None:
    """Each call of this code fails in turn, as if a signal handler had interrupted it."""

    class TimeLimitError(Exception):
        pass

    calls_left = -1

    def interruptible(value: Any) -> Any:
        nonlocal calls_left
        calls_left -= 1
        if calls_left == 0:
            raise TimeLimitError
        return value

    class User(BaseModel):
        age: int = 0
        check = model_validator(mode="before")(interruptible)

    user = User(age=1)
    for call in count(1):
        if where == "validator":
            index, kind, value = patterns.Index("age"), User, user
        else:
            index = patterns.Index(lambda one: interruptible(one["age"]))
            kind, value = None, user.model_dump()
        users = patterns.Collection(sync_kv, f"user{call}", type=kind, indexes={"age": index})
        calls_left = call
        with suppress(TimeLimitError):
            users.put(1, value)
            users.update(1, lambda old: old)
            break
    assert calls_left > 0
    assert call > 2


def test_a_collection_whose_catalog_changes(sync_kv: SyncKV) -> None:
    indexes = {"name": patterns.Unique("name", type=str), "city": patterns.Index("city", type=int)}
    users = patterns.Collection(sync_kv, "user", indexes=indexes)

    def work(n: int) -> bool:
        users.put(n, {"name": f"u{n}", "city": n % 2, "age": n})
        if n < ROUNDS:
            more = {f"age{n}": patterns.Index("age", type=int)}
            patterns.Collection(sync_kv, "user", indexes=indexes | more).reindex()
        users.update("sum", lambda old: {**old, "age": old["age"] + 1}, default={"age": 0})
        found = users.get_by("name", f"u{n}")
        assert found is not None
        assert found.key == str(n)
        with suppress(UniqueViolation):
            return users.create(f"rival{n}", {"name": "rival"}) > 0
        return False

    assert sum(in_threads(work)) == 1
    assert users.count("city", 1) == CALLS / 2
    assert [entry and entry.value for entry in users.get_many(["sum"])] == [{"age": CALLS}]
    more = {f"age{n}": patterns.Index("age", type=int) for n in range(ROUNDS)}
    assert list(patterns.Collection(sync_kv, "user", indexes=indexes | more).verify()) == []


def test_reads_of_one_transaction(sync_kv: SyncKV) -> None:
    users = patterns.Collection(sync_kv, "user")
    users.put_many(dict.fromkeys(range(CALLS), 1))

    def body(txn: SyncTransaction) -> int:
        return sum(entry.value for entry in in_threads(lambda n: users.get_from(txn, n)) if entry)

    assert sync_kv.transaction().run(body) == CALLS


def test_counters_and_a_rate_limit(sync_kv: SyncKV) -> None:
    counter, sharded = patterns.Counter(sync_kv, "a"), patterns.ShardedCounter(sync_kv, "b")
    limiter = patterns.RateLimiter(sync_kv, "api", limit=7, window=3600)

    def work(_: int) -> bool:
        counter.add()
        sharded.add()
        return limiter.acquire("ann", wait=0).allowed

    assert sum(in_threads(work)) == 7
    assert counter.get() == sharded.get() == CALLS


@pytest.mark.parametrize("near_cache", [False, True])
def test_a_cache(sync_kv: SyncKV, near_cache: bool) -> None:
    computed = []

    def compute() -> str:
        computed.append(1)
        return "home"

    def work(n: int) -> None:
        assert cache.get_or_compute("home", compute, tags=["site"]) == "home"
        cache.set(n, n, tags=[n])
        assert cache.get_many([n, "home"]) == {n: n, "home": "home"}
        cache.invalidate(n)
        assert cache.get(n) is None

    with patterns.Cache(sync_kv, "pages", ttl=3600, near_cache=near_cache) as cache:
        in_threads(work)
        assert len(computed) == 1
        assert cache.statistics.hits + cache.statistics.misses == 4 * CALLS


def test_a_near_cache(sync_kv: SyncKV) -> None:
    near = patterns.NearCache(sync_kv, "near:")

    def work(_: int) -> None:
        written = near.add("near:sum")
        entry = near.get("near:sum")
        assert entry is not None
        assert entry.value >= written

    in_threads(work)
    near.close()


def test_sessions(sync_kv: SyncKV) -> None:
    sessions = patterns.SessionStore(sync_kv, ttl=3600)
    shared, _ = sessions.create("ann", data={"sum": 0, "note": 1})

    def work(n: int) -> int:
        own = sessions.rotate(sessions.create(n)[0])
        assert own is not None
        assert sessions.refresh(own) is not None
        assert sessions.destroy_all(n) == 1
        sessions.update(shared, lambda data: {"sum": data["sum"] + 1})
        return int(sessions.pop(shared, "note", 0))

    assert sum(in_threads(work)) == 1
    assert [session.data for session in sessions.of_user("ann")] == [{"sum": CALLS}]


def test_flags(sync_kv: SyncKV) -> None:
    flags = patterns.FeatureFlags(sync_kv)
    flags.set("search")

    def work(n: int) -> bool:
        flags.add_users("search", [n])
        return flags.is_enabled("search", {"user_id": n})

    assert all(in_threads(work))
    assert [len(flag.users) for flag in flags.list()] == [CALLS]


def test_a_lock_and_an_election(sync_kv: SyncKV) -> None:
    lock, election = patterns.Lock(sync_kv, "sum"), patterns.Election(sync_kv, "boss")

    def work(_: int) -> None:
        with lock:
            sync_kv.put("sum", sync_kv.get_value("sum", 0) + 1)
            assert len(lock.line().holders) == 1
        assert election.leader() is None

    in_threads(work)
    assert sync_kv.get_value("sum") == CALLS


def test_a_queue(sync_kv: SyncKV) -> None:
    queue, done = patterns.Queue(sync_kv, "mail"), []

    def work(n: int) -> str:
        queue.put(n)
        assert queue.cancel(queue.put(-2))
        return queue.put(-1, key="once")

    assert len(set(in_threads(work))) == 1
    queue.run(lambda job: done.append(job.value), until_empty=True)
    assert sorted(done) == list(range(-1, CALLS))
    in_order = [n for thread in range(THREADS) for n in done if n // ROUNDS == thread]
    assert in_order == list(range(CALLS))


def test_expiring_values_pages_batches_and_chunks(sync_kv: SyncKV) -> None:
    codes, pages = patterns.Expiring(sync_kv, "code", ttl=3600), patterns.Paginator(sync_kv, "row:")
    codes.put("once", 1)

    def work(n: int) -> bool:
        patterns.batch_put(sync_kv, {f"row:{n}": n})
        assert patterns.batch_get(sync_kv, [f"row:{n}"]).missing == ()
        assert pages.page().entries
        with suppress(Conflict):
            patterns.chunked.put(sync_kv, "file", bytes([n]) * 4, chunk_bytes=2)
        assert len(set(patterns.chunked.get(sync_kv, "file") or b"")) == 1
        return codes.get_and_delete("once") is not None

    assert sum(in_threads(work)) == 1
    assert pages.page(count=True).count == CALLS
