"""The store and the flags of a Django project."""

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings

import kvorum
from kvorum.integrations import _evicting_store
from kvorum.integrations._circuit_breaker import FAILOVER_SECONDS
from kvorum.integrations.django import KvorumCache, get_flags, get_store
from kvorum.integrations.django.project import cache_arguments
from kvorum.integrations.shared_store import close_shared_stores
from kvorum.patterns.sync import FeatureFlags, Lock
from tests.integrations import django_site
from tests.integrations.silence import silent
from tests.support.client.outages import unreachable_target
from tests.support.programs import run_program

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def project() -> Iterator[None]:
    django_site.configure()
    close_shared_stores()
    with override_settings(KVORUM={"target": "memory:"}):
        yield
    close_shared_stores()


def test_all_threads_get_the_same_store_and_the_same_flags() -> None:
    together = threading.Barrier(8)

    def use(_: int) -> object:
        together.wait()
        return get_store(), get_flags()

    with ThreadPoolExecutor(8) as threads:
        assert set(threads.map(use, range(8))) == {(get_store(), get_flags())}
    get_flags().wait_for(FeatureFlags(get_store()).turn_on("search"))
    assert get_flags().is_enabled("search")
    assert not get_flags("other").is_enabled("search", default=False)


def test_a_worker_that_starts_in_an_outage_uses_the_defaults_of_flags() -> None:
    with (
        unreachable_target() as target,
        override_settings(KVORUM={"target": target, "timeout": 0.1}),
    ):
        assert [get_flags().is_enabled("sale", default=on) for on in (True, False)] == [True, False]


async def test_async_views_exclude_each_other_with_a_lock() -> None:
    @sync_to_async(thread_sensitive=False)
    def count() -> None:
        with Lock(get_store(), "count"):
            entry = get_store().get("n")
            get_store().put("n", 1 if entry is None else entry.value + 1)

    await asyncio.gather(*(count() for _ in range(10)))
    assert get_store().get("n").value == 10


@pytest.mark.parametrize(
    ("location", "history"), [("", 3600), ("x/../data", 3600), ("another", 1)], ids=repr
)
def test_a_cache_does_not_shorten_the_history_of_the_project(
    location: str, history: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened, open_sync = [], kvorum.open_sync

    def recording(_: object, **options: Any) -> kvorum.SyncKV:
        opened.append(options["history"])
        return open_sync("memory:")

    monkeypatch.setattr(kvorum, "open_sync", recording)
    with override_settings(KVORUM={"target": tmp_path / "data"}):
        KvorumCache(location and f"{tmp_path}/{location}", {}).set("a", 1)
        assert opened == [history]
        assert get_store().exists("django::1:a") == (history == 3600)


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        (None, "must be a dict that names the store"),
        ("./data", "must be a dict that names the store"),
        ({"LOCATION": "./data"}, '{"target": "./data"}'),
        (
            {"target": "memory:", "TOKEN": "secret"},
            "unknown key 'TOKEN': use target, namespace, tls",
        ),
    ],
)
def test_a_wrong_setting_is_explained(setting: object, message: str) -> None:
    with override_settings(KVORUM=setting), pytest.raises(ImproperlyConfigured, match=message):
        get_store()


@pytest.mark.slow
def test_a_forked_process_goes_on_using_the_store_and_the_flags(tmp_path: Path) -> None:
    program = """
from django.conf import settings
from kvorum.integrations.django import get_flags, get_store
from kvorum.patterns.sync import FeatureFlags

settings.configure(KVORUM={"target": target})
get_flags().turn_off("search")

def child():
    get_flags().wait_for(FeatureFlags(get_store()).turn_on("search"))
    return get_flags().is_enabled("search"), get_store().add("n")

forked(child)
print("parent", get_store().add("n"))
"""
    assert run_program(program, str(tmp_path / "data")) == ["child (True, 1)", "parent 2"]


def test_the_project_and_its_caches_use_namespaces_of_one_store(tmp_path: Path) -> None:
    with override_settings(KVORUM={"target": tmp_path, "namespace": "shop"}):
        store = get_store()
        store.namespaces.create("shop")
        store.namespaces.create("pages")
        near = {"near_cache": True}
        own = KvorumCache("", {"OPTIONS": near})
        pages = KvorumCache(str(tmp_path), {"OPTIONS": {"store_namespace": "pages", **near}})
        own.set("k", "shop")
        pages.set("k", "pages")
        assert (own.get("k"), pages.get("k")) == ("shop", "pages")
        names = ("default", "shop", "pages")
        assert [len(store.namespace(name).list(type="bytes").entries) for name in names] == [
            0,
            1,
            1,
        ]


def test_a_cache_can_replace_the_namespace_in_the_target_of_the_project() -> None:
    with override_settings(KVORUM={"target": "kvorum://h1:7100/shop"}):
        own, pages = cache_arguments("", {}), cache_arguments("", {"store_namespace": "pages"})
    assert (own["target"], own["store_namespace"]) == ("kvorum://h1:7100/shop", None)
    assert (pages["target"], pages["store_namespace"]) == ("kvorum://h1:7100", "pages")


def test_a_worker_waits_once_for_an_outage_and_still_uses_namespaces_that_answer() -> None:
    def cache(**options: object) -> KvorumCache:
        return KvorumCache("", {"OPTIONS": {"ignore_errors": True, **options}})

    plain, away = cache(), cache(prefix="away", max_size="1GiB")
    away.set("a", 1)
    with silent(get_store()) as first, silent(_evicting_store.find(get_store(), "away")) as second:
        for _ in range(2):
            assert plain.set_many({"a": 1}) == away.set_many({"a": 1}) == ["a"]
            with pytest.raises(kvorum.DeadlineExceeded):
                plain.lock("report").locked()
        assert (first.seconds, second.seconds) == (FAILOVER_SECONDS, 0)
        healthy = cache(prefix="healthy", max_size="1GiB")
        healthy.set("a", 2)
        assert healthy.get("a") == 2
