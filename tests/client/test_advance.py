"""`kvorum.testing.advance` lets time pass for a store in memory."""

import asyncio
import random
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest

import kvorum
from kvorum import KV, SyncKV, Transaction, patterns
from kvorum.patterns import sync
from kvorum.testing import advance
from tests.support.programs import run_program
from tests.support.seeds import seeds

HOUR = 3600
DAY = 24 * HOUR


@pytest.fixture(params=["in the loop of the test", "in a thread"])
async def kv(request):
    store = kvorum.open("memory:")
    yield store if request.param == "in a thread" else await store
    await store.close()


@seeds(10)
@pytest.mark.slow
def test_records_and_jobs_follow_a_model(sync_kv: SyncKV, seed: int) -> None:
    """Each operation happens in an hour of its own, so the real time decides nothing."""
    rng, now = random.Random(seed), 0
    jobs, near = sync.Queue(sync_kv, "jobs"), sync.NearCache(sync_kv, "key:", max_staleness=DAY)
    expiries: dict[str, int] = {}
    due: dict[int, int] = {}
    for step in range(60):
        key, hours = f"key:{rng.randrange(6)}", rng.randrange(1, 30)
        near.put(key, step, ttl=hours * HOUR)
        expiries[key] = now + hours
        if now + (delay := rng.randrange(30)) not in due.values():
            jobs.put(step, delay=delay * HOUR)
            due[step] = now + delay

        advance(sync_kv, timedelta(hours=(passed := rng.randrange(1, 9))))
        now += passed

        alive = {key for key, end in expiries.items() if end > now}
        assert {entry.key for entry in sync_kv.scan("key:")} == alive
        assert {key for key in expiries if near.get(key)} == alive
        if rng.random() < 0.3:
            done: list[int] = []
            while jobs.jobs("waiting").jobs:
                with closing(jobs.consume()) as taking, next(taking) as job:
                    done.append(job.value)
            assert done == sorted((job for job in due if due[job] <= now), key=due.__getitem__)
            due = {job: time for job, time in due.items() if time > now}


async def test_a_watch_that_was_not_read_gets_all_expiries(kv: KV) -> None:
    async with kv.watch("code:") as watch:
        await watch.begin()
        for number in range(250):
            await kv.put(f"code:{number}", number, ttl=DAY - 100 * number)
        await advance(kv, DAY)
        changes = [await anext(watch) for _ in range(500)]
    assert {change.kind for change in changes[250:]} == {"expire"}
    assert {change.key for change in changes[250:]} == {f"code:{n}" for n in range(250)}


async def test_history_ends_and_transactions_see_the_time(kv: KV) -> None:
    old = await kv.put("color", "red")
    await kv.put("color", "blue")
    await kv.put("code", 1, ttl=HOUR)
    await advance(kv, DAY)

    async def body(tx: Transaction) -> None:
        assert await tx.get("code") is None

    await kv.transaction().run(body)
    with pytest.raises(kvorum.Compacted):
        await kv.get("color", revision=old)


async def test_counters_and_caches_expire(kv: KV) -> None:
    counter = patterns.Counter(kv, "visits", ttl=HOUR)
    async with patterns.Cache(kv, "pages", ttl=HOUR, near_cache={"max_staleness": DAY}) as cache:
        await counter.add()
        await cache.set("home", "old")
        for expected in (1, "old"), (0, None):
            await cache.get("home")
            await advance(kv, HOUR / 2)
            assert (await counter.get(), await cache.get("home")) == expected


async def test_a_near_copy_is_not_older_than_its_max_staleness(kv: KV) -> None:
    await kv.put("config:theme", "dark", ttl=9 * DAY)
    async with patterns.NearCache(kv, "config:", max_staleness=HOUR) as near:
        await near.get("config:theme")
        await kv.touch("config:theme", 5 * DAY)  # No watch reports this.
        await advance(kv, HOUR)
        assert await near.get("config:theme") == await kv.get("config:theme")


async def test_all_namespaces_move_and_other_stores_do_not(kv: KV) -> None:
    await kv.namespaces.create("early", partitions=2)
    async with kvorum.open("memory:") as other:
        for store in other, kv.namespace("early"):
            await store.put("code", 1, ttl=HOUR)
        await advance(kv.namespace("early"), DAY)
        assert await other.exists("code")
    assert not await kv.namespace("early").exists("code")
    await kv.namespaces.create("late")
    for store in kv, kv.namespace("early"), kv.namespace("late"):
        await store.put("now", 1)
        ahead = (await store.get("now")).updated_at - datetime.now(UTC)
        assert round(ahead.total_seconds() / HOUR) == 24


