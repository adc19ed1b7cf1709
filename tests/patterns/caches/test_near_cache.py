"""`NearCache` on real stores. The simulator and the chaos tests check it during failures."""

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from typing import Any
from unittest.mock import patch

import pytest

import kvorum
from kvorum import KV, Closed, DeadlineExceeded, DecodeError, InvalidArgument, SyncKV, limits
from kvorum._base.threads.loop_thread import LoopThread
from kvorum.patterns import Cache, NearCache, sync
from kvorum.patterns.near_cache import near_cache, updater
from kvorumpb.v1.kv_pb2 import Call, Reply
from tests.support.eventually import cancel, eventually

HOUR = 3600
"""A `max_staleness` with which only an invalidation ends a copy."""


def is_cached(near: NearCache, key: str) -> bool:
    with suppress(KeyError):
        near.peek(key, type="bytes")
        return True
    return False


@pytest.fixture
def skip(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Returns a function that advances the clock, as if the process had been suspended."""

    def skip(seconds: float) -> None:
        before = updater.steady_ns
        for module in (near_cache, updater):
            monkeypatch.setattr(module, "steady_ns", lambda: before() + int(seconds * 1e9))

    return skip


@asynccontextmanager
async def held_reads(kv: KV) -> AsyncIterator[asyncio.Queue[asyncio.Event]]:
    """Hold back the answer to each read of a near cache until its event is set."""
    held, carry = asyncio.Queue[asyncio.Event](), kv._backend.call

    async def call(call: Call, *, timeout_seconds: float) -> Reply:
        reply = await carry(call, timeout_seconds=timeout_seconds)
        if call.list.HasField("range"):
            held.put_nowait(go := asyncio.Event())
            await go.wait()
        return reply

    with patch.object(kv._backend, "call", call):
        yield held


@contextmanager
def old_nodes(kv: KV) -> Iterator[None]:
    carry = kv._backend.call

    async def call(call: Call, *, timeout_seconds: float) -> Reply:
        if call.list.HasField("touched_after"):
            raise InvalidArgument("the call has a field that this version does not know")
        return await carry(call, timeout_seconds=timeout_seconds)

    with patch.object(kv._backend, "call", call):
        yield


async def test_confirmations_extend_copies_and_report_touches(kv: KV) -> None:
    await kv.put("k", 1)
    async with NearCache(kv, "k", max_staleness=0.4) as near:
        await near.get("k")
        read_ns = updater.steady_ns()
        await kv.put("other", 1)  # The watch has to report a revision without changes.
        await eventually(lambda: updater.steady_ns() > read_ns + 4e8 and is_cached(near, "k"))
        await kv.touch("k", HOUR)
        await eventually(lambda: near.statistics.keys == 0)
        assert await near.get("k") == await kv.get("k")


@pytest.mark.parametrize("is_old", [False, True])
async def test_the_store_answers_after_a_suspension(
    memory: KV, skip: Callable[[float], None], is_old: bool
) -> None:
    await memory.put("k", 1)
    with old_nodes(memory) if is_old else nullcontext():
        async with NearCache(memory, "k", HOUR) as near:
            await near.get("k")
            await memory.touch("k", HOUR)
            skip(HOUR)
            assert await near.get("k") == await memory.get("k")


async def test_a_value_is_not_returned_after_its_ttl(
    memory: KV, skip: Callable[[float], None]
) -> None:
    await memory.put("k", 1, ttl=600)
    async with NearCache(memory, "k", HOUR) as near:
        await near.get("k")
        assert is_cached(near, "k")
        skip(600)
        assert not is_cached(near, "k")


@pytest.mark.parametrize(
    "call",
    [
        lambda near: near.put("k", 2),
        lambda near: near.put("k", 2, exists=False),
        lambda near: near.delete("k"),
        lambda near: near.add("k"),
        lambda near: near.touch("k", 9),
        lambda near: near.persist("k"),
        lambda near: near.get("k", consistency="linearizable"),
        lambda near: near.get("k", consistency="stale", max_staleness=1),
        lambda near: near.get("k", revision=1),
    ],
)
async def test_no_copy_is_older_than_what_the_object_has_seen(memory: KV, call: Any) -> None:
    await memory.put("k", 1)
    with patch.object(updater.Copies, "changed"):  # a slow watch
        async with NearCache(memory, "k", HOUR) as near:
            await near.get("k")
            with suppress(kvorum.Conflict):
                await call(near)
            assert not is_cached(near, "k")


async def test_misses_share_a_read_that_no_caller_can_end(memory: KV) -> None:
    async with NearCache(memory, "k", HOUR) as near, held_reads(memory) as held:
        first, *others = (asyncio.create_task(near.get("k")) for _ in range(5))
        go = await held.get()
        await cancel(first)
        with pytest.raises(DeadlineExceeded):
            await near.get("k", timeout=0.001)
        go.set()
        assert await asyncio.gather(*others) == [None] * 4
        assert held.empty()


async def test_a_read_from_before_a_write_is_neither_shared_nor_kept(memory: KV) -> None:
    async with NearCache(memory, "k", HOUR) as near, held_reads(memory) as held:
        before = asyncio.create_task(near.get("k"))
        go = await held.get()
        await near.put("k", 1)
        after = asyncio.create_task(near.get("k"))
        await eventually(lambda: near.statistics.misses == 2)
        go.set()
        (await held.get()).set()
        assert (await before, await after) == (None, await memory.get("k"))


async def test_the_watch_has_no_values_and_ends_while_the_cache_is_not_used(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(updater, "_IDLE_SECONDS", 0)
    monkeypatch.setattr(updater, "_RESTART_SECONDS", 0)
    tasks = asyncio.all_tasks()
    with patch.object(memory._backend, "watch", wraps=memory._backend.watch) as watch:
        near = NearCache(memory, "k", max_staleness=0.05)
        for count in (1, 2):
            await near.get("k")
            await eventually(lambda: asyncio.all_tasks() <= tasks)
            assert (watch.call_count, near.statistics.bytes) == (count, 0)
    assert watch.call_args.args[0].keys_only


async def test_wrong_calls(memory: KV) -> None:
    longest = "k" * limits.MAX_KEY_BYTES
    await memory.put(longest, "text", type="text")
    assert await memory.exists(longest)
    async with NearCache(memory, "k") as near:
        for _ in range(2):
            with pytest.raises(DecodeError):
                await near.get(longest)
        with pytest.raises(InvalidArgument, match="does not begin with the prefix 'k'"):
            await near.get("other")
        for wrong in ({"timeout": 0}, {"consistency": "fast"}, {"max_staleness": "1"}):
            with pytest.raises(InvalidArgument):
                await near.get(longest, **wrong)
    with pytest.raises(Closed):
        await near.get(longest)
    for wrong in ({"max_staleness": 0}, {"max_bytes": -1}, {"consistency": "stale"}):
        with pytest.raises(InvalidArgument, match=next(iter(wrong))):
            NearCache(memory, "k", **wrong)


@pytest.mark.parametrize("options", [{"tags": ["t"]}, {"stale_while_revalidate": HOUR}])
async def test_a_hit_with_several_copies_lets_other_tasks_run(kv: KV, options: Any) -> None:
    async def compute() -> str:
        return "computed"

    async with Cache(kv, "pages", ttl=HOUR, near_cache={"max_staleness": HOUR}) as pages:
        await pages._records.near.__aenter__()
        for _ in range(10):
            asyncio.get_running_loop().call_soon((has_run := asyncio.Event()).set)
            assert await pages.get_or_compute("home", compute, **options) == "computed"
            assert has_run.is_set()


async def test_a_cache_with_the_option_sees_own_writes_at_once_and_others_soon(kv: KV) -> None:
    async def compute() -> str:
        return "computed"

    async with Cache(kv, "pages", ttl=HOUR, near_cache={"max_staleness": HOUR}) as pages:
        near = pages._records.near
        await near.__aenter__()
        with patch.object(updater.Copies, "changed"):  # a slow watch
            assert await pages.get("home") is None
            assert await pages.get_or_compute("home", compute, tags=["t"]) == "computed"
            assert await pages.get("home") == "computed"
            await pages.invalidate("t")
            assert await pages.get("home") is None
            await pages.set("home", "set", tags=["t"])
            assert await pages.get("home") == "set"
            await pages.delete("home")
            assert await pages.get("home") is None
        other = Cache(kv, "pages", ttl=HOUR)
        await other.set("home", "other", tags=["t"])
        await eventually(lambda: not is_cached(near, "cache:pages:e:home"))
        assert await pages.get("home") == "other"
        await other.invalidate("t")
        await eventually(lambda: not is_cached(near, "cache:pages:t:t"))
        assert await pages.get("home") is None
    assert await pages.get("home") is None


def test_a_blocking_hit_stays_in_the_calling_thread(sync_kv: SyncKV) -> None:
    with sync.NearCache(sync_kv, "k", HOUR) as near:
        near.put("k", [1])
        expected = near.get("k")
        with patch.object(LoopThread, "_send", side_effect=AssertionError):
            assert near.get("k") == expected == near.peek("k")
            assert near.get("k", type="bytes").value == b"[1]"
    with sync.Cache(sync_kv, "pages", ttl=HOUR, near_cache={"max_staleness": HOUR}) as pages:
        sync_kv.run(lambda _: pages._inner._records.near.__aenter__())
        pages.set("home", 1, tags=["t"])
        pages.get("home")
        with patch.object(LoopThread, "_send", side_effect=AssertionError):
            assert pages.get("home") == pages.get_or_compute("home", int) == 1


def test_event_loops_that_follow_each_other_share_a_near_cache() -> None:
    kv = kvorum.open("memory:")
    near = NearCache(kv, "k", HOUR)
    for number in (1, 2):
        assert asyncio.run(near.add("k")) == asyncio.run(near.get("k")).value == number
    asyncio.run(near.close())
    asyncio.run(kv.close())


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_gets_its_own_watch() -> None:
    async def work_in_child(near: NearCache, kv: KV) -> None:
        await near.get("k2")
        await kv.put("k2", 1)
        await eventually(lambda: not is_cached(near, "k2"))

    with kvorum.open_sync("memory:") as kv, sync.NearCache(kv, "k", HOUR) as near:
        near.get("k1")
        if (pid := os.fork()) == 0:
            status = 1
            try:
                kv.run(lambda store: work_in_child(near._inner, store))
                kv.close()
                status = 0
            finally:
                os._exit(status)
        assert os.waitpid(pid, 0)[1] == 0
