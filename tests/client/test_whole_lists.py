"""A list has `limit` entries or all, at one revision, however many messages it needs."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count
from random import Random
from typing import Any

import pytest

import kvorum
from kvorum import KV, IndexEntry, LimitExceeded, limits
from kvorum.patterns import Collection, Index, Paginator, batch_put
from kvorum.testing import advance
from kvorumpb.v1.kv_pb2 import Call, Reply
from tests.support.seeds import seeds

type State = dict[str, tuple[bytes, list[str]]]
"""For each key, its value and its values in the index."""


def before_lists(kv: KV, action: Callable[[Call], Awaitable[object]]) -> None:
    """Run the action before each message of a list."""
    send = kv._send

    async def sending(call: Call, seconds: float, **options: Any) -> Reply:
        if call.HasField("list"):
            await action(call)
        return await send(call, seconds, **options)

    kv._send = sending  # type: ignore[method-assign]  # to write between two messages


@pytest.fixture
def small_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    """A message has room for about three values of 1 KiB, in the stores of this process."""
    monkeypatch.setattr(limits, "MAX_PAGE_BYTES", 36 * limits.KIB)


class Model:
    """Writes random records, and remembers the state at each revision."""

    def __init__(self, kv: KV, seed: int, largest: int) -> None:
        self.kv, self.rng, self.largest = kv, Random(seed), largest
        self.state: State = {}
        self.states: dict[int, State] = {}
        self.turn = asyncio.Lock()
        self.notes = Collection(kv, "note", indexes={"tag": Index("tag", type=str)})
        """Has each record a second time, with its first value in the index."""

    async def write(self, _: object = None) -> None:
        async with self.turn:
            rng, atomic, state = self.rng, self.kv.atomic(), dict(self.state)
            for key in rng.sample([f"k{number:02}" for number in range(24)], 2):
                if key in state and rng.random() < 0.3:
                    atomic.delete(key).delete(self.notes.key(key))
                    del state[key]
                    continue
                size = rng.choice([1, 1, 100, self.largest // 8, self.largest // 3, self.largest])
                state[key] = value, tags = rng.randbytes(1) * size, rng.sample("abcdef", 2)
                entries = [IndexEntry("tag", tag) for tag in tags]
                atomic.put(key, value, index_entries=entries, type="bytes")
                await self.notes.put_to(atomic, key, {"tag": tags[0], "text": "a" * size})
            self.states[(await atomic.commit()).revision] = self.state = state

    def expected(self, revision: int, *, by_index: bool, distinct: bool, reverse: bool) -> Any:
        rows = [
            (tag, key, value)
            for key, (value, tags) in self.states[revision].items()
            for tag in (
                sorted((one for one in tags if one >= "b"), reverse=reverse)[: 1 if distinct else 2]
                if by_index
                else [None]
            )
        ]
        return sorted(rows, reverse=reverse)

    async def compare_a_list(self) -> None:
        rng = self.rng
        by_index, distinct, reverse = (rng.random() < 0.5 for _ in range(3))
        limit = rng.choice([None, 1, 5, 12, 100])
        options: Any = {"index": "tag", "start": "b"} if by_index else {"prefix": "k"}
        page = await self.kv.list(
            **options, distinct=distinct, reverse=reverse, limit=limit, count=True, type="bytes"
        )
        async with self.turn:
            rows = self.expected(
                page.revision, by_index=by_index, distinct=distinct, reverse=reverse
            )
        is_same = [(one.index_value, one.key, one.value) for one in page] == rows[:limit]
        assert is_same, (options, distinct, reverse, limit)
        assert (page.count, page.complete) == (len(rows), len(page) == len(rows))

    async def compare_a_search(self) -> None:
        limit, reverse = self.rng.choice([None, 5, 100]), self.rng.random() < 0.5
        page = await self.notes.find("tag", start="b", limit=limit, reverse=reverse)
        async with self.turn:
            state = self.states[page.revision]
        rows = [(tags[0], key, len(value)) for key, (value, tags) in state.items()]
        expected = sorted((row for row in rows if row[0] >= "b"), reverse=reverse)[:limit]
        assert [(one.value["tag"], one.key, len(one.value["text"])) for one in page] == expected

    async def compare_a_scan(self) -> None:
        """It has each key that exists all the time, and only values that were written."""
        began = max(self.states)
        found = [one async for one in self.kv.scan("k", type="bytes")]
        async with self.turn:
            during = [state for revision, state in self.states.items() if revision >= began]
        keys = [one.key for one in found]
        assert keys == sorted(set(keys))
        assert set(keys) >= set(during[0]).intersection(*during)
        assert all(self.states[one.revision][one.key][0] == one.value for one in found)

    async def compare_reads_at_a_revision(self) -> None:
        scanned = self.kv.scan("k", revision=(revision := max(self.states)), type="bytes")
        found = {revision: [one async for one in scanned]}
        page = await self.kv.transaction().run(lambda txn: txn.list("k", type="bytes"))
        async with self.turn:
            for at, entries in (*found.items(), (page.revision, page)):
                rows = self.expected(at, by_index=False, distinct=False, reverse=False)
                is_same = [(None, one.key, one.value) for one in entries] == rows
                assert is_same

    async def run(self, lists: int) -> None:
        for _ in range(15):
            await self.write()
        # Another task writes, as the body of a transaction may not.
        requests = asyncio.Queue[None]()

        async def keep_writing() -> None:
            while True:
                await requests.get()
                await self.write()
                requests.task_done()

        async def let_it_write(_: Call) -> None:
            requests.put_nowait(None)
            await requests.join()

        writer = asyncio.create_task(keep_writing())
        before_lists(self.kv, let_it_write)
        try:
            for _ in range(lists):
                await self.compare_a_list()
                await self.compare_a_search()
            await self.compare_a_scan()
            await self.compare_reads_at_a_revision()
        finally:
            writer.cancel()


@seeds(6)
@pytest.mark.usefixtures("small_messages")
async def test_lists_agree_with_a_model_while_others_write(seed: int) -> None:
    async with kvorum.open("memory:") as kv:
        await Model(kv, seed, 5 * limits.KIB).run(lists=15)


@pytest.mark.slow
async def test_values_of_several_mib_agree_with_the_model(store: KV) -> None:
    await Model(store, 1, 3 * limits.MIB).run(lists=3)


@pytest.mark.usefixtures("small_messages")
@pytest.mark.parametrize("partitions", [1, 3])
async def test_searches_and_pages_have_their_limit(partitions: int) -> None:
    async with kvorum.open("memory:") as root:
        await root.namespaces.create("shop", partitions=partitions)
        kv = root.namespace("shop")
        notes = Collection(kv, "{note}", indexes={"by": Index("by", type=int)})
        for number in range(30):
            await notes.put(f"{number:02}", {"by": 7, "text": "a" * 1000})
            await kv.put(f"k:{number:02}", "a" * 1000)
        assert len(await notes.find("by", 7)) == len(await notes.list()) == 30
        assert len(await notes.find("by", 7, limit=25)) == len(await notes.list(limit=25)) == 25
        assert [len(page) async for page in Paginator(kv, "k:").pages()] == [20, 10]
        newest = await kv.list("k:", reverse=True, limit=25)
        assert [one.key for one in newest] == [f"k:{number:02}" for number in range(29, 4, -1)]


@pytest.mark.usefixtures("small_messages")
@pytest.mark.parametrize("selection", [{"prefix": "k:"}, {"index": "tag"}])
async def test_later_messages_have_no_expired_entries(selection: Any) -> None:
    async with kvorum.open("memory:") as kv:
        for number in range(20):
            ttl, entries = 60 if number % 2 else None, [IndexEntry("tag", "a")]
            await kv.put(f"k:{number:02}", "a" * 1000, ttl=ttl, index_entries=entries)
        await advance(kv, 61)
        page = await kv.list(**selection, limit=9)
        assert [one.key for one in page] == [f"k:{number:02}" for number in range(0, 18, 2)]


@pytest.mark.usefixtures("small_messages")
async def test_a_list_begins_again_if_its_revision_leaves_the_history() -> None:
    async with kvorum.open("memory:") as kv:
        await batch_put(kv, {f"k:{number}": "a" * 1000 for number in range(9)})
        messages = count()

        async def compact(_: Call) -> None:
            if next(messages) == 1:
                await kv.compact(await kv.put("k:0", "new"))

        before_lists(kv, compact)
        page = await kv.list("k:")
        assert (len(page), page.entries[0].value) == (9, "new")


@pytest.mark.usefixtures("small_messages")
async def test_only_a_scan_goes_beyond_the_memory_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_LIST_BYTES", 20_000)
    async with kvorum.open("memory:") as kv:
        await batch_put(kv, {f"k:{number}": "a" * 1000 for number in range(30)})
        for too_large in (
            lambda: kv.list("k:"),
            lambda: kv.list("k:", limit=30),
            lambda: kv.transaction().run(lambda txn: txn.list("k:")),
        ):
            with pytest.raises(LimitExceeded, match="pass a smaller limit") as raised:
                await too_large()
            assert raised.value.metadata["limit"] == "MAX_LIST_BYTES"
        assert len(await kv.list("k:", limit=10)) == 10
        assert len([one async for one in kv.scan("k:")]) == 30


async def test_a_small_list_needs_one_message() -> None:
    async with kvorum.open("memory:") as kv:
        await batch_put(kv, {f"k:{number}": 1 for number in range(5)})
        calls = asyncio.Queue[Call]()
        before_lists(kv, calls.put)
        assert [len(await kv.list("k:", limit=limit)) for limit in (None, 3, 5, 9)] == [5, 3, 5, 5]
        assert calls.qsize() == 4
