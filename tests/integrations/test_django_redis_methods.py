"""The methods of the Django cache that users of django-redis know."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Thread
from typing import Any
from unittest.mock import patch

import pytest
from django.test import override_settings

from kvorum import KV, DeadlineExceeded, InvalidArgument, LockLost, LockTimeout
from kvorum.integrations.django import KvorumCache, get_store
from kvorum.integrations.shared_store import close_shared_stores, shared_store
from kvorum.patterns.near_cache.copies import Copies
from kvorum.patterns.sync import Lock
from tests.integrations import django_site
from tests.support.eventually import DEADLINE_SECONDS

django_site.configure()


def cache_with(params: dict[str, Any] | None = None, **options: Any) -> KvorumCache:
    return KvorumCache("memory:", {**(params or {}), "OPTIONS": {"call_timeout": 30, **options}})


def test_ttl() -> None:
    cache = cache_with({"KEY_PREFIX": "shop"})
    cache.set("a", 1, 3600, version=2)
    cache.set("b", 1, None)
    assert cache.ttl("a", version=2) in range(3500, 3601)
    assert (cache.ttl("a"), cache.ttl("b")) == (0, None)


def test_a_pattern_matches_keys_of_one_prefix_key_prefix_and_version() -> None:
    cache = cache_with({"KEY_PREFIX": "shop*"}, near_cache={"max_staleness": 3600})
    others = [
        cache_with({"KEY_PREFIX": "shop*", "VERSION": 11}),
        cache_with({"KEY_PREFIX": "shop2"}),
        cache_with({"KEY_PREFIX": "shop*"}, prefix="other"),
    ]
    entries = {"item:": 1, "item:é": 2, "item": 3, "an-item:1": 4}
    with patch.object(Copies, "changed"):
        for one in (cache, *others):
            one.set_many(entries)
        for _ in range(10):  # The start of the watch removes copies.
            assert cache.get_many(entries) == entries
        assert cache.delete_pattern("item:*", itersize=10) == 2
        assert cache.get_many(entries) == {"item": 3, "an-item:1": 4}
    assert (cache.delete_pattern("item:*"), cache.delete_pattern("*")) == (0, 2)
    assert [other.get_many(entries) for other in others] == [entries] * 3
    assert cache.delete_pattern("*", version=11) == cache.delete_pattern("*", prefix="shop2") == 4
    assert [other.get("item") for other in others] == [None, None, 3]


@pytest.mark.parametrize(
    "params", [{}, {"KEY_FUNCTION": lambda key, _, version: f"{key}({version}"}]
)
@pytest.mark.parametrize(
    ("pattern", "deleted"),
    [
        ("", ""),
        ("a", "a"),
        ("*b", "ab abab"),
        ("*b*", "ab abab ébc"),
        ("é*", "ébc"),
        ("a?", "ab ac a* a. a]"),
        ("a.", "a."),
        ("a[b*]", "ab a*"),
        ("a[^c-a]", "a* a. a]"),
        (r"a[\]]", "a]"),
        (r"a\*", "a*"),
        ("a[]", ""),
        ("*x" * 30 + "y", ""),
    ],
)
def test_the_patterns_of_redis(params: dict[str, Any], pattern: str, deleted: str) -> None:
    cache, keys = cache_with(params), {"a", "ab", "ac", "abab", "a*", "a.", "a]", "ébc", "x" * 200}
    cache.set_many(dict.fromkeys(keys, 1))
    assert cache.delete_pattern(pattern) == len(deleted.split())
    assert keys - cache.get_many(keys).keys() == set(deleted.split())


def test_a_pattern_is_refused_if_the_key_function_hides_the_key() -> None:
    cache = cache_with({"KEY_FUNCTION": lambda key, prefix, version: str(hash(key))})
    with pytest.raises(InvalidArgument, match="KEY_FUNCTION"):
        cache.delete_pattern("a*")


def test_a_lock_has_one_holder() -> None:
    cache = cache_with()
    first, second = cache.lock("a"), cache.lock("a", blocking_timeout=0.01)
    with first as held:
        cache.clear()
        assert (held.owned(), second.owned(), second.locked()) == (True, False, True)
        assert not second.acquire()
        assert not cache.lock("a").acquire(blocking=False)
        with pytest.raises(LockTimeout), cache.lock("a", blocking=False):
            pass
        with pytest.raises(LockLost, match="not acquired"):
            second.release()
        with pytest.raises(InvalidArgument, match="no timeout"):
            first.extend(1)
        for other in (cache_with({"KEY_PREFIX": "shop"}), cache_with(prefix="other")):
            assert other.lock("a").acquire(blocking=False)
        assert cache.lock("a", version=2).acquire(blocking=False)
    assert (first.owned(), first.locked(), second.acquire()) == (False, False, True)


def test_a_lock_ends_after_its_timeout() -> None:
    cache = cache_with()
    first, second = cache.lock("a", timeout=0.01), cache.lock("a", timeout=3600)
    assert first.acquire()
    assert second.acquire(blocking_timeout=DEADLINE_SECONDS)
    for late in (first.reacquire, first.release):
        with pytest.raises(LockLost, match="has expired"):
            late()
    assert second.extend(0.001)
    assert not first.acquire(blocking_timeout=0.05)
    assert second.extend(0.001, replace_ttl=True)
    assert first.acquire(blocking_timeout=DEADLINE_SECONDS)


@pytest.mark.parametrize("thread_local", [True, False])
def test_another_thread_can_release_a_lock_that_is_not_thread_local(thread_local: bool) -> None:
    lock = cache_with().lock("a", thread_local=thread_local)
    assert lock.acquire()
    with ThreadPoolExecutor(1) as pool:
        error = pool.submit(lock.release).exception()
    assert isinstance(error, LockLost) is lock.locked() is thread_local


def test_a_lock_is_in_the_store_of_the_project(tmp_path: Path) -> None:
    with override_settings(KVORUM={"target": tmp_path}), cache_with().lock("a"):
        assert Lock(get_store(), "django::1:a").line().holders
        assert not shared_store("memory:").list("").entries


def test_only_a_lock_does_not_ignore_an_outage() -> None:
    cache = cache_with(ignore_errors=True)
    cache.set("a", 1)
    away = DeadlineExceeded("no answer", maybe_applied=False)
    with patch.object(KV, "_send", side_effect=away):
        assert (cache.ttl("a"), cache.delete_pattern("a*")) == (0, 0)
        with pytest.raises(DeadlineExceeded):
            cache.lock("a").acquire()


def test_closing_does_not_wait_for_the_timeout_of_a_lock() -> None:
    assert cache_with().lock("mail", timeout=10 * DEADLINE_SECONDS).acquire()
    closing = Thread(target=close_shared_stores, daemon=True)
    closing.start()
    closing.join(DEADLINE_SECONDS)
    assert not closing.is_alive()
