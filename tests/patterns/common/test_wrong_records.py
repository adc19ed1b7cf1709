"""A record that another program has written wrongly is reported, and affects only itself."""

import asyncio
import json
from typing import Any

import pytest

from kvorum import KV, IndexEntry
from kvorum.errors import DecodeError
from kvorum.patterns import Cache, Collection, FeatureFlags, Flag, Job, Lock, Queue, SessionStore
from tests.support.eventually import DEADLINE_SECONDS, eventually

pytestmark = pytest.mark.slow

Log = pytest.LogCaptureFixture

NO_OBJECTS = [b"", b"\xff", b"{", b"null", b"[1]", b'"x"', b"1e999", b"[" * 2000]
TIME = "20200101T000000.000000Z"
PLACE = f"ready:a0:{TIME}:0:ID"
WRONG_PLACES = [
    "ready:ID",
    "later:2020-01-01T00:00:00Z:a0:0:ID",
    *(f"running:{TIME}:a0:{attempts}:ID" for attempts in ("00", "x", "-1", "9" * 900)),
    f"ready:\udcff:{TIME}:0:ID",
]
WRONG_NOTES = [
    {"place": 1},
    {"place": PLACE + "other"},
    *({name: value} for name in ("key", "traceback", "first_due") for value in (7, "\ud800")),
    *({"errors": value} for value in (None, [1], ["\ud800"])),
    *({"every_ms": value} for value in (0, -1, "5", 10**30, float("nan"))),
    {"every_ms": 1000, "first_due": "99991231T235959.999999Z"},
    {"cron": "* * * * *"},
    {"cron": 1, "timezone": "UTC"},
]


def encoded(**fields: Any) -> bytes:
    return json.dumps(fields).encode()


async def put_job(kv: KV, id: str, place: str, metadata: bytes, value: bytes = b'"kept"') -> None:
    metadata = metadata.replace(b"ID", id.encode())
    adding = kv.atomic().put(f"queue:q:job:{id}", value, metadata=metadata, type="bytes")
    await adding.put(f"queue:q:place:{place.replace('ID', id)}", None).commit()


async def work_off(queue: Queue[Any]) -> list[Any]:
    values = []

    async def handle(job: Job[Any]) -> None:
        values.append((job.value, job.due_at)[0])

    async with asyncio.timeout(DEADLINE_SECONDS):
        await queue.run(handle, until_empty=True, max_attempts=1, stop=asyncio.Event())
    return values


@pytest.mark.parametrize("is_watching", [False, True])
async def test_wrong_jobs_die_and_can_be_retried(kv: KV, caplog: Log, is_watching: bool) -> None:
    jobs = [(place, encoded(place=place)) for place in WRONG_PLACES]
    jobs += [(PLACE, encoded(**{"place": PLACE} | notes)) for notes in WRONG_NOTES]
    jobs += [("ready:ID", encoded(place=PLACE))]
    jobs += [(PLACE, metadata) for metadata in (*NO_OBJECTS, b"{}")]
    queue, stop, done = Queue(kv, "q"), asyncio.Event(), []

    async def handle(job: Job[Any]) -> None:
        done.append(job.value)

    async with asyncio.TaskGroup() as workers:
        for _ in range(2 * is_watching):
            workers.create_task(queue.run(handle, stop=stop))
        for number, job in enumerate(jobs):
            await put_job(kv, f"j{number}", *job)
            await eventually(lambda n=number: not is_watching or f":j{n}' is dam" in caplog.text)
        await queue.put("good")
        await eventually(lambda: done or not is_watching)
        stop.set()
    assert done + await work_off(queue) == ["good"]

    dead = (await queue.jobs("dead", limit=1000)).jobs
    assert len(dead) == len(jobs)
    assert all(job.errors[0].startswith("'queue:q:") for job in dead)
    await queue.retry_dead()
    assert await work_off(queue) == ["kept"] * len(dead)
    assert (await kv.list()).entries == ()


async def test_other_wrong_records_of_a_queue(kv: KV, caplog: Log) -> None:
    queue = Queue(kv, "q")
    good, nightly = await queue.put("good"), await queue.schedule("n", 1, every=10**9)
    [place] = await kv.list("queue:q:place:ready:")
    await kv.put(place.key, None, metadata=b"{}")
    stray = [f"place:ready:{good}", f"next:{nightly}", f"place:{PLACE}", "job:x", "dead:x"]
    for key in stray:
        await kv.put(f"queue:q:{key}", b"", type="bytes")
    await kv.put("elsewhere", 1, index_entries=[IndexEntry("queue.q", "e", unique=True)])
    assert await queue.schedules() == []
    await put_job(kv, "value", PLACE, encoded(place=PLACE), b"{")
    await put_job(kv, "time", "ready:0:17:0:ID", encoded(place="ready:0:17:0:ID"))
    for name, fields in {
        "zone": {"cron": "* * * * *", "timezone": "../x"},
        "cron": {"cron": "soon", "timezone": "UTC"},
        "key": {"cron": "soon", "timezone": "UTC", "key": "n"},
    }.items():
        await put_job(kv, name, PLACE, encoded(place=PLACE, **fields))

    assert await work_off(queue) == ["good"]
    assert [job.id for job in await queue.schedules()] == [nightly]
    assert len([job async for job in queue.dead()]) == (await queue.retry_dead()).retried == 4
    assert await queue.delete_dead() == 1
    for key in (*stray[:4], "job:value", "job:time", "job:zone", "job:cron", "job:key"):
        assert f"'queue:q:{key}'" in caplog.text
    assert "'elsewhere'" in caplog.text


