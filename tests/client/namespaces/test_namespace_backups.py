"""Backups with several namespaces: the file, and what may happen while it is written."""

import io
from collections.abc import Mapping
from hashlib import blake2b

import pytest

from kvorum._base.protocol.snapshot_file import SnapshotFile, SnapshotFileDamaged, SnapshotWriter
from kvorum._programs.cli.nodes import snapshot_download
from kvorum.errors import KvorumError, NamespaceNotFound, NoLeader, ShuttingDown, Unavailable
from kvorumpb.v1.cluster_pb2 import BackupHeader, BackupTrailer, SaveSnapshotResponse
from kvorumpb.v1.namespace_pb2 import NamespaceInfo

CACHE = NamespaceInfo(name="cache", id=2, partitions=2, groups=[{"id": 2}, {"id": 3}])
SHOP = NamespaceInfo(name="shop", id=4, groups=[{"id": 4}])
ALL = {"default": b"default", "cache/0": b"@2", "cache/1": b"@3", "shop": b"@4"}
DROPPED = NamespaceNotFound("it was dropped", namespace="@3")


async def save(
    *,
    breaking: str = "",
    refused: Mapping[str, KvorumError] = {},
    can_rewind: bool = True,
    attempts: int = 2,
) -> tuple[bytes, snapshot_download.SavedSnapshot]:
    """The content of each state is its reference. The transfer of `breaking` breaks once."""
    sink, broken = io.BytesIO(), set[str]()

    async def parts(reference: str) -> snapshot_download.Parts:
        listed = [CACHE, SHOP] if reference == "default" else []
        yield SaveSnapshotResponse(header=BackupHeader(index=1, term=1, namespaces=listed))
        content = reference.encode()
        yield SaveSnapshotResponse(chunk=content)
        if reference == breaking and not broken:
            broken.add(reference)
            yield SaveSnapshotResponse(chunk=bytes(1000))
            raise ShuttingDown("its replica was moved")
        checksum = blake2b(content, digest_size=32).digest()
        trailer = BackupTrailer(checksum=checksum, content_bytes=len(content))
        yield SaveSnapshotResponse(trailer=trailer)

    async def export(reference: str) -> snapshot_download.Parts:
        if reference in refused:
            raise refused[reference]
        return parts(reference)

    saved = await snapshot_download.write(
        export, sink, lambda *_: None, can_rewind=can_rewind, attempts=attempts
    )
    assert saved.file_bytes == len(sink.getvalue())
    return sink.getvalue(), saved


def read(data: bytes) -> dict[str, bytes]:
    file = SnapshotFile(io.BytesIO(data), "a.snap")
    return {str(section): b"".join(file.chunks()) for section in file.read_sections()}


async def test_a_file_that_lacks_or_adds_anything_is_refused() -> None:
    data, _ = await save()
    assert read(data) == ALL
    for wrong in (*(data[:size] for size in range(len(data))), data + b"\0"):
        with pytest.raises(SnapshotFileDamaged):
            read(wrong)


@pytest.mark.parametrize(
    "namespace",
    [
        NamespaceInfo(name="[red]", groups=[{"id": 2}]),
        NamespaceInfo(name="shop"),
        NamespaceInfo(name="shop", groups=[{"id": 1}]),
        NamespaceInfo(name="shop", partitions=2, groups=[{"id": 2}, {"id": 2}]),
        NamespaceInfo(name="default", groups=[{"id": 2}]),
    ],
    ids=["name", "no group", "the default group", "a group twice", "default elsewhere"],
)
def test_an_impossible_namespace_is_refused(namespace: NamespaceInfo) -> None:
    sink = io.BytesIO()
    SnapshotWriter(sink).namespace(namespace)
    with pytest.raises(SnapshotFileDamaged, match=r"not the name of a namespace|invalid groups"):
        read(sink.getvalue())


async def test_a_group_that_moves_is_saved_again() -> None:
    data, _ = await save(breaking="@2")
    assert read(data) == ALL
    with pytest.raises(Unavailable, match="cannot save cache/0: its replica was moved"):
        await save(breaking="@2", can_rewind=False)
    with pytest.raises(Unavailable, match="This was attempt 1: --attempts allows more"):
        await save(breaking="@2", attempts=1)


async def test_a_namespace_that_is_dropped_is_left_out_as_a_whole() -> None:
    data, saved = await save(refused={"@3": DROPPED})
    assert [*read(data)] == [*map(str, saved.sections)] == ["default", "shop"]
    assert saved.dropped == ["cache"]
    with pytest.raises(Unavailable, match="'cache' was dropped while it was saved"):
        await save(refused={"@3": DROPPED}, can_rewind=False)


async def test_a_namespace_without_a_leader_fails_the_backup() -> None:
    with pytest.raises(Unavailable, match=r"cannot save shop: no node leads\. --stale"):
        await save(refused={"@4": NoLeader("no node leads")})
