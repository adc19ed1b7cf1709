"""Jobs at a time, jobs with a schedule, and jobs that queue their own key again."""

import asyncio
import json
import sys
import zoneinfo
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime, timedelta, timezone
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from kvorum import KV, InvalidArgument, LimitExceeded, SyncKV, keys
from kvorum.patterns import Queue, sync
from kvorum.patterns.queue import records, scheduled_jobs
from kvorum.patterns.queue.layout import JobPlace
from kvorum.patterns.queue.schedules import Cron, Every
from kvorum_node.group.log_clock import LogClock
from tests.support.client.jobs import finish, take
from tests.support.client.log_clock import StopClock

BERLIN = ZoneInfo("Europe/Berlin")
YEARLY = {"cron": "30 9 1 7 *", "timezone": "Europe/Berlin"}


async def due(kv: KV) -> datetime:
    """From when on the only delayed job can be taken. Its hold must expire then."""
    [hold] = await kv.list("queue:q:hold:later:")
    time = keys.parse_time(JobPlace.parse(hold.key.removeprefix("queue:q:hold:")).time)
    assert hold.expires_at is not None
    assert abs(hold.expires_at - time) < timedelta(seconds=30)
    return time


async def skip_delay(kv: KV) -> None:
    [hold] = await kv.list("queue:q:hold:later:")
    await kv.delete(hold.key)


