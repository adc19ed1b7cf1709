"""The cache for Django: all methods of its interface, in both spellings, and its sessions.

Django's own tests for cache backends run in `tests/integrations/upstream`.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import date
from typing import Any
from unittest.mock import Mock, patch

import pytest
from django.contrib.sessions.backends.cache import SessionStore

from kvorum import KV, InvalidArgument, NoNodeReachable, Overloaded, QuotaExceeded, limits
from kvorum._base.threads.loop_thread import LoopThread
from kvorum.integrations import STORE_IS_AWAY, _cache_store
from kvorum.integrations.django import KvorumCache
from kvorum.integrations.shared_store import shared_store
from tests.integrations import django_site

type Call = Callable[..., Awaitable[Any]]

django_site.configure()

AWAY = "kvorum://127.0.0.1:1"
"""A target without a server."""


def cache_at(target: str = "memory:", timeout: int | None = 300, **options: Any) -> KvorumCache:
    return KvorumCache(target, {"TIMEOUT": timeout, "OPTIONS": {"call_timeout": 30, **options}})


@pytest.fixture
def cache() -> KvorumCache:
    return cache_at()


@pytest.fixture(params=["", "a"], ids=["sync", "async"])
def call(request: pytest.FixtureRequest, cache: KvorumCache) -> Call:
    """Calls a method of the cache, or its asynchronous counterpart."""

    async def call(name: str, *args: Any, **options: Any) -> Any:
        result = getattr(cache, request.param + name)(*args, **options)
        return await result if request.param else result

    return call


async def test_each_method(call: Call) -> None:
    assert await call("get", "a") is None
    assert await call("get", "a", "default") == "default"
    assert await call("set", "a", 1) is None
    assert await call("get", "a") == 1
    assert await call("has_key", "a") is True
    assert await call("has_key", "b") is False
    assert await call("add", "a", 2) is False
    assert await call("add", "b", 2) is True
    assert await call("get_many", ["a", "b", "c"]) == {"a": 1, "b": 2}
    assert await call("set_many", {"a": 3, "c": None}) == []
    assert await call("get_many", iter("abc")) == {"a": 3, "b": 2, "c": None}
    assert await call("get", "c", "default") is None
    assert await call("delete", "a") is True
    assert await call("delete", "a") is False
    assert await call("delete_many", ["b", "z"]) is None
    assert await call("get_many", "abc") == {"c": None}
    assert await call("get_or_set", "d", lambda: 4) == 4
    assert await call("get_or_set", "d", 5) == 4
    assert await call("touch", "d") is True
    assert await call("touch", "z") is False
    assert await call("incr", "d") == 5
    assert await call("decr", "d", 7) == -2
    with pytest.raises(ValueError, match="not found"):
        await call("incr", "z")
    assert await call("incr_version", "d") == 2
    assert await call("get", "d") is None
    assert await call("get", "d", version=2) == -2
    assert await call("decr_version", "d", version=2) == 1
    assert await call("get", "d") == -2
    await call("clear")
    assert await call("get_many", "abcd") == {}
    await call("close")


async def test_versions_are_separate(call: Call) -> None:
    await call("set", "a", 1)
    await call("set_many", {"a": 2}, version=2)
    assert await call("incr", "a", version=2) == 3
    assert await call("get", "a") == 1
    assert await call("delete", "a", version=2) is True
    assert await call("has_key", "a") is True


@pytest.mark.parametrize("timeout", [0, -1, float("nan")])
async def test_what_has_expired_is_not_stored(call: Call, timeout: float) -> None:
    await call("set", "a", 1)
    await call("set", "a", 2, timeout)
    assert await call("has_key", "a") is False
    assert await call("add", "a", 2, timeout) is True
    assert await call("has_key", "a") is False
    await call("set", "a", 1)
    assert await call("add", "a", 2, timeout) is False
    assert await call("touch", "a", timeout) is True
    assert await call("has_key", "a") is False


@pytest.mark.parametrize("unit", [1, 1000])
def test_a_unix_time_is_no_timeout(unit: int) -> None:
    with pytest.raises(InvalidArgument, match=r"timeout is .* a Unix time"):
        cache_at(ignore_errors=True).set("a", 1, (time.time() + 600) * unit)


def test_how_long_entries_live() -> None:
    def left(cache: KvorumCache) -> float | None:
        return shared_store("memory:").ttl("django::1:a")

    cache = cache_at(timeout=300)
    cache.set("a", 1)
    assert 290 < (left(cache) or 0) <= 300
    cache.touch("a", 600)
    assert 590 < (left(cache) or 0) <= 600
    cache.incr("a")
    cache.incr("a", 0.5)
    assert 590 < (left(cache) or 0) <= 600
    cache.set("a", 1, 0.0001)
    assert not cache.has_key("a") or (left(cache) or 0) <= 0.001
    for forever in (None, 10**12, float("inf")):
        cache.set("a", 1, 300)
        cache.touch("a", forever)
        assert left(cache) is None
        cache.delete("a")
        cache.add("a", 1, forever)
        assert left(cache) is None
    cache_at(timeout=None).set("a", 1)
    assert left(cache) is None


VALUES = [0, -5, 2**63 - 1, 2**63, -(2**64), True, 1.5, "1", "ä", b"1", b"\x80", None, (1, [2])]


@pytest.mark.parametrize("value", [*VALUES, date(2026, 12, 24)], ids=repr)
def test_values_come_back_as_they_were(cache: KvorumCache, value: object) -> None:
    cache.set("a", value)
    found = cache.get("a")
    assert found == value
    assert type(found) is type(value)


@pytest.mark.parametrize(
    ("value", "amount", "total"),
    [(1, 2, 3), (1, 0.5, 1.5), (1.5, 1, 2.5), (2**63 - 1, 1, 2**63), (1, 2**70, 1 + 2**70)],
)
async def test_numbers_of_all_kinds_are_incremented(
    call: Call, value: float, amount: float, total: float
) -> None:
    await call("set", "a", value)
    assert await call("incr", "a", amount) == total
    assert await call("get", "a") == total


def test_no_increment_of_many_threads_is_lost(cache: KvorumCache) -> None:
    cache.set_many({"int": 0, "float": 0.5})

    def increment(_: int) -> None:
        cache_at().incr("int")
        cache_at().incr("float")

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(increment, range(100)))
    assert cache.get_many(["int", "float"]) == {"int": 100, "float": 100.5}


@pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")
def test_keys_may_be_any_text(cache: KvorumCache) -> None:
    """Only memcached has the limits that Django warns about."""
    long = "x" * limits.MAX_KEY_BYTES
    keys = ["", "a b", "ä", "\0", "\ud800", "\udcff", long, long + "y", 7]
    cache.set_many({key: repr(key) for key in keys})
    assert cache.get_many(keys) == {key: repr(key) for key in keys}
    for key in keys:
        assert cache.get(key) == repr(key)
        assert cache.delete(key)


def test_batches_may_be_of_any_size(cache: KvorumCache) -> None:
    items = {f"k{number}": number for number in range(2 * limits.MAX_TRANSACTION_OPERATIONS)}
    assert cache.set_many(items) == []
    assert cache.get_many(items) == items
    cache.delete_many(list(items)[:-1])
    assert list(cache.get_many(items)) == list(items)[-1:]


def test_get_many_needs_no_event_loop_unless_the_values_are_large(cache: KvorumCache) -> None:
    cache.set_many({"a": 1, "b": 2})
    with patch.object(LoopThread, "call", side_effect=AssertionError):
        assert cache.get_many("abc") == {"a": 1, "b": 2}
    large = dict.fromkeys("ab", bytes(limits.MAX_RESULT_BYTES // 2 + 1))
    cache.set_many(large)
    assert cache.get_many("abc") == large


def test_clear_deletes_one_prefix(cache: KvorumCache) -> None:
    """Although all caches have the same empty KEY_PREFIX."""
    other = cache_at(prefix="sessions")
    shared_store("memory:").put("order:1", "precious")
    items = {f"k{number}": number for number in range(_cache_store.BATCH_KEYS + 1)}
    cache.set_many(items)
    other.set("k0", "other")
    cache.clear()
    assert cache.get_many(items) == {}
    assert other.get("k0") == cache_at(prefix="sessions").get("k0") == "other"
    assert shared_store("memory:").exists("sessions::1:k0")
    assert shared_store("memory:").exists("order:1")


def test_the_prefix_none_is_the_default() -> None:
    cache_at().set("a", 1)
    assert cache_at(prefix=None).get("a") == 1


def test_wrong_options_are_errors() -> None:
    with pytest.raises(InvalidArgument, match=r"OPTIONS:\s+ignore_exc"):
        cache_at(ignore_exc=True)
    with pytest.raises(InvalidArgument, match="prefix"):
        cache_at(prefix="a:b")
    with pytest.raises(InvalidArgument, match=r"OPTIONS:\s+namespace: .*store_namespace"):
        cache_at(namespace="b")


async def test_an_outage_is_an_error_after_the_timeout() -> None:
    cache = KvorumCache(AWAY, {"OPTIONS": {"call_timeout": 0.05}})
    with pytest.raises(NoNodeReachable):
        cache.get("a")
    with pytest.raises(STORE_IS_AWAY):
        await cache.aset("a", 1)


def test_an_outage_can_be_ignored(caplog: pytest.LogCaptureFixture) -> None:
    cache = cache_at(AWAY, call_timeout=0.05, ignore_errors=True)
    with caplog.at_level(logging.WARNING):
        assert cache.get("a", "default") == "default"
        assert cache.set_many({"a": 1, "b": 2}) == ["a", "b"]
        cache.set("a", 1)
        assert cache.get_or_set("a", 7) == 7
    assert sum("cache: the store is unavailable" in message for message in caplog.messages) == 1

    assert cache.get_many(["a", "b"]) == {}
    assert cache.has_key("a") is cache.touch("a") is cache.delete("a") is False
    assert cache.add("a", 1) is cache.add("a", 1, timeout=0) is False
    cache.delete_many(["a"])
    cache.clear()
    with pytest.raises(ValueError, match="not found"):
        cache.incr("a")


def test_the_cache_is_used_again_after_an_outage(caplog: pytest.LogCaptureFixture) -> None:
    cache = cache_at(ignore_errors=True)
    with patch.object(cache._store, "_store", side_effect=Overloaded("no")):
        cache.set("a", 1)
    with caplog.at_level(logging.WARNING):
        assert cache.get("a") is None
        cache.set("a", 2)
        assert cache.get("a") == 2
    assert caplog.messages[-1:] == ["cache: the store is available again"]


async def test_asynchronous_calls_run_at_the_same_time(cache: KvorumCache) -> None:
    await cache.aset("a", 0)
    await asyncio.gather(*(cache.aincr("a") for _ in range(50)))
    assert await cache.aget("a") == 50


def test_an_outage_does_not_prevent_new_sessions() -> None:
    cache = cache_at(ignore_errors=True)
    cache._store._store = Mock(side_effect=Overloaded("no"))
    session = SessionStore()
    session._cache = cache
    session["cart"] = ["tea"]
    session.save()
    assert session.session_key
    assert SessionStore(session.session_key).load() == {}


def test_a_refused_set_leaves_no_old_value() -> None:
    cache, values = cache_at(ignore_errors=True), dict.fromkeys(map(str, range(1500)), 4)
    cache.set_many(values | {"price": 4})
    with patch.object(KV, "put", side_effect=QuotaExceeded("the disk is full")):
        cache.set("price", 5)
        assert len(cache.set_many(dict.fromkeys(values, 5))) == len(values)
    assert cache.get_many([*values, "price"]) == {}


def test_a_full_store_is_still_read(caplog: pytest.LogCaptureFixture) -> None:
    cache = cache_at(ignore_errors=True)
    cache.set_many({"a": 1, "b": 2})
    with patch.object(KV, "put", side_effect=QuotaExceeded("the disk is full")):
        for _ in range(3):
            assert cache.set_many({"c": 3}) == ["c"]
            assert cache.get("a") == 1
        assert cache.delete("b")
    assert cache.get_many(["a", "b", "c"]) == {"a": 1}
    assert caplog.messages == [
        "cache: the store refuses writes, errors are ignored: the disk is full"
    ]


async def test_sessions() -> None:
    session = SessionStore()
    session["user"] = "ann"
    session.set_expiry(60)
    await session.asave()
    assert session.session_key is not None
    assert SessionStore(session.session_key)["user"] == "ann"
    assert SessionStore().exists(session.session_key)
    session.flush()
    assert await SessionStore(session.session_key).aget("user") is None