async def test_a_wrong_catalog_is_named_in_the_error(memory: KV) -> None:
    for value in (*NO_OBJECTS, encoded(indexes={"i": 1}), encoded(reindexing=1)):
        await memory.put("collection:n", value, type="bytes")
        with pytest.raises(DecodeError, match="collection:n"):
            await Collection(memory, "n").put("1", {})


async def test_wrong_flags(kv: KV, caplog: Log) -> None:
    valid = json.loads(Flag("f", salt="f").encode())
    values = [*NO_OBJECTS, b"{}", *(encoded(**valid | {name: 10**400}) for name in valid)]
    records = {str(number): value for number, value in enumerate(values)}
    records |= dict.fromkeys(("", "a:b", "%"), encoded(**valid))

    def check_log() -> None:
        assert [name for name in records if f"'flag:{name}'" not in caplog.text] == []
        caplog.clear()

    async with FeatureFlags(kv) as watching:
        for name, value in records.items():
            await kv.put(f"flag:{name}", value, type="bytes")
        await watching.turn_on("good")
        assert watching.is_enabled("good")
        check_log()
    async with FeatureFlags(kv) as loaded:
        check_log()
        assert loaded.is_enabled("good")
        assert [flag.name for flag in await loaded.list()] == ["good"]
        check_log()


async def test_wrong_sessions_have_ended(kv: KV, caplog: Log) -> None:
    sessions, life = SessionStore(kv, ttl=600), {"user": "ann", "idle_ms": 1000, "ends": False}
    changes = [{"idle_ms": "1"}, {"idle_ms": 0}, {"idle_ms": 10**30}, {"created_ms": "1"}]
    wrong = [(part, value, 600) for part in ("life", "data") for value in NO_OBJECTS]
    wrong += [("life", encoded(**life | change), 600) for change in changes]
    for part, value, ttl in (*wrong, ("life", b"{}", 600), ("life", encoded(**life), None)):
        token, session = await sessions.create("ann")
        [old] = await kv.list(f"session:{session.id}:{part}")
        await kv.put(old.key, value, ttl=ttl, index_entries=old.index_entries, type="bytes")
        assert (await sessions.refresh(token), await sessions.update(token, a=1)) == (None, None)
        assert repr(old.key) in caplog.text
    token, good = await sessions.create("ann", replaces=token)
    await kv.put(f"session:{good.id}:refreshed", b"", type="bytes")
    assert await sessions.get(token) == good
    for number in range(101):
        await kv.put(f"other{number}", 1, index_entries=[IndexEntry("session.user", "ann:~")])
    assert [*await sessions.of_user("ann")] == [good]
    await sessions.destroy_all("ann")
    assert await sessions.get(token) is None
    assert "'other100'" in caplog.text


@pytest.mark.parametrize("near_cache", [False, True])
async def test_wrong_entries_of_a_cache_are_replaced(kv: KV, caplog: Log, near_cache: bool) -> None:
    async def compute() -> str:
        return "new"

    wrong = [*NO_OBJECTS[1:], encoded(tags=["t"]), encoded(tags={"t": 1}, at="noon")]
    await kv.put("cache:c:t:t", b"", type="bytes")
    await kv.put("cache:c:l:0", None)  # a lease that never ends
    async with (
        asyncio.timeout(DEADLINE_SECONDS),
        Cache(kv, "c", ttl=600, near_cache=near_cache) as cache,
    ):
        for number, metadata in enumerate(wrong):
            await kv.put(f"cache:c:e:{number}", "old", metadata=metadata)
            assert await cache.get_or_compute(str(number), compute, tags=["t"]) == "new"
            assert f"'cache:c:e:{number}'" in caplog.text
    assert "'cache:c:l:0'" in caplog.text


async def test_a_caller_without_an_owner_is_shown_by_its_key(kv: KV) -> None:
    for value in (*NO_OBJECTS, b"{}"):
        await kv.put("lock:l:1", value, type="bytes")
        assert [one.owner for one in (await Lock(kv, "l").line()).holders] == ["lock:l:1"]
