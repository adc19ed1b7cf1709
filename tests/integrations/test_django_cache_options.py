"""Settings of Django's cache that come from Redis: options, lists of servers, and aliases."""

import hmac
import json
import pickle
from typing import Any

import pytest
from django.core import checks
from django.core.cache import caches
from django.core.cache.backends.redis import RedisSerializer
from django.core.exceptions import ImproperlyConfigured
from django.test import Client, override_settings

from kvorum import InvalidArgument
from kvorum.integrations.django import KvorumCache
from kvorum.integrations.django.cache_options import target_of
from kvorum.integrations.shared_store import shared_store
from tests.integrations import django_site

django_site.configure()

CACHE = {"BACKEND": django_site.BACKEND, "LOCATION": "memory:"}
REPLACEMENTS = {
    "CLIENT_CLASS": "remove it, because",
    "CONNECTION_POOL_KWARGS": "remove it, because",
    "IGNORE_EXCEPTIONS": "ignore_errors",
    "SOCKET_CONNECT_TIMEOUT": "call_timeout",
    "COMPRESSOR": "serializer",
    "SERIALIZER": "serializer",
    "PASSWORD": "token",
    "SENTINELS": "LOCATION",
    "db": "prefix",
    "pool_class": "remove it, because",
    "ssl_cert_reqs": "tls",
}


def test_one_error_names_the_replacement_of_each_option_of_redis() -> None:
    with pytest.raises(InvalidArgument) as raised:
        KvorumCache("memory:", {"OPTIONS": dict.fromkeys(REPLACEMENTS, "secret")})
    lines = dict(line.strip().split(": ", 1) for line in str(raised.value).splitlines()[1:])
    assert [name for name, word in REPLACEMENTS.items() if word not in lines[name]] == []
    assert not [line for line in lines.values() if "one of" in line or "secret" in line]


@pytest.mark.parametrize(
    ("location", "target"),
    [
        (["kvorum://a:1", "kvorum://b:2/", "c:3"], "kvorum://a:1,b:2,c:3"),
        (("kvorum://a:1/shop", "kvorum://b:2/shop"), "kvorum://a:1,b:2/shop"),
        (["./data"], "./data"),
    ],
)
def test_a_list_of_nodes_is_one_target(location: Any, target: str) -> None:
    assert target_of(location) == target


@pytest.mark.parametrize(
    "location", [["a:1/shop", "b:2"], ["redis://a/1", "redis://a/1"], ["/a", "/a"], ["./a", "./b"]]
)
def test_a_list_of_different_stores_is_refused(location: list[str]) -> None:
    with pytest.raises(InvalidArgument, match="nodes of one cluster"):
        KvorumCache(location, {})


class Signed:
    def dumps(self, value: Any) -> bytes:
        data = pickle.dumps(value)
        return hmac.digest(b"key", data, "sha256") + data

    def loads(self, data: bytes) -> Any:
        if data[:32] != hmac.digest(b"key", data[32:], "sha256"):
            raise ValueError("the signature is wrong")
        return pickle.loads(data[32:])


@pytest.mark.parametrize(
    "serializer", [Signed, Signed(), json, "django.core.cache.backends.redis.RedisSerializer"]
)
def test_a_serializer_writes_values_counters_and_sessions(serializer: Any) -> None:
    with override_settings(
        CACHES={
            "default": CACHE
            | {"LOCATION": ["memory:"], "OPTIONS": {"serializer": serializer, "user_field": "user"}}
        }
    ):
        cache, browser = caches["default"], Client()
        cache.set_many({"a": {"b": ["é"]}, "count": 1})
        assert (cache.add("new", 2), cache.incr("count", 4)) == (True, 5)
        assert cache.get_many(["a", "count", "new"]) == {"a": {"b": ["é"]}, "count": 5, "new": 2}
        for page in ("/visit", "/log_in", "/visit"):
            browser.get(page)
        assert (browser.get("/whoami").content, browser.session["visits"]) == (b"ann", 2)


def test_a_serializer_that_needs_options_must_be_an_object() -> None:
    class OfDjangoRedis(Signed):
        def __init__(self, options: dict[str, Any]) -> None:
            self.options = options

    with pytest.raises(InvalidArgument, match="give an object"):
        KvorumCache("memory:", {"OPTIONS": {"serializer": OfDjangoRedis}})
    assert KvorumCache("memory:", {"OPTIONS": {"serializer": OfDjangoRedis({})}}).add("a", 1)


def test_with_a_serializer_no_other_pickle_is_loaded() -> None:
    shared_store("memory:").put("django::1:a", RedisSerializer().dumps([1]), type="bytes")
    with pytest.raises(ValueError, match="signature"):
        KvorumCache("memory:", {"OPTIONS": {"serializer": Signed}}).get("a")


@pytest.mark.parametrize(
    ("default", "pages", "is_refused"),
    [
        ({}, {}, True),
        ({"prefix": "django"}, {}, True),
        ({"max_size": "8MiB"}, {"max_size": "8MiB"}, True),
        ({}, {"prefix": "pages"}, False),
        ({}, {"max_size": "8MiB"}, False),
        ({}, {"store_namespace": "pages"}, False),
        ({"prefix": "django"}, {"prefix": "django", "near_cache": True}, False),
    ],
)
def test_aliases_share_their_entries_only_on_purpose(
    default: dict[str, Any], pages: dict[str, Any], is_refused: bool
) -> None:
    with override_settings(
        INSTALLED_APPS=["kvorum.integrations.django"],
        SESSION_ENGINE="django.contrib.sessions.backends.db",
        CACHES={"default": CACHE | {"OPTIONS": default}, "pages": CACHE | {"OPTIONS": pages}},
    ):
        found = [one.id for one in checks.run_checks(tags=["caches"])]
        assert found == ["kvorum.E004"] * is_refused
        if is_refused:
            with pytest.raises(ImproperlyConfigured, match="'default' and 'pages' share"):
                caches["pages"].clear()
        else:
            caches["default"].clear()
