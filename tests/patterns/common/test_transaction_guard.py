"""Which calls the body of a transaction may make beside its transaction."""

import asyncio
import inspect
import logging
import re
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import kvorum
from kvorum import KV, InvalidArgument, SyncKV, patterns, toolkit
from kvorum.integrations.cachelib import KvorumCache
from kvorum.integrations.shared_store import close_shared_stores, shared_store
from kvorum.patterns import sync

type Use = Callable[[Any, Any], Any]
"""Makes a call with a store and its module of patterns."""

REFUSED: dict[str, Use] = {
    "get": lambda kv, _: kv.get("a"),
    "exists": lambda kv, _: kv.exists("a"),
    "scan": lambda kv, _: kv.scan(),
    "history": lambda kv, _: kv.history("a"),
    "put": lambda kv, _: kv.put("b", 1),
    "delete": lambda kv, _: kv.delete("a"),
    "atomic": lambda kv, _: kv.atomic().put("b", 1).put("c", 1).commit(),
    "nested": lambda kv, _: kv.transaction(),
    "same namespace": lambda kv, _: kv.namespace("default").get("a"),
    "partition": lambda kv, _: kv.partition("a").get("a"),
    "read a counter": lambda kv, p: p.Counter(kv, "n").get(),
    "add": lambda kv, p: p.Counter(kv, "n").add(),
    "batch_get": lambda kv, p: p.batch_get(kv, ["a"]),
    "batch_put": lambda kv, p: p.batch_put(kv, {"b": 1}),
    "record": lambda kv, p: p.Collection(kv, "user").get(1),
    "count": lambda kv, p: p.Collection(kv, "user").count(),
    "records": lambda kv, p: p.Collection(kv, "user").scan(),
    "put a record": lambda kv, p: p.Collection(kv, "user").put(1, {}),
    "put_many": lambda kv, p: p.Collection(kv, "user").put_many({1: {}}),
    "update": lambda kv, p: p.Collection(kv, "user").update(1, dict, default={}),
    "delete_all": lambda kv, p: p.Collection(kv, "user").delete_all(),
    "job": lambda kv, p: p.Queue(kv, "mail").put(1),
    "lock": lambda kv, p: p.Lock(kv, "a").acquire(),
    "limit": lambda kv, p: p.RateLimiter(kv, "a", limit=1, window=1).check("a"),
    "session": lambda kv, p: p.SessionStore(kv, ttl=60).create("ann"),
    "expiring": lambda kv, p: p.Expiring(kv, "a", ttl=60).put("a", 1),
    "chunked": lambda kv, p: p.chunked.put(kv, "file", b"data"),
}
ALLOWED: dict[str, Use] = {
    "revision": lambda kv, _: kv.get("a", revision=1),
    "namespace": lambda kv, _: kv.namespace("other").put("a", 1),
    "cache": lambda kv, p: p.Cache(kv, "pages", ttl=60).set("a", 1),
    "computation": lambda kv, p: p.Cache(kv, "pages", ttl=60).get_or_compute(
        "a", lambda: kv.get_value("a")
    ),
    "invalidation": lambda kv, p: p.Cache(kv, "pages", ttl=60).invalidate("tag"),
    "cache with a near cache": lambda kv, p: p.Cache(kv, "a", ttl=60, near_cache=True).get("a"),
    "write of a near cache": lambda kv, p: p.NearCache(kv, "b").put("b", 1),
    "write of a flag": lambda kv, p: p.FeatureFlags(kv).set("sale"),
    "near cache": lambda kv, p: p.NearCache(kv, "a").get("a"),
    "flags": lambda kv, p: p.FeatureFlags(kv).get("sale"),
}


@pytest.fixture
def blocking() -> Iterator[SyncKV]:
    with kvorum.open_sync("memory:") as kv:
        kv.put("a", 1)
        kv.namespaces.create("other")
        yield kv


def in_blocking_body(kv: SyncKV, use: Use) -> None:
    def body(_: object) -> None:
        if isinstance(result := use(kv, sync), Iterator):
            list(result)

    kv.transaction().run(body)


def in_asynchronous_body(blocking: SyncKV, use: Use) -> None:
    async def run(kv: KV) -> None:
        async def body(_: object) -> None:
            if inspect.isawaitable(result := use(kv, patterns)):
                await result
            else:
                await anext(result, None)

        await kv.transaction().run(body)

    blocking.run(run)


