"""Lists, scans, counts and the deletion of ranges."""

import pytest

from kvorum import KV, IndexEntry, InvalidCursor
from tests.conformance.helpers import A, B, T, fill, keys, values
from tests.conformance.stores import Store
from tests.conformance.with_tasks import concurrently


async def test_pages_in_both_directions(kv: KV, store: Store) -> None:
    await concurrently(lambda number: kv.put(f"p:{number}", number), range(10))
    await kv.put("q", b"no json", type="bytes")
    for reverse in (False, True):
        expected = sorted(range(10), reverse=reverse)
        first = await kv.list("p:", limit=4, reverse=reverse, count=True)
        assert (values(first), first.complete, first.count) == (expected[:4], False, 10)
        last = await kv.list("p:", limit=6, reverse=reverse, count=True, cursor=first.cursor)
        assert (values(last), last.complete, last.count) == (expected[4:], True, 10)
        assert last.cursor is None
        scan = kv.scan("p:", page_size=4, reverse=reverse)
        assert [entry.value async for entry in scan] == expected

    page = await kv.list(start="p:3", end="p:5")
    assert (values(page), page.count) == ([3, 4], None)
    page = await kv.list(start="p:9", keys_only=True)
    assert (keys(page), values(page)) == (["p:9", "q"], [None, None])
    assert [entry.value async for entry in kv.scan(end="p:2")] == [0, 1]
    assert [entry.value async for entry in kv.scan("p:", start="p:8")] == [8, 9]
    assert (await kv.list("p:", start="q", count=True)).count == 0
    assert [entry.value async for entry in kv.scan("q", keys_only=True)] == [None]
    assert (await kv.list("nothing", count=True)).count == 0
    async for entry in kv.scan("p:", page_size=1):
        if entry.value == 1:
            break

    cursor = str((await kv.list("p:", limit=1)).cursor)
    with pytest.raises(InvalidCursor):
        await kv.list("q:", cursor=cursor)
    reason = "another list" if store.combination.is_partitioned else "another direction"
    with pytest.raises(InvalidCursor, match=f"^the cursor .*{reason}"):
        await kv.list("p:", cursor=cursor, reverse=True)
    for altered in ("made up", f"{cursor}x", cursor[:-4]):
        with pytest.raises(InvalidCursor, match=r"^the cursor "):
            await kv.list("p:", cursor=altered)


async def test_by_index(kv: KV) -> None:
    for name, city in (("ann", "Bonn"), ("bob", "Aachen"), ("cid", "Bonn"), ("dan", "Ulm")):
        entries = [IndexEntry("email", f"{name}@x"), IndexEntry("city", city)]
        await kv.put(name, name.title(), index_entries=entries)
    [bob] = await kv.list(index="email", value="bob@x")
    assert (bob.key, bob.value, bob.index_value) == ("bob", "Bob", "bob@x")
    assert bob.index_entries == (IndexEntry("email", "bob@x"), IndexEntry("city", "Aachen"))
    assert keys(await kv.list(index="city", value=b"Bonn")) == ["ann", "cid"]
    page = await kv.list(index="city", limit=3, count=True)
    assert (keys(page), page.count) == (["bob", "ann", "cid"], 4)
    page = await kv.list(index="city", limit=3, cursor=page.cursor)
    assert (keys(page), page.complete) == (["dan"], True)
    backwards = kv.scan(index="city", page_size=1, reverse=True)
    assert [entry.index_value async for entry in backwards] == ["Ulm", "Bonn", "Bonn", "Aachen"]
    assert keys(await kv.list("a", index="email")) == ["ann"]
    assert keys(await kv.list(index="email", start="b", end="d")) == ["bob", "cid"]
    assert keys(await kv.list(index="city", start="C", keys_only=True)) == ["dan"]
    assert len(await kv.list(index="nothing")) == 0


async def test_delete_range(kv: KV) -> None:
    await fill(kv, A, range(7))
    await kv.put(B, 1)
    assert await kv.delete_range(A, limit=2) == 2
    assert values(await kv.list(A)) == [2, 3, 4, 5, 6]
    assert await kv.delete_range(start=f"{A}2", end=f"{A}4") == 2
    assert await kv.delete_range(A) == 3
    assert await kv.delete_range(A) == 0
    assert keys(await kv.list()) == [B]
    assert await kv.partition(T).delete_range(start="") == 1
