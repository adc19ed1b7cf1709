"""Makes kvorum the cache of all tests that use the default backend of the suite, SimpleCache."""

import os
from collections.abc import Iterator
from itertools import count
from typing import Any

import flask_caching
import pytest

from kvorum import SyncKV
from kvorum.integrations.cachelib import KvorumCache
from kvorum.integrations.shared_store import shared_store

PREFIX = "test-"
numbers = count()


def store() -> SyncKV:
    return shared_store(os.environ["KVORUM_TARGET"])


def new_cache(**options: Any) -> KvorumCache:
    """An empty cache."""
    cache = KvorumCache(
        os.environ["KVORUM_TARGET"],
        prefix=f"{PREFIX}{next(numbers)}",
        call_timeout=30,
        **options,
    )
    cache.clear()
    return cache


def expire_earlier(seconds: float) -> None:
    """Subtract the time from the lifetime of all entries."""
    for entry in store().scan(PREFIX, keys_only=True):
        left = store().ttl(entry.key)
        if left is not None and left > seconds:
            store().touch(entry.key, left - seconds)
        elif left is not None:
            store().delete(entry.key)


@pytest.fixture(autouse=True)
def kvorum_cache(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    if "clock" in request.fixturenames:
        # The suite sets the clock of SimpleCache forward. That of a store cannot be set.
        clock = type(request.getfixturevalue("clock"))
        advance = clock.advance

        def advance_both(self: Any, seconds: float) -> None:
            advance(self, seconds)
            expire_earlier(seconds)

        monkeypatch.setattr(clock, "advance", advance_both)
    import_string = flask_caching.import_string

    def import_backend(name: str) -> Any:
        if name == "flask_caching.backends.SimpleCache":
            return lambda app, config, args, options: new_cache(**options)
        return import_string(name)

    monkeypatch.setattr(flask_caching, "import_string", import_backend)
    yield
    store().delete_range(PREFIX)
