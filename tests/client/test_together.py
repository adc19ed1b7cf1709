"""`SyncKV.together` sends calls at once, and each of them behaves as it does alone."""

import asyncio
import random
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from queue import SimpleQueue

import pytest

import kvorum
from kvorum import KV, Closed, Conflict, InvalidArgument, OutOfBounds, SyncKV
from kvorum.patterns.sync import (
    Cache,
    Collection,
    Counter,
    Lock,
    RateLimiter,
    SessionStore,
    batch_get,
)
from tests.support.client.fake_server import Nodes, target_of


@pytest.fixture
def kv() -> Iterator[SyncKV]:
    with kvorum.open_sync("memory:") as store:
        yield store


def test_patterns_and_the_store_return_their_results_in_order(blocking: SyncKV) -> None:
    sessions, pages = SessionStore(blocking, ttl=60), Cache(blocking, "pages", ttl=60)
    limiter = RateLimiter(blocking, "api", limit=5, window=60)
    token, _ = sessions.create("ann")
    session, decision, page, views, _, absent = blocking.together(
        lambda: sessions.refresh(token),
        lambda: limiter.check("ann"),
        lambda: pages.get_or_compute("home", lambda: "text"),
        Counter(blocking, "views").add,
        blocking.atomic().put("a", 1).commit,
        lambda: blocking.get("absent") is None,
    )
    assert session is not None
    assert (decision.remaining, page, views, absent) == (4, "text", 1, True)
    assert blocking.get_value("a") == 1
    assert blocking.together() == ()


async def test_the_calls_share_one_message(nodes: Nodes) -> None:
    def request() -> None:
        with kvorum.open_sync(target_of(nodes[0]), timeout=60) as kv:
            kv.put("registered", 1)
            kv.together(
                lambda: kv.put("a", 1),
                lambda: Counter(kv, "created in the function").add(),
                lambda: "no call",
                lambda: kv.get("b"),
            )

    await asyncio.to_thread(request)
    assert [call.WhichOneof("request") for call in nodes[0].messages[-1].calls] == [
        "put",
        "txn",
        "get",
    ]


def test_hits_and_reads_of_many_keys_join_one_batch(blocking: SyncKV) -> None:
    """A function begins before the previous one ends only if the call of that one has joined."""
    pages, books = Cache(blocking, "pages", ttl=60), Collection(blocking, "books", indexes={})
    reads: list[Callable[[], object]] = [
        lambda: pages.get_or_compute("home", lambda: "text", tags=["all"]),
        pages.cached(key="about")(lambda: "text"),
        lambda: books.get_many([1, 2]),
        lambda: batch_get(blocking, ("a", "b")),
    ] * 2
    expected, events = tuple(read() for read in reads), []

    def traced(read: Callable[[], object]) -> object:
        events.append("begins")
        result = read()
        events.append("ends")
        return result

    assert blocking.together(*(partial(traced, read) for read in reads)) == expected
    assert events == ["begins"] * len(reads) + ["ends"] * len(reads)


def test_an_update_without_a_function_joins_the_batch(blocking: SyncKV) -> None:
    sessions, books = SessionStore(blocking, ttl=60), Collection(blocking, "books", indexes={})
    token, _ = sessions.create("ann")
    books.put(1, {})
    events = []

    def traced(update: Callable[[], object]) -> None:
        events.append("begins")
        update()
        events.append("ends")

    blocking.together(
        partial(traced, lambda: sessions.update(token, theme="dark")),
        partial(traced, lambda: sessions.update(token, {"page": 2})),
        partial(traced, lambda: books.update(1, {"title": "Emma"})),
        partial(traced, lambda: books.update(1, {"year": 1815})),
    )
    assert events == ["begins"] * 4 + ["ends"] * 4
    session, book = sessions.get(token), books.get(1)
    assert session is not None
    assert book is not None
    assert session.data == {"theme": "dark", "page": 2}
    assert book.value == {"title": "Emma", "year": 1815}


def test_a_call_with_a_function_argument_does_not_delay_the_next_ones(kv: SyncKV) -> None:
    pages = Cache(kv, "pages", ttl=60)
    with kv.watch(key="later") as watch:
        watch.begin()
        page, _ = kv.together(
            lambda: pages.get_or_compute("home", lambda: next(watch).key),
            lambda: kv.put("later", 1),
        )
    assert page == "later"


