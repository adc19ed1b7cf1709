"""Reads of clients after a bit has flipped in a table file of RocksDB."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

import kvorum
from kvorum.errors import StorageError
from kvorum_node.storage.engine import is_damage
from kvorum_node.storage.rocks.errors import storage_error
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.node_group import NEWEST, Member, NodeGroup

KEYS = [f"k{number:03}" for number in range(100)]


def connect(nodes: NodeGroup) -> Any:
    return kvorum.open(f"kvorum://{nodes[1].address}", timeout=DEADLINE_SECONDS)


def flip_bit(directory: Path) -> None:
    table = max(directory.glob("state/*.sst"), key=lambda path: path.stat().st_size)
    data = bytearray(table.read_bytes())
    data[len(data) // 2] ^= 1
    table.write_bytes(data)


@asynccontextmanager
async def damaged(nodes: NodeGroup, directory: Path, *numbers: int) -> AsyncIterator[None]:
    """Write KEYS, damage the middle ones on these nodes, and let n1 lead.

    The files are repaired after the block, because a shutdown can start a compaction of them.
    """
    await nodes.leader()
    async with connect(nodes) as kv:
        for key in KEYS:
            await kv.put(key, os.urandom(1000).hex())
    await nodes.same()
    for number in numbers:
        await nodes[number].stop()
        flip_bit(directory / f"n{number}")
        await nodes[number].start(None)
    await nodes.connected()
    if (leader := await nodes.leader()) is not nodes[1]:
        await leader.node.replica.transfer_leadership(nodes[1].id)
    try:
        yield
    finally:
        for number in numbers:
            flip_bit(directory / f"n{number}")


def problems(member: Member) -> list[str]:
    return [problem.kind for problem in member.node.problems]


@pytest.mark.slow
@pytest.mark.parametrize("consistency", ["linearizable", "stale"])
async def test_reads_find_the_intact_copy(
    tmp_path: Path, consistency: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with NodeGroup(3, tmp_path, report=NEWEST) as nodes:
        async with damaged(nodes, tmp_path, 1, 2), connect(nodes) as kv:
            assert [entry.key async for entry in kv.scan("k", consistency=consistency)] == KEYS
        await eventually(lambda: not nodes[1].leads)
        assert problems(nodes[1]) == ["damaged_data"]
        assert "checksum mismatch" in caplog.text

        await nodes[1].stop()
        await nodes[1].start(None)
        await eventually(lambda: problems(nodes[1]) == ["damaged_data"])
        await nodes.connected()
        await (await nodes.leader()).node.replica.transfer_leadership(nodes[1].id)
        await eventually(lambda: nodes[2].leads or nodes[3].leads)


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.slow)])
async def test_without_an_intact_copy_the_other_keys_are_served(tmp_path: Path, size: int) -> None:
    async with NodeGroup(size, tmp_path, report=NEWEST) as nodes:
        async with damaged(nodes, tmp_path, *nodes.members), connect(nodes) as kv:
            with pytest.raises(StorageError, match="checksum mismatch"):
                _ = [entry async for entry in kv.scan("k")]
            assert (await kv.get(KEYS[0])).value
            await kv.put("new", 1)
        assert [*map(problems, nodes.members.values())] == [["damaged_data"]] * size


def test_a_lack_of_resources_is_no_damage() -> None:
    def error(text: str) -> StorageError:
        return storage_error("cannot read", Exception(f"IO error: 000009.sst: {text}"))

    assert is_damage(error("Input/output error"))
    assert not is_damage(error("Too many open files"))


@pytest.mark.parametrize(
    ("text", "lasts"), [("IO error: Input/output error", False), ("Corruption: bad block", True)]
)
async def test_the_first_report_after_a_restart_has_only_corruption(
    tmp_path: Path, text: str, lasts: bool
) -> None:
    async with NodeGroup(1, tmp_path, report=NEWEST) as nodes:
        for one in ("IO error: Input/output error", text):
            nodes[1].node.replica._on_damage(storage_error("cannot read", Exception(one)))
        assert problems(nodes[1]) == ["damaged_data"]
        await nodes[1].stop()
        await nodes[1].start(None)
        node = nodes[1].node
        await eventually(lambda: node.id in node.reports.heard)
        assert bool(node.reports.heard[node.id].report.disk.damaged_groups) == lasts
