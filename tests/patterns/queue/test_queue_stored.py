"""Queues that commit 0fcd557 has stored, and workers of this commit that share a queue."""

import json
from typing import Any

import pytest

from kvorum import KV, IndexEntry
from kvorum.patterns import Queue
from kvorum.patterns.queue import layout
from tests.support.client.jobs import finish, take

TIME = "20261225T200914.045940Z"


async def store(kv: KV, place: str, value: str, **notes: Any) -> None:
    """Write a job and its place with a copy, as 0fcd557 did. The value is also the ID."""
    place = f"{place}:{value}"
    metadata = json.dumps({"place": place, **notes}).encode()
    unique = [IndexEntry("queue.q", notes["key"], unique=True)] if "key" in notes else []
    await kv.put(f"queue:q:job:{value}", value, metadata=metadata, index_entries=unique)
    await kv.put(f"queue:q:place:{place}", value, metadata=metadata)


async def test_jobs_in_every_state_are_found(memory: KV) -> None:
    await store(memory, f"ready:Z8:{TIME}:0", "waiting", key="k")
    await store(memory, f"later:{TIME}:Z4:1", "due", errors=["ValueError: no"])
    await store(memory, f"later:{TIME}:a0:0", "weekly", key="s", every_ms=604_800_000)
    await memory.put(f"queue:q:hold:later:{TIME}:a0:0:weekly", None, ttl=1000)
    await store(memory, f"ready:a0:{TIME}:0", "orphan")
    await memory.delete(f"queue:q:place:ready:a0:{TIME}:0:orphan")
    await memory.put(f"queue:q:place:running:{TIME}:a0:1:orphan", None)
    await store(memory, f"ready:a0:{TIME}:10", "dead", errors=["ValueError: no"])
    await memory.delete(f"queue:q:place:ready:a0:{TIME}:10:dead")
    await memory.put("queue:q:dead:dead", None)

    queue = Queue(memory, "q")
    found = await queue.statistics()
    assert (found.waiting, found.delayed, found.running, found.dead) == (3, 1, 0, 1)
    assert await queue.put("again", key="k") == "waiting"
    assert await queue.schedule("s", "weekly", every=604_800) == "weekly"
    assert await finish(queue, 3) == ["due", "waiting", "orphan"]
    assert [(dead.id, dead.attempts) async for dead in queue.dead()] == [("dead", 10)]
    assert await queue.retry("dead")
    assert await finish(queue, 1) == ["dead"]
    assert await queue.delete("weekly")
    assert (await memory.list("queue:")).entries == ()


async def test_a_moved_job_is_not_done_after_an_old_program_has_deleted_it(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(layout, "_WINDOW", 3)
    for value in "abcd":
        await store(memory, f"later:{TIME}:a0:0", value)
    queue = Queue(memory, "q")
    await take(queue)
    assert await memory.exists(f"queue:q:place:ready:a0:{TIME}:0:b")
    await memory.delete("queue:q:job:b")  # 0fcd557 does not know the new place
    assert sorted(await finish(queue, 2)) == ["c", "d"]


@pytest.mark.parametrize("has_token", [False, True], ids=["0fcd557", "bd444b56"])
async def test_a_schedule_is_ended_while_a_worker_of_each_format_runs_it(
    memory: KV, has_token: bool
) -> None:
    """An old worker writes null to its running place, and would not read the replacement."""
    waiting, running = f"later:{TIME}:a0:0", f"running:{TIME}:a0:1:weekly"
    holder = {"owner": "host:7", "token": "0123456789abcdef"}
    await store(memory, waiting, "weekly", key="s", every_ms=604_800_000)
    await memory.delete(f"queue:q:place:{waiting}:weekly")
    await memory.put(f"queue:q:place:{running}", holder if has_token else None)
    await memory.put(f"queue:q:hold:{running}", holder, ttl=1000)

    queue = Queue(memory, "q")
    assert (await queue.statistics()).running == 1
    assert await queue.unschedule("s")
    assert await queue.schedules() == []
    assert await memory.exists("queue:q:next:weekly") == has_token
    assert await memory.exists("queue:q:job:weekly") == has_token
