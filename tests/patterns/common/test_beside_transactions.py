"""Which calls the body of a transaction may make beside its transaction."""

import asyncio
import inspect
import logging
import signal
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from typing import Any

import pytest

import kvorum
from kvorum import KV, InvalidArgument, SyncKV, patterns, toolkit
from kvorum.integrations.cachelib import KvorumCache
from kvorum.integrations.shared_store import close_shared_stores, shared_store
from kvorum.patterns import sync

Use = Callable[[Any, Any], Any]
"""Makes a call with a store and its module of patterns."""

REFUSED: dict[str, tuple[Use, str]] = {
    "get": (lambda kv, _: kv.get("a"), r"txn\.get"),
    "exists": (lambda kv, _: kv.exists("a"), r"txn\.get"),
    "scan": (lambda kv, _: kv.scan(), r"txn\.list"),
    "history": (lambda kv, _: kv.history("a"), r"txn\.get"),
    "put": (lambda kv, _: kv.put("b", 1), r"txn\.put"),
    "delete": (lambda kv, _: kv.delete("a"), r"txn\.delete"),
    "atomic": (lambda kv, _: kv.atomic().put("b", 1).put("c", 1).commit(), "methods of txn"),
    "nested": (lambda kv, _: kv.transaction(), "methods of txn"),
    "same namespace": (lambda kv, _: kv.namespace("default").get("a"), r"txn\.get"),
    "partition": (lambda kv, _: kv.partition("a").get("a"), r"txn\.get"),
    "read a counter": (lambda kv, p: p.Counter(kv, "n").get(), "get_from"),
    "add": (lambda kv, p: p.Counter(kv, "n").add(), "add_to"),
    "batch_get": (lambda kv, p: p.batch_get(kv, ["a"]), "methods of txn"),
    "batch_put": (lambda kv, p: p.batch_put(kv, {"b": 1}), "methods of txn"),
    "record": (lambda kv, p: p.Collection(kv, "user").get(1), "txn"),
    "count": (lambda kv, p: p.Collection(kv, "user").count(), "txn"),
    "records": (lambda kv, p: p.Collection(kv, "user").scan(), "txn"),
    "put a record": (lambda kv, p: p.Collection(kv, "user").put(1, {}), "txn"),
    "put_many": (lambda kv, p: p.Collection(kv, "user").put_many({1: {}}), "txn"),
    "update": (lambda kv, p: p.Collection(kv, "user").update(1, dict, default={}), "txn"),
    "delete_all": (lambda kv, p: p.Collection(kv, "user").delete_all(), "txn"),
    "job": (lambda kv, p: p.Queue(kv, "mail").put(1), "put_to"),
    "lock": (lambda kv, p: p.Lock(kv, "a").acquire(), "txn"),
    "limit": (lambda kv, p: p.RateLimiter(kv, "a", limit=1, window=1).check("a"), "txn"),
    "session": (lambda kv, p: p.SessionStore(kv, ttl=60).create("ann"), "txn"),
    "expiring": (lambda kv, p: p.Expiring(kv, "a", ttl=60).put("a", 1), "txn"),
    "chunked": (lambda kv, p: p.chunked.put(kv, "file", b"data"), "txn"),
}
ALLOWED: dict[str, Use] = {
    "revision": lambda kv, _: kv.get("a", revision=1),
    "namespace": lambda kv, _: kv.namespace("other").put("a", 1),
    "cache": lambda kv, p: p.Cache(kv, "pages", ttl=60).set("a", 1),
    "computation": lambda kv, p: p.Cache(kv, "pages", ttl=60).get_or_compute(
        "a", lambda: kv.get_value("a")
    ),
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
    for name, (use, advice) in REFUSED.items():
        try:
            with pytest.raises(InvalidArgument, match=f"no part of the transaction.*{advice}"):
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


def test_together_is_a_part_of_the_body(blocking: SyncKV) -> None:
    blocking.transaction().run(lambda txn: blocking.together(txn.list, lambda: txn.get("a")))
    with pytest.raises(InvalidArgument, match="no part"):
        in_blocking_body(blocking, lambda kv, _: kv.together(kv.list, lambda: kv.get("a")))


def test_other_threads_stores_and_logging_handlers_are_allowed(blocking: SyncKV) -> None:
    class Counting(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            sync.Counter(blocking, "logged").add()

    def body(_: object) -> None:
        pool.submit(copy_context().run, blocking.add, "n").result()
        blocking.submit(lambda kv: kv.add("n")).result()
        other.put("a", 1)
        Counting().handle(logging.makeLogRecord({}))

    with ThreadPoolExecutor(1) as pool, kvorum.open_sync("memory:") as other:
        blocking.transaction().run(body)
    assert (blocking.get_value("n"), sync.Counter(blocking, "logged").get()) == (2, 1)


async def test_other_tasks_are_allowed(memory: KV) -> None:
    await memory.transaction().run(lambda _: asyncio.create_task(memory.add("n")))
    assert await memory.get_value("n") == 1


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


@pytest.mark.parametrize(
    "handler",
    [
        lambda kv, _number, _frame: kv.delete("a"),
        lambda kv, *_: (signal.signal(signal.SIGINT, signal.SIG_IGN), kv.delete("a")),
    ],
)
def test_a_signal_handler_is_no_part_of_the_body(blocking: SyncKV, handler: Any) -> None:
    def body(_: object) -> None:
        signal.raise_signal(signal.SIGINT)
        with pytest.raises(InvalidArgument, match="no part"):
            blocking.get("a")

    previous = signal.signal(signal.SIGINT, partial(handler, blocking))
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
            "a", lambda: in_blocking_body(blocking, REFUSED["get"][0])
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
