"""What a caller gives back during an outage is free as soon as the store answers again."""

import asyncio
from contextlib import aclosing, suppress

import pytest

from kvorum import Unavailable
from kvorum.patterns import Election, Lock, Queue, Semaphore
from kvorum.patterns.shared import releasing
from tests.support.client.jobs import take
from tests.support.client.outages import connect
from tests.support.eventually import DEADLINE_SECONDS, cancel, eventually

TTL_SECONDS = 1000


async def hold(kv, kind, work):
    if kind == "election":
        async with aclosing(aiter(Election(kv, "a", ttl=TTL_SECONDS))) as terms, await anext(terms):
            await work()
    elif kind == "job":
        async with await take(Queue(kv, "a"), lease=TTL_SECONDS, max_attempts=1):
            await work()
    elif kind == "semaphore":
        async with Semaphore(kv, "a", permits=1, ttl=TTL_SECONDS):
            await work()
    else:
        async with Lock(kv, "a", ttl=TTL_SECONDS):
            await work()


def is_releasing():
    return any(task.get_name() == "kvorum background" for task in asyncio.all_tasks())


@pytest.mark.parametrize("kind", ["lock", "semaphore", "election", "job"])
async def test_the_next_holder_does_not_wait_for_the_ttl(kv, kind):
    store, connection = connect(kv)
    await Queue(kv, "a").put(1)

    async def lose_the_connection():
        connection.is_down = True
        await asyncio.Event().wait()

    holding = asyncio.create_task(hold(store, kind, lose_the_connection))
    await eventually(lambda: connection.is_down)
    await cancel(holding)
    await eventually(lambda: connection.refused > 2)
    connection.is_down = False
    async with asyncio.timeout(DEADLINE_SECONDS):
        await hold(kv, kind, kv.revision)
    await eventually(lambda: not is_releasing())


async def test_a_late_release_does_not_affect_a_candidate_with_the_same_name(kv):
    store, connection = connect(kv)
    old, new = (aiter(Election(one, "a", candidate="web", ttl=TTL_SECONDS)) for one in (store, kv))
    async with aclosing(old), await anext(old):
        connection.is_down = True
    await eventually(is_releasing)
    async with aclosing(new), await anext(new) as term:
        connection.is_down = False
        await eventually(lambda: not is_releasing())
        await term.check(kv.atomic()).commit()


@pytest.mark.parametrize("end", ["ttl", "close"])
async def test_a_release_ends_with_the_ttl_or_the_store(memory, end):
    calls = []

    async def release():
        calls.append(None)
        await memory.revision()
        raise Unavailable("no leader")

    releasing.release_in_background(memory, release, 0.2 if end == "ttl" else TTL_SECONDS)
    await eventually(lambda: calls)
    if end == "close":
        await memory.close()
    await eventually(lambda: not is_releasing())


async def test_a_refused_caller_has_nothing_to_release(kv):
    store, connection = connect(kv)
    await hold(store, "lock", kv.revision)
    connection.is_down = True
    with suppress(Unavailable):
        await Lock(store, "a").acquire()
    assert connection.refused == 1
