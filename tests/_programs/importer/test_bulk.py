"""Records are read ahead from files and pipes, within a limit, and written in bulk in their
order."""

import asyncio
import itertools
import os
from collections.abc import AsyncIterator, Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest

import kvorum
from kvorum import KV, IndexEntry
from kvorum._programs.importer import bulk
from kvorum._programs.importer.collections import Collections
from kvorum._programs.importer.existing import Existing
from kvorum._programs.importer.record_writer import Outcome, Put, RecordWriter
from kvorum._programs.json_lines.records import Record
from kvorum.errors import InvalidArgument, KvorumError, LimitExceeded
from tests.support.eventually import eventually


async def stream(records: Iterable[Record], *, then: KvorumError | None = None) -> Any:
    for record in records:
        yield record
    if then is not None:
        raise then


def numbered(count: int) -> list[Record]:
    return [Record(f"k{number % 700}", b"%d" % number) for number in range(count)]


@pytest.fixture
async def kv() -> AsyncIterator[KV]:
    async with kvorum.open("memory:", type="bytes") as kv:
        yield kv


async def write(
    kv: KV, records: Any, *, in_flight: int = 4, acknowledged: list[Record] | None = None
) -> list[Record]:
    written = [] if acknowledged is None else acknowledged

    def report(puts: list[Put]) -> None:
        written.extend(put.record for put in puts if put.outcome is Outcome.WRITTEN)
        bulk.raise_first_error(puts)

    stores = list(map(Collections, await kv.partitions()))
    await bulk.write_chunks(RecordWriter(stores, Existing.REPLACE), records, in_flight, report)
    return written


async def content(kv: KV) -> dict[str, bytes]:
    return {entry.key: entry.value async for entry in kv.scan()}


async def test_every_record_is_written_and_reported_once_in_order(kv: KV) -> None:
    records = numbered(3000)
    assert await write(kv, stream(records)) == records
    assert await content(kv) == {record.key: record.value for record in records}


async def test_a_record_that_cannot_be_written_ends_the_import(kv: KV) -> None:
    records = [*numbered(600), Record("k" * 10_000, b""), *numbered(600)]
    with pytest.raises(LimitExceeded, match="10000 bytes; at most 8192"):
        await write(kv, stream(records))
    assert len(await content(kv)) >= 600


async def test_a_violation_of_a_unique_index_is_explained(kv: KV) -> None:
    """The other records of the transaction are written and reported."""
    email = (IndexEntry("email", "a@b", unique=True),)
    records = [Record("a", b"", None, b"", email), Record("b", b"", None, b"", email)]
    records.append(Record("c", b""))
    acknowledged: list[Record] = []
    with pytest.raises(InvalidArgument, match=r"'b' was not written: .* 'email' belongs to 'a'"):
        await write(kv, stream(records), in_flight=1, acknowledged=acknowledged)
    assert [record.key for record in acknowledged] == list(await content(kv)) == ["a", "c"]


async def test_records_before_a_malformed_line_are_written(kv: KV) -> None:
    with pytest.raises(InvalidArgument, match="line 51"):
        await write(kv, stream(numbered(50), then=InvalidArgument("line 51: not JSON")))
    assert len(await content(kv)) == 50


async def collect[T](items: AsyncIterator[T], into: list[T]) -> None:
    async for item in items:
        into.append(item)  # noqa: PERF401 - what came before an error matters


async def test_held_records_above_the_memory_limit_can_be_read_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(bulk, "HELD_BYTES", 100)
    records = numbered(1000)
    with bulk.holding() as held:
        assert await held.fill(stream(records))
        assert (held.count, list(held), list(held)) == (1000, records, records)


async def test_an_endless_pipe_is_held_only_for_a_time() -> None:
    endless = stream(Record(f"k{number}", b"") for number in itertools.count())
    with bulk.holding() as held:
        assert not await held.fill(endless, seconds=0.0)
        assert [record.key for record in (*held, await anext(endless))] == ["k0", "k1"]
    await endless.aclose()


async def test_records_are_read_ahead_to_the_last(tmp_path: Path) -> None:
    source = (tmp_path / "file").open("w+b")
    expected = numbered(10_000)
    read: list[Record] = []
    await collect(bulk.read_ahead(expected, source), read)
    assert read == expected
    await eventually(lambda: source.closed)


async def test_records_before_an_error_are_returned(tmp_path: Path) -> None:
    def records() -> Iterator[Record]:
        yield Record("a", b"1")
        raise InvalidArgument("line 2")

    source = (tmp_path / "file").open("w+b")
    read: list[Record] = []
    with pytest.raises(InvalidArgument, match="line 2"):
        await collect(bulk.read_ahead(records(), source), read)
    assert read == [Record("a", b"1")]
    await eventually(lambda: source.closed)


async def test_reading_a_silent_pipe_can_be_cancelled() -> None:
    reader, writer = os.pipe()
    source = os.fdopen(reader, "rb")
    records = (Record("k", line) for line in source)
    waiting = asyncio.ensure_future(anext(bulk.read_ahead(records, source)))
    await asyncio.sleep(0)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    os.close(writer)
    await eventually(lambda: source.closed)


async def test_a_reader_that_waits_for_its_consumer_can_be_cancelled(tmp_path: Path) -> None:
    source = (tmp_path / "file").open("w+b")
    endless = (Record("k", b"x" * 1000) for _ in itertools.count())
    records = bulk.read_ahead(endless, source)
    assert await anext(records) == Record("k", b"x" * 1000)
    await records.aclose()
    await eventually(lambda: source.closed)
