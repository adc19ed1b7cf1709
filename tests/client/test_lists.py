"""Lists and scans: wrong selections, long counts, and how far a scan reads ahead."""

import asyncio
import itertools
import threading
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

import kvorum
from kvorum import KV, Entry, IndexEntry, InvalidArgument, limits
from kvorum._calls import ranges
from kvorum.codecs import decode_key
from kvorum.entry import instant
from kvorum.patterns import batch_put
from kvorum_node.machine import Listing
from kvorum_node.machine.steps import after
from kvorumpb.v1.kv_pb2 import Call, Reply
from tests.support.eventually import eventually
from tests.support.node.node_group import NodeGroup

pytestmark = pytest.mark.slow


async def test_wrong_lists_by_index(store: KV) -> None:
    with pytest.raises(InvalidArgument, match="needs the name of an index"):
        await store.list(value="a")
    selections: list[Any] = [{"prefix": "a"}, {"start": "a"}, {"end": "a"}]
    for more in selections:
        with pytest.raises(InvalidArgument, match="takes a value, a prefix, or"):
            await store.list(index="i", value="a", **more)
    names: list[Any] = ["", b"i", 1]
    for name in names:
        with pytest.raises(InvalidArgument, match="the name of an index must be a str"):
            await store.list(index=name)
    with pytest.raises(InvalidArgument, match="the newest state only"):
        await store.list(index="i", revision=1)
    with pytest.raises(InvalidArgument, match="the newest state only"):
        await store.list(index="i", snapshot=True)
    with pytest.raises(InvalidArgument, match="shorten it"):
        await store.list(index="i" * (limits.MAX_INDEX_NAME_BYTES + 1))


def test_an_instant_is_exact_and_never_too_large() -> None:
    assert instant(0) == datetime(1970, 1, 1, tzinfo=UTC)
    assert instant(1_700_000_000_001) == datetime(2023, 11, 14, 22, 13, 20, 1000, tzinfo=UTC)
    assert instant(2**63 - 1) == datetime.max.replace(tzinfo=UTC)


