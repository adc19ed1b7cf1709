"""A full store uses up no attempts, and a refused job runs again only when there is space."""

import asyncio
import json
from datetime import UTC, datetime, timedelta

import pytest

import kvorum
from kvorum import QuotaExceeded, keys
from kvorum._programs.admin.access import AccessAdmin
from kvorum.patterns import FinalError, Queue
from kvorum.patterns.permissions import prefixes
from kvorum.patterns.queue import intake, layout, listing, search
from kvorum.patterns.queue.failures import Failure
from kvorum_node.requests.shortage import Quota, Shortage
from tests.patterns.queue import child_handlers
from tests.support.client.jobs import finish, take, worker
from tests.support.eventually import cancel, eventually
from tests.support.node.secured import secured_node

ONCE = {"max_attempts": 1, "backoff": 0.001}


class Space:
    shortage = None

    def fill(self, *, has_headroom=True):
        self.shortage = Shortage(QuotaExceeded("full"), has_headroom)

    def free(self):
        self.shortage = None


@pytest.fixture
def space(monkeypatch):
    space = Space()
    monkeypatch.setattr(Quota, "refusal", lambda _: space.shortage)
    monkeypatch.setattr(intake, "_RETRY_SECONDS", 0.02)
    return space


async def test_refused_jobs_wait_without_writes_while_others_drain(kv, space, monkeypatch, caplog):
    monkeypatch.setattr(layout, "_WINDOW", 2)  # No kind of job may hide another kind.
    monkeypatch.setattr(listing, "_PLACE_WINDOW", 2)
    monkeypatch.setattr(search, "_PARKED_SECONDS", 0.1)
    queue, began, done = Queue(kv, "a"), [], []
    for _ in range(5):
        await queue.put("writes", priority=1)
        await queue.put("reads", delay=0.05)
        await queue.put("tomorrow", delay=86_400)

    async def handle(job):
        began.append(job.value)
        if job.value == "writes":
            await kv.add("count")
        done.append((job.attempt, job.errors))

    async def workers_try_again():
        caplog.clear()
        await eventually(lambda: caplog.text.count("wait for space") > 5)

    space.fill()
    stop = asyncio.Event()
    async with asyncio.TaskGroup() as workers:
        for _ in range(2):
            workers.create_task(queue.run(handle, concurrency=2, stop=stop, **ONCE))
        await eventually(lambda: len(done) == 5)
        await workers_try_again()
        places = (await kv.list("queue:a:place:later:")).entries
        await workers_try_again()
        assert (await kv.list("queue:a:place:later:")).entries == places
        waiting = (await queue.jobs("waiting")).jobs
        assert [job.value for job in waiting] == ["writes"] * 5
        assert waiting[0].due_at < datetime.now(UTC) + timedelta(hours=1)
        assert len(began) == 10
        space.free()
        await eventually(lambda: len(done) == 10)
        stop.set()
    assert (len(began), done) == (15, [(1, ())] * 10)


@pytest.mark.slow
@pytest.mark.parametrize("processes", [False, True])
@pytest.mark.parametrize("handler", [child_handlers.pack, child_handlers.pack_async])
async def test_each_kind_of_worker_leaves_the_job_until_there_is_space(
    tmp_path, space, handler, processes
):
    async with kvorum.open(tmp_path) as kv:
        outcomes = []
        await Queue(kv, "a").put("book")
        for step in (space.fill, space.fill, space.free):
            step()
            await Queue(kv, "a").run(
                handler, processes=processes, until_empty=True, on_outcome=outcomes.append, **ONCE
            )
        assert [(one.state, one.attempt) for one in outcomes] == [("released", 1), ("finished", 1)]


async def test_finish_waits_for_the_headroom_until_its_timeout(kv, space, caplog):
    queue = Queue(kv, "a")
    await queue.put(1)
    async with await take(queue, **ONCE) as job:
        space.fill(has_headroom=False)
        with pytest.raises(QuotaExceeded):
            await job.finish(kv.atomic().add("results"), timeout=1.9)
        finishing = asyncio.create_task(job.finish(kv.atomic().add("results")))
        await eventually(lambda: finishing.done() or "waits for the store" in caplog.text)
        space.fill(has_headroom=True)
        await finishing
    assert ((await kv.get("results")).value, await queue.get(job.id)) == (1, None)


async def test_parked_jobs_that_an_old_worker_has_moved_hide_no_others(kv, space, monkeypatch):
    monkeypatch.setattr(layout, "_WINDOW", 2)
    queue, queue_keys, done = Queue(kv, "a"), layout.QueueKeys("a"), []
    for _ in range(3):
        await queue.put("writes", priority=1)
    space.fill()

    async def handle(job):
        if job.value == "writes":
            await kv.add("count")
        done.append(job.value)

    await queue.run(handle, until_empty=True, backoff=1000)
    for hold in await kv.list(queue_keys.holds):
        await kv.delete(hold.key)
    parked, _ = await queue_keys.read_area(kv, "later", 10, None)
    assert await queue_keys.make_ready(kv, parked)  # 0.8.0 does this if many jobs are due.
    space.free()
    await queue.put("reads")
    space.fill()
    await Queue(kv, "a").run(handle, until_empty=True, **ONCE)
    assert done == ["reads"]
    assert (await queue.statistics()).dead == 0


