"""Each caller owns its results and its arguments: changing them affects no other caller."""

from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import fields, is_dataclass
from typing import Any

from kvorum import KV
from kvorum.patterns import (
    Cache,
    Collection,
    Expiring,
    FeatureFlags,
    Index,
    NearCache,
    Paginator,
    Queue,
    Session,
    SessionStore,
    Unique,
    batch_get,
)
from tests.conformance.helpers import HOUR, A, T, present
from tests.conformance.with_tasks import concurrently

type Reads = dict[str, Callable[[], Awaitable[Any]]]
MARK = "changed by a caller"


def value() -> dict[str, Any]:
    return {"name": "ann", "items": [{"tags": ["original"]}]}


def change(result: object) -> None:
    """Put the mark into every list, dict and set that a result contains."""
    if isinstance(result, Session):  # Its data is read-only, but a shallow copy is not.
        change(dict(result.data))
    elif isinstance(result, dict):
        change(tuple(result.values()))
        result[MARK] = 1
    elif isinstance(result, list | set):
        change(tuple(result))
        result.append(MARK) if isinstance(result, list) else result.add(MARK)
    elif isinstance(result, tuple):
        for item in result:
            change(item)
    elif is_dataclass(result):
        change(tuple(getattr(result, one.name) for one in fields(result)))


async def all_of(items: AsyncIterator[Any]) -> list[Any]:
    return [item async for item in items]


async def reads_of_the_store(kv: KV, given: Any, near: NearCache) -> Reads:
    async def read_twice(txn: Any) -> Any:
        change((await txn.get(A), await txn.list(A)))
        return await txn.get(A), await txn.list(A)

    async def in_transaction() -> Any:
        return await kv.transaction().run(read_twice)

    async def watched() -> Any:
        async with kv.watch(key=A, since=revision - 1) as watch:
            return await anext(watch)

    async def peeked() -> Any:
        entry = await near.get(A)
        try:
            return near.peek(A)
        except KeyError:  # The store has not confirmed the copy in time.
            return entry

    async def in_batch() -> Any:
        return (await batch_get(kv, [A])).found

    revision = await kv.put(A, given)
    return {
        "get": lambda: kv.get(A),
        "get_value": lambda: kv.get_value(A),
        "get with a lease": lambda: kv.get(A, consistency="lease"),
        "list": lambda: kv.list(A),
        "scan": lambda: all_of(kv.scan(A)),
        "history": lambda: all_of(kv.history(A, limit=1)),
        "atomic": lambda: kv.atomic().get(A).list(A).commit(),
        "transaction": in_transaction,
        "watch": watched,
        "batch_get": in_batch,
        "NearCache.get": lambda: near.get(A),
        "NearCache.peek": peeked,
        "Paginator.page": Paginator[Any](kv, A).page,
    }


async def reads_of_records(kv: KV, given: Any) -> Reads:
    async def of_job() -> Any:
        return present(await queue.get(job)).value

    indexes = {"name": Unique("name", type=str), "same": Index("name", type=str)}
    people = Collection[Any](kv, f"{T}people", indexes=indexes)
    expiring, queue = Expiring[Any](kv, f"{T}codes", ttl=HOUR), Queue[Any](kv, f"{T}jobs")
    sessions = SessionStore(kv, ttl=HOUR, name=f"{T}session")
    await people.put(1, given)
    await expiring.put("a", given)
    job = await queue.put(given)
    token, created = await sessions.create("ann", data=given)
    change(created)
    return {
        "Collection.get": lambda: people.get(1),
        "Collection.get_many": lambda: people.get_many([1]),
        "Collection.get_by": lambda: people.get_by("name", "ann"),
        "Collection.list": people.list,
        "Collection.find": lambda: people.find("same", "ann"),
        "Collection.scan": lambda: all_of(people.scan()),
        "Expiring.get": lambda: expiring.get("a"),
        "Queue.get": of_job,
        "SessionStore.get": lambda: sessions.get(token),
        "SessionStore.refresh": lambda: sessions.refresh(token),
        "SessionStore.update": lambda: sessions.update(token, {"visited": True}),
        "SessionStore.of_user": lambda: sessions.of_user("ann"),
    }


async def reads_of_flags(flags: FeatureFlags, given: Any, label: str) -> Reads:
    def local(read: Callable[[], Any]) -> Callable[[], Awaitable[Any]]:
        async def call() -> Any:
            return read()

        return call

    await flags.wait_for(0)
    await flags.set("menu", percentage=100, variants={"new": given})
    change(await flags.edit("other", lambda old: old.replace(variants={"a": []}), create=True))
    flag = present(await flags.get("menu"))
    return {
        f"value of {label}": local(lambda: flags.value("menu", None, {})),
        f"explain of {label}": local(lambda: flags.explain("menu")),
        f"evaluate_all of {label}": local(flags.evaluate_all),
        f"Flag.evaluate of {label}": local(flag.evaluate),
        f"get of {label}": lambda: flags.get("menu"),
        f"list of {label}": flags.list,
        f"read_all of {label}": flags.read_all,
    }


async def reads_of_cache(cache: Cache[Any], given: Any, label: str) -> Reads:
    async def compute() -> Any:
        return value()

    await cache.set("stored", given)
    return {
        f"get of {label}": lambda: cache.get("stored"),
        f"get_many of {label}": lambda: cache.get_many(["stored"]),
        f"get_or_compute of {label}": lambda: cache.get_or_compute("computed", compute),
        f"cached of {label}": cache.cached(key=lambda: "decorated")(compute),
    }


async def is_shared(read: Callable[[], Awaitable[Any]]) -> bool:
    """Whether a change of one result shows in that of a concurrent or a later caller."""
    results = await concurrently(lambda _: read(), range(3))
    for _ in range(2):
        change(results.pop())
        results.append(await read())
        assert "original" in repr(contents(results[-1]))
        if MARK in repr(contents(results)):
            return True
    return False


def contents(result: object) -> object:
    """Include the fields that a `repr` hides, such as the data of a session."""
    if is_dataclass(result):
        return [contents(getattr(result, one.name)) for one in fields(result)]
    return [contents(one) for one in result] if isinstance(result, list | tuple) else result


async def test_changing_a_result_affects_no_other_caller(kv: KV) -> None:
    given, shared = value(), FeatureFlags(kv, f"{T}shared", stale_after=HOUR)
    async with (
        NearCache(kv, T) as near,
        FeatureFlags(kv, f"{T}own") as flags,
        Cache[Any](kv, f"{T}far", ttl=HOUR) as far_cache,
        Cache[Any](kv, f"{T}near", ttl=HOUR, near_cache=True) as near_cache,
    ):
        reads = {
            # Their first check uses the written flag, because the copy is not loaded yet.
            **await reads_of_flags(shared, given, "shared flags"),
            **await reads_of_flags(flags, given, "flags in a block"),
            **await reads_of_the_store(kv, given, near),
            **await reads_of_records(kv, given),
            **await reads_of_cache(far_cache, given, "a cache"),
            **await reads_of_cache(near_cache, given, "a cache with a near cache"),
        }
        change(given)
        assert [name for name, read in reads.items() if await is_shared(read)] == []
