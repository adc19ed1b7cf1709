"""The block of a writer: batches, the end of a stream, and failures."""

import asyncio
import sys
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

import kvorum
from kvorum import KV, Conflict, InvalidArgument, StreamEnded, StreamFailed, StreamGap, limits
from kvorum.patterns import Stream
from kvorum.patterns.stream.layout import OWNER, prefix_of
from kvorum.testing import advance
from kvorum_node.group.housekeeping import Housekeeper
from tests.support.eventually import cancel
from tests.support.pages import blocks_of


async def until_failure(stream: Stream[Any]) -> list[Any]:
    found = []
    with pytest.raises(StreamFailed):  # noqa: PT012 - the loop raises
        async for entry in stream.read():
            found.append(entry.value)  # noqa: PERF401 - the loop raises
    return found


@pytest.mark.parametrize(
    ("value", "count", "most"), [("a", 2_500, 1_000), ("a" * 300_000, 12, 4)], ids=["many", "large"]
)
async def test_entries_share_commits_of_a_bounded_size(
    kv: KV, value: str, count: int, most: int
) -> None:
    stream = Stream(kv, "s", type="text")
    async with stream.writer() as out:
        for _ in range(count):
            await out.append(value)
    revisions = [entry.id.partition("-")[0] async for entry in stream.read()]
    assert len(revisions) == count
    assert max(map(revisions.count, set(revisions))) == most


async def test_an_entry_is_stored_as_it_was_before_the_block_ends(kv: KV) -> None:
    stream, message = Stream(kv, "s"), {"n": 1}
    async with stream.writer() as out:
        await out.append(message)
        message["n"] = 2
        assert (await anext(stream.read())).value == {"n": 1}
        assert (await stream.info()).status == "writing"
    assert (await stream.info()).status == "ended"


async def test_a_writer_keeps_max_length(kv: KV) -> None:
    stream = Stream(kv, "s", max_length=3)
    async with stream.writer() as out:
        for value in range(20):
            await out.append(value)
    assert [entry.value async for entry in stream.read()] == [17, 18, 19]


async def test_a_stream_has_one_writer_at_a_time_and_none_after_its_end(kv: KV) -> None:
    stream = Stream(kv, "s")
    async with stream.writer() as out:
        with pytest.raises(Conflict, match="has a writer already"):
            await stream.writer().__aenter__()
        await stream.append("from outside")
    with pytest.raises(StreamEnded, match="delete it first"):
        await stream.writer().__aenter__()
    with pytest.raises(InvalidArgument, match="within its block"):
        await out.append("late")
    await stream.delete()
    async with stream.writer() as out:
        await out.append("again")
    assert [entry.value async for entry in stream.read()] == ["again"]


async def test_a_cancelled_block_fails_the_stream_after_its_entries(kv: KV) -> None:
    async def write() -> None:
        async with stream.writer() as out:
            for value in range(5):
                await out.append(value)
            waits.set()
            await asyncio.Event().wait()

    stream, waits = Stream(kv, "s"), asyncio.Event()
    reading, writing = asyncio.create_task(until_failure(stream)), asyncio.create_task(write())
    await waits.wait()
    await cancel(writing)
    assert await reading == await until_failure(stream) == [0, 1, 2, 3, 4]
    assert (await stream.info()).status == "failed"
    with pytest.raises(StreamEnded, match="lost its writer"):
        await stream.append(5)


async def fail_after(stream: Stream[Any], values: Iterable[object]) -> None:
    with suppress(ZeroDivisionError):
        async with stream.writer() as out:
            for value in values:
                await out.append(value)
            raise ZeroDivisionError


