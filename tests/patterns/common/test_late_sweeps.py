"""Patterns that wait for an expiry, on a store whose sweeps are busy with other records."""

import asyncio

import pytest

from kvorum import KV
from kvorum.patterns import Election, Queue, Semaphore
from kvorum.patterns.queue import search
from kvorum.patterns.shared.wait_queue import LEADS
from tests.support.client.jobs import worker
from tests.support.client.outages import connect
from tests.support.eventually import DEADLINE_SECONDS, eventually

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def no_sweeps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvorum_node.group.housekeeping.Housekeeper._sweep", lambda _: None)
    monkeypatch.setattr("kvorum.patterns.shared.late_expiry.GRACE_SECONDS", 0.02)


@pytest.mark.parametrize("permits", [1, 2])
async def test_a_caller_gets_the_permit_of_a_dead_holder_after_an_outage(
    kv: KV, permits: int
) -> None:
    other, connection = connect(kv)
    for number, ttl in enumerate((1, 3600)[:permits]):
        await kv.put(f"semaphore:s:holder{number}", None, ttl=ttl)

    async def acquire() -> None:
        async with Semaphore(other, "s", permits=permits, ttl=3600):
            assert await kv.get("semaphore:s:holder0") is None

    async with asyncio.timeout(DEADLINE_SECONDS), kv.watch("semaphore:") as watch:
        acquiring = asyncio.create_task(acquire())
        await anext(watch)
        connection.is_down = True
        await kv.touch("semaphore:s:holder0", 1.3)
        await eventually(lambda: connection.refused or acquiring.done())
        connection.is_down = False
        await acquiring


async def test_an_observer_notices_that_the_leader_has_died(kv: KV) -> None:
    await kv.put("election:e:first", {"owner": "first"}, ttl=0.3, metadata=LEADS)
    async with asyncio.timeout(DEADLINE_SECONDS):
        async for leader in Election(kv, "e").observe():
            if leader is None:
                break


async def test_a_worker_takes_delayed_jobs(kv: KV, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "_IDLE_SECONDS", 3600)
    queue, done = Queue(kv, "emails"), list[str]()
    await queue.put("much later", delay=3600)
    await queue.put("read", delay=0.2)
    async with worker(queue, done, lease=3600):
        await eventually(lambda: done == ["read"])
        await queue.put("at once")
        await eventually(lambda: len(done) == 2)
        await queue.put("watched", delay=0.2)
        await eventually(lambda: len(done) == 3)
