"""Checks backups.

kvorum/_base/protocol/snapshot_file.py verifies the checksums while it reads a file. `verify` also
decodes the content, without a node, RocksDB or a disk:

    format 1   compares the content hash of the rows with the one that the node has computed, and
               their position in the log with the header
    format 2   checks the names and the checksums of the files

Only RocksDB can read the rows in the files of format 2. The export and the restore therefore call
`read_checkpoint`.
"""

from collections.abc import Callable, Generator
from contextlib import closing
from hashlib import blake2b
from pathlib import Path
from typing import Protocol

from kvorum._base.protocol.snapshot_file import CHECKSUM_BYTES, FILES, SnapshotFile, format_of
from kvorum.errors import KvorumError, StorageError
from kvorum_node.machine import Decoder, Machine, RowHasher, SnapshotDamaged
from kvorum_node.machine.applied_state import AppliedState
from kvorum_node.storage import layout
from kvorum_node.storage.checkpoint import CheckpointDamaged, CheckpointDecoder
from kvorum_node.storage.engine import Batch, Engine, Family
from kvorum_node.storage.layout import Space
from kvorum_node.storage.memory import MemoryEngine
from kvorumpb.v1.cluster_pb2 import BackupHeader, BackupTrailer

type Report = Callable[[int], None]
"""Called regularly with the number of bytes that were read so far."""

_SPACE = Space(layout.STATE_GROUP, 0)


class Source(Protocol):
    """A state of a backup that was read to its end. A SnapshotFile has these members."""

    @property
    def header(self) -> BackupHeader: ...
    @property
    def trailer(self) -> BackupTrailer: ...
    def damaged(self, what: str) -> KvorumError: ...


def verify(file: SnapshotFile, report: Report) -> None:
    """Check the whole file, in bounded memory. `report` is called with the progress.

    Raises:
        SnapshotFileDamaged: the message contains the reason.
    """
    for section in file.read_sections():
        if format_of(section.header) == FILES:
            decoder = CheckpointDecoder()
            decode_files(file, decoder.decode, decoder.finish, report)
        else:
            _verify_rows(file, report)


def decode_files(
    file: SnapshotFile, take: Callable[[bytes], object], finish: Callable[[], None], report: Report
) -> None:
    """Pass the content of a state of format 2 to a CheckpointDecoder or a CheckpointWriter."""
    try:
        for chunk in file.chunks():
            take(chunk)
            report(file.bytes_read)
        finish()
    except CheckpointDamaged as error:
        raise file.damaged(str(error)) from error


def read_checkpoint(path: Path) -> Generator[int]:
    """Read the state in a checkpoint in short steps. Yields the number of records in each step.

    Raises StorageError if a file is missing, or a block does not match RocksDB's checksum.
    """
    from kvorum_node.storage.rocks import RocksEngine  # noqa: PLC0415 - needs an extra

    with closing(RocksEngine.open_checkpoint(path)) as engine:
        space = current_space(engine)
        for family in layout.STATE_FAMILIES:
            for rows in engine.count_rows(family, *space.range):
                yield rows if family is Family.DATA else 0


def current_space(engine: Engine) -> Space:
    """The space that has the state. Raises StorageError."""
    held = engine.get(Family.META, layout.space_key(layout.STATE_GROUP))
    return _SPACE if held is None else layout.decode_space(layout.STATE_GROUP, held)


def check_written_files(source: Source, folder: Path) -> Generator[int]:
    """Let RocksDB read the files of a state, in short steps. Yields about how many bytes it has."""
    count, trailer = 0, source.trailer
    try:
        with closing(read_checkpoint(folder)) as steps:
            for records in steps:
                count += records
                yield trailer.content_bytes * count // max(trailer.record_count, 1)
    except StorageError as error:
        raise source.damaged(f"its files cannot be read: {error}") from error
    if count != trailer.record_count:
        raise source.damaged(f"it has {count:,} records instead of {trailer.record_count:,}")


def check_written_rows(source: Source, machine: Machine) -> Generator[int]:
    """Compare a written state with its source, byte by byte. Yields the bytes after each step."""
    hasher, content, content_bytes = RowHasher(), blake2b(digest_size=CHECKSUM_BYTES), 0
    with closing(machine.read_snapshot(hasher)) as reader:
        while chunk := reader.chunk():
            content.update(chunk)
            content_bytes += len(chunk)
            yield content_bytes
    if content.digest() != source.trailer.checksum:
        raise source.damaged("the data that was written to the disk differs from the file")
    compare(source, hasher, machine)


def _verify_rows(file: SnapshotFile, report: Report) -> None:
    decoder, hasher, meta = Decoder(), RowHasher(), Batch()
    try:
        for chunk in file.chunks():
            for family, key, value in decoder.decode(chunk):
                hasher.add(family, key, value)
                if family is Family.META:
                    meta.put(family, _SPACE.prefix + key, value)
            report(file.bytes_read)
        decoder.finish()
        engine = MemoryEngine()
        engine.write(meta)
        applied_state = AppliedState.load(engine, _SPACE)
    except (SnapshotDamaged, StorageError) as error:
        raise file.damaged(str(error)) from error
    compare(file, hasher, applied_state)


def compare(file: Source, hasher: RowHasher, state: AppliedState | Machine) -> None:
    """Raise SnapshotFileDamaged unless the rows and the position match those in the file."""
    trailer = file.trailer
    if (trailer.content_hash, trailer.record_count) != (hasher.digest(), hasher.record_count):
        raise file.damaged("its records are not those that the node has hashed")
    compare_position(file, state)


def compare_position(file: Source, state: AppliedState | Machine) -> None:
    """Raise SnapshotFileDamaged unless the state is the one that the header describes."""
    header = file.header
    says = (header.index, header.revision, header.log_time_ms)
    stands = (state.applied, state.revision, state.log_time_ms)
    if says != stands:
        raise file.damaged(
            "the header says index {}, revision {} and log time {}; the state {}, {} and {}".format(
                *says, *stands
            )
        )
