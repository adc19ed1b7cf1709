"""After `clear`, a cache has no old value, whatever its size and its running computations."""

import asyncio
from typing import Any

import pytest

from kvorum import KV, limits
from kvorum.patterns import Cache, batch_delete, batch_put
from kvorum.patterns.cache import writer
from tests.support.client.caches import Source, keys_of


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "size"),
    [(limits.MAX_RANGE_RECORDS + 1, 1), (limits.MAX_REPLACED_BYTES // 10**6 + 2, 10**6)],
)
async def test_more_entries_than_a_transaction_can_delete(
    memory: KV, count: int, size: int
) -> None:
    entries = ((f"cache:pages:e:{number}", "x" * size) for number in range(count))
    (await batch_put(memory, entries)).raise_for_failures()
    await Cache(memory, "pages", ttl=60).clear()
    assert await keys_of(memory) == []


async def test_a_running_computation_is_neither_stored_nor_shared(memory: KV) -> None:
    pages, source = Cache(memory, "pages", ttl=60), Source(open=False)
    early = asyncio.create_task(pages.get_or_compute(1, source.compute))
    await source.begun.wait()
    await Cache(memory, "pages", ttl=60).clear()
    late = asyncio.create_task(pages.get_or_compute(1, source.compute))
    source.go.set()
    assert (await early, await late, await pages.get(1)) == (1, 2, 2)


async def test_a_value_that_was_computed_from_an_old_entry_does_not_stay(
    memory: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cache(memory, "pages", ttl=60, near_cache={"max_staleness": 3600}) as pages:

        async def compute_and_delete(kv: KV, keys: list[str], timeout: float | None) -> Any:
            if "cache:pages:e:menu" in keys:
                assert await pages.get_or_compute("home", lambda: pages.get("menu")) == "old"
                assert await pages.get("home") == "old"
            return await batch_delete(kv, keys, timeout=timeout)

        monkeypatch.setattr(writer, "batch_delete", compute_and_delete)
        await pages.set("menu", "old")
        await pages.clear()
        assert (await pages.get("home"), await pages.get("menu")) == (None, None)
