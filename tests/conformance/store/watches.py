"""Watches: which changes they report, and from which revision."""

from datetime import UTC
from typing import Any

import pytest

from kvorum import KV, Change, Closed, DecodeError, Entry, FutureRevision
from tests.conformance.helpers import HOUR, A, B, C, T, present, until
from tests.conformance.with_tasks import meanwhile


async def test_changes_as_they_happen(kv: KV) -> None:
    at = await kv.put(A, "before")
    async with kv.watch(A, previous=True) as watch:
        assert watch.revision == at
        await kv.put(A, {"name": "alice"})
        await kv.put(B, 1)
        await kv.delete(A)
        put, deleted = await anext(watch), await anext(watch)
        assert watch.revision == at + 3
        await kv.put(A, 1, ttl=0.001)
        short, expired = await anext(watch), await anext(watch)
    entry = Entry(A, {"name": "alice"}, at + 1, at, 2, put.at)
    before = Entry(A, "before", at, at, 1, present(put.previous).updated_at)
    assert put == Change("put", A, entry, before, at + 1, put.at)
    assert deleted == Change("delete", A, None, entry, at + 3, deleted.at)
    assert put.at <= deleted.at
    assert deleted.at.tzinfo is UTC
    assert (expired.kind, expired.key, expired.previous) == ("expire", A, short.entry)


async def test_the_next_change_with_a_timeout(kv: KV) -> None:
    async with kv.watch(T) as watch:
        assert await watch.next(timeout=0.001) is None
        await kv.atomic().put(A, 1).put(B, 2).commit()
        assert present(await watch.next(timeout=HOUR)).key == A
        assert present(await watch.next(timeout=0)).key == B
        await watch.request_progress()
        assert await watch.next(timeout=0.001) is None
    with pytest.raises(Closed):
        await watch.next(timeout=HOUR)


async def test_polling_returns_all_changes_in_order(kv: KV) -> None:
    async with kv.watch(T) as watch:
        assert await watch.next(timeout=0) is None
        for number in range(5):
            await kv.put(A, number)
        for number in range(5):
            change = await until(lambda: watch.next(timeout=0))
            assert present(present(change).entry).value == number
        assert await watch.next(timeout=0) is None
    with pytest.raises(Closed):
        await watch.next(timeout=0)


async def test_the_changes_of_a_revision_come_together(kv: KV) -> None:
    async with kv.watch(T) as watch:
        first = (await kv.atomic().put(A, 1).put(B, 2).commit()).revision
        await kv.atomic().put(B, 3).put(C, 4).commit()
        both = await anext(watch.revisions())
        assert ([change.key for change in both], len(both), both.revision) == ([A, B], 2, first)
        assert both.at == both.changes[0].at
        assert ((await anext(watch)).key, watch.revision) == (B, first)
        assert [change.key for change in await anext(watch.revisions())] == [C]
        assert watch.revision == first + 1


async def test_what_to_watch(kv: KV) -> None:
    b1, b2 = f"{B}1", f"{B}2"
    at = (await kv.atomic().put(A, 1).put(b1, 1).put(b2, 1).put(C, 1).commit()).revision
    await kv.delete(A)
    cases: list[tuple[dict[str, Any], int, list[str]]] = [
        ({"prefix": T, "deletes": False, "expiries": False}, at, [A, b1, b2, C]),
        ({"prefix": B}, at, [b1, b2]),
        ({"key": C.encode()}, at, [C]),
        ({"start": b2, "end": C}, at, [b2]),
        ({"prefix": T, "puts": False}, at + 1, [A]),
    ]
    for options, revision, expected in cases:
        async with kv.watch(since=at - 1, **options) as watch:
            assert await watch.begin() == at - 1
            changes = await anext(watch.revisions())
        assert (changes.revision, [change.key for change in changes]) == (revision, expected)
    for bound, expected in (("start", [b2, C]), ("end", [A, b1])):
        async with kv.partition(T).watch(since=at - 1, **{bound: b2}) as watch:
            assert [change.key for change in await anext(watch.revisions())] == expected


@pytest.mark.slow
async def test_a_future_revision_is_refused(kv: KV) -> None:
    """A node waits a second for the revision."""
    with pytest.raises(FutureRevision):
        await kv.watch(T, since=await kv.put(A, 1) + 1).begin()


async def test_values_that_cannot_be_decoded(kv: KV) -> None:
    at = await kv.put(A, b"\xff", type="bytes")
    await kv.delete(A)
    async with kv.watch(T, since=at - 1) as watch:
        with pytest.raises(DecodeError, match=f"'{A}'"):
            await anext(watch)
        assert watch.revision == at
        assert (await anext(watch)).kind == "delete"
    async with kv.watch(T, since=at - 1, keys_only=True, previous=True) as watch:
        put, deleted = await anext(watch), await anext(watch)
    assert deleted.previous == put.entry == Entry(A, None, at, at, 1, put.at)


async def test_progress_follows_the_changes(kv: KV) -> None:
    async with kv.watch(A, progress_interval=HOUR) as watch:
        await kv.put(A, 1)
        newest, seen = await kv.put(B, 1), list[str]()
        assert await watch.request_progress() == newest
        reports = watch.revisions(progress=True)
        while watch.revision != newest:
            seen += [change.key for change in await anext(reports)]
        assert seen == [A]
    with pytest.raises(Closed):
        await watch.request_progress(newest)


async def test_closing_a_watch_wakes_its_reader(kv: KV) -> None:
    async def read() -> None:
        with pytest.raises(Closed, match="the watch was closed"):
            await anext(watch)

    watch = kv.watch(key="a")
    await watch.begin()
    async with meanwhile(read):
        await watch.close()
    await watch.close()
    await read()