@pytest.mark.parametrize("place", ["memory:", "data"])
async def test_a_count_does_not_hold_up_other_calls(
    place: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum_node.storage.engine.COUNTED_ROWS", 1)
    monkeypatch.setattr("kvorum_node.storage.rocks.scan.COUNTED_ROWS", 1)
    step, steps, may_end = Listing.step, itertools.count(), threading.Event()

    def slow_step(listing: Listing, _: object) -> bool:
        """After ten steps, the count makes no progress until the other calls are answered."""
        return (next(steps) < 10 or may_end.wait(0.0005)) and step(listing, after(100))

    monkeypatch.setattr(Listing, "step", slow_step)
    async with kvorum.open(place if place == "memory:" else tmp_path / place) as kv:
        await asyncio.gather(*(kv.put(f"{at:04}", at) for at in range(2000)))
        counting = asyncio.create_task(kv.list(limit=1, count=True))
        for at in range(3):
            await kv.put("new", at)
        assert not counting.done()
        may_end.set()
        assert (await counting).count in (2000, 2001)


@pytest.mark.slow
async def test_a_count_beyond_the_time_limit_of_a_node_is_not_retried(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with (
        NodeGroup(1) as group,
        kvorum.open(f"kvorum://{(await group.leader()).address}") as kv,
    ):
        monkeypatch.setattr(limits, "MAX_CALL_TIMEOUT_MS", 500)
        monkeypatch.setattr(Listing, "step", lambda *_: False)
        with pytest.raises(kvorum.DeadlineExceeded, match=r"at most 0\.5 s: count or") as raised:
            await kv.list(count=True)
        assert raised.value.metadata["limit"] == "MAX_CALL_TIMEOUT_MS"


async def test_closing_ends_a_count(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvorum_node.storage.engine.COUNTED_ROWS", 1)
    monkeypatch.setattr("kvorum_node.pacing.SLICE_SECONDS", 0.0)
    before = asyncio.all_tasks()
    kv = await kvorum.open("memory:")
    await asyncio.gather(*(kv.put(f"{at:04}", at) for at in range(2000)))
    counting = asyncio.create_task(kv.list(limit=1, count=True))
    await kv.put("new", 1)
    assert not counting.done()
    await kv.close()
    with pytest.raises(kvorum.Closed):
        await counting
    assert asyncio.all_tasks() == before


class _Pages:
    """Counts the requested pages."""

    def __init__(self, kv: KV) -> None:
        self._send = kv._backend.call
        self.asked = 0
        kv._backend.call = self.call

    def have_been(self, count: int) -> bool:
        return self.asked == count

    async def call(self, call: Call, *, timeout_seconds: float) -> Reply:
        self.asked += call.WhichOneof("request") == "list"
        return await self._send(call, timeout_seconds=timeout_seconds)


async def test_a_scan_reads_one_page_ahead_and_no_more() -> None:
    async with kvorum.open("memory:") as kv:
        await asyncio.gather(*(kv.put(f"{at}", at) for at in range(9)))
        before = asyncio.all_tasks()
        pages = _Pages(kv)
        scan = kv.scan(page_size=2)
        assert pages.asked == 0
        for taken, asked in ((0, 2), (1, 2), (2, 3), (3, 3)):
            entry = await anext(scan)
            assert entry.value == taken
            await eventually(partial(pages.have_been, asked))
            await kv.get("0")  # a page that was requested too early would be counted now
            assert pages.asked == asked
        await scan.aclose()  # type: ignore[attr-defined]  # it is a generator
        await eventually(lambda: asyncio.all_tasks() == before)
        assert pages.asked == 3


async def test_an_error_of_a_page_is_raised_when_the_caller_reaches_it() -> None:
    before = asyncio.all_tasks()
    kv = await kvorum.open("memory:")
    await asyncio.gather(*(kv.put(f"{at}", at) for at in range(9)))
    scan, given_up = kv.scan(page_size=2), kv.scan(page_size=2)
    assert (await anext(scan)).value == 0
    assert (await anext(given_up)).value == 0
    await kv.close()
    taken: list[int] = []
    with pytest.raises(kvorum.Closed):
        await _take_all(scan, taken)
    assert taken in ([1], [1, 2, 3])  # of the pages that were there
    del given_up
    await eventually(lambda: asyncio.all_tasks() == before)


async def _take_all(scan: AsyncIterator[Entry[Any]], taken: list[Any]) -> None:
    async for entry in scan:
        taken.append(entry.value)  # noqa: PERF401 - what was taken counts, also if it ends badly


async def scan_all(kv: KV, prefix: str) -> object:
    return [entry async for entry in kv.scan(prefix)]


@pytest.mark.parametrize(
    "select",
    [
        KV.list,
        scan_all,
        lambda kv, prefix: kv.atomic().list(prefix).commit(),
        lambda kv, prefix: kv.transaction().run(lambda txn: txn.list(prefix)),
    ],
)
async def test_a_pattern_of_redis_logs_one_warning(
    select: Any, caplog: pytest.LogCaptureFixture
) -> None:
    ranges._warn_of_wildcard.cache_clear()
    async with kvorum.open("memory:") as kv:
        await kv.atomic().put("session:ann:phone", 1).put("rating:**", 1).commit()
        await select(kv, "rating:*")
        await select(kv, "absent:")
        assert caplog.messages == []
        await select(kv, "session:ann:*")
        await select(kv, "session:bob:*")
    [message] = caplog.messages
    assert "not a wildcard" in message
    assert "ann" not in message


async def test_a_pattern_of_redis_is_not_accepted_for_deleting() -> None:
    async with kvorum.open("memory:") as kv:
        await kv.atomic().put("session:ann", 1).put("rating:**", 1).commit()
        with pytest.raises(InvalidArgument, match="not a wildcard"):
            await kv.delete_range("session:*")
        with pytest.raises(InvalidArgument, match="not a wildcard"):
            kv.atomic().delete_range("session:*")
        assert await kv.delete_range(b"rating:*") == 1


async def list_in_atomic(kv: KV, **options: Any) -> Any:
    return (await kv.atomic().get("k").list("k", **options).commit()).results[1]


async def list_in_otherwise(kv: KV, **options: Any) -> Any:
    atomic = kv.atomic().check("absent", exists=True).get("k").list("k").otherwise()
    return (await atomic.list("k", **options).commit()).results[0]


async def list_in_body(kv: KV, **options: Any) -> Any:
    return await kv.transaction().run(lambda txn: txn.list("k", **options))


async def list_directly(kv: KV, **options: Any) -> Any:
    return await kv.list("k", **options)


@pytest.mark.slow
async def test_a_list_without_a_limit_is_complete_or_raises() -> None:
    ways = list_directly, list_in_body, list_in_atomic, list_in_otherwise
    async with kvorum.open("memory:") as kv:
        await batch_put(kv, {f"k{number}": 1 for number in range(limits.MAX_PAGE_RECORDS)})
        for way in ways:
            assert len(await way(kv)) == limits.MAX_PAGE_RECORDS
        await kv.put("k", 1)
        for way in ways[:2]:
            assert len(await way(kv)) == limits.MAX_PAGE_RECORDS + 1
        for way in ways[2:]:
            with pytest.raises(kvorum.LimitExceeded, match="scan") as raised:
                await way(kv)
            assert not raised.value.maybe_applied
            assert len(await way(kv, limit=3)) == 3
        with pytest.raises(kvorum.LimitExceeded, match="were applied") as raised:
            await kv.atomic().list("k").put("a", 1).commit()
        assert (raised.value.maybe_applied, await kv.get_value("a")) == (True, 1)


@pytest.mark.parametrize("way", [list_directly, list_in_body])
async def test_only_a_limit_or_a_cursor_asks_for_a_page(way: Any) -> None:
    async with kvorum.open("memory:") as kv:
        await batch_put(kv, {f"k{number}": 1 for number in range(250)})
        first = await way(kv, cursor=None)
        assert (len(first), len(await way(kv, cursor=first.cursor))) == (100, 100)
        assert len(await way(kv)) == 250
        await batch_put(kv, dict.fromkeys(("k1", "k2"), bytes(3 * limits.MIB)), type="bytes")
        assert len(await way(kv, type="bytes")) == 250


async def test_a_prefix_with_a_range_selects_their_intersection(store: KV) -> None:
    words = [bytes(one) for size in (1, 2, 3) for one in itertools.product(b"\0a\xff", repeat=size)]
    for word in words:
        await store.put(word, 1, index_entries=[IndexEntry("i", word)])
    rng, bounds = Random(1), [None, b"", *words]
    for _ in range(300):
        prefix, start, end = rng.choice(words[:12]), rng.choice(bounds), rng.choice(bounds)
        if end is not None and end <= (start or b""):
            with pytest.raises(InvalidArgument, match="the range is empty"):
                await store.list(prefix, start=start, end=end)
            continue
        chosen = (one for one in words if one >= (start or b"") and (end is None or one < end))
        expected = [decode_key(one) for one in sorted(chosen) if one.startswith(prefix)]
        selection: Any = {"start": start, "end": end}
        page = await store.list(prefix, count=True, **selection)
        assert (page.count, page.complete) == (len(expected), True)

        async def list_and_write(txn: Any, prefix: Any = prefix, selection: Any = selection) -> Any:
            listed = await txn.list(prefix, **selection)
            txn.put(b"b" * 4, 1)
            return listed

        in_transaction = await store.transaction().run(list_and_write)
        await store.delete(b"b" * 4)
        found = [
            page,
            in_transaction,
            (await store.atomic().list(prefix, **selection).commit()).results[0],
            [one async for one in store.scan(prefix, page_size=4, **selection)],
            [one async for one in store.scan(prefix, index="i", page_size=4, **selection)],
        ]
        assert [[entry.key for entry in one] for one in found] == [expected] * 5