def test_function_arguments_run_in_the_calling_thread_and_may_need_each_other(kv: SyncKV) -> None:
    pages, carts = Cache(kv, "pages", ttl=60), Collection(kv, "carts", indexes={})
    carts.put("ann", 0)

    def part() -> int:
        return pages.get_or_compute("part", threading.get_ident)

    def page() -> int:
        return pages.get_or_compute("page", part)

    def update() -> object:
        carts.update("ann", lambda _: page())
        return carts.get("ann").value

    for functions in ((page, part, update), (part, page, update), (update, part, page)):
        pages.clear()
        assert kv.together(*functions) == (threading.get_ident(),) * 3


def test_functions_can_use_the_same_lock(kv: SyncKV) -> None:
    def count() -> int:
        with Lock(kv, "n", wait=30):
            kv.put("n", number := kv.get_value("n", 0) + 1)
        return number

    assert sorted(kv.together(count, count, count)) == [1, 2, 3]


def test_the_first_error_is_raised_after_all_calls_have_ended(kv: SyncKV) -> None:
    async def put_late(store: KV) -> None:
        await asyncio.sleep(0.05)
        await store.put("late", 1)

    with pytest.raises(OutOfBounds) as raised:
        kv.together(
            lambda: kv.add("stock", -1, min=0),
            lambda: kv.run(put_late),
            lambda: kv.put("absent", 1, exists=True),
        )
    assert kv.get_value("late") == 1
    [note] = raised.value.__notes__
    assert note.startswith("Function 3 of together() has also failed: Conflict(")


def test_a_function_catches_its_own_error(kv: SyncKV) -> None:
    def replace() -> str:
        with suppress(Conflict):
            kv.put("absent", 1, exists=True)
        return "caught"

    assert kv.together(replace, lambda: kv.add("n"), replace) == ("caught", 1, "caught")


def test_ctrl_c_cancels_all_calls(kv: SyncKV) -> None:
    barrier, cancelled, begun = asyncio.Barrier(32), threading.Semaphore(0), []

    async def wait(_: KV) -> None:
        try:
            if await barrier.wait() == 0:
                signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
            await asyncio.Event().wait()
        finally:
            cancelled.release()

    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            kv.together(*[partial(kv.run, wait)] * 32, lambda: begun.append(True))
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert all(cancelled.acquire(timeout=30) for _ in range(32))
    assert begun == []
    assert kv.together(lambda: kv.add("n")) == (1,)


def test_ctrl_c_in_a_function_keeps_earlier_calls_from_being_sent(kv: SyncKV) -> None:
    def interrupted() -> None:
        raise KeyboardInterrupt

    def swallow() -> None:
        with suppress(KeyboardInterrupt):
            kv.put("a", 1)

    with pytest.raises(KeyboardInterrupt):
        kv.together(swallow, interrupted)
    assert not kv.exists("a")


def test_a_closed_store_refuses_the_calls(kv: SyncKV) -> None:
    kv.close()
    with pytest.raises(Closed):
        kv.together(lambda: kv.put("a", 1), kv.revision)


def test_a_result_or_an_async_function_is_refused_before_any_call(kv: SyncKV) -> None:
    for wrong in (None, asyncio.sleep):
        with pytest.raises(InvalidArgument, match="needs blocking functions"):
            kv.together(lambda: kv.put("a", 1), wrong)
    assert not kv.exists("a")


def test_each_function_has_its_own_copy_of_the_context(kv: SyncKV) -> None:
    variable = ContextVar[str]("variable")
    variable.set("caller")

    async def read(_: KV) -> str:
        return variable.get()

    def change() -> str:
        variable.set("changed")
        return kv.run(read)

    assert kv.together(change, lambda: kv.run(read)) == ("changed", "caller")
    assert variable.get() == "caller"


