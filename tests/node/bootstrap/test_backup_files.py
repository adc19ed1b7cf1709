"""Backups in format 2: the export of a checkpoint, and its verification and restore."""

import asyncio
import io
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import aclosing, closing
from hashlib import blake2b
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvorum._base.protocol.snapshot_file import FILES, ROWS, SnapshotFileDamaged
from kvorum._programs.cli.nodes import snapshot_download
from kvorum.errors import StorageError
from kvorum_node.bootstrap import new_cluster
from kvorum_node.embedded import EmbeddedNode
from kvorum_node.group.snapshots.check import read_checkpoint, verify
from kvorum_node.machine import Machine
from kvorum_node.raft.types import DEFAULT_GROUP, Index, NodeId
from kvorum_node.storage import checkpoint
from kvorum_node.storage.data_directory import Storage
from kvorum_node.storage.engine import Batch, Family
from kvorum_node.storage.layout import ClockReading
from kvorumpb.v1.cluster_pb2 import BackupTrailer
from kvorumpb.v1.command_pb2 import Command, CommandBatch
from tests.support.node.snapshot_files import opened, stream_of, written
from tests.support.node.snapshots import hash_of
from tools.support.commands import put, transaction

RECORDS = 300
MARKED = os.urandom(1000)
"""A value that is not compressed, so that a test can find it in the files."""


@pytest.fixture(name="store")
async def store_fixture(tmp_path: Path) -> AsyncIterator[EmbeddedNode]:
    store = await EmbeddedNode.open(tmp_path / "store")
    puts = [put(b"%03d" % number, os.urandom(100)) for number in range(RECORDS - 2)]
    puts += put(b"150 marked", MARKED), put(b"blob", os.urandom(100_000))
    commands = CommandBatch(commands=[Command(transaction=transaction(one)) for one in puts])
    deadline = asyncio.get_running_loop().time() + 30
    group = store._node.replica.group
    await group.submit(commands.SerializeToString(), RECORDS, deadline=deadline)
    yield store
    await store.close()


async def save(store: EmbeddedNode, max_format: int = FILES) -> bytes:
    sink = io.BytesIO()

    async def export(reference: str) -> snapshot_download.Parts:
        return store.save_snapshot(max_format, reference)

    await snapshot_download.write(export, sink, lambda *_: None)
    return sink.getvalue()


def restore(path: Path, data: bytes) -> None:
    def ignore(_: int) -> None:
        pass

    new_cluster.restore(
        path, opened(data), node=NodeId(1), address="h:1", written=ignore, checked=ignore
    )


def files_of(data: bytes) -> dict[str, bytes]:
    files, decoder = dict[str, bytes](), checkpoint.CheckpointDecoder()
    for piece in decoder.decode(b"".join(opened(data).chunks())):
        files[piece.name] = files.get(piece.name, b"") + piece.data
    return files


def repacked(
    data: bytes, files: dict[str, bytes], *, records: int = RECORDS, index: int = 0
) -> bytes:
    """A backup with other content, and with checksums that match it."""
    header, content = opened(data).header, stream_of(files.items())
    header.index += index
    checksum = blake2b(content, digest_size=32).digest()
    trailer = BackupTrailer(checksum=checksum, content_bytes=len(content), record_count=records)
    return written(header, content, trailer, chunk_bytes=50_000)


def names(folder: Path) -> list[str]:
    return [path.name for path in folder.iterdir()]


def rotten(content: bytes) -> bytes:
    return content.replace(MARKED[500:520], bytes(20))


