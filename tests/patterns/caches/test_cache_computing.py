"""Computations of the cache: who computes, how often, and which values are neither stored nor
returned."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import kvorum
from kvorum import KV, Closed, InvalidArgument, ResultForgotten, Unavailable
from kvorum.patterns import Cache
from kvorum.patterns.cache.writer import Writer
from kvorum.patterns.shared.mistakes import warn_once
from tests.support.client import caches
from tests.support.client.caches import SHORT_SECONDS, Source, eventually_true, keys_of
from tests.support.client.outages import connect
from tests.support.client.round_trips import counting
from tests.support.client.targets import on_every_kind
from tests.support.eventually import DEADLINE_SECONDS, eventually

other = caches.other


# Values that were computed before an invalidation


@on_every_kind
async def test_a_slow_computation_does_not_store_an_invalidated_value(kv: KV, other: KV) -> None:
    truth = {"name": "old"}
    pages, source = Cache(kv, "pages", ttl=300), Source(open=False)

    async def read_slowly() -> str:
        name = truth["name"]
        await source.compute()
        return name

    async def usual_form() -> None:
        """Compute, then put. This stores the old value after the invalidation."""
        await kv.put("usual:user", await read_slowly(), ttl=300)

    slow = asyncio.create_task(pages.get_or_compute("user", read_slowly, tags=["user:1"]))
    await source.begun.wait()
    usual = asyncio.create_task(usual_form())
    await eventually(lambda: source.computations == 2)
    truth["name"] = "new"
    await Cache(other, "pages", ttl=300).invalidate("user:1")
    await kv.delete("usual:user")
    source.go.set()
    assert await slow == "old"  # this call began before the invalidation
    await usual
    control = await kv.get("usual:user")
    assert control is not None
    assert control.value == "old"  # until it expires
    assert await pages.get("user") is None
    assert await pages.get_or_compute("user", read_slowly, tags=["user:1"]) == "new"
    assert pages.statistics.refused == 1


@pytest.mark.parametrize("change", ["set", "delete"])
async def test_a_slow_computation_does_not_overwrite_set_or_delete(
    kv: KV, other: KV, change: str
) -> None:
    pages, source = Cache(kv, "pages", ttl=300), Source(open=False)
    slow = asyncio.create_task(pages.get_or_compute("a", source.compute))
    await source.begun.wait()
    there = Cache(other, "pages", ttl=300)
    await (there.set("a", 100) if change == "set" else there.delete("a"))
    source.go.set()
    assert await slow == 1
    assert await pages.get("a") == (100 if change == "set" else None)
    assert pages.statistics.refused == 1


async def test_a_call_after_an_invalidation_does_not_get_an_older_value(
    kv: KV,
) -> None:
    pages, source = Cache(kv, "pages", ttl=300), Source(open=False)
    first = asyncio.create_task(pages.get_or_compute("a", source.compute, tags=["t"]))
    await source.begun.wait()
    await pages.invalidate("t")
    late = [
        asyncio.create_task(pages.get_or_compute("a", source.compute, tags=["t"])) for _ in range(5)
    ]
    await eventually(lambda: pages.statistics.waits == 5)
    source.go.set()
    assert await first == 1
    assert await asyncio.gather(*late) == [2] * 5
    assert pages.statistics.computations == 2


async def test_waiting_callers_get_a_value_despite_frequent_invalidations(kv: KV) -> None:
    """No value can be stored, but callers that began before a computation get its value."""
    pages = Cache(kv, "pages", ttl=300)
    computations = 0

    async def compute() -> int:
        nonlocal computations
        computations += 1
        await pages.invalidate("t")
        return computations

    await asyncio.gather(*(pages.get_or_compute("a", compute, tags=["t"]) for _ in range(50)))
    assert computations <= 2
    assert pages.statistics.refused == computations


async def test_frequent_invalidations_do_not_prevent_a_computation(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A tag can be invalidated so often that each round trip sees a new generation."""
    pages, source = Cache(kv, "pages", ttl=300), Source()
    acquire = Writer.acquire

    async def late(self: Writer, *given: Any) -> Any:
        await pages.invalidate("t")
        return await acquire(self, *given)

    monkeypatch.setattr(Writer, "acquire", late)
    async with asyncio.timeout(DEADLINE_SECONDS):
        assert await pages.get_or_compute("a", source.compute, tags=["t"]) == 1
    assert await pages.get("a") == 1  # computed after the last invalidation
    assert source.computations == 1


