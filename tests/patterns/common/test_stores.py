"""A pattern refuses a store of the other kind before it writes anything."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

import kvorum
from kvorum import InvalidArgument, SyncKV
from kvorum import patterns as asynchronous
from kvorum.patterns import sync

CREATORS: dict[str, Callable[[Any, Any], object]] = {
    "Cache": lambda module, kv: module.Cache(kv, "pages", ttl=60),
    "Collection": lambda module, kv: module.Collection(kv, "user"),
    "Counter": lambda module, kv: module.Counter(kv, "views"),
    "Election": lambda module, kv: module.Election(kv, "scheduler"),
    "Expiring": lambda module, kv: module.Expiring(kv, "cart", ttl=60),
    "FeatureFlags": lambda module, kv: module.FeatureFlags(kv),
    "Lock": lambda module, kv: module.Lock(kv, "invoice"),
    "Paginator": lambda module, kv: module.Paginator(kv, "user:"),
    "RateLimiter": lambda module, kv: module.RateLimiter(kv, "api", limit=1, window=60),
    "SessionStore": lambda module, kv: module.SessionStore(kv, ttl=60),
    "ShardedCounter": lambda module, kv: module.ShardedCounter(kv, "hits"),
    "Stream": lambda module, kv: module.Stream(kv, "chat"),
}

FUNCTIONS: dict[str, Callable[[Any, Any], Any]] = {
    "batch_get": lambda module, kv: module.batch_get(kv, ["a"]),
    "batch_put": lambda module, kv: module.batch_put(kv, {"a": 1}),
    "batch_delete": lambda module, kv: module.batch_delete(kv, ["a"]),
    "chunked.put": lambda module, kv: module.chunked.put(kv, "a", b"a"),
    "chunked.get": lambda module, kv: module.chunked.get(kv, "a"),
    "chunked.head": lambda module, kv: module.chunked.head(kv, "a"),
    "chunked.delete": lambda module, kv: module.chunked.delete(kv, "a"),
}


@pytest.fixture(scope="module")
def sync_store() -> Iterator[SyncKV]:
    with kvorum.open_sync("memory:") as kv:
        yield kv


@pytest.mark.parametrize("name", CREATORS)
def test_a_pattern_names_the_module_for_the_other_kind_of_store(
    name: str, sync_store: SyncKV
) -> None:
    create = CREATORS[name]
    with pytest.raises(InvalidArgument, match=r"from kvorum\.patterns\.sync$"):
        create(asynchronous, sync_store)
    with pytest.raises(InvalidArgument, match=r"from kvorum\.patterns$"):
        create(sync, kvorum.open("memory:"))


@pytest.mark.parametrize("name", FUNCTIONS)
async def test_functions_name_the_module_for_the_other_kind_of_store(
    name: str, sync_store: SyncKV
) -> None:
    function = FUNCTIONS[name]
    with pytest.raises(InvalidArgument, match=r"from kvorum\.patterns\.sync$"):
        await function(asynchronous, sync_store)
    with pytest.raises(InvalidArgument, match=r"from kvorum\.patterns$"):
        function(sync, kvorum.open("memory:"))
    assert not sync_store.list().entries