async def test_a_namespace_that_was_just_dropped_is_no_obstacle(kv: KV) -> None:
    for name in "dropped", "kept":
        await kv.namespaces.create(name, partitions=3)
        await kv.namespace(name).put("code", 1, ttl=HOUR)
    await kv.namespaces.drop("dropped")
    await advance(kv, DAY)
    assert not await kv.namespace("kept").exists("code")


async def test_a_store_that_is_opened_again_has_the_real_time() -> None:
    opening = kvorum.open("memory:")
    async with opening as kv:
        await advance(kv, 7 * DAY)
    async with opening as kv:
        jobs = patterns.Queue(kv, "jobs")
        assert (await jobs.get(await jobs.put(1))).due_at < datetime.now(UTC) + timedelta(hours=1)


async def test_waiting_workers_and_callers_continue(kv: KV) -> None:
    jobs, limiter = patterns.Queue(kv, "jobs"), patterns.RateLimiter(kv, "a", limit=1, window=DAY)
    await jobs.put("late", delay=DAY)
    await limiter.check("ann")

    async def take() -> str:
        async for job in jobs.consume(lease=DAY):
            async with job:
                return job.value

    waiting = asyncio.gather(take(), limiter.acquire("ann"))
    for _ in range(20):  # Both get the turns that they need to begin waiting.
        await kv.put("turn", 1)
    await advance(kv, DAY)
    value, decision = await waiting
    assert (value, decision.allowed) == ("late", True)


def test_a_job_that_takes_long_is_retried_after_its_backoff(sync_kv: SyncKV) -> None:
    jobs, attempts = sync.Queue(sync_kv, "jobs"), []

    def fail_slowly(job) -> None:
        attempts.append(job.attempt)
        advance(sync_kv, DAY)
        raise ValueError

    job = jobs.put(1)
    jobs.run(fail_slowly, until_empty=True, backoff=HOUR)
    assert attempts == [1]
    assert jobs.get(job).due_at > datetime.now(UTC) + timedelta(days=1)


def test_a_lock_survives_short_steps_and_is_lost_in_a_long_one(sync_kv: SyncKV) -> None:
    lock = sync.Lock(sync_kv, "report", ttl=HOUR, wait=0)
    held = lock.acquire()
    for _ in range(5):
        advance(sync_kv, HOUR / 2)
    assert held.is_held
    assert sync.Lock(sync_kv, "report", wait=0).acquire() is None
    advance(sync_kv, HOUR)
    assert not held.is_held
    with sync.Lock(sync_kv, "report", wait=0):
        assert not lock.release(held)


async def test_a_key_lease_survives_short_steps_and_is_lost_in_a_long_one(kv: KV) -> None:
    async def hold() -> None:
        async with kv.lease(ttl=HOUR) as lease:
            await kv.put("service", 1, lease=lease)
            for _ in range(5):
                await advance(kv, HOUR / 2)
            steps.append(await kv.exists("service"))
            await advance(kv, HOUR)
            steps.append("not cancelled")

    steps: list[object] = []
    with pytest.raises(kvorum.LeaseLost):
        await hold()
    assert steps == [True]
    assert not await kv.exists("service")


@pytest.mark.parametrize("seconds", [0, -1, float("nan"), float("inf"), "1h", None])
def test_time_only_moves_forward(sync_kv: SyncKV, seconds) -> None:
    with pytest.raises(kvorum.InvalidArgument, match="seconds"):
        advance(sync_kv, seconds)


async def test_other_kinds_of_stores_refuse(tmp_path) -> None:
    for target in tmp_path / "data", "kvorum://127.0.0.1:1":
        async with kvorum.open(target) as kv:
            with pytest.raises(kvorum.InvalidArgument, match="memory:"):
                await advance(kv, 1)


async def test_a_closed_store_refuses(kv: KV, sync_kv: SyncKV) -> None:
    await kv.close()
    sync_kv.close()
    with pytest.raises(kvorum.Closed):
        await advance(kv, 1)
    with pytest.raises(kvorum.Closed):
        advance(sync_kv, 1)


def test_it_works_without_pytest() -> None:
    program = """
sys.modules["pytest"] = None
import kvorum
from kvorum.testing import advance
with kvorum.open_sync(target) as kv:
    kv.put("code", 1, ttl=600)
    advance(kv, 600)
    print(kv.get("code"))
"""
    assert run_program(program, "memory:") == ["None"]


async def test_the_time_of_a_job_counts_by_the_moved_clock(kv: KV) -> None:
    jobs: patterns.Queue[str] = patterns.Queue(kv, "jobs")
    await advance(kv, DAY)
    now = (await kv.atomic().put("a", 1).commit()).at
    await jobs.put("reminder", at=now + timedelta(hours=1))
    assert (await jobs.statistics()).waiting == 0
    await advance(kv, timedelta(minutes=61))
    assert (await jobs.statistics()).waiting == 1