@pytest.fixture
def without_time_zones(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for name in ["tzdata", *(name for name in sys.modules if name.startswith("tzdata."))]:
        monkeypatch.setitem(sys.modules, name, None)
    zoneinfo.reset_tzpath([])
    ZoneInfo.clear_cache()
    yield
    zoneinfo.reset_tzpath()


async def test_a_job_waits_for_its_time_and_the_past_means_now(memory: KV) -> None:
    queue, now = Queue(memory, "q"), datetime.now(BERLIN)
    await queue.put("tomorrow", at=now + timedelta(days=1))
    assert await due(memory) - (now + timedelta(days=1)) == timedelta()
    await queue.put("first")
    atomic = memory.atomic()
    queue.put_to(atomic, "past", at=datetime.min.replace(tzinfo=BERLIN))
    await atomic.commit()
    soon = datetime.now(UTC) + timedelta(milliseconds=30)
    await queue.put("soon", at=soon)
    assert await finish(queue, 3) == ["first", "past", "soon"]
    assert datetime.now(UTC) >= soon - timedelta(milliseconds=2)  # the store counts milliseconds


async def test_wrong_times_are_refused(memory: KV) -> None:
    queue, now = Queue(memory, "q"), datetime.now(UTC)
    with pytest.raises(InvalidArgument, match="needs a time zone"):
        await queue.put(1, at=now.replace(tzinfo=None))
    with pytest.raises(InvalidArgument, match="not both"):
        await queue.put(1, at=now, delay=1)
    with pytest.raises(LimitExceeded, match="the time until at"):
        await queue.put(1, at=datetime.max.replace(tzinfo=UTC))


@pytest.mark.parametrize(
    ("cron", "after", "runs"),
    [
        ("30 9 * * mon", "01-01 00:00+01", ["01-05 09:30+01", "01-12 09:30+01"]),
        ("@weekly", "01-01 00:00+01", ["01-04 00:00+01"]),
        # On March 29, 03:00 follows 01:59.
        ("0 9 * * *", "03-28 08:00+01", ["03-28 09:00+01", "03-29 09:00+02"]),
        ("30 2 * * *", "03-28 12:00+01", ["03-29 03:00+02", "03-30 02:30+02"]),
        ("30 * * * *", "03-29 01:00+01", ["03-29 01:30+01", "03-29 03:30+02"]),
        # On October 25, 02:00 follows 02:59.
        ("0 9 * * *", "10-24 08:00+02", ["10-24 09:00+02", "10-25 09:00+01"]),
        ("30 2 * * *", "10-24 12:00+02", ["10-25 02:30+02", "10-26 02:30+01"]),
        ("30 2 * * *", "10-25 02:10+01", ["10-26 02:30+01"]),
        ("30 * * * *", "10-25 02:00+02", ["10-25 02:30+02", "10-25 02:30+01", "10-25 03:30+01"]),
    ],
)
def test_cron_follows_the_clocks_of_its_time_zone(cron: str, after: str, runs: list[str]) -> None:
    time = datetime.fromisoformat(f"2026-{after}").astimezone(UTC)
    for run in runs:
        time = Cron(cron, "Europe/Berlin").next_run(time)
        assert time == datetime.fromisoformat(f"2026-{run}")


@pytest.mark.parametrize(("cron", "hour"), [("0 */2 * * FRI", 2), ("*/30 1 * * FRI", 1)])
def test_cron_counts_the_hours_of_a_day_without_a_midnight(cron: str, hour: int) -> None:
    run = Cron(cron, "Africa/Cairo").next_run(datetime(2027, 4, 29, tzinfo=UTC))
    assert run == datetime(2027, 4, 30, hour, tzinfo=ZoneInfo("Africa/Cairo"))


def test_an_interval_counts_from_1970() -> None:
    daily, midnight = Every(timedelta(days=1)), datetime(2026, 12, 23, tzinfo=UTC)
    assert daily.next_run(midnight - timedelta(hours=12)) == midnight
    assert daily.next_run(midnight) == midnight + timedelta(days=1)


async def test_a_worker_plans_the_next_run_of_a_cron_job(memory: KV) -> None:
    queue = Queue(memory, "q")
    job_id = await queue.schedule("k", "report", **YEARLY)
    assert await queue.schedule("k", "report", cron=" 30  9 1 7 *\n", timezone=BERLIN) == job_id
    year = (await due(memory)).year
    assert await due(memory) == datetime(year, 7, 1, 9, 30, tzinfo=BERLIN)
    await skip_delay(memory)
    async with await take(queue) as job:
        again = await queue.put("again", key="k")
    assert again == job.id == job_id  # the schedule keeps its key
    assert await due(memory) == datetime(year + 1, 7, 1, 9, 30, tzinfo=BERLIN)
    assert await queue.schedule("k", "report", cron=YEARLY["cron"]) == job_id
    assert (await due(memory)).hour == 9


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "either every or cron"),
        ({"every": 1, "cron": "@daily"}, "either every or cron"),
        ({"every": 1, "timezone": "UTC"}, "use cron"),
        ({"cron": "0 0 9 * * *"}, "five fields"),
        ({"cron": "1" * 5000 + " * * * *"}, "at most 1,000 characters"),
        ({"cron": "0 24 * * *"}, "bad hour"),
        ({"cron": "0 0 */20 * 1#5"}, "no day matches"),
        ({"cron": "@daily", "timezone": "europe/berlin"}, "does not know the time zone"),
        ({"cron": "@daily", "timezone": "../Europe"}, "does not know the time zone"),
        ({"cron": "*/90 * * * *"}, "step above 60 for the minute.*every="),
        ({"cron": "0 1,0-23/36 * * *"}, "step above 24 for the hour"),
        ({"cron": "@daily", "timezone": timezone(timedelta(hours=1))}, "must be a name"),
    ],
)
async def test_wrong_schedules_are_refused(memory: KV, options: Any, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        await Queue(memory, "q").schedule("k", 1, **options)


@pytest.mark.parametrize(
    ("days", "stored"), [("SAT-SUN", "SAT-7"), ("1,5-0", "1,5-7"), ("SUN-SUN", "SUN-SUN")]
)
async def test_a_range_of_days_can_end_with_sunday(memory: KV, days: str, stored: str) -> None:
    await (queue := Queue(memory, "q")).schedule("k", 1, cron=f"*/60 9 * * {days}")
    assert [job.schedule for job in await queue.schedules()] == [f"*/60 9 * * {stored} (UTC)"]


async def test_a_stored_schedule_with_a_long_step_still_runs(memory: KV) -> None:
    await (queue := Queue(memory, "q")).schedule("k", 1, cron="*/60 0 1 1 *")
    for entry in await memory.list("queue:q:", type="bytes"):
        if entry.metadata:
            notes = entry.metadata.replace(b"*/60", b"*/90")
            await memory.put(entry.key, entry.value, metadata=notes, type="bytes")
    await skip_delay(memory)
    assert await finish(queue, 1) == [1]
    assert [job.schedule for job in await queue.schedules()] == ["*/90 0 1 1 * (UTC)"]


async def test_a_machine_without_time_zones_leaves_the_job_to_others(
    memory: KV, request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture
) -> None:
    queue = Queue(memory, "q")
    await queue.schedule("k", "report", **YEARLY)
    await skip_delay(memory)
    request.getfixturevalue("without_time_zones")
    with pytest.raises(InvalidArgument, match="pip install --upgrade tzdata"):
        await queue.schedule("other", "report", **YEARLY)
    await Queue(memory, "utc").schedule("k", "report", cron="@daily")
    await queue.put("other", priority=-1)
    assert await finish(queue, 1) == ["other"]
    assert "cannot run here" in caplog.text
    zoneinfo.reset_tzpath()
    request.getfixturevalue("monkeypatch").undo()
    await skip_delay(memory)
    job = await take(queue)
    assert (job.value, job.attempt) == ("report", 1)


async def test_a_failed_run_does_not_delay_the_next_one(memory: KV, stop_clock: StopClock) -> None:
    queue = Queue(memory, "q")
    minutes = ((datetime.now(UTC).minute + later) % 60 for later in (20, 25, 30))
    await queue.schedule("k", "report", cron=f"{','.join(map(str, minutes))} * * * *")
    first = await due(memory)
    stop_clock(first + timedelta(minutes=1))
    async with await take(queue, backoff=3600):
        raise ValueError("no")
    assert await due(memory) == first + timedelta(minutes=5)
    stop_clock(first + timedelta(minutes=6))
    async with await take(queue) as job:
        pass
    assert (job.attempt, job.errors) == (2, ("ValueError: no",))
    assert job.due_at == first + timedelta(minutes=5)
    assert await due(memory) == first + timedelta(minutes=10)


@pytest.mark.parametrize("max_attempts", [1, 2])
async def test_a_run_is_not_left_out_because_the_last_one_fails_slowly(
    memory: KV, max_attempts: int
) -> None:
    queue = Queue(memory, "q")
    await queue.schedule("k", "report", every=0.02)
    async with await take(queue, max_attempts=max_attempts):
        await asyncio.sleep(0.05)
        failed_at = datetime.now(UTC)
        raise ValueError("no")
    [place] = await memory.list("queue:q:place:later:")
    assert keys.parse_time(place.key.split(":")[4]) < failed_at


async def test_a_cron_job_survives_an_old_worker(memory: KV) -> None:
    """Up to d1382d0, a worker deletes a finished job without `every_ms`, and drops other notes."""
    queue = Queue(memory, "q")
    job_id = await queue.schedule("k", "report", **YEARLY)
    [record] = await memory.list("queue:q:job:")
    notes = json.loads(record.metadata)
    old = json.dumps({name: notes[name] for name in ("place", "key", "every_ms")}).encode()
    for entry in await memory.list("queue:q:place:"):
        await memory.put(entry.key, entry.value, metadata=old)
    await skip_delay(memory)
    assert await finish(queue, 1) == ["report"]
    assert (await due(memory)).year == 2070
    assert await queue.schedule("k", "report", **YEARLY) == job_id
    assert await due(memory) < datetime.now(UTC) + timedelta(days=367)


async def test_the_attempts_of_a_run_share_an_id_and_a_time(memory: KV) -> None:
    queue, seen = Queue(memory, "q"), list[tuple[str, datetime]]()
    await queue.schedule("k", "report", **YEARLY)
    first = await due(memory)
    for _ in range(3):
        await skip_delay(memory)
        async with await take(queue, max_attempts=2) as job:
            seen.append((job.run_id, job.due_at))
            raise ValueError("no")
    assert seen[0] == seen[1] == (seen[0][0], first)
    assert seen[2][0] != seen[0][0]
    assert await queue.retry(seen[0][0])  # the dead copy of the first run
    job = await take(queue)
    assert (job.run_id, job.due_at) == seen[0]


async def test_a_replacement_keeps_a_run_that_is_due(memory: KV) -> None:
    queue = Queue(memory, "q")
    await queue.schedule("k", "old", every=0.001)
    [before] = await queue.schedules()
    while (await queue.statistics()).delayed:
        pass
    await queue.schedule("k", "new", **YEARLY)
    async with await take(queue) as job:
        pass
    assert (job.value, job.run_id) == ("new", before.run_id)
    assert (await due(memory)).month == 7


@pytest.mark.parametrize("ending", ["finish", "fail", "release", "die"])
async def test_a_schedule_is_replaced_while_it_runs(memory: KV, ending: str) -> None:
    queue = Queue(memory, "q")
    await queue.schedule("k", "old", every=0.001)
    job = await take(queue, backoff=0.001)
    await queue.schedule("k", "new", **YEARLY)
    assert [(one.value, one.state) for one in await queue.schedules()] == [("new", "running")]
    if ending == "release":
        await job._attempt.release()
    elif ending == "die":
        await memory.delete(job._attempt._taken.lease.key)
    else:
        # The clock of a worker lags by the time that `take` has needed. It would plan a run of the
        # old schedule for a moment before the replacement, and such a run is kept.
        job._attempt._taken._epoch += timedelta(minutes=1)
        async with job:
            if ending == "fail":
                raise ValueError("no")
            await job.finish(memory.atomic().put("result", 1))
    if ending != "finish":
        async with await take(queue) as again:
            pass
        assert (again.value, again.attempt) == ("new", 1 if ending == "release" else 2)
        assert ending == "fail" or again.run_id == job.run_id
    assert await memory.exists("result") == (ending == "finish")
    assert (await due(memory)).month == 7
    assert len(await memory.list("queue:")) == 3


async def test_a_replacement_is_applied_after_the_run_of_an_old_worker(memory: KV) -> None:
    queue = Queue(memory, "q")
    await queue.schedule("k", "old", **YEARLY)
    await skip_delay(memory)
    job = await take(queue)
    await queue.schedule("k", "new", every=0.001)
    job._attempt._taken.finish_in(finishing := memory.atomic())
    await finishing.commit()  # The next run of the old schedule is more than a year away.
    assert await finish(queue, 1) == ["new"]


async def test_a_replacement_that_is_applied_in_an_idle_store_is_not_late(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = Queue(memory, "q")
    await queue.schedule("k", "old", **YEARLY)
    await skip_delay(memory)
    taken = (await take(queue))._attempt._taken
    await queue.schedule("k", "new", every=0.001)
    taken.finish_in(finishing := memory.atomic())
    await finishing.commit()

    async def an_hour_after_the_last_write(*args: Any) -> records.Located:
        found = await records.locate(*args)
        return replace(found, at=found.at - timedelta(hours=1))

    monkeypatch.setattr(scheduled_jobs, "locate", an_hour_after_the_last_write)
    await taken.tidy_up()
    holds = await memory.list("queue:q:hold:")
    assert all(hold.expires_at - hold.updated_at < timedelta(minutes=1) for hold in holds)
    assert await finish(queue, 1) == ["new"]


async def test_a_run_can_finish_after_its_schedule_was_ended(memory: KV) -> None:
    queue = Queue(memory, "q")
    await queue.schedule("k", "report", every=0.001)
    async with await take(queue) as job:
        ended = [await queue.unschedule("k"), await queue.unschedule("k"), await queue.schedules()]
        await job.finish(memory.atomic().put("result", 1))
    assert ended == [True, False, []]
    assert [entry.key for entry in await memory.list("")] == ["result"]


async def test_a_replacement_in_an_idle_store_is_not_late(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = Queue(memory, "q")
    await queue.schedule("k", "report", cron="0 0 1 1 *")
    for name in ("now_ms", "peek_ms"):  # Five minutes pass without a write.
        read = getattr(LogClock, name)
        monkeypatch.setattr(LogClock, name, lambda *a, read=read, **k: read(*a, **k) + 300_000)
    await queue.schedule("k", "report", **YEARLY)
    assert (await due(memory)).month == 7


async def test_a_late_commit_does_not_delay_the_next_run(memory: KV) -> None:
    queue = Queue(memory, "q")
    await queue.schedule("k", "report", **YEARLY)
    await skip_delay(memory)
    async with await take(queue) as job:
        job._attempt._taken._epoch -= timedelta(minutes=5)
        with job._attempt.finishing(atomic := memory.atomic()):
            job._attempt._taken._epoch += timedelta(minutes=5)  # an outage
            await atomic.commit()
    assert (await due(memory)).month == 7


async def test_a_running_job_passes_its_key_on(kv: KV) -> None:
    queue = Queue(kv, "q")
    first = await queue.put(1, key="k")
    async with await take(queue, backoff=0.001):
        second = await asyncio.create_task(Queue(kv, "q").put(2, key="k", delay=1000))
        third = await queue.put(3, key="k")
        raise ValueError("no")
    async with await take(queue) as job:  # Its next attempt adds no further job.
        fourth = await queue.put(4, key="k")
    assert job.id == first != second == third == fourth
    await skip_delay(kv)
    async with await take(queue) as job:
        atomic = kv.atomic()
        queue.put_to(atomic, job.value + 10, key="k")
        await job.finish(atomic)
    assert await finish(queue, 1) == [12]
    assert (await kv.list("queue:")).entries == ()


async def test_a_job_that_waits_for_another_attempt_keeps_its_key(memory: KV) -> None:
    queue = Queue(memory, "q")
    first = await queue.put(1, key="k")
    async with await take(queue):
        raise ValueError("no")
    assert await queue.put(2, key="k") == first


def test_a_job_in_a_thread_passes_its_key_on(sync_kv: SyncKV) -> None:
    queue = sync.Queue(sync_kv, "q")
    first = queue.put(1, key="k")
    with next(queue.consume()):
        with ThreadPoolExecutor(1) as other:
            by_other = other.submit(queue.put, 2, key="k").result()
        by_job = queue.put(3, key="k")
    assert by_other == first != by_job
    with next(queue.consume()) as job:
        value = job.value
    assert value == 3
