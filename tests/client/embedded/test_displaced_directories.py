"""A directory that is deleted, moved or replaced while a store has it open."""

import asyncio
import shutil
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

import pytest

import kvorum
from kvorum.errors import StorageError
from kvorum_node.raft.types import GroupId, NodeId
from kvorum_node.storage.data_directory import Storage
from kvorum_node.storage.directory_lock import is_open
from kvorum_node.storage.engine import Batch, Family
from kvorum_node.storage.state_database import FIRST, DatabaseId
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.polling import wait_for

pytestmark = pytest.mark.slow

DISPLACED = "was deleted, moved or replaced"


def delete(directory: Path) -> None:
    """A flush of the open store can create and delete files meanwhile, so this tries again."""

    def is_deleted() -> bool:
        shutil.rmtree(directory, ignore_errors=True)
        return not directory.exists()

    wait_for(is_deleted)


def move(directory: Path) -> None:
    directory.rename(directory.with_name("moved"))


def empty(directory: Path) -> None:
    """Like `rm -rf data/*`, which is the only way if the directory is a mounted volume."""
    for entry in directory.iterdir():
        delete(entry) if entry.is_dir() else entry.unlink()


def content(directory: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in directory.rglob("*")}


@pytest.mark.parametrize("displace", [delete, move, empty])
async def test_old_processes_fail_and_leave_the_new_store_alone(
    tmp_path: Path, displace: Callable[[Path], None]
) -> None:
    data, fresh = tmp_path / "data", tmp_path / "fresh"
    async with kvorum.open(fresh) as kv:
        await kv.put("a", "new")
    async with kvorum.open(data, timeout=DEADLINE_SECONDS) as owner, kvorum.open(data) as guest:
        await owner.namespaces.create("shop")
        stores = [owner, guest, owner.namespace("shop"), guest.namespace("shop")]
        for kv in stores:
            await kv.put("a", "old")

        displace(data)
        shutil.copytree(fresh, data, dirs_exist_ok=True)
        before = content(data)
        for kv in stores:
            with pytest.raises(StorageError, match=DISPLACED):
                await kv.put("a", "lost")
            with pytest.raises(StorageError, match=DISPLACED):
                await kv.get("a")
    assert content(data) == before
    async with kvorum.open(data) as kv:
        assert (await kv.get("a")).value == "new"
    if displace is move:
        async with kvorum.open(tmp_path / "moved", namespace="shop") as kv:
            assert (await kv.get("a")).value == "old"


def test_blocking_calls_fail(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with kvorum.open_sync(data) as owner, kvorum.open_sync(data) as guest:
        for kv in owner, guest:
            kv.put("a", 1)
        move(data)
        for kv in owner, guest:
            with pytest.raises(StorageError, match=DISPLACED):
                kv.put("a", 2)
            with pytest.raises(StorageError, match=DISPLACED):
                kv.get("a")
    assert not data.exists()


async def test_an_idle_owner_ends_watches_and_releases_the_moved_directory(tmp_path: Path) -> None:
    data = tmp_path / "data"
    async with (
        kvorum.open(data) as owner,
        kvorum.open(data) as guest,
        owner.watch(key="a") as first,
        guest.watch(key="a") as second,
    ):
        await guest.get("a")
        move(data)
        async with kvorum.open(data) as new_owner, kvorum.open(data) as new_guest:
            await new_guest.put("a", "new")
            for watch in first, second:
                with pytest.raises(kvorum.KvorumError, match=DISPLACED):
                    await asyncio.wait_for(anext(watch), DEADLINE_SECONDS)
            await eventually(lambda: not is_open(tmp_path / "moved"))
            assert (data / "sharing/grpc").is_socket()
            assert (await new_owner.get("a")).value == "new"


async def test_no_work_of_a_node_reaches_a_copy_that_has_taken_the_place(tmp_path: Path) -> None:
    data, batch = tmp_path / "data", Batch()
    batch.put(Family.DATA, b"a", b"1")
    with closing(Storage.open(data, None)) as storage:
        databases, second = storage.databases, DatabaseId(GroupId(2), 0)
        databases.open(second)
        incoming = databases.receive(DatabaseId(GroupId(2), 7), 0)
        move(data)
        shutil.copytree(tmp_path / "moved", data)
        before = content(data)

        for engine in storage.log, storage.state:
            engine.write(batch)
            engine.sync()
            engine.reclaim()
        for work in (
            lambda: incoming.write(b"\2\x0a000001.sst" + bytes(8)),
            incoming.finish,
            lambda: storage.known_peers.add(NodeId(2), "directory"),
            lambda: storage.mark_corrupt("its state differs"),
            lambda: databases.open(DatabaseId(GroupId(3), 0)),
            lambda: databases.receive(DatabaseId(FIRST.group, 7), 0),
            lambda: databases.delete_others(DatabaseId(FIRST.group, 7)),
            lambda: databases.delete(second),
            lambda: databases.delete_group(second.group),
        ):
            with suppress(StorageError):
                work()
        with suppress(Exception):
            async with databases.checkpoint(storage.state):
                pass
    assert content(data) == before