@pytest.mark.parametrize("count", [0, 1, 2_100], ids=["empty", "short", "longer than one deletion"])
async def test_a_writer_begins_a_failed_stream_again(
    kv: KV, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MAX_RANGE_RECORDS", 1_000)
    stream = Stream(kv, "s")
    await stream.create()
    async with stream.read() as early:
        await fail_after(stream, range(count))
        earlier = await stream.last(5_000)
        await fail_after(stream, ["second"])
        async with stream.writer() as out:
            await out.append("a")
            await out.append("b")
        assert [await anext(early) for _ in range(count)] == earlier
        with pytest.raises(StreamFailed):
            await anext(early)
    for entry in earlier[:3] + earlier[-1:]:
        with pytest.raises(StreamGap):
            await anext(stream.read(after=entry.id))
    assert [entry.value async for entry in stream.read()] == ["a", "b"]
    assert len(await kv.list()) == 3


@pytest.mark.parametrize("when", ["first", "after create", "during the block"])
@pytest.mark.parametrize("max_length", [None, 2])
async def test_a_writer_never_deletes_the_entries_of_append(
    kv: KV, when: str, max_length: int | None
) -> None:
    stream = Stream(kv, "s", max_length=max_length)
    if when == "after create":
        await stream.create()
    if when != "during the block":
        await stream.append("hello")
        await stream.append("question")
    with suppress(ZeroDivisionError):
        async with stream.writer() as out:
            if when == "during the block":
                await stream.append("question")
            await out.append("half")
            raise ZeroDivisionError
    with pytest.raises(StreamEnded, match="delete the stream first"):
        await stream.writer().__aenter__()
    assert [entry.value for entry in await stream.last(2)] == ["question", "half"]
    await stream.delete()
    await fail_after(stream, range(5))
    async with stream.writer() as out:
        await out.append("answer")
    assert [entry.value async for entry in stream.read()] == ["answer"]


@pytest.mark.parametrize("must_exist", [False, True])
async def test_a_reader_notices_a_writer_that_replaces_an_expired_one(
    kv: KV, must_exist: bool
) -> None:
    """No sweep has deleted the record of the first writer."""
    stream, prefix = Stream(kv, "s"), prefix_of("s")
    with patch.object(Housekeeper, "_sweep", return_value=None):
        await kv.atomic().append(prefix, "old", status="writing").put(prefix + OWNER, 1).commit()
        reader = stream.read(must_exist=must_exist)
        assert (await anext(reader)).value == "old"
        since = await kv.revision()
        await kv.touch(prefix + OWNER, 0.001)
        await asyncio.sleep(0.002)
        async with stream.writer() as out:
            await out.append("new")
    with pytest.raises(StreamFailed):
        await anext(reader)
    async with kv.watch(key=prefix + OWNER, since=since) as watch:
        # A reader of 0.14.0 in Node.js sees only the last change of the owner in a commit.
        assert [change.kind for change in await anext(watch.revisions())] == ["expire"]


async def test_one_of_several_writers_begins_a_failed_stream_again(kv: KV) -> None:
    stream = Stream(kv, "s")
    await fail_after(stream, ["old"])
    async with AsyncExitStack() as blocks:
        entering = (blocks.enter_async_context(stream.writer()) for _ in range(5))
        outcomes = await asyncio.gather(*entering, return_exceptions=True)
        assert sorted(type(one).__name__ for one in outcomes) == [*["Conflict"] * 4, "StreamWriter"]
    assert [entry async for entry in stream.read()] == []


@pytest.mark.parametrize("how", ["deleted", "expired"])
async def test_a_writer_does_not_continue_in_a_new_stream(kv: KV, how: str) -> None:
    async def write() -> None:
        async with stream.writer() as out:
            await out.append("first")
            assert (await anext(entries)).value == "first"
            await (stream.delete() if how == "deleted" else advance(kv, 6))
            await out.append("second")

    stream = Stream(kv, "s", ttl=5)
    entries = stream.read()
    for call in (write(), anext(entries)):
        with pytest.raises(StreamFailed):
            await call
    assert not await kv.list()


async def test_a_slow_writer_renews_its_lease(kv: KV) -> None:
    stream = Stream(kv, "s")
    async with stream.writer() as out:
        for value in range(3):
            await advance(kv, 20)
            await out.append(value)
    assert [entry.value async for entry in stream.read()] == [0, 1, 2]


@pytest.mark.slow
async def test_readers_learn_that_the_process_of_the_writer_has_died(tmp_path: Path) -> None:
    program = """
import sys, threading, kvorum
from kvorum.patterns.sync import Stream
with kvorum.open_sync(sys.argv[1]) as kv, Stream(kv, "s").writer(lease=2) as out:
    out.append("half")
    threading.Event().wait()
"""
    async with kvorum.open(tmp_path) as kv:
        process = await asyncio.create_subprocess_exec(sys.executable, "-c", program, tmp_path)
        try:
            entries = Stream(kv, "s").read()
            assert (await anext(entries)).value == "half"
        finally:
            process.kill()
            await process.wait()
        with pytest.raises(StreamFailed):
            await anext(entries)


async def test_the_handler_of_the_manual_succeeds_only_with_a_complete_answer(memory: KV) -> None:
    async def model(question: str) -> AsyncIterator[str]:
        yield question

    [code] = (one for one in blocks_of("docs/web-applications.md") if "def write_answer" in one)
    names: dict[str, Any] = {"kv": memory, "model": model}
    exec(code, names)
    job, stream = SimpleNamespace(value={"stream": "s", "question": "whole"}), Stream(memory, "s")
    await stream.append("half")  # The nodes see no difference to an entry of a writer of 0.14.0.
    await fail_after(stream, [])
    with pytest.raises(StreamEnded, match="delete the stream first"):
        await names["write_answer"](job)
    await stream.delete()
    for _ in range(2):
        await names["write_answer"](job)
    assert [entry.value async for entry in stream.read()] == ["whole"]
