"""The cache for cachelib: all methods of its interface.

The tests of cachelib and Flask-Caching run in `tests/integrations/upstream`.
"""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest
from cachelib import serializers
from flask import Flask
from flask_caching import Cache

from kvorum import KV, PermissionDenied
from kvorum.integrations import STORE_IS_AWAY
from kvorum.integrations.cachelib import KvorumCache
from kvorum.integrations.shared_store import shared_store

AWAY = "kvorum://127.0.0.1:1"
"""A target without a server."""


@pytest.fixture
def cache() -> KvorumCache:
    return KvorumCache("memory:", call_timeout=30)


def test_each_method(cache: KvorumCache) -> None:
    assert cache.get("a") is None
    assert cache.set("a", [1]) is True
    assert cache.get("a") == [1]
    assert cache.add("a", 2) is False
    assert cache.add("b", 2) is True
    assert cache.has("b") is True
    assert cache.has("c") is False
    assert cache.get_many("a", "b", "c", "a") == [[1], 2, None, [1]]
    assert cache.get_dict("a", "c") == {"a": [1], "c": None}
    assert cache.set_many({"c": 3, "d": 4}) == ["c", "d"]
    assert cache.delete("c") is True
    assert cache.delete("c") is False
    assert cache.delete_many("c", "d") == ["c", "d"]
    assert cache.inc("b", 5) == 7
    assert cache.dec("b") == 6
    assert cache.inc("new") == 1
    assert cache.dec("old", 3) == -3
    assert cache.clear() is True
    assert cache.get_many("a", "b", "new") == [None] * 3


@pytest.mark.parametrize(
    ("timeout", "left"),
    [(None, 300), (60, 60), (timedelta(minutes=1), 60), (0, None), (10**12, None), (-1, 0)],
)
def test_how_long_entries_live(cache: KvorumCache, timeout: Any, left: int | None) -> None:
    def check() -> None:
        found = shared_store("memory:").ttl("cachelib:a")
        assert found == left if not left else left - 10 < (found or 0) <= left

    cache.set("a", 1, timeout)
    check()
    cache.delete("a")
    cache.add("a", 1, timeout)
    check()
    if left != 0:
        cache.inc("a")
        check()


def test_a_counter_has_the_default_timeout(cache: KvorumCache) -> None:
    with ThreadPoolExecutor(8) as threads:
        assert sorted(threads.map(lambda _: cache.inc("a"), range(50))) == [*range(1, 51)]
    assert 200 < (shared_store("memory:").ttl("cachelib:a") or 0) <= 300


def test_another_serializer(cache: KvorumCache) -> None:
    cache.serializer = serializers.JSONSerializer()
    assert cache.set("a", {"b": 1})
    assert shared_store("memory:").get("cachelib:a") is not None
    assert cache.get("a") == {"b": 1}
    assert cache.set("n", 1)
    assert cache.inc("n", 2) == 3
    assert cache.set("a", b"not JSON") is False
    assert cache.add("b", b"not JSON") is False


def test_a_counter_is_written_by_the_serializer(cache: KvorumCache) -> None:
    cache.serializer = serializers.BaseSerializer()  # Integers are pickles, too.
    assert cache.inc("n") == cache.get("n") == 1
    assert cache.dec("n", 3) == cache.get("n") == -2


def test_an_outage_is_an_error_or_ignored() -> None:
    with pytest.raises(STORE_IS_AWAY):
        KvorumCache(AWAY, call_timeout=0.05).get("a")
    cache = KvorumCache(AWAY, call_timeout=0.05, ignore_errors=True)
    assert cache.get("a") is cache.inc("a") is None
    assert cache.set("a", 1) is cache.add("a", 1) is cache.delete("a") is cache.clear() is False
    assert cache.set_many({"a": 1}) == cache.delete_many("a") == []
    strict = KvorumCache(
        AWAY, call_timeout=0.05, ignore_errors=True, ignore_delete_many_errors=False
    )
    with pytest.raises(RuntimeError, match="'a'"):
        strict.delete_many("a")


