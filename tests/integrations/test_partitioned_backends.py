"""The integrations on a partitioned namespace: the tables of docs/reference/partitions.md."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from importlib import import_module
from typing import Any
from unittest.mock import patch

import pytest
from django.test import override_settings
from limits import parse, strategies

from kvorum import KV, CrossPartition, SyncKV
from kvorum.integrations import STORE_IS_AWAY, cachelib, django
from kvorum.integrations.django_sessions import SessionStore as DjangoSession
from kvorum.integrations.limits import KvorumStorage
from kvorum.integrations.shared_store import close_shared_stores
from kvorum.integrations.starlette import RateLimitMiddleware
from kvorum.patterns import RateLimiter
from kvorum.toolkit import DECLINED, partition_of, unwrap
from tests.integrations import django_site
from tests.integrations.asgi import bare_response, client_of
from tests.integrations.silence import Silence
from tests.support.client import partitioned
from tests.support.client.partitioned import used_partitions
from tests.support.eventually import eventually

pytestmark = pytest.mark.slow

django_site.configure()

kv = partitioned.kv
sync_kv = partitioned.sync_kv

KEYS = [f"k{number}" for number in range(20)]


@pytest.fixture
def store(sync_kv: SyncKV) -> Iterator[SyncKV]:
    """The target "memory:" of all backends is the partitioned namespace."""
    close_shared_stores()
    with patch("kvorum.open_sync", return_value=sync_kv):
        yield sync_kv
        close_shared_stores()


@pytest.mark.parametrize("near_cache", [False, True])
def test_the_caches_spread(store: SyncKV, near_cache: bool) -> None:
    options: dict[str, Any] = {"near_cache": near_cache}
    caches: list[Any] = [
        django.KvorumCache("memory:", {"OPTIONS": options}),
        cachelib.KvorumCache("memory:", **options),
    ]
    for cache in caches:
        cache.set_many(dict.fromkeys(KEYS, 1.5))
        assert store.run(used_partitions) == 4
        assert [cache.get(key) for key in KEYS] == [1.5] * 20
        assert not cache.add("k0", 1)
        assert (getattr(cache, "incr", None) or cache.inc)("k0") == cache.get("k0") == 2.5
        cache.clear()
        assert [cache.get(key) for key in KEYS] == [None] * 20
        assert store.run(used_partitions) == 0


def test_the_methods_of_django_redis_use_all_partitions(store: SyncKV) -> None:
    cache = django.KvorumCache("memory:", {})
    cache.set_many(dict.fromkeys([*KEYS, "other"], 1), None)
    for key in KEYS:
        with cache.lock(key):
            assert (cache.ttl(key), cache.lock(key).locked()) == (None, True)
    assert cache.delete_pattern("k*") == len(KEYS)
    assert cache.get_many([*KEYS, "other"]) == {"other": 1}


def test_sessions_of_django_spread(store: SyncKV) -> None:
    with django_site.cache_settings("memory:"):
        sessions = [DjangoSession() for _ in range(60)]
        for session in sessions:
            session["user"] = "ann"
            session.save()
        session = sessions[0]
        session.cycle_key()
        assert DjangoSession(session.session_key)["user"] == "ann"
    assert store.run(used_partitions) == 4


@pytest.mark.parametrize("strategy", ["fixed-window", "moving-window", "sliding-window-counter"])
def test_limits_spread(store: SyncKV, strategy: str) -> None:
    storage, other = KvorumStorage(target="memory:"), KvorumStorage(target="memory:")
    limiter, once = strategies.STRATEGIES[strategy](storage), parse("1 per year")
    subjects = [*KEYS, "}", "{}", "{a}:"]
    for _ in range(2):
        assert all(limiter.hit(once, subject) for subject in subjects)
        assert not any(limiter.hit(once, subject) for subject in subjects)
        assert store.run(used_partitions) == 4
        limiter.clear(once, "k0")
        assert [limiter.hit(once, subject) for subject in ("k0", "k1")] == [True, False]
        other.reset()
    assert storage.check()


@contextmanager
def silent(store: KV | SyncKV, *numbers: int) -> Iterator[list[Silence]]:
    """These partitions do not answer. The store must have made a call."""
    whole = unwrap(store)._backend._destination
    with ExitStack() as stack:
        silences = []
        for number in numbers:
            backend = whole.namespace.partitions[number]
            silences.append(silence := Silence(backend.call))
            stack.callback(setattr, silence, "has_ended", True)
            stack.enter_context(patch.object(backend, "call", silence.call))
            stack.enter_context(patch.object(backend, "call_here", return_value=DECLINED))
            stack.enter_context(patch.object(backend, "record_here", return_value=DECLINED))
        yield silences


async def test_a_silent_partition_fails_only_its_own_keys(
    store: SyncKV, caplog: pytest.LogCaptureFixture
) -> None:
    cache = cachelib.KvorumCache("memory:", ignore_errors=True)
    limiter, once = (
        strategies.FixedWindowRateLimiter(KvorumStorage(target="memory:")),
        parse("9/day"),
    )
    cache.set_many(dict.fromkeys(KEYS, 1))
    others = [key for key in KEYS if partition_of(f"cachelib:{key}", 4) != 3]

    def answered() -> list[str]:
        return [key for key, value in cache.get_dict(*KEYS).items() if value]

    def hits() -> int:
        count = 0
        for key in KEYS:
            with suppress(*STORE_IS_AWAY):
                count += bool(limiter.get_window_stats(once, key))
        return count

    with silent(store, 3) as [silence]:
        await eventually(lambda: answered() == others)
        timeouts = silence.timeouts
        assert [key for key in KEYS if cache.get(key)] == others
        assert 0 < hits() < len(KEYS)
        assert silence.timeouts == timeouts
        assert len(caplog.records) == 1
    await eventually(lambda: answered() == KEYS and len(caplog.records) == 2)

    with silent(store, 0, 1, 2, 3) as silences:
        assert not any(map(cache.get, KEYS))
        assert sum(silence.timeouts for silence in silences) == 1


def test_tasks_of_django_need_one_partition(store: SyncKV) -> None:
    def with_options(**options: str) -> Any:
        path = "kvorum.integrations.django.tasks.KvorumBackend"
        backend = {"BACKEND": path, "QUEUES": [], "OPTIONS": options}
        return override_settings(KVORUM={"target": "memory:"}, TASKS={"default": backend})

    with with_options():
        task = import_module("tests.integrations.django_example_tasks").echo
        with pytest.raises(CrossPartition, match="the task backend"):
            task.enqueue()
    with with_options(prefix="{tasks}"):
        result = task.enqueue()
        assert task.get_result(result.id).status == "READY"
    assert store.run(used_partitions) == 1


async def test_the_rate_limit_middleware(kv: KV) -> None:
    limiters = [RateLimiter(kv, name, limit=1, window=60) for name in "ac"]
    app = RateLimitMiddleware(
        bare_response, checks=lambda request: [(one, request.url.query, 1) for one in limiters]
    )
    async with client_of(app) as client:
        assert [(await client.get("/?a")).status_code for _ in range(2)] == [200, 429]
        with silent(kv, 3) as [silence]:
            statuses = [(await client.get(f"/?{name}")).status_code for name in "caca"]
        assert (statuses[1::2], silence.timeouts) == ([429, 429], 1)