BODIES = pytest.mark.parametrize("in_body", [in_blocking_body, in_asynchronous_body])


@BODIES
def test_calls_of_the_store_are_refused(blocking: SyncKV, in_body: Any) -> None:
    wrong = {}
    for name, use in REFUSED.items():
        try:
            with pytest.raises(InvalidArgument, match="no part of the transaction"):
                in_body(blocking, use)
        except (Exception, pytest.fail.Exception) as error:  # noqa: BLE001 - all are reported
            wrong[name] = error
    assert wrong == {}
    assert [entry.key for entry in blocking.list()] == ["a"]


@BODIES
@pytest.mark.parametrize("name", ALLOWED)
def test_other_calls_are_allowed(blocking: SyncKV, in_body: Any, name: str) -> None:
    in_body(blocking, ALLOWED[name])
    assert blocking.get_value("a") == 1


@pytest.mark.parametrize("name", ALLOWED)
def test_the_body_is_guarded_again_after_an_allowed_call(blocking: SyncKV, name: str) -> None:
    def body(_: object) -> None:
        ALLOWED[name](blocking, sync)
        with pytest.raises(InvalidArgument, match="no part"):
            blocking.get("a")

    blocking.transaction().run(body)


def test_together_is_a_part_of_the_body(blocking: SyncKV) -> None:
    blocking.transaction().run(lambda txn: blocking.together(txn.list, lambda: txn.get("a")))
    with pytest.raises(InvalidArgument, match="no part"):
        in_blocking_body(blocking, lambda kv, _: kv.together(kv.list, lambda: kv.get("a")))


