"""Generates functions with the same name, and calls of them. Each call gets its own result."""

import asyncio
import json
from collections.abc import Callable, Iterator
from datetime import date
from decimal import Decimal
from functools import wraps
from itertools import count, permutations
from pprint import pformat
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import kvorum
from kvorum import KV, SyncKV, patterns
from kvorum.patterns.sync import Cache

Function = Callable[..., str]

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


def from_factory(table: str) -> Function:
    def read(value: object) -> str:
        return f"{table} {value!r}"

    return read


def from_class(table: str) -> Function:
    class View:
        @staticmethod
        def read(value: object) -> str:
            return f"{View.__doc__} {value!r}"

    View.__doc__ = table
    return View.read


def from_copied_code(table: str) -> Function:
    scope: dict[str, Any] = {"__name__": "views"}
    exec(f"def read(value): return {json.dumps(table)} + repr(value)", scope)
    function: Function = scope["read"]
    return function


def show(value: object, **options: object) -> str:
    return repr((value, sorted(options.items())))


def from_decorator(table: str) -> Function:
    @wraps(show)
    def read(value: object) -> str:
        return table + show(value)

    return read


@pytest.fixture(scope="module")
def store() -> Iterator[SyncKV]:
    with kvorum.open_sync("memory:") as kv:
        yield kv


@settings(max_examples=60)
@given(
    makers=st.lists(st.sampled_from([from_factory, from_class, from_copied_code, from_decorator])),
    calls=st.lists(VALUES, min_size=1, max_size=2),
    shares_object=st.booleans(),
)
@pytest.mark.slow
def test_no_function_gets_the_result_of_another(
    store: SyncKV, makers: list[Callable[[str], Function]], calls: list[Any], shares_object: bool
) -> None:
    name, functions = f"views{next(NUMBERS)}", []
    shared = Cache(store, name, ttl=60)
    for number, make in enumerate(makers[:4]):
        cache = shared if shares_object else Cache(store, name, ttl=60)
        function = make(f"table {number}")
        functions.append((function, cache.cached()(function)))
        for plain, cached in functions:
            assert list(map(cached, calls)) == list(map(plain, calls))
        hits, result = cache.statistics.hits, cached(calls[-1])
        assert (cache.statistics.hits, result) == (hits + 1, function(calls[-1]))


@pytest.mark.parametrize("make", [from_factory, from_class, from_copied_code, from_decorator])
def test_forget_reaches_all_functions_with_one_name(
    sync_kv: SyncKV, make: Callable[[str], Function]
) -> None:
    cache = Cache(sync_kv, "views", ttl=60)
    first, second = (cache.cached()(make(table)) for table in "ab")
    for one, other in ((first, second), (second, first)):
        one(1)
        assert other.forget(1)
        assert not one.forget(1)


async def test_processes_that_create_functions_in_other_orders_share_no_result(memory: KV) -> None:
    def process(*tables: str) -> list[Any]:
        cache = patterns.Cache(memory.namespace("default"), "views", ttl=60)
        return [cache.cached()(reader_of(table)) for table in tables]

    def reader_of(table: str) -> Callable[[], Any]:
        async def read() -> str:
            await asyncio.sleep(0)
            if table == "broken":
                raise LookupError
            return table

        return read

    functions = process("a", "b") + process("b", "a", "broken") + process("c")
    assert [await one() for one in functions[:4] + functions[5:]] == [*"abbac"]
    await functions[0].forget()
    results = await asyncio.gather(*(one() for one in functions[::-1]), return_exceptions=True)
    assert isinstance(results.pop(1), LookupError)
    assert results == [*"cabba"]


def test_a_reloaded_module_uses_the_cache(sync_kv: SyncKV) -> None:
    """Each store object stands for a process. Both have loaded both versions of the module."""
    hits = []
    for store in (sync_kv.namespace("default"), sync_kv.namespace("default")):
        cache = Cache(store, "views", ttl=60)
        scope: dict[str, Any] = {"__name__": "views", "cache": cache}
        for version in (1, 2):
            exec(f"@cache.cached()\ndef read(): return [{version}][:1][0]", scope)
        assert scope["read"]() == scope["read"]() == 2
        hits.append(cache.statistics.hits)
    assert hits == [1, 2]


@pytest.mark.parametrize("evicts", [False, True])
def test_a_decoration_leaves_no_record(sync_kv: SyncKV, evicts: bool) -> None:
    if evicts:
        sync_kv.namespaces.create("small", quota=1 << 20, evict=True)
        sync_kv = sync_kv.namespace("small")
    cache = Cache(sync_kv, "views", ttl=7 * 86_400)
    for user in map(str, range(5)):
        read = cache.cached(tags=["all"])(from_factory(user))
        assert read(1) == read(1) == f"{user} 1"
    assert cache.statistics.hits == 5
    assert [entry.key.split(":")[2] for entry in sync_kv.scan(type="bytes")] == ["e", "t"]
    cache.invalidate("all")
    read(1)
    assert cache.statistics.hits == 5


def test_a_function_can_call_another_one_with_its_name(sync_kv: SyncKV) -> None:
    cache = Cache(sync_kv, "views", ttl=60, lease=3600)

    def layer(below: Callable[[], int]) -> Callable[[], int]:
        @cache.cached()
        def read() -> int:
            return below() + 1

        return read

    top = layer(layer(int))
    assert (top(), top(), cache.statistics.computations) == (2, 2, 2)


@settings(max_examples=30)
@given(st.lists(st.tuples(VALUES, st.dictionaries(st.sampled_from("xy"), SCALARS)), max_size=3))
@pytest.mark.slow
def test_each_call_gets_its_own_result_until_it_is_forgotten(
    store: SyncKV, calls: list[tuple[Any, dict[str, Any]]]
) -> None:
    cache = Cache(store, f"calls{next(NUMBERS)}", ttl=60)
    cached = cache.cached()(show)
    # The model: for the calls with equal arguments, the result of the last one.
    entries: dict[str, str] = {}
    computations = 0
    for _ in range(2):
        for value, options in [*calls, *calls, *map(mirrored, map(list, calls)), *calls]:
            result = show(value, **options)
            assert cached(value, **options) == result
            entry = pformat((value, options))  # This sorts the dicts.
            computations += entries.get(entry) != result
            entries[entry] = result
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
