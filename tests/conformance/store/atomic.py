"""Checks and operations that are committed together."""

from datetime import timedelta
from typing import Any

import pytest

from kvorum import KV, Conflict, Entry, IndexEntry, InvalidArgument, OutOfBounds, RateLimit
from tests.conformance.helpers import A, B, C, N, T, fill, keys, unused, value_of, values


async def test_every_operation_gives_its_result(kv: KV) -> None:
    row = f"{T}row"
    await fill(kv, row, range(4))
    before = await kv.put(B, "b")
    atomic = kv.atomic().put(A, 1, ttl=300, metadata=b"m", index_entries=[IndexEntry("i", "v")])
    atomic.get(A).list(row, limit=2).list(row, limit=2, reverse=True)
    atomic.get_and_delete(B).get(B).get_and_delete(C).delete_range(row, limit=2)
    atomic.add(N, 7, max=5, saturate=True).touch(f"{row}2", 60).persist(f"{row}8")
    atomic.delete(f"{row}3").delete(f"{row}9").rate_limit(RateLimit(unused(), 1, 1))
    result = await atomic.commit()
    put, got, page, backwards, taken, gone, nothing, deleted, total, *flags = result.results
    assert put == result.revision == before + 1
    expiry = result.at + timedelta(seconds=300)
    assert got == Entry(A, 1, put, put, 1, result.at, expiry, b"m", (IndexEntry("i", "v"),))
    assert await kv.get(A) == got
    assert (values(page), page.complete, values(backwards)) == ([0, 1], False, [3, 2])
    assert (taken.value, gone, nothing, deleted, total, total.applied) == ("b", None, None, 2, 5, 5)
    assert [*flags[:-1], bool(flags[-1])] == [True, False, True, False, True]
    assert (result.succeeded, result.failed_check) == (True, None)
    assert await kv.ttl(f"{row}2") is not None
    with pytest.raises(InvalidArgument, match="already committed"):
        await atomic.commit()


async def test_checks_that_hold(kv: KV) -> None:
    revision = await kv.put(A, {"x": None})
    later = await kv.put(B, 1)
    atomic = kv.atomic().check(A, revision=revision).check(A, exists=True).check(A, version=1)
    atomic.check(A, value={"x": None}).check(A, unchanged_since=revision)
    atomic.check(C, exists=False).check(C, revision=0).check(C, version=0)
    atomic.check_range(T, exists=True).check_range(C, exists=False)
    atomic.check_range(A, value={"x": None}).check_range(start=B, end=C, version=1)
    atomic.check_range(A, revision=revision).check_range(T, unchanged_since=later)
    with pytest.raises(InvalidArgument):
        atomic.put(N, object())  # A refused operation is not part of the transaction.
    assert (await atomic.put(C, 1).commit()).results == (later + 1,)
    unbounded = kv.partition(T).atomic().check_range("", exists=True)
    await unbounded.check_range(start=B, version=1).check_range(unchanged_since=later + 1).commit()


async def test_a_failure_is_named_and_writes_nothing(kv: KV) -> None:
    await kv.put(A, 0)
    revision = await kv.put(A, 1)
    conditions: list[dict[str, Any]] = [
        *({"revision": revision + 1}, {"exists": False}, {"version": 1}, {"value": "1"}),
        {"unchanged_since": revision - 1},
    ]
    for condition in conditions:
        with pytest.raises(Conflict, match=f"'{A}' did not hold") as refused:
            await kv.atomic().check(B, exists=False).check(A, **condition).put(B, 1).commit()
        assert (refused.value.check, refused.value.key, refused.value.range) == (1, A, None)
    with pytest.raises(Conflict, match=f"the range from '{A}' to '{B}' did not hold") as refused:
        await kv.atomic().check(A, exists=True).check_range(A, exists=False).commit()
    assert (refused.value.check, refused.value.key, refused.value.range) == (1, A, (A, B))
    with pytest.raises(Conflict, match="version < 2 is false"):
        await kv.atomic().check(A, version=2, compare="<").commit()
    with pytest.raises(OutOfBounds) as failed:
        await kv.atomic().put(B, 1).add(N, 2, max=1).commit()
    assert (failed.value.metadata["operation"], failed.value.key) == ("1", N)
    with pytest.raises(OutOfBounds, match=f"the max 1 .key '{N}'"):
        await kv.atomic().check(A, exists=False).add(B).otherwise().add(N, 2, max=1).commit()
    assert keys(await kv.list()) == [A]


async def test_otherwise(kv: KV) -> None:
    await kv.put(A, 1)
    atomic = kv.atomic().check(C, exists=False).check(A, exists=False).put(A, 2)
    result = await atomic.otherwise().get(A).add(N).commit()
    assert (result.succeeded, result.failed_check) == (False, 1)
    assert (result.results[0].value, result.results[1]) == (1, 1)
    result = await kv.atomic().check(B, exists=False).put(B, 2).otherwise().get(B).get(B).commit()
    assert (result.succeeded, result.results) == (True, (result.revision,))
    result = await kv.atomic().check(B, exists=False).put(B, 3).otherwise().commit()
    assert (result.succeeded, result.results) == (False, ())
    assert await value_of(kv, B) == 2
