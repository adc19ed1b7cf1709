"""Which consistency the reads of patterns have."""

from unittest.mock import patch

import pytest

import kvorum
from kvorum import KV, InvalidArgument
from kvorum.patterns import (
    Cache,
    Collection,
    Counter,
    Expiring,
    FeatureFlags,
    Lock,
    Queue,
    RateLimiter,
    SessionStore,
    chunked,
)
from kvorum_node.requests.translation import validated_read
from kvorumpb.v1.kv_pb2 import LEASE, LINEARIZABLE
from tests.support.client.round_trips import counting


async def test_the_default_of_a_store_does_not_weaken_patterns() -> None:
    kv = kvorum.open("memory:", consistency="stale")
    lock, sessions, users = Lock(kv, "a"), SessionStore(kv, ttl=9), Collection(kv, "user")
    async with kv:
        with counting(kv) as trips:
            async with lock:
                await lock.line()
            await sessions.get((await sessions.create("ann"))[0])
            await users.put("1", {})
            await users.get("1")
            await users.reindex()
            await Counter(kv, "a").get()
            await Expiring(kv, "a", ttl=9).get("a")
            await FeatureFlags(kv).list()
            await Queue(kv, "a").statistics()
            await chunked.put(kv, "a", b"data")
            await chunked.get(kv, "a")
            first, second = (RateLimiter(kv, name, limit=1, window=1) for name in "ab")
            assert first.kv is second.kv is kv
        assert {"get", "list"} <= set(trips.requests)
        assert not any(trips.consistencies)


@pytest.mark.parametrize("is_linearizable", [False, True])
async def test_a_cache_reads_with_a_lease_by_default(memory: KV, is_linearizable: bool) -> None:
    options = {"consistency": "linearizable"} if is_linearizable else {}
    pages = Cache(memory, "pages", ttl=60, **options)
    await pages.set("home", 1, tags=["site"])
    with patch.object(memory._backend, "call", wraps=memory._backend.call) as call:
        assert await pages.get("home") == 1
    for_the_node = validated_read(call.call_args.args[0], "txn")
    assert for_the_node.consistency == (LINEARIZABLE if is_linearizable else LEASE)
    with counting(memory) as trips:
        assert await pages.get("about") is None
    assert trips.consistencies == [0 if is_linearizable else LEASE]


async def test_sessions_can_be_read_with_a_lease(memory: KV) -> None:
    sessions = SessionStore(memory, ttl=600, consistency="lease")
    token, created = await sessions.create("ann")
    with counting(memory) as trips:
        assert await sessions.get(token) == await sessions.refresh(token) == created
    assert trips.consistencies == [LEASE, LEASE]


async def test_a_lease_is_refused_for_writes(memory: KV) -> None:
    with pytest.raises(InvalidArgument, match="without writes"):
        await memory.atomic().get("a").otherwise().put("a", 1).commit(consistency="lease")
    with pytest.raises(InvalidArgument, match="linearizable or lease, not 'stale'"):
        Cache(memory, "pages", ttl=60, consistency="stale")
