"""Snapshots that consist of real RocksDB files, and data directories that receive them."""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import closing
from pathlib import Path
from zlib import crc32

from kvorum_node.group.snapshots.stream import Chunk, Header
from kvorum_node.machine import Machine
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.types import Index, NodeId, Position, Term
from kvorum_node.storage.checkpoint import Throttle
from kvorum_node.storage.data_directory import Identity, Storage
from tests.support.node.driven_node import GROUP, DrivenNode
from tools.support.commands import entry, put, transaction


def fill(machine: Machine, last: int) -> Machine:
    """Apply entries up to `last`, each of which writes one record."""
    indexes = range(machine.applied + 1, last + 1)
    machine.apply([entry(index, transaction(put(b"%05d" % index, b"x"))) for index in indexes])
    return machine


def open_storage(directory: Path) -> Storage:
    return Storage.open(directory, Identity("test", NodeId(1)))


async def files_at(
    last: int, directory: Path, change: Callable[[Storage], None] = lambda _: None
) -> list[bytes]:
    """The stream with the files of a new state at this index, after `change` has altered it."""
    with closing(open_storage(directory)) as storage:
        fill(Machine(storage.state, GROUP), last)
        storage.state.sync()
        change(storage)
        async with storage.state_of(GROUP).checkpoint() as files:
            return [chunk async for chunk in files.chunks(Throttle(1 << 40))]


async def receive(n1: DrivenNode, last: int, stream: Sequence[bytes], *, term: int = 1) -> Index:
    """Let the node receive the stream from n2, as the snapshot at `last`."""

    async def chunks() -> AsyncIterator[Chunk]:
        checksum = 0
        for data in stream:
            checksum = crc32(data, checksum)
            yield Chunk(data, checksum)
        yield Chunk(b"", checksum, last=True)

    members = Configuration.of({NodeId(node): f"host{node}:7100" for node in (1, 2, 3)})
    position, size = Position(Index(last), Term(1)), sum(map(len, stream))
    header = Header(GROUP, NodeId(2), NodeId(1), Term(term), position, members, size)
    return await n1.driver.snapshots.receive(header, chunks())


def databases_in(directory: Path) -> list[str]:
    """The folders of all states and checkpoints in a data directory."""
    patterns = ("state", "states/*/*", "checkpoints/*")
    found = (path for pattern in patterns for path in directory.glob(pattern))
    return sorted(str(path.relative_to(directory)) for path in found)
