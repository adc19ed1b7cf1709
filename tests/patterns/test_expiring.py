"""Values with a TTL: they exist until their expiry time, and not afterwards."""

import asyncio
import pickle
from contextlib import suppress
from datetime import timedelta
from typing import Any
from uuid import UUID

import pytest

import kvorum
from kvorum import KV, Change, Compacted, DecodeError, InvalidArgument, LimitExceeded
from kvorum.patterns import Expiring
from tests.support.client.round_trips import RoundTrips
from tests.support.eventually import DEADLINE_SECONDS


async def test_no_reader_gets_an_expired_value(kv: KV) -> None:
    carts = Expiring(kv, "cart", ttl=0.02)
    await carts.put("ann", 1)
    async with asyncio.timeout(DEADLINE_SECONDS):
        while await carts.get("ann") is not None:  # noqa: ASYNC110 - log time sets no event
            await asyncio.sleep(0.002)
    assert (await kv.list("expiring:")).entries == ()
    assert await carts.ttl("ann") == 0.0
    assert await carts.touch("ann") is False
    assert await carts.persist("ann") is False
    assert await carts.delete("ann") is False
    await carts.put("ann", 2, ttl=100, exists=False)


async def test_each_call_is_one_round_trip(kv: KV, round_trips: RoundTrips) -> None:
    carts = Expiring(kv, "cart", ttl=100)
    await carts.put("ann", 1)
    round_trips.reset()
    await carts.put("ann", 2)
    await carts.get("ann")
    await carts.get("ann", touch=True)
    await carts.touch("ann")
    await carts.persist("ann")
    await carts.ttl("ann")
    await carts.delete("ann")
    assert round_trips.requests == ["put", "get", "txn", "txn", "txn", "list", "delete"]


async def test_expired_values_are_reported_with_their_last_value(kv: KV) -> None:
    carts, other = Expiring(kv, "cart", ttl=0.05), Expiring(kv, "other", ttl=0.05)
    since = await carts.put("deleted", 0, ttl=1000)
    await carts.delete("deleted")
    await carts.put("kept", 0, ttl=1000)
    await other.put("a", 0)
    await asyncio.gather(*(carts.put(f"a:{at}", {"n": at}) for at in range(20)))
    told = {}
    async with asyncio.timeout(DEADLINE_SECONDS):
        async for change in carts.expired(since=since):
            assert change.kind == "expire"
            assert change.previous is not None
            assert change.previous.key == change.key
            assert change.key not in told
            told[change.key] = change.previous.value
            if len(told) == 20:
                break
    assert told == {f"a:{at}": {"n": at} for at in range(20)}


async def test_no_expired_value_is_missed_after_a_stop_within_a_revision(kv: KV) -> None:
    carts, names = Expiring(kv, "cart", ttl=0.02), ["ann", "bob", "cat"]
    putting = kv.atomic()
    for name in names:
        putting.put(f"expiring:cart:{name}", name, ttl=0.02)
    since = (await putting.commit()).revision

    async def next_after(since: int) -> Change[Any]:
        async with asyncio.timeout(DEADLINE_SECONDS):
            return await anext(carts.expired(since=since))

    for name in names:
        change = await next_after(since)
        assert change.key == name
        since = pickle.loads(pickle.dumps(change.revision))
        if name != "cat":
            # A plain integer, as a program stores it, does not contain how many changes were
            # returned.
            assert (await next_after(int(since))).key == "ann"
    await carts.put("dan", "dan")
    assert (await next_after(int(since))).key == "dan"


async def test_a_namespace_of_bytes_reports_values_of_all_types(kv: KV) -> None:
    numbers, raw = Expiring(kv, "n", ttl=0.05), Expiring(kv, "n", ttl=0.05, type="bytes")
    since = await raw.put("a", b"\xff") - 1
    await numbers.put("b", 5, ttl=0.1)
    async with asyncio.timeout(DEADLINE_SECONDS):
        with pytest.raises(DecodeError) as raised:
            await anext(numbers.expired(since=since))
        assert raised.value.key == "expiring:n:a"
    told = []
    async with asyncio.timeout(DEADLINE_SECONDS):
        async for change in raw.expired(since=since):
            assert change.previous is not None
            told.append((change.key, change.previous.value))
            if len(told) == 2:
                break
    assert told == [("a", b"\xff"), ("b", b"5")]


async def test_expired_values_that_have_left_the_history_are_an_error(kv: KV) -> None:
    carts = Expiring(kv, "cart", ttl=100)
    since = await carts.put("ann", 1)
    await kv.compact(await carts.put("ann", 2))

    async def expired() -> None:
        """The node may not have compacted its history yet. Then there are no changes for some
        time."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(0.5):
                    await anext(carts.expired(since=since - 1))

    async with asyncio.timeout(DEADLINE_SECONDS):
        with pytest.raises(Compacted):
            await expired()


async def test_keys_may_be_any_text(kv: KV) -> None:
    carts = Expiring(kv, "cart", ttl=100)
    for key in ("a", "a:b", "a%3Ab", "a\0", "ü"):
        await carts.put(key, key)
    for key in ("a", "a:b", "a%3Ab", "a\0", "ü"):
        entry = await carts.get(key)
        assert entry is not None
        assert (entry.key, entry.value) == (key, key)
    with pytest.raises(InvalidArgument):
        await carts.put("", "")


async def test_values_have_the_type_of_the_namespace(kv: KV) -> None:
    text, raw_bytes = (
        Expiring(kv, "v", ttl=100, type="text"),
        Expiring(kv, "v", ttl=100, type="bytes"),
    )
    await text.put("a", "ü")
    for touch in (False, True):
        as_text, as_bytes = await text.get("a", touch=touch), await raw_bytes.get("a", touch=touch)
        assert as_text is not None
        assert as_bytes is not None
        assert (as_text.value, as_bytes.value) == ("ü", "ü".encode())
    with pytest.raises(DecodeError):
        await Expiring(kv, "v", ttl=100).get("a")
    async with kvorum.open("memory:", type="bytes") as raw:
        namespace = Expiring(raw, "v", ttl=100)
        await namespace.put("a", b"\xff")
        assert (await raw.get("expiring:v:a")) is not None


def test_invalid_arguments_are_refused(memory: KV) -> None:
    with pytest.raises(InvalidArgument):
        Expiring(memory, "a:b", ttl=1)
    for ttl in (0, -1, None, "5"):
        with pytest.raises(InvalidArgument):
            Expiring(memory, "a", ttl=ttl)  # type: ignore[arg-type]  # no length of time
    with pytest.raises(LimitExceeded):
        Expiring(memory, "a", ttl=timedelta(days=40_000))


@pytest.mark.parametrize("partitions", [0, 2])
async def test_only_one_caller_gets_a_code(memory: KV, partitions: int) -> None:
    await memory.namespaces.create("shop", partitions=partitions)
    codes = Expiring(memory.namespace("shop"), "code", ttl=600, type="text")
    await codes.put(42, "4711")
    entries = await asyncio.gather(*map(codes.get_and_delete, [42, "42", ""] * 5))
    assert [(entry.key, entry.value) for entry in entries if entry] == [("42", "4711")]
    assert await codes.get(42) is None


@pytest.mark.parametrize("key", [0, UUID(int=42)])
async def test_an_id_has_the_value_of_its_text(kv: KV, key: int | UUID) -> None:
    carts = Expiring(kv, "cart", ttl=600)
    await carts.put(key, "book")
    assert await carts.get(key) == await carts.get(str(key)) is not None
    for method in (carts.ttl, carts.touch, carts.persist, carts.delete):
        assert await method(key)
