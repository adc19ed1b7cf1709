"""Generates functions with the same name, and calls of them. Each call gets its own result."""

import asyncio
import json
from collections.abc import Callable, Iterator
from datetime import date
from decimal import Decimal
from itertools import count, permutations
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import kvorum
from kvorum import KV, SyncKV, patterns
from kvorum.patterns.sync import Cache

type Function = Callable[..., str]

SCALARS = st.sampled_from([None, 1, 1.0, True, "1", b"1", Decimal(1), date(2030, 1, 1), "dict"])
VALUES = st.recursive(
    SCALARS,
    lambda inner: (
        st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from("abc"), inner, min_size=1)
    ),
    max_leaves=4,
)
NUMBERS = count()


def mirrored(value: Any) -> Any:
    """An equal value whose dicts have the opposite order."""
    if isinstance(value, dict):
        return {key: mirrored(value[key]) for key in reversed(value)}
    return list(map(mirrored, value)) if isinstance(value, list) else value


def from_copied_code(table: str) -> Function:
    scope: dict[str, Any] = {"__name__": "views"}
    exec(f"def read(value): return {json.dumps(table)} + repr(value)", scope)
    function: Function = scope["read"]
    return function


def show(value: object, **options: object) -> str:
    return repr((value, options))


@pytest.fixture(scope="module")
def store() -> Iterator[SyncKV]:
    with kvorum.open_sync("memory:") as kv:
        yield kv


@settings(max_examples=30)
@given(count=st.integers(1, 4), calls=st.lists(VALUES, min_size=1, max_size=2))
@pytest.mark.slow
def test_no_function_gets_the_result_of_another(
    store: SyncKV, count: int, calls: list[Any]
) -> None:
    cache, functions = Cache(store, f"views{next(NUMBERS)}", ttl=60), []
    for number in range(count):
        function = from_copied_code(f"table {number}")
        functions.append((function, cache.cached()(function)))
        for plain, cached in functions:
            assert list(map(cached, calls)) == list(map(plain, calls))
        hits, result = cache.statistics.hits, cached(calls[-1])
        assert (cache.statistics.hits, result) == (hits + 1, function(calls[-1]))


def test_forget_reaches_all_functions_with_one_name(sync_kv: SyncKV) -> None:
    cache = Cache(sync_kv, "views", ttl=60)
    first, second = (cache.cached()(from_copied_code(table)) for table in "ab")
    for one, other in ((first, second), (second, first)):
        one(1)
        assert other.forget(1)
        assert not one.forget(1)


def test_a_function_can_call_another_one_with_its_key(sync_kv: SyncKV) -> None:
    cache = Cache(sync_kv, "views", ttl=60, lease=3600)

    @cache.cached()
    def length(items: Any) -> int:
        return length(list(items)) if isinstance(items, tuple) else len(items)

    assert (length((1, 2)), length((1, 2)), cache.statistics.computations) == (2, 2, 2)


@settings(max_examples=30)
@given(st.lists(st.tuples(VALUES, st.dictionaries(st.sampled_from("xy"), SCALARS)), max_size=3))
@pytest.mark.slow
def test_each_call_gets_its_own_result_until_it_is_forgotten(
    store: SyncKV, calls: list[tuple[Any, dict[str, Any]]]
) -> None:
    cache = Cache(store, f"calls{next(NUMBERS)}", ttl=60)
    cached = cache.cached()(show)
    # The model: each call that has its own result is computed once.
    entries: set[str] = set()
    computations = 0
    for _ in range(2):
        for value, options in [*calls, *calls, *map(mirrored, map(list, calls)), *calls]:
            result = show(value, **options)
            assert cached(value, **options) == result
            computations += result not in entries
            entries.add(result)
        assert cache.statistics.computations == computations
        for value, options in map(mirrored, map(list, calls)):
            cached.forget(value, **options)
        entries.clear()


@pytest.mark.parametrize("near_cache", [False, True])
async def test_concurrent_calls_with_other_orders_get_their_own_results(
    kv: KV, near_cache: bool
) -> None:
    async with patterns.Cache(kv, "orders", ttl=60, near_cache=near_cache) as cache:

        @cache.cached(stale_while_revalidate=60)
        async def fields(order: dict[str, int]) -> str:
            await asyncio.sleep(0)
            return "".join(order)

        orders = ["".join(order) for order in permutations("abc")] * 3
        for _ in range(2):
            calls = (fields(dict.fromkeys(order, 1)) for order in orders)
            assert await asyncio.gather(*calls) == orders


async def test_the_order_of_a_dict_does_not_lower_the_limit_for_tags(kv: KV) -> None:
    async def accepts(tags: list[str], *orders: str) -> bool:
        async with patterns.Cache(kv, "tagged", ttl=60) as cache:
            fields = cache.cached(tags=tags)(_fields)
            try:
                found = [await fields(dict.fromkeys(order, 1)) for order in orders]
            except kvorum.LimitExceeded:
                return False
        assert found == list(orders)
        return True

    outcomes = set()
    for length in range(3900, 4080, 10):
        tags = ["first", "x" * length]
        outcomes.add(without_order := await accepts(tags, "a"))
        assert await accepts(tags, "ab", "ba") == without_order
    assert outcomes == {True, False}


async def _fields(order: dict[str, int]) -> str:
    return "".join(order)
