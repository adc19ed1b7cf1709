"""Calls on one key: reads, writes, conditions, integers, expiry and indexes."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from kvorum import (
    KV,
    Conflict,
    Entry,
    IndexEntry,
    IntegerOverflow,
    NotAnInteger,
    OutOfBounds,
    RateLimit,
    UniqueViolation,
    limits,
)
from tests.conformance.helpers import (
    HOUR,
    A,
    B,
    C,
    T,
    keys,
    present,
    until,
    until_absent,
    unused,
    value_of,
)
from tests.conformance.with_tasks import concurrently, sleep


async def test_put_get_delete(kv: KV) -> None:
    await kv.put("ab", 1)
    assert (await kv.get("a"), await kv.exists("a")) == (None, False)
    first = await kv.put("a", {"x": [1, None]})
    assert await value_of(kv, "a") == {"x": [1, None]}
    second = await kv.put(b"a", None)
    entry = present(await kv.get("a"))
    assert entry == Entry("a", None, second, first, 2, entry.updated_at)
    assert await kv.exists("a") is True
    assert await kv.delete("a") is True
    assert await kv.delete("a") is False
    assert await kv.get("a") is None


async def test_conditions(kv: KV) -> None:
    first = await kv.put(A, 1, exists=False)
    second = await kv.put(A, 2, revision=first)
    with pytest.raises(Conflict, match=f"'{A}' did not hold: it exists") as refused:
        await kv.put(A, 3, exists=False)
    assert (refused.value.check, refused.value.key, refused.value.range) == (0, A, None)
    with pytest.raises(Conflict, match=f"it is not at revision {first}"):
        await kv.put(A, 3, revision=first)
    with pytest.raises(Conflict, match="it does not exist"):
        await kv.put(B, 3, exists=True)
    assert await value_of(kv, A) == 2
    assert await kv.put(B, 3, revision=0) == second + 1 == first + 2

    with pytest.raises(Conflict):
        await kv.delete(A, revision=first)
    assert await kv.delete(A, revision=second) is True
    with pytest.raises(Conflict):
        await kv.delete(A, revision=second)
    assert await kv.delete(A, revision=0) is False


async def test_get_and_delete_returns_the_entry_to_one_caller(kv: KV) -> None:
    await kv.put("job", "ü", type="text")
    taken = await concurrently(lambda _: kv.get_and_delete("job", type="text"), range(8))
    assert [(entry.key, entry.value) for entry in taken if entry] == [("job", "ü")]


async def test_weaker_reads_find_a_write(kv: KV) -> None:
    await kv.put("a", 1)
    # A node that lags can still have the key of an earlier scenario.
    await until(lambda: kv.get("a", consistency="stale"), lambda entry: entry and entry.value == 1)
    assert await until(lambda: kv.exists("a", consistency="stale"))
    assert keys(await until(lambda: kv.list("a", consistency="stale"))) == ["a"]


async def test_ttl_touch_and_persist(kv: KV) -> None:
    await kv.put(A, 1, ttl=300, metadata=b"m")
    entry = present(await kv.get(A))
    assert (entry.metadata, entry.expires_at) == (b"m", entry.updated_at + timedelta(seconds=300))
    assert entry.updated_at.tzinfo is UTC
    assert abs(entry.updated_at - datetime.now(UTC)) < timedelta(hours=1)
    [bare] = await kv.list(A, keys_only=True)
    assert (bare.metadata, bare.expires_at) == (b"", entry.expires_at)

    left, page = present(await kv.ttl(A)), await kv.list(A)
    assert 0 < left <= 300
    # The time passes although nothing is written.
    await until(lambda: kv.ttl(A), lambda later: present(later) < left)
    await until(lambda: kv.list(A), lambda later: present(later.at) > present(page.at))

    assert await kv.touch(A, timedelta(hours=1)) is True
    assert 300 < present(await kv.ttl(A)) <= HOUR
    assert await kv.persist(A) is True
    assert await kv.ttl(A) is None
    assert present(await kv.get(A)).version == 1
    assert (await kv.touch(B, 1), await kv.persist(B), await kv.ttl(B)) == (False, False, 0.0)


async def test_a_put_keeps_or_replaces_the_expiry(kv: KV) -> None:
    async def expiry() -> datetime | None:
        return present(await kv.get("a")).expires_at

    await kv.put("a", 1, ttl=300, keep_ttl=True)  # The key is new, so the TTL counts.
    first = present(await expiry())
    await kv.put("a", 2, ttl=5, keep_ttl=True, exists=True)
    await kv.atomic().put("a", 3, keep_ttl=True).commit()

    async def body(txn: Any) -> None:
        txn.put("a", 4, keep_ttl=True)

    await kv.transaction().run(body)
    assert await expiry() == first
    await kv.touch("a", 600)
    renewed = present(await expiry())
    await kv.put("a", 5, keep_ttl=True)
    assert await expiry() == renewed > first
    await kv.put("a", 6)
    await kv.put("a", 7, ttl=5, keep_ttl=True)
    entry = present(await kv.get("a"))
    assert (entry.metadata, entry.expires_at) == (b"", None)


async def test_no_read_sees_an_expired_key(kv: KV) -> None:
    await kv.put(A, 1, ttl=0.001)
    await until_absent(kv, A)
    assert not await kv.exists(A)
    assert not await kv.list(T)
    assert (await kv.atomic().get(A).commit()).results == (None,)

    async def body(txn: Any) -> None:
        await txn.get(B)
        assert await txn.get(A) is None
        txn.put(A, 2, ttl=0.001)

    await kv.transaction().run(body)
    await sleep(0.005)
    await kv.put(A, 3, exists=False)


async def test_add(kv: KV) -> None:
    with pytest.raises(Conflict, match="it does not exist"):
        await kv.add("n", exists=True)
    with pytest.raises(OutOfBounds, match="adding 11 to 0 would give 11, more than the max 10"):
        await kv.add("n", 11, max=10)
    total = await kv.add("n", 10, max=10, ttl=300, exists=False)
    assert (total, total.applied) == (10, 10)
    with pytest.raises(Conflict, match="it exists"):
        await kv.add("n", exists=False)
    with pytest.raises(OutOfBounds, match="would give -1, less than the min 0") as refused:
        await kv.add("n", -11, min=0)
    assert refused.value.value == 10
    total = await kv.add("n", -11, min=0, saturate=True, exists=True)
    assert (total, total.applied) == (0, -10)
    assert await kv.ttl("n") is not None
    await kv.persist("n")
    assert await kv.add("n", -4, ttl=300) == await value_of(kv, "n") == -4
    assert await kv.ttl("n") is None  # Only the addition that creates the key sets the TTL.

    await kv.put("n", limits.MAX_INTEGER)
    with pytest.raises(IntegerOverflow):
        await kv.add("n")
    assert (await kv.add("n", 5, saturate=True)).applied == 0
    await kv.put("n", "none")
    with pytest.raises(NotAnInteger):
        await kv.add("n")


async def test_concurrent_sums_are_exact(kv: KV) -> None:
    sums = await concurrently(lambda _: kv.add("n", max=20, saturate=True), range(30))
    assert sorted(sums) == [*range(1, 21), *[20] * 10]
    assert sum(one.applied for one in sums) == 20


async def test_an_index_follows_its_records(kv: KV) -> None:
    async def found(city: str) -> list[str]:
        return keys(await kv.list(index="city", value=city))

    await kv.put(A, 1, index_entries=[IndexEntry("city", "Rome")])
    await kv.put(B, 2, index_entries=[IndexEntry("city", b"Rome")])
    assert await found("Rome") == [A, B]
    await kv.put(A, 1, index_entries=[IndexEntry("city", "Oslo")])
    await kv.put(B, 2)
    assert (await found("Rome"), await found("Oslo")) == ([], [A])
    entry = present(await kv.get(A))
    assert entry.index_entries == (IndexEntry("city", "Oslo"),)
    await kv.put(C, 3, index_entries=entry.index_entries)
    assert await kv.delete_range(T) == 3
    assert await found("Oslo") == []


async def test_a_unique_entry_belongs_to_one_record(kv: KV) -> None:
    entries = [IndexEntry(f"{T}email", "a@b.c", unique=True), IndexEntry("city", "Rome")]

    async def sign_up(number: int) -> UniqueViolation | None:
        try:
            await kv.put(f"{T}{number}", number, index_entries=entries)
        except UniqueViolation as error:
            return error
        return None

    errors = await concurrently(sign_up, range(8))
    [owner] = keys(await kv.list(T))
    refusals = [(error.index, error.value, error.owner) for error in errors if error]
    assert refusals == [(f"{T}email", "a@b.c", owner)] * 7
    await kv.delete(owner)
    assert await sign_up(9) is None


async def test_a_rate_limit_allows_exactly_its_limit(kv: KV) -> None:
    day = 86_400
    for algorithm in ("sliding_log", "sliding_counter", "gcra"):
        rule = RateLimit(unused(""), 4, timedelta(days=1), algorithm)
        decided = await concurrently(kv.rate_limit, [rule] * 7)
        assert sum(map(bool, decided)) == 4
        refused = next(one for one in decided if not one)
        # sliding_counter waits for midnight, and then until a quarter of the old day has passed.
        assert 0 < refused.retry_after <= (day * 5 / 4 if algorithm == "sliding_counter" else day)
        assert 0 < refused.reset_after <= 2 * day
        assert refused.remaining == 0
        reset = RateLimit(rule.key, 4, day, algorithm, cost=0, reset=True)
        assert (await kv.rate_limit(reset)).remaining == 4


async def test_rate_limits_take_from_all_or_none(kv: KV) -> None:
    user, address = RateLimit(unused(), 5, HOUR), RateLimit(unused(), 1, HOUR)
    assert await kv.rate_limit(user, address)
    assert [state.allowed for state in await kv.rate_limit(user, address)] == [True, False]
    assert (await kv.rate_limit(RateLimit(user.key, 5, HOUR, cost=0))).remaining == 4
