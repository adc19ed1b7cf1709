"""The option `max_size` of the caches for Django and cachelib."""

import asyncio

import pytest
from django.core import checks
from django.core.cache import caches
from django.test import override_settings

from kvorum import InvalidArgument, PermissionDenied
from kvorum._programs.admin.access import AccessAdmin
from kvorum.integrations import cachelib
from kvorum.integrations.django import KvorumCache, get_store
from kvorum.integrations.shared_store import close_shared_stores, shared_store
from tests.integrations import django_site
from tests.support.node.secured import secured_node

pytestmark = pytest.mark.slow

django_site.configure()

MIB = 2**20


def cache_with(target="memory:", **options):
    return KvorumCache(target, {"OPTIONS": {"call_timeout": 30, **options}})


def test_the_cache_creates_resizes_and_replaces_its_namespace(tmp_path):
    plain, limited = cache_with(tmp_path), cache_with(tmp_path, max_size="64MiB")
    plain.set("a", "kept")
    assert limited.get("a") is None
    limited.set("a", "limited")
    with limited.lock("a"):  # An evicting namespace would refuse it.
        found = shared_store(tmp_path).namespaces.get("django-cache")
    assert (found.evict, found.quota, plain.get("a")) == (True, 64 * MIB, "kept")

    close_shared_stores()
    limited = cache_with(tmp_path, max_size=128 * MIB)
    assert limited.get("a") == "limited"
    namespaces = shared_store(tmp_path).namespaces
    assert namespaces.get("django-cache").quota == 128 * MIB

    namespaces.drop("django-cache")
    assert limited.get_or_set("a", "again") == "again"
    assert namespaces.get("django-cache").evict


def test_the_namespace_is_beside_that_of_the_project():
    shared_store("memory:").namespaces.create("other")
    assert cachelib.KvorumCache("memory:", max_size="1GiB").set("a", 1)
    assert shared_store("memory:").namespaces.get("cachelib-cache").evict
    with override_settings(KVORUM={"target": "memory:", "namespace": "shop"}):
        cache_with("", max_size="1GiB").set("a", 1)
        assert get_store().namespaces.get("shop-django-cache").evict


def test_a_small_alias_does_not_shrink_the_namespace_of_a_large_one(tmp_path):
    cache = {"BACKEND": "kvorum.integrations.django.KvorumCache"}
    with override_settings(
        INSTALLED_APPS=["kvorum.integrations.django"],
        SESSION_ENGINE="django.contrib.sessions.backends.db",
        KVORUM={"target": tmp_path},
        CACHES={
            "default": cache | {"OPTIONS": {"max_size": "64MiB", "prefix": "django"}},
            "small": cache
            | {"LOCATION": f"{tmp_path}/.", "OPTIONS": {"max_size": "4MiB", "prefix": "django"}},
            "apart": cache | {"OPTIONS": {"max_size": "1GiB", "prefix": "apart"}},
        },
    ):
        caches["small"].get("a")
        assert get_store().namespaces.get("django-cache").quota == 64 * MIB
        [warning] = checks.run_checks(tags=["caches"])
    assert warning.id == "kvorum.W004"
    assert "'small' has no effect" in warning.msg


def test_caches_of_cachelib_in_one_namespace_get_the_largest_size(tmp_path):
    for size in (64 * MIB, 128 * MIB):
        cachelib.KvorumCache(tmp_path, max_size=size)
        cachelib.KvorumCache(tmp_path, max_size="4MiB").get("a")
        assert shared_store(tmp_path).namespaces.get("cachelib-cache").quota == size


def test_a_namespace_with_other_data_is_not_made_a_cache():
    shared_store("memory:").namespaces.create("django-cache")
    with pytest.raises(InvalidArgument, match="'django-cache' keeps its keys"):
        cache_with(max_size="1GiB", ignore_errors=True).set("a", 1)


@pytest.mark.parametrize("size", ["1G", "much", 0, -1, 1.5, True])
def test_other_sizes_are_refused(size):
    with pytest.raises(InvalidArgument, match="max_size"):
        cache_with(max_size=size)


async def test_a_user_without_the_permission_needs_a_namespace_of_an_administrator(tmp_path):
    async with secured_node(tmp_path) as node:
        options = {"tls": node.certificates.tls(), "token": node.tokens["writer"]}
        cache = cache_with(f"kvorum://{node.address}", max_size="1GiB", **options)
        with pytest.raises(PermissionDenied, match="kvorum namespace create django-cache"):
            await cache.aset("a", 1)
        async with (
            node.store("administrator") as kv,
            AccessAdmin([node.address], security=node.security("administrator")) as admin,
        ):
            await kv.namespaces.create("django-cache", quota=64 * MIB, evict=True)
            await admin.put_role("writer", write=["django:"], namespace="django-cache")
            await cache.aset("a", 1)
            assert await cache.aget("a") == 1
            assert (await kv.namespaces.get("django-cache")).quota == 64 * MIB
        await asyncio.to_thread(close_shared_stores)


@pytest.mark.parametrize(
    ("engine", "alias", "expected"),
    [
        ("kvorum.integrations.django_sessions", "default", ["kvorum.W003"]),
        ("django.contrib.sessions.backends.cache", "default", ["kvorum.W003"]),
        ("kvorum.integrations.django_sessions", "sessions", []),
        ("django.contrib.sessions.backends.cached_db", "default", []),
    ],
)
def test_a_check_warns_of_sessions_in_an_evicting_cache(engine, alias, expected):
    cache = {"BACKEND": "kvorum.integrations.django.KvorumCache", "LOCATION": "memory:"}
    with override_settings(
        INSTALLED_APPS=["kvorum.integrations.django"],
        CACHES={"default": cache | {"OPTIONS": {"max_size": "1GiB"}}, "sessions": cache},
        SESSION_ENGINE=engine,
        SESSION_CACHE_ALIAS=alias,
    ):
        assert [found.id for found in checks.run_checks(tags=["caches"])] == expected


def test_the_functions_of_together_do_not_prepare_the_namespace_at_once():
    cache, ended = cache_with(max_size="64MiB"), []
    shared_store("memory:").together(
        lambda: ended.append(cache.get("a", 1)), lambda: ended.append(2)
    )
    assert ended == [1, 2]
