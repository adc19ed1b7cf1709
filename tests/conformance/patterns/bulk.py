"""Batches, and data in chunks."""

import threading
from collections.abc import AsyncIterator

import pytest

from kvorum import (
    KV,
    BatchIncomplete,
    CrossPartition,
    IndexEntry,
    InvalidArgument,
    KeyNotFound,
    UniqueViolation,
)
from kvorum.patterns import BatchProgress, Put, batch_delete, batch_get, batch_put, chunked
from tests.conformance.helpers import A, B, C, T, present, values
from tests.conformance.stores import Store


async def test_batches_of_any_keys(kv: KV, store: Store) -> None:
    items = {f"k{number:02}": number for number in range(40)}
    threads, positions = set(), []

    async def source() -> AsyncIterator[tuple[str, float]]:
        for item in (*items.items(), ("nan", float("nan"))):
            threads.add(threading.get_ident())
            yield item

    async def report(progress: BatchProgress) -> None:
        threads.add(threading.get_ident())
        positions.extend(result.position for result in progress.results)

    with pytest.raises(BatchIncomplete) as raised:
        await batch_put(kv, source(), on_progress=report)
    written = raised.value.result
    assert (written.done, written.changed, written.failed) == (41, 40, 1)
    assert [(one.key, type(one.error)) for one in written.failures] == [("nan", InvalidArgument)]
    assert (positions, threads) == (list(range(41)), {threading.get_ident()})
    read = await batch_get(kv, [*items, "absent", b"k00"])
    assert [(key, entry.value) for key, entry in read.found.items()] == list(items.items())
    assert (list(read.entries), read.missing) == ([*items, "absent"], ("absent",))
    if store.combination.is_partitioned:
        assert read.revision == written.revision == -1
        with pytest.raises(CrossPartition):
            await batch_delete(kv, ["a", "c"], atomic=True)
    else:
        assert read.revision == written.revision == await kv.revision()
    deleted = await batch_delete(kv, [*items, "absent"])
    assert (deleted.done, deleted.changed, deleted.failed) == (41, 40, 0)
    assert not await kv.list()


async def test_an_atomic_batch(kv: KV) -> None:
    index = (IndexEntry("city", "Bonn"),)
    items: list[Put | tuple[str, str]] = [Put(A, "a", ttl=50, metadata=b"m", index_entries=index)]
    result = await batch_put(kv, [*items, (B, "b")], atomic=True, ttl=500, type="text")
    read = await batch_get(kv, [A, B], type="bytes")
    a, b = read.found.values()
    assert a.revision == b.revision == read.revision == result.revision
    assert (values([a, b]), a.metadata, a.index_entries) == ([b"a", b"b"], b"m", index)
    lives = [present(entry.expires_at) - entry.updated_at for entry in (a, b)]
    assert [life.total_seconds() for life in lives] == [50, 500]
    unique = (IndexEntry(f"{T}mail", "a@b", unique=True),)
    with pytest.raises(UniqueViolation):
        await batch_put(kv, [Put(key, 1, index_entries=unique) for key in (B, C)], atomic=True)
    deleted = await batch_delete(kv, [A, B, C], atomic=True)
    assert (deleted.done, deleted.changed) == (3, 2)


async def test_chunks(kv: KV) -> None:
    async def parts() -> AsyncIterator[bytes]:
        yield b"new"
        yield b"er"

    assert await chunked.get(kv, A) is await chunked.head(kv, A) is None
    with pytest.raises(KeyNotFound):
        [part async for part in chunked.read(kv, A)]
    assert await chunked.delete(kv, A) is False
    await chunked.put(kv, A, b"older", chunk_bytes=2)
    head = present(await chunked.head(kv, A))
    assert (head.size_bytes, head.chunks) == (5, 3)
    reading = chunked.read(kv, A)
    assert await anext(reading) == b"ol"
    await chunked.put(kv, A, parts(), chunk_bytes=4)
    assert await chunked.get(kv, A) == b"newer"
    assert [part async for part in reading] == [b"de", b"r"]
    await chunked.put(kv, A, b"")
    assert await chunked.get(kv, A) == b""
    assert await chunked.delete(kv, A) is True
    assert await chunked.get(kv, A) is None
