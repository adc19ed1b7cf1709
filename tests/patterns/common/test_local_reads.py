"""Blocking caches and sessions read a store in their process key by key, without a transaction."""

from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from kvorum import SyncKV
from kvorum._transport.namespace import NamespaceBackend
from kvorum.patterns import sync as patterns
from kvorum.testing import advance
from kvorum.toolkit import DECLINED

type Meanwhile = Callable[[str, Callable[[], object]], None]


@pytest.fixture
def after_reading(monkeypatch: pytest.MonkeyPatch) -> Meanwhile:
    """Run a function once, directly after the local read of a key with this ending."""
    read = NamespaceBackend.record_here

    def arrange(ending: str, function: Callable[[], object]) -> None:
        def record_here(self: NamespaceBackend, key: bytes) -> Any:
            record = read(self, key)
            if key.endswith(ending.encode()):
                monkeypatch.setattr(NamespaceBackend, "record_here", read)
                function()
            return record

        monkeypatch.setattr(NamespaceBackend, "record_here", record_here)

    return arrange


def test_hits_need_no_call(sync_kv: SyncKV, monkeypatch: pytest.MonkeyPatch) -> None:
    cache = patterns.Cache(sync_kv, "pages", ttl=3600)
    sessions = patterns.SessionStore(sync_kv, ttl=3600, lifetime=7200)
    cache.get_or_compute("home", lambda: 7, tags=["site"])
    token, session = sessions.create("ann")
    monkeypatch.delattr(NamespaceBackend, "call")
    assert cache.get("home") == cache.get_or_compute("home", int, tags=["site"]) == 7
    assert sessions.get(token) == sessions.refresh(token) == session


def test_a_replaced_token_gets_no_later_data(sync_kv: SyncKV, after_reading: Meanwhile) -> None:
    sessions = patterns.SessionStore(sync_kv, ttl=3600)
    token, _ = sessions.create("ann")
    after_reading(":data", lambda: sessions.update(sessions.rotate(token) or "", admin=True))
    assert sessions.get(token) is None


def test_a_stale_value_is_not_fresh_because_of_its_successor(
    sync_kv: SyncKV, after_reading: Meanwhile
) -> None:
    cache = patterns.Cache(sync_kv, "pages", ttl=60)

    def compute(value: str) -> str:
        return str(cache.get_or_compute("home", lambda: value, stale_while_revalidate=600))

    compute("old")
    advance(sync_kv, 61)
    after_reading(":e:home", lambda: compute("new"))
    assert cache.get("home") == "new"


def test_sessions_are_those_that_one_list_finds(
    sync_kv: SyncKV, monkeypatch: pytest.MonkeyPatch
) -> None:
    random, lifetimes = Random(1), (None, 1005, 3005)
    stores = [patterns.SessionStore(sync_kv, ttl=1000, lifetime=one) for one in lifetimes]
    tokens = [store.create()[0] for store in stores]
    for _ in range(150):
        token, at = random.choice(tokens[-4:]), random.randrange(len(stores))
        with monkeypatch.context() as patch:
            patch.setattr(NamespaceBackend, "record_here", lambda *_: DECLINED)
            listed = stores[at].get(token)
        assert stores[at].get(token) == listed
        if stores[at].refresh(token) is None:
            tokens.append(stores[at].create()[0])
        advance(sync_kv, random.choice([30, 30, 330]))
