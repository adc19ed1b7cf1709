"""Creates and installs snapshots of state machines in a single call."""

from kvorum import limits
from kvorum_node.machine import ContentHash, Machine, Staging
from kvorum_node.raft.types import Index
from kvorum_node.storage import layout
from kvorum_node.storage.engine import Engine, Family


def snapshot_of(machine: Machine, chunk_bytes: int = limits.MAX_SNAPSHOT_CHUNK_BYTES) -> bytes:
    """Read the complete snapshot."""
    reader = machine.read_snapshot()
    chunks = []
    while chunk := reader.chunk(chunk_bytes):
        assert len(chunk) <= chunk_bytes
        chunks.append(chunk)
    reader.close()
    return b"".join(chunks)


def write_all(staging: Staging, stream: bytes, chunk_bytes: int) -> None:
    for start in range(0, len(stream), chunk_bytes):
        staging.write(stream[start : start + chunk_bytes])


def stage(
    machine: Machine,
    stream: bytes,
    applied: Index,
    chunk_bytes: int = limits.MAX_SNAPSHOT_CHUNK_BYTES,
) -> None:
    """Write the complete snapshot into the space beside the current state."""
    staging = machine.stage_snapshot()
    write_all(staging, stream, chunk_bytes)
    staging.finish(applied)


def hash_of(machine: Machine) -> ContentHash:
    hasher = machine.content_hash()
    while (content := hasher.step()) is None:
        pass
    return content


def contents(engine: Engine, space: layout.Space) -> list[tuple[Family, bytes, bytes]]:
    """All rows of a state, without the prefix of its space."""
    return [
        (family, layout.without_prefix(key), value)
        for family in layout.STATE_FAMILIES
        for key, value in engine.scan(family, *space.range)
    ]
