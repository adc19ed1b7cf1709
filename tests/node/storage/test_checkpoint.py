"""Checkpoints: taking them, their stream, and what a receiver refuses."""

import asyncio
import errno
import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from kvorum import limits
from kvorum_node.storage.checkpoint import (
    Checkpoint,
    CheckpointDamaged,
    CheckpointDecoder,
    CheckpointUnavailable,
    CheckpointWriter,
    Throttle,
)
from kvorum_node.storage.engine import Batch, Engine, Family
from kvorum_node.storage.memory import MemoryEngine
from kvorum_node.storage.rocks import RocksEngine, Role
from tests.support.node.snapshot_files import stream_of
from tests.support.platforms import IS_WINDOWS

LARGE = os.urandom(limits.MAX_SNAPSHOT_CHUNK_BYTES + 1)


def put(engine: Engine, key: bytes, value: bytes) -> None:
    batch = Batch()
    batch.put(Family.DATA, key, value)
    engine.write(batch)


@pytest.fixture(name="engine")
def engine_fixture(tmp_path: Path) -> Iterator[RocksEngine]:
    with closing(RocksEngine.open(tmp_path / "state", Role.STATE)) as engine:
        put(engine, b"large", LARGE)
        yield engine


def stream_with(*names: str) -> bytes:
    return stream_of((name, b"data") for name in names)


def check(stream: bytes) -> None:
    decoder = CheckpointDecoder()
    for position in range(len(stream)):
        decoder.decode(stream[position : position + 1])
    decoder.finish()


def remains(checkpoints: Path, engine: RocksEngine) -> list[Path]:
    """On Windows, a deleted hard link can stay while its file is open. Its folder then remains."""
    if not IS_WINDOWS:
        return list(checkpoints.iterdir())
    engine.close()
    return [path for path in checkpoints.rglob("*") if path.is_file()]


async def test_the_copy_has_the_state_at_the_start_of_the_block(
    engine: RocksEngine, tmp_path: Path
) -> None:
    async def count() -> None:
        nonlocal number
        while True:
            number += 1
            put(engine, b"number", b"%d" % number)
            await asyncio.sleep(0.001)

    number, counting = 0, asyncio.create_task(count())
    writer = CheckpointWriter(tmp_path / "copy")
    async with Checkpoint.take(engine, tmp_path / "checkpoints") as checkpoint:
        expected = [(b"large", LARGE), (b"number", b"%d" % number)]
        put(engine, b"large", b"replaced")
        engine.reclaim()
        async for chunk in checkpoint.chunks(Throttle(10**9)):
            assert 0 < len(chunk) <= limits.MAX_SNAPSHOT_CHUNK_BYTES
            writer.write(chunk)
    counting.cancel()
    assert not (writer.path / "CURRENT").exists()
    writer.finish()
    assert remains(tmp_path / "checkpoints", engine) == []
    assert list(writer.path.glob("OPTIONS*")) == []
    with closing(RocksEngine.open(writer.path, Role.STATE, create=False)) as copy:
        assert list(copy.scan(Family.DATA, b"", None)) == expected


async def test_the_stream_continues_after_each_chunk_without_reading_earlier_files(
    engine: RocksEngine, tmp_path: Path
) -> None:
    throttle, offset = Throttle(10**12), 0
    async with Checkpoint.take(engine, tmp_path / "checkpoints") as checkpoint:
        remaining = [chunk async for chunk in checkpoint.chunks(throttle)]
        while remaining:
            offset += len(remaining.pop(0))
            assert [chunk async for chunk in checkpoint.chunks(throttle, offset)] == remaining
        for file in checkpoint.path.iterdir():
            file.unlink()
        assert [chunk async for chunk in checkpoint.chunks(throttle, offset - 1)] == [b"\0"]


async def test_the_rate_is_limited_and_a_cancelled_checkpoint_is_deleted(
    engine: RocksEngine, tmp_path: Path
) -> None:
    async def read_briefly() -> None:
        async with (
            asyncio.timeout(None) as timeout,
            Checkpoint.take(engine, tmp_path / "checkpoints") as checkpoint,
        ):
            timeout.reschedule(asyncio.get_running_loop().time() + 0.2)
            _ = [chunk async for chunk in checkpoint.chunks(Throttle(1000))]

    with pytest.raises(TimeoutError):
        await read_briefly()
    assert remains(tmp_path / "checkpoints", engine) == []


async def test_a_checkpoint_needs_files_and_hard_links(
    engine: RocksEngine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOTSUP, "no links")

    monkeypatch.setattr(Path, "hardlink_to", refuse)
    for unfit, why in ((MemoryEngine(), "not stored in files"), (engine, "no links")):
        with pytest.raises(CheckpointUnavailable, match=why):
            async with Checkpoint.take(unfit, tmp_path / "checkpoints"):
                pass
    assert list((tmp_path / "checkpoints").iterdir()) == []
    put(engine, b"still", b"works")


@pytest.mark.parametrize(
    "name",
    [
        "../000001.sst",
        "folder/000001.sst",
        "000001.sst\n",
        "CURRENT",
        "OPTIONS-000007",
        "rocksdict-config.json",
        "000004.log",
        "MANIFEST-000005/../x",
    ],
)
def test_only_plain_names_of_data_files_are_accepted(name: str, tmp_path: Path) -> None:
    writer = CheckpointWriter(tmp_path / "copy")
    with pytest.raises(CheckpointDamaged, match="must not contain a file named"):
        writer.write(stream_with(name))
    assert list(tmp_path.rglob("*")) == [writer.path]


def test_every_change_of_a_stream_is_detected() -> None:
    stream = stream_with("000008.sst", "000009.blob", "MANIFEST-000005")
    check(stream)
    damaged = [
        stream + b"\0",
        stream_with("000008.sst"),
        stream_with("000008.sst", "000008.sst", "MANIFEST-000005"),
        stream_with("MANIFEST-000005", "MANIFEST-000006"),
        *(stream[:end] for end in range(len(stream))),
        *(stream[:at] + bytes([stream[at] ^ 1]) + stream[at + 1 :] for at in range(len(stream))),
    ]
    for wrong in damaged:
        with pytest.raises(CheckpointDamaged):
            check(wrong)