def test_other_threads_and_stores_and_marked_handlers_are_allowed(blocking: SyncKV) -> None:
    class Counting(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            with kvorum.outside_transaction():
                sync.Counter(blocking, "logged").add()

    def body(_: object) -> None:
        pool.submit(blocking.add, "n").result()
        blocking.submit(lambda kv: kv.add("n")).result()
        other.put("a", 1)
        Counting().handle(logging.makeLogRecord({}))

    with ThreadPoolExecutor(1) as pool, kvorum.open_sync("memory:") as other:
        blocking.transaction().run(body)
    assert (blocking.get_value("n"), sync.Counter(blocking, "logged").get()) == (2, 1)


async def in_task_group(call: Coroutine[Any, Any, Any]) -> None:
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(call)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


async def in_wait(call: Coroutine[Any, Any, Any]) -> None:
    [task], _ = await asyncio.wait([asyncio.create_task(call)])
    task.result()


async def in_task_that_is_awaited_later(call: Coroutine[Any, Any, Any]) -> None:
    task = asyncio.create_task(call)
    await asyncio.sleep(0.005)
    await task


async def in_thread(call: Coroutine[Any, Any, Any]) -> None:
    await asyncio.to_thread(asyncio.run, call)


WAYS_TO_AWAIT: dict[str, Callable[[Coroutine[Any, Any, Any]], Awaitable[Any]]] = {
    "TaskGroup": in_task_group,
    "shield": asyncio.shield,
    "gather": asyncio.gather,
    "wait": in_wait,
    "wait_for": lambda call: asyncio.wait_for(asyncio.create_task(call), 60),
    "as_completed": lambda call: next(iter(asyncio.as_completed([call]))),
    "task": asyncio.create_task,
    "eager task": lambda call: asyncio.create_task(call, eager_start=True),
    "task that is awaited later": in_task_that_is_awaited_later,
    "to_thread": in_thread,
}


@pytest.mark.parametrize("outer", WAYS_TO_AWAIT)
async def test_all_work_that_a_body_awaits_is_a_part_of_it(outer: str) -> None:
    kv = kvorum.open("memory:")  # Its first call opens it, so all event loops can use it.

    async def work(inner: str) -> None:
        await WAYS_TO_AWAIT[inner](kv.put("a", 1))

    for inner in WAYS_TO_AWAIT:
        with pytest.raises(InvalidArgument, match=r"no part.*outside_transaction\(\):`$"):
            await kv.transaction().run(lambda _, inner=inner: WAYS_TO_AWAIT[outer](work(inner)))
    assert await kv.revision() == 0
    await kv.close()


async def test_a_thread_that_a_body_awaits_cannot_use_its_blocking_store(memory: KV) -> None:
    blocking = toolkit.sync_store(memory)
    with pytest.raises(InvalidArgument, match="no part"):
        await memory.transaction().run(lambda _: asyncio.to_thread(blocking.get, "a"))


async def test_a_task_in_the_background_makes_its_calls_after_the_body(memory: KV) -> None:
    indexes = {"city": patterns.Index("city")}
    await patterns.Collection(memory, "user", indexes=indexes).reindex()
    users: Any = patterns.Collection(memory, "user", indexes=indexes)  # It has to read its catalog.
    tasks: list[asyncio.Task[Any]] = []

    async def transact() -> None:
        await memory.transaction().run(lambda txn: asyncio.sleep(0, txn.add("n")))

    async def body(txn: kvorum.Transaction) -> None:
        calls = memory.add("n"), transact(), users.put(1, {"city": "Oslo"})
        tasks.extend(map(asyncio.create_task, calls))
        await asyncio.sleep(0.01)
        await users.put_to(txn, 2, {"city": "Oslo"}, timeout=600)
        assert not any(task.done() for task in tasks)

    await memory.transaction(attempts=1).run(body)
    await asyncio.gather(*tasks)
    assert (await memory.get_value("n"), len(await users.find("city", "Oslo"))) == (2, 2)


async def test_a_call_is_refused_if_the_body_waits_for_it_through_an_event(memory: KV) -> None:
    async def body(_: object) -> None:
        task, ended = asyncio.create_task(memory.put("a", 1, timeout=0.01)), asyncio.Event()
        task.add_done_callback(lambda _: ended.set())
        await ended.wait()
        task.result()

    with pytest.raises(InvalidArgument, match=r"no part.*has not ended within 0.01 s"):
        await memory.transaction().run(body)
    assert not await memory.exists("a")


async def test_a_body_can_release_an_earlier_lock(memory: KV) -> None:
    lock = patterns.Lock(memory, "a")
    assert (held := await lock.acquire()) is not None
    assert await memory.transaction().run(lambda _: lock.release(held))
    assert (await lock.line()).holders == ()


def test_the_advice_gives_each_invoice_its_own_number(blocking: SyncKV) -> None:
    counter = sync.Counter(blocking, "invoices")
    with pytest.raises(InvalidArgument) as refusal:
        blocking.transaction().run(lambda _: counter.add())
    read, write = re.findall(r"`(.*?)`", str(refusal.value))[:2]

    def body(txn: kvorum.SyncTransaction) -> None:
        exec(f"{read}; {write}", names := {"counter": counter, "txn": txn})
        txn.put(f"invoice:{names['number']}", {})

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda _: blocking.transaction().run(body), range(6)))
    assert [entry.key for entry in blocking.list("invoice:")] == [
        f"invoice:{number}" for number in range(1, 7)
    ]


def test_a_method_for_transactions_is_awaited_only_if_it_reads() -> None:
    """The manual and the refusal name these methods."""
    awaited = {
        f"{kind}.{name}"
        for kind in patterns.__all__
        for name, method in inspect.getmembers(getattr(patterns, kind), inspect.iscoroutinefunction)
        if re.fullmatch(r"[a-z]\w*_(to|in|from)", name)
    }
    readers = {f"{kind}.get_from" for kind in ("Collection", "Counter", "ShardedCounter")}
    assert awaited == {*readers, "Collection.put_to"}


async def test_gather_is_a_part_of_the_body(memory: KV) -> None:
    async def read_both() -> None:
        await asyncio.gather(memory.get("a"), memory.get("b"))

    async def transact(work: Callable[[], Any]) -> None:
        await memory.transaction().run(lambda _: work())

    cache: Any = patterns.Cache(memory, "pages", ttl=60)
    for refused in (
        lambda: transact(read_both),
        lambda: transact(lambda: asyncio.gather(asyncio.sleep(0), read_both())),
        lambda: transact(lambda: asyncio.gather(patterns.Counter(memory, "n").add())),
        lambda: cache.get_or_compute("a", lambda: transact(read_both)),
    ):
        with pytest.raises(InvalidArgument, match="no part"):
            await refused()
    assert len(await memory.list("counter")) == 0


