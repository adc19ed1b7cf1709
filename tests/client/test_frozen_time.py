"""Stores work in tests that freeze the time, and keep their own time."""

import asyncio
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from freezegun import freeze_time

import kvorum
from kvorum import SyncKV, SyncTransaction, patterns
from kvorum.patterns import sync
from kvorum.testing import advance
from tests.support.programs import run_program

MONDAY = datetime(2030, 1, 7, tzinfo=UTC)
HOUR = timedelta(hours=1)


def travel(date: datetime):
    import time_machine  # noqa: PLC0415 - only in the extra `test-all`

    return time_machine.travel(date, tick=False)


@pytest.fixture(params=[freeze_time, pytest.param(travel, marks=pytest.mark.slow)])
def freeze(request):
    return request.param


def wait_in_every_way(kv: SyncKV) -> None:
    """Each part needs a timer or a timeout to end."""
    jobs, done = sync.Queue(kv, "frozen"), []
    jobs.put("January")
    jobs.run(lambda job: done.append(job.value), until_empty=True)
    assert done == ["January"]

    def conflict_forever() -> None:

        def body(tx: SyncTransaction) -> None:
            tx.get("count")
            kv.submit(lambda store: store.add("count")).result()
            tx.put("count", 0)

        kv.transaction(timeout=0.2).run(body)

    with pytest.raises((kvorum.Conflict, kvorum.DeadlineExceeded)):
        conflict_forever()

    with sync.Lock(kv, "frozen"):
        assert sync.Lock(kv, "frozen", wait=0.05).acquire() is None

    with kv.watch("code") as watch:
        watch.begin()
        kv.put("code", 1, ttl=0.01)
        assert [next(watch).kind, next(watch).kind] == ["put", "expire"]

    limiter = sync.RateLimiter(kv, "frozen", limit=1, window=0.05)
    assert all(limiter.acquire("ann") for _ in range(2))


def test_blocking_calls_that_wait_come_to_an_end(blocking: SyncKV, freeze) -> None:
    with freeze(MONDAY):
        wait_in_every_way(blocking)


def test_a_jump_of_the_date_ends_nothing(blocking: SyncKV, freeze) -> None:
    blocking.put("code", 1, ttl=600)
    with sync.Lock(blocking, "jump") as held, sync.FeatureFlags(blocking) as flags:
        flags.set("sale", percentage=100)
        for date in MONDAY, MONDAY.replace(year=2000):
            with freeze(date):
                assert held.is_held
                assert flags.is_enabled("sale")
                assert 0 < blocking.ttl("code") <= 600


def test_a_directory_reads_the_real_clock(tmp_path: Path) -> None:
    with freeze_time("2099-01-01"), kvorum.open_sync(tmp_path) as kv:
        written = kv.atomic().put("a", 1).commit()
    assert written.at.year < 2099


def test_kvorum_can_be_imported_while_the_time_is_frozen() -> None:
    program = """
from freezegun import freeze_time
with freeze_time("2030-01-07"):
    import kvorum
    from kvorum.patterns.sync import Lock
    with kvorum.open_sync(target) as kv, Lock(kv, "a"):
        print(Lock(kv, "a", wait=0.05).acquire())
"""
    assert run_program(program, "memory:") == ["None"]


async def test_asyncio_works_with_the_option_of_freezegun() -> None:
    with freeze_time(MONDAY, real_asyncio=True):
        async with kvorum.open("memory:") as kv:
            limiter = patterns.RateLimiter(kv, "frozen", limit=1, window=0.05)
            assert all([await limiter.acquire("ann") for _ in range(2)])
            writer = asyncio.create_task(kv.put("ready", 1))
            while not await kv.exists("ready"):  # These reads must let the writer run.
                pass
            await writer


@pytest.mark.slow
def test_a_week_of_sessions_limits_and_schedules() -> None:
    with freeze_time(MONDAY) as frozen, kvorum.open_sync("memory:") as kv:
        sessions = sync.SessionStore(kv, ttl=3 * HOUR, lifetime=72 * HOUR)
        exports = sync.RateLimiter(kv, "exports", limit=1, window=24 * HOUR)
        jobs = sync.Queue(kv, "jobs")
        jobs.schedule("report", "report", cron="30 9 * * MON-FRI", timezone="Europe/Berlin")
        jobs.schedule("backup", "backup", every=24 * HOUR)
        jobs.put("newsletter", at=MONDAY + 50.5 * HOUR)
        tokens = {user: sessions.create(user)[0] for user in ("active", "idle")}
        last_seen, allowed, runs = {}, [], []

        for hour in range(1, 7 * 24 + 1):
            frozen.tick(HOUR)
            advance(kv, HOUR)
            if sessions.refresh(tokens["active"]):
                last_seen["active"] = hour
            if sessions.get(tokens["idle"]):
                last_seen["idle"] = hour
            if exports.check("ann"):
                allowed.append(hour)
            if hour == 100:
                jobs.put("reminder", at=datetime.now(UTC) + 1.5 * HOUR)
            while jobs.jobs("waiting").jobs:
                with closing(jobs.consume()) as taking, next(taking) as job:
                    runs.append((job.value, datetime.now(UTC)))

    def hours_of(name: str) -> list[float]:
        return [(time - MONDAY) / HOUR for value, time in runs if value == name]

    assert last_seen == {"idle": 2, "active": 71}
    assert allowed == [1 + 24 * day for day in range(7)]
    assert hours_of("report") == [9 + 24 * day for day in range(5)]
    assert hours_of("backup") == [24 * day for day in range(1, 8)]
    assert (hours_of("newsletter"), hours_of("reminder")) == ([51], [102])