async def test_old_workers_read_the_true_time_of_the_run_after_a_refused_one(kv):
    queue = Queue(kv, "a")
    job_id = await queue.schedule("report", 1, every=600)
    for hold in await kv.list("queue:a:hold:"):
        await kv.delete(hold.key)
    async with await take(queue, backoff=3600):
        raise QuotaExceeded("full")
    notes = json.loads((await kv.get(f"queue:a:job:{job_id}")).metadata)
    assert keys.parse_time(notes["first_due"]) == (await queue.get(job_id)).due_at


async def test_a_job_waits_for_the_partition_that_it_writes_to(memory):
    await memory.namespaces.create("shop", quota=200_000, partitions=2)
    home, other = (memory.namespace(f"shop/{number}") for number in range(2))
    queue, began, outcomes = Queue(home, "a"), [], []
    await queue.put(1)
    await other.put("upload", bytes(100_000), type="bytes")

    async def handle(job):
        began.append(job.attempt)
        await other.put("invoice", 1)

    working = asyncio.create_task(queue.run(handle, on_outcome=outcomes.append, **ONCE))
    await eventually(lambda: len(outcomes) > 2)
    await memory.namespaces.set("shop", quota=2_000_000)
    await eventually(lambda: outcomes[-1].state == "finished")
    await cancel(working)
    assert began == [1, 1]


async def test_the_backoff_doubles_if_the_worker_cannot_ask_the_full_store(kv):
    queue = Queue(kv, "a")
    await queue.put(1)
    for seconds in (1000, 2000, 3600):
        async with await take(queue, max_attempts=1, backoff=1000):
            raise QuotaExceeded("full", namespace="of-another-cluster")
        [hold] = await kv.list("queue:a:hold:")
        assert await kv.ttl(hold.key) == pytest.approx(seconds, abs=100)
        await kv.delete(hold.key)


async def test_a_refused_run_of_a_schedule_outlasts_a_replacement(kv):
    queue = Queue(kv, "a")
    job_id = await queue.schedule("report", "old", cron="0 0 1 1 *")
    await kv.delete((await kv.list("queue:a:hold:")).entries[0].key)
    async with await take(queue, **ONCE):
        raise QuotaExceeded("full")
    await queue.schedule("report", "new", cron="0 0 2 1 *")
    assert await finish(queue, 1) == ["new"]
    assert b"refusals" not in (await kv.get(f"queue:a:job:{job_id}")).metadata


@pytest.mark.slow
async def test_a_lease_that_expires_beyond_the_headroom_costs_no_attempt(kv, space, caplog):
    queue, done = Queue(kv, "a"), []
    await queue.put(1)

    async def run_until_cancelled():
        async with await take(queue, lease=1, **ONCE):
            space.fill(has_headroom=False)
            await asyncio.Event().wait()

    running = asyncio.create_task(run_until_cancelled())
    await eventually(lambda: "waits for the store" in caplog.text)
    async with worker(Queue(kv, "a"), done, **ONCE):
        await eventually(lambda: caplog.text.count("waits for space") > 5)
        space.free()
        await running
        await eventually(lambda: done == [1])


@pytest.mark.slow
async def test_the_role_of_a_queue_is_enough_to_wait_for_space(tmp_path):
    async with (
        secured_node(tmp_path) as node,
        AccessAdmin([node.address], security=node.security("administrator")) as admin,
        kvorum.open(node.address, tls=node.certificates.tls(), token=node.tokens["writer"]) as kv,
    ):
        await admin.put_role("writer", write=prefixes("queue:a"))
        queue = Queue(kv, "a")
        await queue.put(1)
        async with await take(queue, **ONCE):
            raise QuotaExceeded("full", namespace="forbidden")
        assert await finish(queue, 1) == [1]


def test_a_refusal_is_found_inside_other_errors():
    wrapped, final, cycle = RuntimeError(), FinalError(), RuntimeError()
    wrapped.__cause__ = final.__cause__ = QuotaExceeded("full")
    cycle.__cause__ = cycle
    errors = wrapped, ExceptionGroup("tasks", [wrapped]), final, cycle
    assert [Failure.of(error).counts for error in errors] == [False, False, True, True]


async def test_jobs_of_groups_are_cancelled_deleted_and_run(memory, space):
    queue = Queue(memory, "a")
    ids = [await queue.put(number, group="g") for number in range(4)]
    space.fill()
    running = await take(queue)
    assert await queue.delete(ids[0])
    assert await queue.cancel(ids[1])
    assert await queue.delete(ids[2])
    async with running:
        pass
    assert [await queue.pause("g"), await queue.resume("g")] == [True, True]
    assert await finish(queue, 1) == [3]