async def test_gather_may_use_the_transaction_and_caches(memory: KV) -> None:
    cache: Any = patterns.Cache(memory, "pages", ttl=60)
    users: Any = patterns.Collection(memory, "user", indexes={"city": patterns.Index("city")})

    async def compute() -> list[Any]:
        return [*await asyncio.gather(memory.get_value("a"), memory.get_value("b"))]

    async def cached() -> AsyncIterator[Any]:
        yield await cache.get_many(["a", "b"])
        yield await cache.get_or_compute("c", compute)

    async def body(txn: kvorum.Transaction) -> None:
        with kvorum.outside_transaction():
            background = asyncio.create_task(memory.put("n", 1))
        await asyncio.gather(
            txn.get("a"),
            users.put_to(txn, 1, {"city": "Oslo"}),
            cache.get_or_compute("a", compute),
        )
        await cache.get_or_compute("b", compute)
        assert len([one async for one in cached()]) == 2
        await background

    await memory.transaction().run(body)
    assert (await memory.get_value("n"), len(await users.find("city", "Oslo"))) == (1, 1)


def test_a_signal_handler_can_leave_the_body(blocking: SyncKV) -> None:
    def handler(*_: object) -> None:
        with kvorum.outside_transaction():
            blocking.delete("a")

    def body(_: object) -> None:
        signal.raise_signal(signal.SIGINT)
        with pytest.raises(InvalidArgument, match="no part"):
            blocking.get("a")

    previous = signal.signal(signal.SIGINT, handler)
    try:
        blocking.transaction().run(body)
    finally:
        signal.signal(signal.SIGINT, previous)
    assert not blocking.exists("a")


def test_the_cache_of_a_framework_is_allowed(request: pytest.FixtureRequest) -> None:
    request.addfinalizer(close_shared_stores)
    cache = KvorumCache("memory:")
    use = shared_store("memory:").transaction().run
    assert use(lambda _: (cache.set("a", 1), cache.inc("a"), cache.get("a"))) == (True, 2, 2)


def test_a_transaction_within_a_cached_function_is_checked(blocking: SyncKV) -> None:
    with pytest.raises(InvalidArgument, match="no part"):
        sync.Cache(blocking, "pages", ttl=60).get_or_compute(
            "a", lambda: in_blocking_body(blocking, REFUSED["get"])
        )


def test_put_to_may_create_the_catalog(blocking: SyncKV) -> None:
    users: Any = sync.Collection(blocking, "user", indexes={"city": sync.Index("city")})
    blocking.transaction().run(lambda txn: users.put_to(txn, 1, {"city": "Oslo"}))
    assert len(users.find("city", "Oslo")) == 1


@pytest.mark.parametrize("kind", [sync.Counter, sync.ShardedCounter])
def test_a_count_that_get_from_has_read_is_checked(blocking: SyncKV, kind: Any) -> None:
    balance, seen = kind(blocking, "balance"), []
    balance.add(10)

    def spend(txn: kvorum.SyncTransaction) -> None:
        seen.append(count := balance.get_from(txn))
        if count >= 10:
            pool.submit(balance.add, -10).result()
            balance.add_to(txn, -10)

    with ThreadPoolExecutor(1) as pool:
        blocking.transaction().run(spend)
    assert (seen, balance.get()) == ([10, 0], 0)


@pytest.mark.parametrize(
    "add",
    [
        lambda kv, writes: patterns.Counter(kv, "n", ttl=60).add_to(writes),
        lambda kv, writes: patterns.ShardedCounter(kv, "n").add_to(writes),
        lambda kv, writes: patterns.Queue(kv, "mail").put_to(writes, 1),
        lambda kv, writes: patterns.Cache(kv, "pages", ttl=60).invalidate_in(writes, "tag"),
    ],
)
def test_a_pattern_takes_any_transaction_of_its_namespace(blocking: SyncKV, add: Any) -> None:
    """The pattern is asynchronous, and the transaction is blocking."""
    kv, other = toolkit.async_store(blocking), blocking.namespace("other")
    add(kv, atomic := blocking.atomic())
    assert atomic.commit().revision == 2
    blocking.transaction().run(lambda txn: add(kv, txn))
    assert blocking.revision() == 3
    with pytest.raises(InvalidArgument, match="create both from the same store"):
        add(kv, other.atomic())
    with pytest.raises(InvalidArgument, match="create both from the same store"):
        other.transaction().run(lambda txn: add(kv, txn))