def test_a_function_argument_sees_the_context_of_its_own_function(kv: SyncKV) -> None:
    """Django keeps the active language in a context variable."""
    language, pages = ContextVar("language", default="en"), Cache(kv, "pages", ttl=60)

    def page(code: str) -> str:
        language.set(code)
        return pages.get_or_compute(code, language.get)

    def count() -> int:
        language.set("it")
        return kv.add("views")

    assert kv.together(partial(page, "de"), partial(page, "fr"), count) == ("de", "fr", 1)


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.slow
def test_a_function_argument_sees_the_thread_local_values_of_its_function(
    kv: SyncKV, seed: int
) -> None:
    chance, local, wrong = random.Random(seed), threading.local(), []
    pages, carts = Cache(kv, "pages", ttl=60), Collection(kv, "carts", indexes={})
    near = Cache(kv, "near", ttl=60, near_cache=True)

    @contextmanager
    def tenant(name: str) -> Iterator[None]:
        before, local.name = getattr(local, "name", None), name
        yield
        local.name = before

    def read(name: str, *_: object) -> str:
        if local.name != name:
            wrong.append((name, local.name))
        return name

    calls: list[Callable[[str], object]] = [
        kv.add,
        lambda name: pages.get_or_compute(name, partial(read, name)),
        lambda name: near.get_or_compute(name, partial(read, name)),
        lambda name: carts.update(name, partial(read, name), default=""),
        lambda name: carts.get_many(map(read, [name])),
        lambda name: batch_get(kv, map(read, [name])),
    ]

    def perform(name: str, call: Callable[[str], object]) -> None:
        with tenant(name):
            call(name)

    with near:
        for _ in range(20):
            chosen = [(str(chance.randrange(30)), call) for call in chance.choices(calls, k=4)]
            kv.together(*(partial(perform, *one) for one in chosen))
    assert wrong == []
    assert pages.statistics.computations


def test_a_later_computation_does_not_count_for_the_timeout_of_a_hit(kv: SyncKV) -> None:
    Cache(kv, "pages", ttl=60).set("home", "cached", tags=["t"])
    pages = Cache(kv, "pages", ttl=60)  # It does not know the tag, so it needs two round trips.

    def slow() -> str:
        time.sleep(1.1)
        return "computed"

    assert kv.together(
        partial(pages.get_or_compute, "home", slow, timeout=1),
        partial(pages.get_or_compute, "report", slow),
    ) == ("cached", "computed")


def test_a_stale_entry_is_refreshed_in_the_background(kv: SyncKV) -> None:
    pages, threads = Cache(kv, "pages", ttl=60, refresh="background"), SimpleQueue[int]()
    page = partial(pages.get_or_compute, "home", ttl=0.001, stale_while_revalidate=60)
    page(lambda: "old")
    time.sleep(0.01)

    def refresh() -> str:
        threads.put(threading.get_ident())
        return "new"

    assert kv.together(partial(page, refresh), partial(kv.add, "n")) == ("old", 1)
    assert threads.get(timeout=30) != threading.get_ident()


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.slow
def test_independent_functions_have_the_results_that_they_have_alone(seed: int) -> None:
    def run(at_once: bool) -> object:
        chance = random.Random(seed)
        with kvorum.open_sync("memory:") as kv, kvorum.open_sync("memory:") as other:
            pages = Cache(kv, "pages", ttl=60)

            def locked(key: str) -> object:
                with Lock(kv, "shared", wait=30):
                    return kv.add(key)

            def refused(key: str) -> object:
                with suppress(OutOfBounds):
                    return kv.add(key, max=1)

            steps: list[Callable[[str], object]] = [
                *(kv.add, kv.add, kv.exists, kv.get_value, other.add, str.upper, locked, refused),
                lambda key: Counter(kv, key).add(),
                lambda key: pages.get_or_compute(key, lambda: int(kv.add(key))),
                lambda key: kv.together(partial(kv.add, key), partial(kv.add, f"{key}:inner")),
                lambda key: pages.get_or_compute("shared", lambda: "text"),
                lambda key: batch_get(kv, [key]).missing,
                lambda key: kv.transaction().run(lambda txn: txn.add(key)),
                lambda key: [entry.value for entry in kv.scan(key)],
            ]

            def perform(key: str, chosen: list[Callable[[str], object]]) -> list[object]:
                return [step(key) for step in chosen]

            functions = [
                partial(perform, f"{number:03}", chance.choices(steps, k=chance.randrange(4)))
                for number in range(150)
            ]
            return kv.together(*functions) if at_once else tuple(one() for one in functions)

    assert run(at_once=True) == run(at_once=False)


def test_the_number_of_functions_is_not_limited_by_the_stack(kv: SyncKV) -> None:
    assert sorted(kv.together(*[partial(kv.add, "n")] * 1000)) == list(range(1, 1001))