async def test_set_stores_nothing_if_its_tag_is_invalidated_during_the_call(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    pages = Cache(kv, "pages", ttl=300)
    await pages.set("a", 1, tags=["other"])
    atomic = kv.atomic

    def after_its_read() -> Any:
        building = atomic()
        commit = building.commit

        async def committing(**arguments: Any) -> Any:
            result = await commit(**arguments)
            monkeypatch.setattr(kv, "atomic", atomic)
            await pages.invalidate("t")
            return result

        monkeypatch.setattr(building, "commit", committing)
        return building

    monkeypatch.setattr(kv, "atomic", after_its_read)
    assert await pages.set("a", 2, tags=["t"]) is False
    assert await pages.get("a") is None
    assert pages.statistics.refused == 1


# One computation at a time


@on_every_kind
async def test_concurrent_misses_compute_once(kv: KV, target: str) -> None:
    computations = 0

    async def compute() -> dict[str, str]:
        nonlocal computations
        computations += 1
        await asyncio.sleep(0.05)  # long enough for the others to wait for it
        return {"page": "home"}

    stores = [kv]
    if target.startswith("kvorum:"):
        stores += [await kvorum.open(target, timeout=30) for _ in range(3)]
    caches = [Cache(store, "pages", ttl=300) for store in stores for _ in range(4 // len(stores))]
    found = await asyncio.gather(
        *(cache.get_or_compute("home", compute, tags=["t"]) for _ in range(50) for cache in caches)
    )
    assert found == [{"page": "home"}] * 200
    assert computations == sum(cache.statistics.computations for cache in caches) == 1
    for store in stores[1:]:
        await store.close()
    assert await keys_of(kv, "cache:pages:l:") == []


async def test_an_error_is_raised_to_all_waiting_callers_and_not_stored(kv: KV) -> None:
    pages, source = Cache(kv, "pages", ttl=300), Source(open=False)

    async def fail() -> int:
        await source.compute()
        raise LookupError("no such page")

    asked = [asyncio.create_task(pages.get_or_compute("a", fail)) for _ in range(5)]
    await eventually(lambda: pages.statistics.misses == 5)
    source.go.set()
    failures = await asyncio.gather(*asked, return_exceptions=True)
    assert [type(failure) for failure in failures] == [LookupError] * 5
    assert source.computations == 1
    assert await keys_of(kv) == []
    assert await pages.get_or_compute("a", source.compute) == 2


async def test_a_value_that_cannot_be_stored_is_an_error(kv: KV) -> None:
    pages = Cache(kv, "pages", ttl=300)

    async def compute() -> object:
        return object()

    with pytest.raises(InvalidArgument, match="cache:pages:e:a"):
        await pages.get_or_compute("a", compute)
    assert await keys_of(kv) == []


async def test_cancelling_one_caller_does_not_affect_the_others(kv: KV) -> None:
    pages, source = Cache(kv, "pages", ttl=300), Source(open=False)
    asked = [asyncio.create_task(pages.get_or_compute("a", source.compute)) for _ in range(5)]
    await eventually(lambda: pages.statistics.misses == 5)
    await source.begun.wait()
    for one in asked[:4]:
        one.cancel()
    await asyncio.wait(asked[:4])
    source.go.set()
    assert await asked[4] == 1
    assert source.cancelled == 0


async def test_cancelling_the_last_caller_cancels_the_computation_and_releases_the_lease(
    kv: KV,
) -> None:
    pages, source = Cache(kv, "pages", ttl=300), Source(open=False)
    asked = [asyncio.create_task(pages.get_or_compute("a", source.compute)) for _ in range(3)]
    await eventually(lambda: pages.statistics.misses == 3)
    await source.begun.wait()
    for one in asked:
        one.cancel()
    await asyncio.wait(asked)
    assert all(one.cancelled() for one in asked)
    assert source.cancelled == 1
    assert await keys_of(kv) == []


async def test_a_lease_is_released_at_whatever_point_the_caller_is_cancelled(kv: KV) -> None:
    """Cancel the call at each step of the event loop, until it finishes before it is cancelled."""
    for turns in range(10_000):
        pages, source = Cache(kv, "pages", ttl=300), Source()
        asking = asyncio.create_task(pages.get_or_compute("a", source.compute))
        for _ in range(turns):
            await asyncio.sleep(0)
            if asking.done():
                break
        is_over = asking.done()
        asking.cancel()
        await asyncio.wait([asking])
        assert await keys_of(kv, "cache:pages:l:") == []
        await pages.delete("a")
        if is_over or turns > 300:
            break


async def test_a_caller_that_arrives_during_a_cancellation_computes_again(kv: KV) -> None:
    pages, source = Cache(kv, "pages", ttl=300), Source(open=False)
    first = asyncio.create_task(pages.get_or_compute("a", source.compute))
    await source.begun.wait()
    first.cancel()
    await asyncio.sleep(0)
    source.go.set()
    assert await pages.get_or_compute("a", source.compute) == 2


@on_every_kind
async def test_another_process_waits_without_polling(kv: KV, other: KV) -> None:
    here, there = Cache(kv, "pages", ttl=300), Cache(other, "pages", ttl=300)
    source = Source(open=False)
    first = asyncio.create_task(here.get_or_compute("a", source.compute))
    await source.begun.wait()
    with counting(other) as trips:
        waiting = [asyncio.create_task(there.get_or_compute("a", source.compute)) for _ in range(3)]
        await eventually(lambda: there.statistics.waits == 3)
        source.go.set()
        assert await asyncio.gather(*waiting) == [1] * 3
        if other is not kv:
            assert trips.count == 6  # two reads for each caller, and one watch
    assert await first == 1
    assert source.computations == 1


async def test_another_process_computes_after_a_failed_computation(kv: KV, other: KV) -> None:
    here, there = Cache(kv, "pages", ttl=300), Cache(other, "pages", ttl=300)
    source = Source(open=False)
    first = asyncio.create_task(here.get_or_compute("a", source.compute))
    await source.begun.wait()
    waiting = asyncio.create_task(there.get_or_compute("a", source.compute))
    await eventually(lambda: there.statistics.waits == 1)
    first.cancel()
    source.go.set()
    assert await waiting == 2


@pytest.mark.parametrize("fails", [False, True])
async def test_processes_stop_waiting_after_two_computations_that_store_nothing(
    kv: KV, fails: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    processes = [Cache(kv, "pages", ttl=300) for _ in range(8)]
    source, waits, await_release = Source(open=False), [], Writer.await_release
    ends = [asyncio.Event(), asyncio.Event()]
    futile = iter(ends)

    async def counted(*given: Any) -> None:
        waits.append(given)
        await await_release(*given)

    async def compute() -> int:
        if (end := next(futile, None)) is None:
            return await source.compute()
        await end.wait()
        if fails:
            raise LookupError
        await processes[0].invalidate("t")
        return 0

    monkeypatch.setattr(Writer, "await_release", counted)
    calls = (pages.get_or_compute("a", compute, tags=["t"]) for pages in processes)
    results = asyncio.gather(*calls, return_exceptions=True)
    await eventually(lambda: len(waits) == 7)
    ends[0].set()
    await eventually(lambda: len(waits) == 7 + 6)
    assert source.computations == 0
    ends[1].set()
    await eventually(lambda: source.computations == 6)
    source.go.set()
    assert set(await results) > {1, 2, 3, 4, 5, 6}
    assert await processes[0].get("a")  # One of the six had the lease.


@pytest.mark.parametrize("step", ["acquire", "fill", "release"])
async def test_a_lease_is_released_after_an_outage(
    kv: KV, step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, connection = connect(kv)
    acquire = Writer.acquire

    async def acquire_before_outage(*given: Any) -> Any:
        connection.lost_answers = int(step == "acquire")
        try:
            return await acquire(*given)
        finally:
            connection.is_down = True

    async def compute() -> None:
        if step == "release":
            raise LookupError

    async with Cache(store, "pages", ttl=300, lease=1000) as pages:
        with monkeypatch.context() as patch:
            patch.setattr(Writer, "acquire", acquire_before_outage)
            with pytest.raises((ResultForgotten, Unavailable, LookupError)):
                await pages.get_or_compute("a", compute)
        await eventually(lambda: connection.refused > 2)
        assert await keys_of(kv) == ["cache:pages:l:a"]
        connection.is_down = False
        async with asyncio.timeout(DEADLINE_SECONDS):
            assert await Cache(kv, "pages", ttl=300).get_or_compute("a", Source().compute) == 1


async def test_the_lease_of_a_crashed_process_expires(kv: KV) -> None:
    """A program that crashes during a computation leaves its lease behind."""
    pages, source = Cache(kv, "pages", ttl=300), Source()
    await kv.put("cache:pages:l:a", None, ttl=1000)
    asking = asyncio.create_task(pages.get_or_compute("a", source.compute))
    await eventually(lambda: pages.statistics.waits == 1)
    await kv.touch("cache:pages:l:a", 0.001)
    assert await asking == 1


async def test_a_computation_that_has_lost_its_lease_does_not_overwrite_newer_values(
    kv: KV, other: KV
) -> None:
    here = Cache(kv, "pages", ttl=300)
    there = Cache(other, "pages", ttl=300)
    slow, quick = Source(open=False), Source()
    quick.computations = 100
    first = asyncio.create_task(here.get_or_compute("a", slow.compute))
    await slow.begun.wait()
    await kv.touch("cache:pages:l:a", 0.001)
    assert await there.get_or_compute("a", quick.compute) == 101
    slow.go.set()
    assert await first == 1
    assert await there.get("a") == 101
    assert here.statistics.refused == 1


@pytest.mark.slow
async def test_a_lease_is_renewed_while_the_computation_runs(memory: KV) -> None:
    processes = [Cache(memory, "pages", ttl=300, lease=1.5) for _ in range(3)]
    source = Source(open=False)
    calls = asyncio.gather(*(one.get_or_compute("a", source.compute) for one in processes * 3))
    await source.begun.wait()
    await asyncio.sleep(1.6)  # longer than the lease
    source.go.set()
    assert (await calls, await processes[0].get("a")) == ([1] * 9, 1)


@pytest.mark.parametrize("is_same_object", [False, True])
async def test_a_computation_that_hangs_blocks_its_key_for_a_limited_time(
    memory: KV, caplog: pytest.LogCaptureFixture, is_same_object: bool
) -> None:
    warn_once.cache_clear()
    here, hanging = Cache(memory, "pages", ttl=300, lease=0.03), Source(open=False)
    there = here if is_same_object else Cache(memory, "pages", ttl=300)
    first = asyncio.create_task(here.get_or_compute("a", hanging.compute))
    await hanging.begun.wait()
    async with asyncio.timeout(DEADLINE_SECONDS):
        assert await there.get_or_compute("a", lambda: asyncio.sleep(0, 2)) == 2
    await eventually(lambda: "increase the option `lease`" in caplog.text)
    hanging.go.set()
    assert await first == 1
    assert await there.get("a") != 1


# Stale while revalidate


async def test_a_stale_value_is_returned_while_it_is_refreshed(kv: KV) -> None:
    source = Source()
    async with Cache(kv, "pages", ttl=SHORT_SECONDS, refresh="background") as pages:

        async def get() -> Any:
            return await pages.get_or_compute(
                "a", source.compute, tags=["t"], stale_while_revalidate=3600
            )

        assert await get() == 1

        async def is_over() -> bool:
            return await pages.get("a") is None  # `get` does not return it

        await eventually_true(is_over)
        source.go.clear()
        source.begun.clear()
        assert await asyncio.gather(*(get() for _ in range(20))) == [1] * 20
        await source.begun.wait()
        assert await get() == 1
        assert (pages.statistics.stale, source.computations) == (21, 2)
        source.go.set()

        async def is_new() -> object:
            return await get() >= 2

        await eventually_true(is_new)


async def test_an_invalidated_value_is_never_returned_as_stale(kv: KV) -> None:
    source = Source()
    async with Cache(kv, "pages", ttl=SHORT_SECONDS, refresh="background") as pages:

        async def get() -> Any:
            return await pages.get_or_compute(
                "a", source.compute, tags=["t"], stale_while_revalidate=3600
            )

        assert await get() == 1

        async def is_over() -> bool:
            return await pages.get("a") is None

        await eventually_true(is_over)
        source.go.clear()
        source.begun.clear()
        assert await get() == 1
        await source.begun.wait()
        await pages.invalidate("t")
        late = asyncio.create_task(get())
        await eventually(lambda: pages.statistics.waits == 1)
        source.go.set()
        assert await late == 3


async def test_a_call_that_accepts_no_stale_value_computes_it(kv: KV) -> None:
    source = Source()
    pages = Cache(kv, "pages", ttl=SHORT_SECONDS)
    await pages.get_or_compute("a", source.compute, stale_while_revalidate=3600)

    async def is_over() -> bool:
        return await pages.get("a") is None

    await eventually_true(is_over)
    assert await pages.get_or_compute("a", source.compute, ttl=300) == 2
    assert await pages.get("a") == 2


async def test_a_value_becomes_stale_even_if_nothing_is_written(kv: KV) -> None:
    """Log time does not advance without entries in the log. The record for freshness expires
    anyway."""
    source = Source()
    pages = Cache(kv, "pages", ttl=SHORT_SECONDS)
    await pages.get_or_compute("a", source.compute, stale_while_revalidate=3600)
    before = await kv.put("mark", 1)

    async def is_over() -> bool:
        return await pages.get("a") is None

    await eventually_true(is_over)
    assert await kv.get("cache:pages:e:a") is not None
    assert (await kv.list()).revision - before <= 1  # the sweep, which may have run


async def test_a_failed_refresh_is_reported_to_the_event_loop(kv: KV) -> None:
    told: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: told.append(context))
    pages, source = Cache(kv, "pages", ttl=SHORT_SECONDS, refresh="background"), Source()

    async def fail() -> int:
        raise LookupError("the source is away")

    async def get(fn: Callable[[], Awaitable[int]]) -> Any:
        return await pages.get_or_compute("a", fn, stale_while_revalidate=3600)

    assert await get(source.compute) == 1

    async def is_over() -> bool:
        return await pages.get("a") is None

    await eventually_true(is_over)
    assert await get(fail) == 1
    await eventually(lambda: told)
    assert isinstance(told[0]["exception"], LookupError)
    assert "'a'" in told[0]["message"]
    assert pages.statistics.failed_refreshes == 1
    assert await get(source.compute) == 1  # still stored

    async def is_refreshed() -> bool:  # as soon as the failed refresh has released its lease
        return await get(source.compute) > 1

    await eventually_true(is_refreshed)
    await pages.close()


async def test_closing_the_cache_cancels_its_computations(kv: KV) -> None:
    source = Source()
    pages = Cache(kv, "pages", ttl=SHORT_SECONDS, refresh="background")

    async def get() -> Any:
        return await pages.get_or_compute("a", source.compute, stale_while_revalidate=3600)

    assert await get() == 1

    async def is_over() -> bool:
        return await pages.get("a") is None

    await eventually_true(is_over)
    source.go.clear()
    source.begun.clear()
    assert await get() == 1
    await source.begun.wait()
    waiting = asyncio.create_task(pages.get_or_compute("b", source.compute))
    await eventually(lambda: source.computations == 3)
    await pages.close()
    assert source.cancelled == 2
    with pytest.raises(Closed):
        await waiting
    with pytest.raises(Closed):
        await pages.get_or_compute("b", source.compute)
    assert await keys_of(kv, "cache:pages:l:") == []
    await pages.close()
    others = asyncio.all_tasks() - {asyncio.current_task()}
    assert not [task for task in others if "single_flight" in repr(task)]


async def test_concurrent_misses_with_different_tags_compute_once(kv: KV) -> None:
    """The computation begins after all calls, so none of their tags can be outdated."""
    async with Cache[str](kv, "reports", ttl=300) as cache:

        async def compute() -> str:
            await eventually(lambda: cache.statistics.misses == 20)
            return "report"

        calls = (cache.get_or_compute("all", compute, tags=[f"user:{n}"]) for n in range(20))
        assert await asyncio.gather(*calls) == ["report"] * 20
        assert cache.statistics.computations == 1
