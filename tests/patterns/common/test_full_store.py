"""A full store accepts the calls that finish work or withdraw something, and refuses the others."""

import asyncio
from contextlib import suppress
from random import Random

import pytest

import kvorum
from kvorum import QuotaExceeded
from kvorum.patterns import Cache, FeatureFlags, Lock, Queue, SessionStore
from kvorum.patterns.queue import layout
from tests.support.client.jobs import take
from tests.support.eventually import DEADLINE_SECONDS, cancel, eventually

QUOTA_BYTES = 50_000


@pytest.fixture(params=[0, 2], ids=["one group", "partitions"])
async def kv(request):
    async with kvorum.open("memory:") as root:
        quota = QUOTA_BYTES * (request.param or 1)
        await root.namespaces.create("shop", quota=quota, history=3600, partitions=request.param)
        yield root.namespace("shop")


async def fill(kv, size_bytes=QUOTA_BYTES):
    await kv.put("{a}", Random(1).randbytes(size_bytes), type="bytes")


async def test_a_queue_of_tiny_jobs_drains_with_results_and_history(kv):
    queue, count = Queue(kv, "{a}"), 0
    with suppress(QuotaExceeded):
        for count in range(1000):
            await queue.put(count)
    assert 20 < count < 999
    for _ in range(count):
        async with await take(queue) as job:
            await job.finish(kv.atomic().put(f"{{a}}:{job.value}", "sent"))
    assert len((await kv.list("{a}:", limit=1000)).entries) == count
    with pytest.raises(QuotaExceeded):
        await queue.put(0)


async def test_delayed_jobs_are_renewed_retried_and_buried(kv, monkeypatch):
    monkeypatch.setattr(layout, "_WINDOW", 2)  # The worker has to move the delayed jobs.
    queue = Queue(kv, "{a}")
    for number in range(4):
        await queue.put(number, delay=0.001)
    await fill(kv)
    for _ in range(8):
        job = await take(queue, max_attempts=2, backoff=0.001)
        lease = job._attempt._taken.lease
        assert await lease._renew(DEADLINE_SECONDS)
        await kv.delete(lease.key)
        assert await lease._renew(DEADLINE_SECONDS)
        async with job:
            raise ValueError
    assert (await queue.statistics()).dead == 4


async def test_withdrawals_succeed_and_additions_are_refused(kv):
    cache, sessions = Cache(kv, "{a}", ttl=60), SessionStore(kv, name="{a}", ttl=60)
    flags, lock = FeatureFlags(kv, "flag{a}"), Lock(kv, "{a}")
    await cache.set("page", 1, tags=["tag"])
    (token, session), held = await sessions.create("ann"), await lock.acquire()
    await flags.turn_on("one")
    await flags.turn_on("two")
    await fill(kv)

    await cache.invalidate("tag")
    assert await cache.get("page") is None
    await kv.delete(f"{{a}}:{session.id}:refreshed")
    loaded = await sessions.refresh(token)  # A request does this before it can log out.
    assert (loaded, loaded.refreshed) == (session, False)
    assert await sessions.destroy(token, retire=True)
    assert await held._ticket.lease._renew(DEADLINE_SECONDS)
    assert await lock.release(held)
    await flags.turn_off("one")
    await flags.update("two", enabled=False)
    assert [flag.enabled for flag in await flags.list()] == [False, False]

    adding = kv.atomic().put("{a}", 1)
    cache.invalidate_in(adding, "tag")
    for call in (adding.commit(), sessions.create("bob"), lock.acquire(), flags.turn_on("one")):
        with pytest.raises(QuotaExceeded):
            await call


async def test_beyond_the_headroom_a_worker_finishes_its_job_and_waits(kv, caplog):
    queue = Queue(kv, "{a}")
    first, _ = await queue.put(1), await queue.put(2)
    async with await take(queue):
        await fill(kv, 4 * QUOTA_BYTES)
    assert await queue.get(first) is None
    taking = asyncio.create_task(take(queue))
    await eventually(lambda: "waits for space in the store" in caplog.text)
    await cancel(taking)


async def test_beyond_the_headroom_users_can_still_log_out(kv):
    sessions = SessionStore(kv, name="{a}", ttl=60)
    (ann, _), (bob, _) = await sessions.create("ann"), await sessions.create("bob")
    await fill(kv, 4 * QUOTA_BYTES)
    assert await sessions.destroy(ann, retire=True)
    assert await sessions.destroy(bob)
    assert [await sessions.get(token) for token in (ann, bob)] == [None, None]
