"""The patterns for threads, and functions of the user in the thread of the caller."""

import asyncio
import threading
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import kvorum
import kvorum.patterns
from kvorum import InvalidArgument, SyncKV
from kvorum.patterns import sync as patterns
from kvorum.toolkit import CallingThread


def test_all_patterns_exist_for_threads() -> None:
    asynchronous = set(kvorum.patterns.__all__)
    assert set(patterns.__all__) == asynchronous
    assert patterns.chunked is not kvorum.patterns.chunked


def test_an_error_of_the_items_is_raised(sync_kv: SyncKV) -> None:
    def items() -> Iterator[tuple[str, int]]:
        yield "k:1", 1
        raise LookupError("no more")

    with pytest.raises(LookupError, match="no more"):
        patterns.batch_put(sync_kv, items())


def test_a_computation_can_use_the_cache(sync_kv: SyncKV) -> None:
    with patterns.Cache(sync_kv, "pages", ttl=60) as cache:

        @cache.cached(key=lambda depth: f"level:{depth}")
        def level(depth: int) -> int:
            return 0 if depth == 0 else level(depth - 1) + 1

        assert level(40) == 40
        assert cache.get("level:20") is not None


def test_an_unfinished_iterator_is_closed(sync_kv: SyncKV) -> None:
    for number in range(5):
        sync_kv.put(f"k:{number}", number)
    pages = patterns.Paginator(sync_kv, "k:", page_size=2).pages()
    assert len(next(pages).entries) == 2
    assert isinstance(pages, Generator)
    pages.close()


def test_later_functions_run_in_a_new_thread() -> None:
    with kvorum.open_sync("memory:") as kv:
        here = CallingThread(kv)
        function = here.function(threading.get_ident)
        assert here.run(lambda _: function()) == threading.get_ident()
        later = kv.submit(lambda _: function()).result(timeout=30)
        assert later != threading.get_ident()


def test_flags_can_be_evaluated_in_any_thread(sync_kv: SyncKV) -> None:
    with patterns.FeatureFlags(sync_kv) as flags:
        flags.wait_for(flags.set("search", percentage=100))
        with ThreadPoolExecutor(4) as threads:
            assert list(threads.map(lambda _: flags.is_enabled("search"), range(8))) == [True] * 8
        assert flags.staleness < 60
        with pytest.raises(kvorum.UnknownFlag):
            flags.is_enabled("other")


def test_keys_of_batch_get_can_come_from_a_scan(sync_kv: SyncKV) -> None:
    sync_kv.put("user:1", "Ann")
    sync_kv.put("profile:user:1", "tall")
    found = patterns.batch_get(sync_kv, (f"profile:{entry.key}" for entry in sync_kv.scan("user:")))
    assert found.entries["profile:user:1"] is not None


def test_functions_in_the_event_loop_cannot_call_the_store(sync_kv: SyncKV) -> None:
    """Otherwise, it and all other threads would wait forever."""
    users = patterns.Collection(sync_kv, "user")
    users.create("1", {"n": 1})
    waits: list[Callable[[Any], Any]] = [
        lambda _: sync_kv.get("other"),
        lambda _: list(sync_kv.scan("other")),
        lambda _: patterns.batch_put(sync_kv, iter([("other", 1)])),
    ]
    for wait in waits:
        waiting = patterns.Collection(sync_kv, "user", type=kvorum.Codec("waiting", wait, wait, ()))
        with pytest.raises(InvalidArgument, match="event loop"):
            list(waiting.scan())
    assert users.get("1") is not None
    assert sync_kv.get("other") is None


def test_an_unfinished_iterator_can_be_collected_in_any_thread(sync_kv: SyncKV) -> None:
    """The garbage collector can run in any thread, including that of the event loop."""
    for number in range(5):
        sync_kv.put(f"k:{number}", number)
    left = [patterns.Paginator(sync_kv, "k:", page_size=2).pages()]
    next(left[0])

    async def collect(_: kvorum.KV) -> None:
        left.clear()

    sync_kv.submit(collect).result(timeout=30)
    assert sync_kv.get("k:1") is not None


def test_an_unfinished_iterator_can_outlive_the_store() -> None:
    kv = kvorum.open_sync("memory:")
    for number in range(5):
        kv.put(f"k:{number}", number)
    pages = patterns.Paginator(kv, "k:", page_size=2).pages()
    next(pages)
    kv.close()
    assert isinstance(pages, Generator)
    pages.close()


@pytest.mark.parametrize("raised", [StopIteration, SystemExit])
def test_any_exception_of_a_function_ends_the_call(
    sync_kv: SyncKV, raised: type[BaseException]
) -> None:
    def fail(_: object) -> None:
        raise raised

    ended = threading.Event()

    def put() -> None:
        try:
            patterns.batch_put(sync_kv, [("a", 1)], on_progress=fail)
        except BaseException:  # noqa: BLE001 - any error
            ended.set()

    threading.Thread(target=put, daemon=True).start()
    assert ended.wait(timeout=30)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize("raised", [StopIteration, SystemExit])
def test_any_exception_of_a_later_function_is_raised(raised: type[BaseException]) -> None:
    def fail() -> None:
        raise raised

    with kvorum.open_sync("memory:") as kv:
        here = CallingThread(kv)
        here.run(lambda _: asyncio.sleep(0))
        function = here.function(fail)
        with pytest.raises(RuntimeError, match=raised.__name__):
            kv.submit(lambda _: function()).result(timeout=30)
        for thread in threading.enumerate():  # this test reports their errors, not the next one
            if thread.name == "kvorum pattern":
                thread.join(30)


def test_arguments_that_are_not_iterable_are_refused(sync_kv: SyncKV) -> None:
    with pytest.raises(InvalidArgument, match="int"):
        patterns.chunked.put(sync_kv, "k", 5)  # type: ignore[arg-type]  # it is wrong
    assert sync_kv.list("").entries == ()
