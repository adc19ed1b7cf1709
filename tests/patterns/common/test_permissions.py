"""Each pattern works with only the prefixes of `permissions.prefixes`."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from importlib import import_module
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from django.core.management import call_command
from django.test import override_settings

import kvorum
from kvorum import KV, InvalidArgument, PermissionDenied, patterns
from kvorum._programs.admin.access import AccessAdmin
from kvorum.integrations.django.management.commands.kvorum_worker import Command
from kvorum.integrations.shared_store import close_shared_stores
from kvorum.patterns import chunked
from kvorum.patterns.permissions import KINDS, prefixes
from tests.integrations import django_site
from tests.support.client.jobs import finish, take
from tests.support.node.secured import secured_node

type Use = Callable[[KV, KV, str], Awaitable[None]]
"""Gets a store that may write the pattern, one that may read it, and the name."""


async def use_cache(kv: KV, reader: KV, name: str) -> None:
    async def compute() -> int:
        return 1

    cache = patterns.Cache(kv, name, ttl=60, near_cache=True)
    try:
        await cache.invalidate("tag")
        await cache.get_or_compute("a", compute, tags=["tag"], stale_while_revalidate=60)
        assert await patterns.Cache(reader, name, ttl=60).get("a") == await cache.get("a") == 1
        assert await cache.delete("a")
        cached = cache.cached()(compute)
        assert (await cached(), await cached.forget(), await cached()) == (1, True, 1)
        assert await cache.set_many({"b": 2, "c": 3}, tags=["tag"])
        assert await patterns.Cache(reader, name, ttl=60).get_many(["b"]) == {"b": 2}
        assert await cache.get_many(["c"]) == {"c": 3}

        @cache.cached(ignore=["store"])
        async def size(store: KV, order: dict[str, int]) -> int:
            return len(order)

        assert (await size(kv, {"b": 1, "a": 1}), await size.forget(kv, {"b": 1, "a": 1})) == (2, 1)
        await cache.clear()
        assert not await cached.forget()
    finally:
        await cache.close()


async def use_chunked(kv: KV, reader: KV, name: str) -> None:
    for data in (b"old", b"new"):
        await chunked.put(kv, name, data, chunk_bytes=2)
    assert await chunked.get(reader, name) == b"new"
    assert await chunked.delete(kv, name)


async def use_collection(kv: KV, reader: KV, name: str) -> None:
    indexes = {"mail": patterns.Unique("mail")}
    await patterns.Collection(kv, name).create("1", {"mail": "ann"})
    await patterns.Collection(kv, name, indexes=indexes).reindex()
    assert await patterns.Collection(reader, name, indexes=indexes).get_by("mail", "ann")
    readable = patterns.Collection(reader, name, indexes=indexes)
    entry = await reader.transaction().run(lambda txn: readable.get_from(txn, 1))
    assert entry
    assert await readable.get_many([1, 2]) == (entry, None)


async def use_counter(kv: KV, reader: KV, name: str) -> None:
    for of in (None, "a:b"):
        await patterns.Counter(kv, name, of=of).add()
        assert await patterns.Counter(reader, name, of=of).get() == 1


async def use_election(kv: KV, reader: KV, name: str) -> None:
    async for term in patterns.Election(kv, name, candidate="ann"):
        async with term:
            assert await patterns.Election(reader, name).leader() == "ann"
        break


async def use_expiring(kv: KV, reader: KV, name: str) -> None:
    await patterns.Expiring(kv, name, ttl=60).put("a", 1)
    assert await patterns.Expiring(reader, name, ttl=60).ttl("a")
    assert await patterns.Expiring(kv, name, ttl=60).get_and_delete("a")


async def use_flags(kv: KV, reader: KV, name: str) -> None:
    await patterns.FeatureFlags(kv, name).set("a", users=["bob"])
    await patterns.FeatureFlags(kv, name).add_users("a", ["ann"])
    revision = await patterns.FeatureFlags(kv, name).remove_users("a", ["bob"])
    async with patterns.FeatureFlags(reader, name) as flags:
        await flags.wait_for(revision)
        assert flags.is_enabled("a", {"user_id": "ann"})
        assert flags.evaluate_all({"user_id": "bob"}) == {"a": False}


async def use_lock(kv: KV, reader: KV, name: str, **permits: Any) -> None:
    kind = patterns.Semaphore if permits else patterns.Lock
    async with kind(kv, name, **permits):
        waited = await kind(kv, name, wait=0.05, **permits).acquire()
        line = await kind(reader, name, **permits).line()
    assert (waited, len(line.holders)) == (None, 1)


async def use_queue(kv: KV, reader: KV, name: str) -> None:
    queue = patterns.Queue(kv, name)
    await queue.schedule("yearly", 0, cron="@yearly")
    job_id = await queue.put(1, key="a", delay=0.05)  # The worker has to watch.
    async with await take(queue, max_attempts=1):
        raise ValueError("no")
    assert (await patterns.Queue(reader, name).statistics()).dead == 1
    assert await queue.retry(job_id)
    assert await queue.put(2, key="a") == job_id
    assert await finish(queue, 1) == [1]


async def use_rate_limiter(kv: KV, _: KV, name: str) -> None:
    """A node treats each call of a rate limit as a write."""
    limiter = patterns.RateLimiter(kv, name, limit=2, window=60)
    await limiter.check("ann")
    assert (await limiter.peek("ann")).remaining == 1
    await limiter.reset("ann")
    assert await limiter.acquire(42)
    assert (await limiter.peek(42)).allowed


async def use_semaphore(kv: KV, reader: KV, name: str) -> None:
    await use_lock(kv, reader, name, permits=1)


async def use_sessions(kv: KV, reader: KV, name: str) -> None:
    sessions = patterns.SessionStore(kv, name=name, ttl=60)
    token, _ = await sessions.create(42, data={"a": 1}, ttl=600)
    assert await sessions.pop(token, "a") == 1
    rotated = await sessions.rotate(token)
    assert rotated is not None
    assert await patterns.SessionStore(reader, name=name, ttl=60).get(rotated)
    assert await sessions.destroy_all(42) == 1


async def use_sharded_counter(kv: KV, reader: KV, name: str) -> None:
    await patterns.ShardedCounter(kv, name).add()
    assert await patterns.ShardedCounter(reader, name).get() == 1


async def use_stream(kv: KV, reader: KV, name: str) -> None:
    stream, readable = patterns.Stream(kv, name, max_length=1), patterns.Stream(reader, name)
    await stream.append(1)
    entries = readable.read()
    assert (await anext(entries)).value == 1
    async with stream.writer() as out:
        await out.append(2)
    assert [entry.value async for entry in entries] == [2]
    assert [entry.value for entry in await readable.last(5)] == [2]
    await stream.delete()


@pytest.mark.slow
async def test_a_role_can_use_its_pattern_and_no_other(tmp_path: Path) -> None:
    async with (
        secured_node(tmp_path) as node,
        AccessAdmin([node.address], security=node.security("administrator")) as admin,
        kvorum.open(node.address, tls=node.certificates.tls(), token=node.tokens["writer"]) as kv,
        kvorum.open(node.address, tls=node.certificates.tls(), token=node.tokens["reader"]) as r,
    ):
        for kind in (kind for kind in KINDS if kind not in ("celery", "channels", "django_tasks")):
            use: Use = globals()[f"use_{kind}"]
            name = "invoice:7" if kind in ("lock", "semaphore", "election", "chunked") else kind[:4]
            await admin.put_role("writer", write=prefixes(f"{kind}:{name}"))
            await admin.put_role("reader", read=prefixes(f"{kind}:{name}"))
            await use(kv, r, name)
            with pytest.raises(PermissionDenied):
                await use(r, r, name)
            # The key of a counter has no final colon, and a role has only prefixes.
            with pytest.raises(PermissionDenied):
                await use(kv, r, "other" if kind == "counter" else f"{name}0")
        await admin.put_role("writer", write=prefixes("lock:invoice:*"))
        await use_lock(kv, kv, "invoice:70")
        with pytest.raises(PermissionDenied):
            await use_lock(kv, kv, "invoices")


@pytest.mark.slow
async def test_a_role_can_run_the_tasks_of_django(tmp_path: Path) -> None:
    def run_task() -> object:
        result = import_module("tests.integrations.django_example_tasks").echo.enqueue()
        call_command(Command(), "--until-empty", stdout=StringIO())
        return result.task.get_result(result.id).status

    django_site.configure()
    backend = "kvorum.integrations.django.tasks.KvorumBackend"
    async with (
        secured_node(tmp_path) as node,
        AccessAdmin([node.address], security=node.security("administrator")) as admin,
    ):
        await admin.put_role("writer", write=prefixes("django_tasks"))
        credentials = {"tls": node.certificates.tls(), "token": node.tokens["writer"]}
        with override_settings(
            KVORUM={"target": node.address, **credentials},
            TASKS={"default": {"BACKEND": backend, "QUEUES": ["default", "mails"]}},
        ):
            try:
                assert await asyncio.to_thread(run_task) == "SUCCESSFUL"
            finally:
                await asyncio.to_thread(close_shared_stores)


def test_each_pattern_with_a_name_has_a_kind() -> None:
    named = {
        name.removeprefix("Feature").replace("SessionStore", "sessions").lower()
        for name in patterns.__all__
        if inspect.isclass(found := getattr(patterns, name))
        and {"kv", "name"} <= inspect.signature(found.__init__).parameters.keys()
    }
    assert named == {kind.replace("_", "") for kind in KINDS} - {
        "celery",
        "channels",
        "chunked",
        "djangotasks",
    }


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("flags", ["flag:"]),
        ("sessions", ["session:", "session.user"]),
        ("queue:*", ["queue:", "queue."]),
        ("lock:{a}%", ["lock:{a}%25:"]),
        ("counter:views:*", ["counter:views:"]),
        ("counter:views:a:b", ["counter:views:a%3Ab"]),
    ],
)
def test_names_can_be_left_out_or_shortened(pattern: str, expected: list[str]) -> None:
    assert prefixes(pattern) == expected


@pytest.mark.parametrize(
    ("pattern", "message"),
    [
        ("queue", "lacks a name"),
        ("flags:", "lacks a name"),
        ("queue:mails:", "':' is not allowed"),
        ("lock:*:7", "only possible at the end"),
        ("collection:*", "keys of other patterns"),
    ],
)
def test_a_mistake_grants_nothing(pattern: str, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        prefixes(pattern)
