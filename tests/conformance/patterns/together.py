"""Calls of patterns that are sent at once: by `together`, or by tasks."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, cast

from kvorum import KV, SyncKV
from kvorum.patterns import Cache, Collection, batch_get
from tests.conformance.helpers import A, B, T, present
from tests.conformance.with_tasks import IS_BLOCKING, concurrently


async def at_once(kv: KV, *functions: Callable[[], Awaitable[Any]]) -> list[Any]:
    if IS_BLOCKING:
        return list(cast("SyncKV", kv).together(*functions))
    return await concurrently(lambda function: function(), functions)


async def test_hits_misses_and_reads_of_many_keys(kv: KV) -> None:
    async def page(name: str) -> str:
        async def compute() -> str:
            computed.append(name)
            return name

        return await pages.get_or_compute(name, compute)

    async def record(is_lazy: bool) -> Any:
        [entry] = await books.get_many(iter([1]) if is_lazy else [1])
        return present(entry).value

    async def keys() -> tuple[str, ...]:
        return (await batch_get(kv, [A, B])).missing

    pages, computed = Cache[str](kv, f"{T}pages", ttl=300), list[str]()
    books = Collection[Any](kv, f"{T}books", indexes={})
    await books.put(1, "book")
    await kv.put(A, 1)
    for _ in range(2):
        results = await at_once(
            kv,
            *(partial(page, name) for name in "abac"),
            *(partial(record, is_lazy) for is_lazy in (False, True, False)),
            keys,
        )
        assert results == [*"abac", "book", "book", "book", (B,)]
    assert sorted(computed) == ["a", "b", "c"]