def test_a_failed_set_many_leaves_no_write_running(
    cache: KvorumCache, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such a write could restore a value that the program deletes after the error."""
    put = KV.put

    async def fail_or_delay(kv: KV, key: bytes, *arguments: Any, **options: Any) -> Any:
        if key.endswith(b"refused"):
            raise PermissionDenied("no")
        await asyncio.sleep(0.05)
        return await put(kv, key, *arguments, **options)

    monkeypatch.setattr(KV, "put", fail_or_delay)
    with pytest.raises(PermissionDenied):
        cache.set_many({"refused": 1, "slow": 2})
    assert cache.delete("slow")


def flask_cache(way: str = "app", target: str = "memory:", **settings: Any) -> Cache:
    """A cache of a new application. `way` says which object gets the settings."""
    app = Flask(__name__)
    config = {"CACHE_TYPE": "kvorum.integrations.cachelib.KvorumCache", "CACHE_ARGS": [target]}
    config |= settings
    app.config |= config if way == "app" else {}
    cache = Cache(config=config if way == "Cache" else None)
    cache.init_app(app, config if way == "init_app" else None)
    return cache


@pytest.mark.parametrize("way", ["app", "Cache", "init_app"])
def test_the_key_prefix_of_flask_caching_separates_applications(way: str) -> None:
    prefixes = ["shop", "shop2", "shop:2", "blog"]
    caches = [flask_cache(way, CACHE_KEY_PREFIX=prefix) for prefix in prefixes]
    for cache, prefix in zip(caches, prefixes, strict=True):
        assert cache.add("page", prefix)
    assert caches[0].get("2page") is caches[0].get("2:page") is None
    caches[0].clear()
    assert [cache.get("page") for cache in caches] == [None, *prefixes[1:]]
    assert KvorumCache("memory:", key_prefix="blog").get("page") == "blog"
    assert shared_store("memory:").exists("cachelib:blog:page")


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"CACHE_KEY_PREFIX": None},
        {"CACHE_KEY_PREFIX": "shop", "CACHE_OPTIONS": {"key_prefix": ""}},
    ],
)
def test_entries_without_a_key_prefix_are_still_found(settings: dict[str, Any]) -> None:
    shared_store("memory:").put("cachelib:visits", 7)
    assert flask_cache(**settings).get("visits") == 7


def test_flask_caching_ignores_an_outage_when_it_deletes() -> None:
    options = {"call_timeout": 0.05, "ignore_errors": True}
    cache = flask_cache(target=AWAY, CACHE_OPTIONS=options)

    @cache.memoize(60)
    def double(number: int) -> int:
        return 2 * number

    assert cache.delete_many("a", "b") == cache.unlink("a") == []
    cache.delete_memoized_verhash(double)
    cache.delete_memoized(double)
    assert double(4) == 8
    strict = flask_cache(target=AWAY, CACHE_OPTIONS=options | {"ignore_delete_many_errors": False})
    with pytest.raises(RuntimeError, match="'a'"):
        strict.delete_many("a")


def test_flask_caching() -> None:
    app = Flask(__name__)
    app.config |= {
        "CACHE_TYPE": "kvorum.integrations.cachelib.KvorumCache",
        "CACHE_ARGS": ["memory:"],
        "CACHE_OPTIONS": {"prefix": "pages", "call_timeout": 30},
    }
    cache = Cache(app)
    calls: list[int] = []

    @cache.memoize(60)
    def double(number: int) -> int:
        calls.append(number)
        return 2 * number

    with app.app_context():
        assert double(4) == double(4) == 8
        cache.delete_memoized(double)
        assert double(4) == 8
    assert calls == [4, 4]
    assert shared_store("memory:").list("pages:", keys_only=True).entries


def test_a_third_positional_argument_is_refused() -> None:
    with pytest.raises(TypeError, match="at most two positional arguments"):
        KvorumCache("memory:", 300, ["memory:"], {})


def test_an_old_flask_caching_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    def as_before_2_5(*arguments: str, **options: Any) -> KvorumCache:
        return KvorumCache(*(Flask(__name__), {}, arguments, options))  # type: ignore[arg-type]  # on purpose

    monkeypatch.setattr("flask_caching.import_string", lambda _: as_before_2_5)
    with pytest.raises(TypeError, match=r"needs Flask-Caching 2\.5"):
        flask_cache()


def test_the_option_namespace_is_an_error() -> None:
    """If it were ignored, the sessions would move to another prefix."""
    app = Flask(__name__)
    app.config |= {
        "CACHE_TYPE": "kvorum.integrations.cachelib.KvorumCache",
        "CACHE_ARGS": ["memory:"],
        "CACHE_OPTIONS": {"namespace": "pages"},
    }
    with pytest.raises(TypeError, match="namespace"):
        Cache(app)
