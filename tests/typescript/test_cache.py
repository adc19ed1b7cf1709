"""Inherited tags in the cache of the TypeScript package, alone and together with Python."""

import asyncio
from functools import partial
from pathlib import Path
from uuid import UUID

import pytest
from pydantic import BaseModel

from kvorum.patterns import Cache
from tests.support.node.secured import SecuredNode
from tests.support.typescript import both

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

MONTH_MS = 30 * 86_400_000


def cache(name: str, ttl_ms: int = 900_000) -> str:
    return f"new Cache(kv, '{name}', {{ttlMs: {ttl_ms}, maxTtlMs: {MONTH_MS}}})"


USES = [
    "inner.getOrCompute(key + 'new', [key], () => 1)",
    "inner.getOrCompute(key + 'stored', [], () => 1)",
    "inner.getOrCompute(key + 'new', [key], () => Promise.reject(1)).catch(() => 1)",
    "inner.getOrCompute(key + 'new', [], () => inner.get(key + 'stored'))",
    "inner.set(key + 'new', 1, [key])",
]


async def test_an_entry_inherits_tags(example: Path, node: SecuredNode) -> None:
    async with both(example, node) as (kv, ts):
        pages = Cache(kv, "pages", ttl=900)
        for name, ttl_ms in ("pages", 900_000), ("users", 900_000), ("users", MONTH_MS):
            outer, inner = cache("pages", ttl_ms), Cache(kv, name, ttl=900)
            for number, use in enumerate(USES):
                key = f"{name}{ttl_ms}-{number}"
                await inner.set(f"{key}stored", 1, tags=[key])
                compute = f"async () => ((inner) => {use})({cache(name)}).then(() => 'page')"
                await ts(f"{outer}.getOrCompute(key, [], {compute})", key=key)
                assert await pages.get(key) == await ts(f"{outer}.get(key)", key=key) == "page"
                await inner.invalidate(key)
                assert await pages.get(key) is await ts(f"{outer}.get(key)", key=key) is None


async def test_callers_that_share_a_computation_inherit_its_tags(
    example: Path, node: SecuredNode
) -> None:
    pages = cache("pages")
    name = f"() => {pages}.getOrCompute('name', ['t'], () => 1)"
    menu = f"() => {pages}.getOrCompute('menu', [], {name})"
    async with both(example, node) as (kv, ts):
        await ts(f"Promise.all([...'abc'].map((key) => {pages}.getOrCompute(key, [], {menu})))")
        ours = Cache(kv, "pages", ttl=900)
        assert len(await ours.get_many([*"abc"])) == 3
        await ours.invalidate("t")
        assert await ours.get_many([*"abc"]) == {}


@pytest.mark.parametrize("ttl_ms", [900_000, MONTH_MS])
async def test_a_page_of_many_parts_is_stored(
    example: Path, node: SecuredNode, ttl_ms: int
) -> None:
    uses = f"[...Array(1030).keys()].map((key) => {cache('pages')}.get(String(key)))"
    compute = f"async () => (await Promise.all({uses})).length"
    async with both(example, node) as (kv, ts):
        pages = Cache(kv, "pages", ttl=900)
        await pages.set_many(dict.fromkeys(range(1030), 1), tags=lambda key: [UUID(int=key)])
        assert await ts(f"{cache('pages', ttl_ms)}.getOrCompute('all', [], {compute})") == 1030
        await pages.get_or_compute("ours", partial(pages.get, "all"), stale_while_revalidate=60)
        read = f"Promise.all(['all', 'ours'].map((key) => {cache('pages')}.get(key)))"
        assert await ts(read) == [1030, 1030]
        await pages.invalidate(UUID(int=1029))
        assert (await ts(read), await pages.get_many(["all", "ours"])) == ([None, None], {})


async def test_an_entry_inherits_tags_from_other_partitions(
    example: Path, node: SecuredNode
) -> None:
    pages, others = cache("{pages}"), ", ".join(cache(f"{{{name}}}") for name in "abcd")
    compute = f"Promise.all([{others}].map((other) => other.set('a', 1, ['t']))).then(() => 1)"
    async with both(example, node, partitions=4) as (kv, ts):
        ours = Cache(kv, "{pages}", ttl=900)
        for name in "abcd":
            await ts(f"{pages}.getOrCompute('home', [], () => {compute})")
            assert await ours.get("home") == await ts(f"{pages}.get('home')") == 1
            await Cache(kv, f"{{{name}}}", ttl=900).invalidate("t")
            assert await ours.get("home") is await ts(f"{pages}.get('home')") is None


async def test_an_entry_with_an_outdated_input_is_not_stored(
    example: Path, node: SecuredNode
) -> None:
    pages = cache("pages")
    compute = f"{pages}.set('a', 1, ['t']).then(() => {pages}.invalidate('t')).then(() => 1)"
    async with both(example, node) as (kv, ts):
        assert await ts(f"{pages}.getOrCompute('home', [], () => {compute})") == 1
        assert not await kv.exists("cache:pages:e:home")
        assert not await kv.exists("cache:pages:l:home")


class Book(BaseModel):
    year: int = 1815


async def test_the_entries_of_python_and_of_the_first_format(
    example: Path, node: SecuredNode
) -> None:
    async with both(example, node) as (kv, ts):
        pages, users = Cache(kv, "pages", ttl=900), Cache(kv, "users", ttl=900)

        @pages.cached(key=lambda: "book")
        async def book() -> Book:
            await users.get_or_compute("name", partial(asyncio.sleep, 0), tags=["t"])
            return Book()

        await book()
        ask = f"{cache('pages')}.getOrCompute('book', [], () => 'computed')"
        assert await ts(ask) == {"year": 1815}
        await ts(f"{cache('users')}.invalidate('t')")
        assert await ts(ask) == "computed"
        await kv.put("cache:pages:e:book", "old", ttl=900, metadata=b'{"tags":{}}')
        assert await ts(f"[await {cache('pages')}.get('book'), await {ask}]") == ["old", "computed"]


async def test_a_key_that_two_functions_of_python_share_is_a_miss(
    example: Path, node: SecuredNode
) -> None:
    async def old() -> int:
        return 100

    async def new() -> int:
        return 119

    async with both(example, node) as (kv, ts):
        cached = Cache(kv, "pages", ttl=900).cached(key=lambda: "price")
        for function, found in (old, 100), (new, None):
            await cached(function)()
            assert await ts(f"{cache('pages')}.get('price')") == found
        assert await ts(f"{cache('pages')}.getOrCompute('price', [], () => 120)") == 120