async def test_both_formats_restore_the_same_state_without_the_rows_of_the_node(
    store: EmbeddedNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum_node.group.snapshots.revisions.time_ns", lambda: 2 * 10**18)
    group = store._node.replica.group
    group.machine.store_clock(ClockReading(1, 2))
    staged = Batch()  # as on a follower that is receiving rows
    staged.put(Family.DATA, group.machine._space.other.prefix + b"staged", b"")
    group.state.engine.write(staged)
    hashes = {}
    while len({found.applied for found in hashes.values()}) != 1:  # housekeeping adds entries
        for wanted in (FILES, ROWS):
            data, path = await save(store, wanted), tmp_path / os.urandom(8).hex()
            file = opened(data)
            verify(file, lambda _: None)
            assert (file.format, file.trailer.record_count) == (wanted, RECORDS)
            restore(path, data)  # rows are restored to space 1
            assert sum(read_checkpoint(path / "state")) == RECORDS
            with closing(Storage.open(path, None)) as storage:
                machine = Machine(storage.state, DEFAULT_GROUP)
                assert machine.clock is None
                assert list(storage.state.scan(Family.DATA, *machine._space.other.range)) == []
                assert machine.oldest_revision == 2 * 10**15
                hashes[wanted] = hash_of(machine)
    assert hashes[FILES] == hashes[ROWS]
    assert names(tmp_path / "store/checkpoints") == []


async def test_a_damaged_block_on_the_node_fails_the_backup(
    store: EmbeddedNode, tmp_path: Path
) -> None:
    await save(store)
    assert store._node.replica.group.machine.get(b"150 marked")  # the block is in the cache now
    for table in (tmp_path / "store/state").glob("*.sst"):
        with table.open("r+b") as file:
            file.write(rotten(table.read_bytes()))
    with pytest.raises(StorageError, match="checksum mismatch"):
        await save(store)
    assert names(tmp_path / "store/checkpoints") == []


async def test_a_cancelled_backup_leaves_no_checkpoint(store: EmbeddedNode, tmp_path: Path) -> None:
    tasks = asyncio.all_tasks()
    async with aclosing(store.save_snapshot(FILES)) as parts:
        await anext(parts)
        await anext(parts)
        assert len(names(tmp_path / "store/checkpoints")) == 1
    assert names(tmp_path / "store/checkpoints") == []
    assert asyncio.all_tasks() <= tasks


async def test_rows_are_saved_from_a_nearly_full_disk(
    store: EmbeddedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoint.shutil, "disk_usage", lambda _: SimpleNamespace(free=1000))
    assert opened(await save(store)).format == ROWS


def without(suffix: str, files: dict[str, bytes]) -> dict[str, bytes]:
    return {name: data for name, data in files.items() if not name.endswith(suffix)}


async def test_wrong_content_with_right_checksums_is_refused_and_leaves_nothing(
    store: EmbeddedNode, tmp_path: Path
) -> None:
    data = await save(store)
    files = files_of(data)
    manifest = max(files)
    for wrong, why in (
        (repacked(data, {"../../000001.sst": b"x", **files}), "must not contain a file named"),
        (repacked(data, {**files, "OPTIONS-000009": b"wal_dir=.."}), "must not contain a file"),
        (repacked(data, {name: rotten(files[name]) for name in files}), "checksum mismatch"),
        (repacked(data, without(".sst", files)), "its files cannot be read"),
        (repacked(data, without(".blob", files)), "its files cannot be read"),
        (repacked(data, {**files, manifest: b"../elsewhere"}), "its files cannot be read"),
        (repacked(data, files, records=1), "it has 300 records instead of 1"),
        (repacked(data, files, index=1), "the header says index"),
        (data[:-100], "is incomplete"),
    ):
        with pytest.raises(SnapshotFileDamaged, match=why):
            restore(tmp_path / "n1", wrong)
        assert names(tmp_path) == ["store"]
    restore(tmp_path / "n1", repacked(data, files))


@pytest.mark.slow
async def test_a_file_is_verified_without_rocksdb(store: EmbeddedNode, tmp_path: Path) -> None:
    data = await save(store)
    program = (
        "import runpy, sys; sys.modules['rocksdict'] = None;"
        " runpy.run_module('kvorum', run_name='__main__')"
    )
    command = [sys.executable, "-c", program, "snapshot", "verify", "-"]
    for content, said in (
        (data, b"the snapshot is valid"),
        (rotten(data), b"a checksum does not match"),
        (repacked(data, {"CURRENT": b"x"}), b"must not contain a file named 'CURRENT'"),
    ):
        ran = await asyncio.to_thread(subprocess.run, command, input=content, capture_output=True)
        assert said in ran.stderr


@pytest.mark.slow
async def test_no_node_starts_after_a_restore_of_files_that_was_killed(
    store: EmbeddedNode, tmp_path: Path
) -> None:
    file, folder = tmp_path / "a.snap", tmp_path / "restored"
    file.write_bytes(data := await save(store))
    command = [sys.executable, Path(__file__).with_name("new_cluster_program.py"), file, folder]
    last = int(await asyncio.to_thread(subprocess.check_output, command, timeout=120))
    complete = [path for path in folder.iterdir() if (path / "kvorum.json").exists()]
    marked = [path for path in folder.iterdir() if (path / "state").exists()]
    assert folder / str(last) in complete
    assert len(marked) > len(complete) + 5
    for path in marked:
        if path in complete:
            with closing(Storage.open(path, None)) as storage:
                held = hash_of(Machine(storage.state, DEFAULT_GROUP))
            assert (held.applied, held.record_count) == (Index(opened(data).header.index), RECORDS)
        else:
            with pytest.raises(StorageError, match="is not complete"):
                Storage.open(path, None)
