"""Stores in this process, through the public interface."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import kvorum
from kvorum import (
    KV,
    Closed,
    Compacted,
    InvalidArgument,
    OutcomeUnknown,
    StorageError,
    limits,
)
from kvorum._transport.embedded.backend import EmbeddedBackend
from kvorumpb.v1.kv_pb2 import Call, Reply
from tests.support.client.backends import backend_of


@pytest.fixture(params=["memory", "directory"])
async def kv(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[KV]:
    target = "memory:" if request.param == "memory" else tmp_path / "data"
    async with kvorum.open(target) as store:
        yield store


async def test_calls_wait_while_the_store_is_overloaded(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Many concurrent calls that delete large values, or read in transactions."""
    monkeypatch.setattr(limits, "MAX_ENTRY_REPLACED_BYTES", 2_500)
    keys = [f"k{number}" for number in range(4 * limits.MAX_READING_TRANSACTIONS)]
    await asyncio.gather(*(kv.put(key, "v" * 1_000) for key in keys))
    await asyncio.gather(*(kv.atomic().list("k", limit=1).touch(key, 60).commit() for key in keys))
    assert all(await asyncio.gather(*(kv.delete(key) for key in keys)))
    assert not (await kv.list()).entries


async def test_the_type_of_a_store(tmp_path: Path) -> None:
    async with kvorum.open("memory:", type="bytes") as kv:
        await kv.put(b"\xff", b"v")
        entry = await kv.get(b"\xff")
        assert entry is not None
        assert (entry.key, entry.value) == ("\udcff", b"v")
        assert (await kv.get(entry.key)) == entry
        result = await kv.atomic().put("b", b"w").get("b").commit()
        assert result.results[1].value == b"w"


async def test_a_directory_keeps_what_was_written(tmp_path: Path) -> None:
    async with kvorum.open(tmp_path / "data") as kv:
        revision = await kv.put("a", 1)
    async with kvorum.open(str(tmp_path / "data")) as kv:
        entry = await kv.get("a")
        assert entry is not None
        assert entry.revision == revision


async def test_a_directory_stays_where_it_was(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Programs can change their working directory, for example background servers."""
    monkeypatch.chdir(tmp_path)
    kv = kvorum.open("./data")
    monkeypatch.chdir("/")
    async with kv:
        await kv.put("a", 1)
    assert (tmp_path / "data").is_dir()
    monkeypatch.chdir(tmp_path)
    async with kvorum.open("./data") as kv:
        monkeypatch.chdir("/")
        assert await kv.exists("a")


@pytest.mark.parametrize("name", ["memory:", "./data"])
@pytest.mark.slow
async def test_the_duration_of_the_history(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    async with kvorum.open(name, history=timedelta(seconds=1)) as kv:
        revision = await kv.put("a", 1)

        async def read_until_it_is_gone() -> None:
            while await kv.get("a", revision=revision):
                await kv.put("a", 2)
                await asyncio.sleep(0.05)

        with pytest.raises(Compacted):
            await asyncio.wait_for(read_until_it_is_gone(), 60)


@pytest.mark.parametrize("history", [0, 0.5, -1, None, "1h"])
def test_a_history_has_a_shortest_length(history: Any) -> None:
    with pytest.raises(InvalidArgument, match="history"):
        kvorum.open("memory:", history=history)


async def test_close_ends_calls_and_refuses_new_ones() -> None:
    before = asyncio.all_tasks()
    kv = await kvorum.open("memory:")
    calls = [asyncio.create_task(kv.put(f"k{i}", i)) for i in range(10)]
    await asyncio.sleep(0)
    await asyncio.gather(kv.close(), kv.close())
    ends = await asyncio.gather(*calls, return_exceptions=True)
    assert all(isinstance(end, Closed) for end in ends)
    with pytest.raises(Closed):
        await kv.get("a")
    left = asyncio.all_tasks() - before
    assert left == set()


async def test_a_failed_store_ends_all_calls_and_says_which_writes_may_be_applied(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with kvorum.open("memory:") as kv:
        backend = backend_of(kv)
        assert isinstance(backend, EmbeddedBackend)

        def fail(calls: list[Call], answer: Callable[[Sequence[Reply]], None]) -> None:
            raise OSError("the disk is gone")

        monkeypatch.setattr(backend._node, "dispatch", fail)
        with pytest.raises(OutcomeUnknown, match="the disk is gone"):
            await kv.put("a", 1)
        with pytest.raises(StorageError, match="the disk is gone"):
            await kv.get("a")


async def test_a_closed_store_refuses_watches() -> None:
    kv = await kvorum.open("memory:")
    watch = kv.watch("a")
    await kv.close()
    with pytest.raises(Closed):
        await anext(watch)


async def test_the_calls_in_a_batch_are_limited(kv: KV, monkeypatch: pytest.MonkeyPatch) -> None:
    next_batch, sizes = EmbeddedBackend._next_batch, []

    def counted(backend: EmbeddedBackend) -> object:
        batch = next_batch(backend)
        sizes.append(len(batch))
        return batch

    monkeypatch.setattr(EmbeddedBackend, "_next_batch", counted)
    await asyncio.gather(*(kv.put("k", 1) for _ in range(limits.MAX_BATCH_CALLS + 1)))
    assert sizes == [limits.MAX_BATCH_CALLS, 1]
