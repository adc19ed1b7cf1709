"""Checkpoints: the files of a state engine at one moment, as a stream of bytes.

    stream = format u8 | file* | 0 u8
    file   = name length u8 | name | size u64 | content | checksum u32

Integers are big-endian. A checksum is the CRC32 of everything before it in the stream, except for
the other checksums. The stream can be split into chunks at any byte. Its first byte distinguishes
it from a stream of rows (machine/snapshot.py), so both use the same transports.

Rules:

- A checkpoint consists of hard links. It needs disk space only for the files that the engine
  replaces while the checkpoint exists. It therefore holds the files (rewrites.py).
- Sender and receiver keep one chunk in memory.
- A stream is input. It may only contain tables, blob files and one MANIFEST, under the plain names
  that RocksDB gives them. These files refer to each other by number, never by path. The files that
  can contain a path or change how data is decoded are not accepted: OPTIONS, the configuration of
  rocksdict, and CURRENT, which the receiver writes itself. A state engine has no WAL.
- The checksums of the stream only cover the transfer. RocksDB checks a block when it reads it.
"""

import asyncio
import os
import re
import shutil
import struct
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator, Generator, Iterator
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol, runtime_checkable
from zlib import crc32

from kvorum import limits
from kvorum._base.atomic_file import write_durably
from kvorum._base.platform.system import sync_data, sync_directory
from kvorum.errors import StorageError
from kvorum_node.storage.directory_lock import Reach, reporting
from kvorum_node.storage.engine import Engine, FileHold
from kvorum_node.storage.memory_budget import DEFAULT_WRITE_BUFFER_BYTES, MAX_WRITE_BUFFERS

FORMAT: Final = 2

MAX_UNSYNCED_BYTES: Final = 8 * limits.MIB
"""The receiver syncs after this many bytes. A larger sync would delay the syncs of the log."""

MIN_FREE_BYTES: Final = MAX_WRITE_BUFFERS * DEFAULT_WRITE_BUFFER_BYTES
"""A checkpoint needs a flush, and a flush that fills the disk stops the node."""

_MAX_FLUSHES: Final = 4
_SHORT_FLUSH_SECONDS: Final = 0.02

_NAME: Final = re.compile(r"[0-9]{6,19}\.(sst|blob)|MANIFEST-[0-9]{6,19}")
_SIZE: Final = struct.Struct(">Q")
_CHECKSUM: Final = struct.Struct(">I")
_END: Final = b"\0"


class CheckpointUnavailable(Exception):
    """No checkpoint can be taken. The engine still works, and its rows can be sent instead."""


class CheckpointDamaged(Exception):
    """The received data is not a complete checkpoint. Discard it."""


@runtime_checkable
class HasCheckpoints(Protocol):
    """An engine that keeps its data in files."""

    def checkpoint(self, path: Path) -> None:
        """Create a folder with all data written so far. Raises StorageError if that fails."""


class Throttle:
    """Limits the rate of all transfers that share it."""

    def __init__(self, bytes_per_second: int) -> None:
        self._bytes_per_second = bytes_per_second
        self._free_at = 0.0

    async def wait(self, size: int) -> None:
        """Wait until this number of bytes may be sent."""
        now = asyncio.get_running_loop().time()
        begin = max(now, self._free_at)
        self._free_at = begin + size / self._bytes_per_second
        await asyncio.sleep(begin - now)


class Checkpoint:
    """A checkpoint that is deleted at the end of a block.

    Example:

        async with Checkpoint.take(engine, folder) as checkpoint:
            applied = machine.applied  # before the first await
            async for chunk in checkpoint.chunks(throttle):
                ...
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._names = sorted(file.name for file in path.iterdir() if _NAME.fullmatch(file.name))
        self.size_bytes = sum((path / name).stat().st_size for name in self._names)
        self._ends: dict[str, tuple[int, int]] = {}
        """The offset in the stream, and the checksum, after each file that was read."""

    @classmethod
    @asynccontextmanager
    async def take(
        cls, engine: Engine, folder: Path, reach: Reach = Path
    ) -> AsyncIterator[Checkpoint]:
        """Take a checkpoint. It has the state that the engine has at the start of the block.

        Args:
            folder: receives the checkpoint, and is created if necessary. It must be on the file
                system of the engine. After a crash, its owner must call `delete` for it.

        Raises:
            CheckpointUnavailable: the engine has no files, the disk is nearly full, or the file
                system has no hard links.
            StorageError: the engine has failed.
        """
        if not isinstance(engine, HasCheckpoints):
            raise CheckpointUnavailable("the state is not stored in files")
        _require_space(folder.parent)
        await _flush(engine)
        own: Path | None = None
        hold = FileHold()
        try:
            try:
                own = folder / _make_folder(reach(folder)).name  # no other directory has this name
                _require_hard_links(own)
                engine.checkpoint(own / "files")
                hold = engine.hold_files()
                checkpoint = cls(own / "files")
            except (OSError, StorageError) as error:
                raise CheckpointUnavailable(str(error)) from error
            yield checkpoint
        finally:
            with closing(hold):
                if own is not None:
                    # Deleting the last link of a large file takes long.
                    loop = asyncio.get_running_loop()
                    await asyncio.shield(loop.run_in_executor(None, delete, own))

    async def chunks(self, throttle: Throttle, offset: int = 0) -> AsyncGenerator[bytes]:
        """The stream. No chunk is empty. Raises StorageError if a file cannot be read.

        `offset` is 0, or the end of a chunk from an earlier call.
        """
        chunks = (chunk for start, chunk in self._chunks(offset) if start >= offset)
        while chunk := await asyncio.to_thread(next, chunks, b""):
            await throttle.wait(len(chunk))
            yield chunk

    def _chunks(self, skipped_bytes: int) -> Iterator[tuple[int, bytes]]:
        """The chunks with their offsets, without the files that end within `skipped_bytes`."""
        yield 0, bytes([FORMAT])
        offset, checksum = 1, crc32(bytes([FORMAT]))
        for name in self._names:
            if name in self._ends and self._ends[name][0] <= skipped_bytes:
                offset, checksum = self._ends[name]
                continue
            with reporting("read", self.path / name), (self.path / name).open("rb") as file:
                size = os.fstat(file.fileno()).st_size
                chunk = bytes([len(name)]) + name.encode() + _SIZE.pack(size)
                while chunk:
                    checksum = crc32(chunk, checksum)
                    yield offset, chunk
                    offset += len(chunk)
                    chunk = file.read(limits.MAX_SNAPSHOT_CHUNK_BYTES)
            yield offset, _CHECKSUM.pack(checksum)
            offset += _CHECKSUM.size
            self._ends[name] = offset, checksum
        yield offset, _END


@dataclass(frozen=True, slots=True)
class Piece:
    """The next bytes of a file."""

    name: str
    data: bytes
    is_first: bool = False
    is_last: bool = False
    """Whether the file is complete, and matches its checksum."""


class CheckpointDecoder:
    """Parses and checks a stream, without a disk and without RocksDB."""

    def __init__(self) -> None:
        self.manifest = ""
        """The name of the MANIFEST, once it has arrived."""
        self._arrived = b""
        self._checksum = 0
        self._has_ended = False
        self._parser = self._parse()

    def decode(self, chunk: bytes) -> list[Piece]:
        """The pieces of files in the chunk. Raises CheckpointDamaged."""
        self._arrived += chunk
        pieces = list(iter(lambda: next(self._parser, None), None))
        if self._has_ended and self._arrived:
            raise CheckpointDamaged("the checkpoint continues after its end")
        return pieces

    def finish(self) -> None:
        """Raise CheckpointDamaged if the stream is incomplete."""
        if not self._has_ended:
            raise CheckpointDamaged("the checkpoint is incomplete")
        if not self.manifest:
            raise CheckpointDamaged("the checkpoint has no MANIFEST")

    def _parse(self) -> Iterator[Piece | None]:
        """Yields None if it needs the next chunk."""
        (found,) = yield from self._take(1)
        if found != FORMAT:
            raise CheckpointDamaged(f"the checkpoint has format {found} instead of {FORMAT}")
        name = ""
        while (length := (yield from self._take(1))) != _END:
            name = self._next_name((yield from self._take(length[0])), previous=name)
            (missing,) = _SIZE.unpack((yield from self._take(_SIZE.size)))
            yield Piece(name, b"", is_first=True)
            while missing:
                while not self._arrived:
                    yield None
                data = yield from self._take(min(missing, len(self._arrived)))
                missing -= len(data)
                yield Piece(name, data)
            checksum = self._checksum
            if (yield from self._take(_CHECKSUM.size)) != _CHECKSUM.pack(checksum):
                raise CheckpointDamaged(f"the file {name} does not match its checksum")
            self._checksum = checksum
            yield Piece(name, b"", is_last=True)
        self._has_ended = True

    def _take(self, size: int) -> Generator[None, None, bytes]:
        while len(self._arrived) < size:
            yield None
        data, self._arrived = self._arrived[:size], self._arrived[size:]
        self._checksum = crc32(data, self._checksum)
        return data

    def _next_name(self, encoded: bytes, *, previous: str) -> str:
        name = encoded.decode("ascii", "replace")
        if not _NAME.fullmatch(name):
            raise CheckpointDamaged(f"a checkpoint must not contain a file named {name!a}")
        if name <= previous or self.manifest:  # the MANIFEST is sorted last
            raise CheckpointDamaged(f"the file {name} must not follow {previous}")
        if name.startswith("MANIFEST"):
            self.manifest = name
        return name


class CheckpointWriter:
    """Writes the chunks of a stream, in order, to a new folder.

    All methods wait for the disk, and can be called in any thread, one at a time. After an error,
    the caller deletes the folder.
    """

    def __init__(self, path: Path, reach: Reach = Path) -> None:
        """Create the folder, which must not exist. Raises StorageError."""
        self.path = path
        self._reach = reach
        self._decoder = CheckpointDecoder()
        self._unsynced_bytes = 0
        with reporting("create", path):
            reach(path).mkdir()

    def write(self, chunk: bytes) -> None:
        """Write the next chunk.

        Raises:
            CheckpointDamaged: the stream is damaged, or contains a file that is not allowed.
            StorageError: the disk is full or has failed.
        """
        with reporting("write", self.path):
            folder = self._reach(self.path)
            for piece in self._decoder.decode(chunk):
                with (folder / piece.name).open("xb" if piece.is_first else "ab") as file:
                    file.write(piece.data)
                    self._unsynced_bytes += len(piece.data)
                    if piece.is_last or self._unsynced_bytes >= MAX_UNSYNCED_BYTES:
                        file.flush()
                        sync_data(file.fileno())
                        self._unsynced_bytes = 0

    def finish(self) -> None:
        """Make the folder a durable database. RocksDB cannot open it before. Raises as `write`."""
        with reporting("write", self.path):
            folder = self._reach(self.path)
            self._decoder.finish()
            sync_directory(folder)
            write_durably(folder / "CURRENT", f"{self._decoder.manifest}\n".encode())
            sync_directory(folder.parent)


def delete(folder: Path, reach: Reach = Path) -> None:
    """Delete a folder with checkpoints, as far as possible. It does not have to exist."""
    with suppress(StorageError):
        shutil.rmtree(reach(folder), ignore_errors=True)


async def _flush(engine: Engine) -> None:
    """Flush in a thread until little is left: a checkpoint flushes the rest, and holds the GIL."""
    now = asyncio.get_running_loop().time
    for _ in range(_MAX_FLUSHES):
        started = now()
        await asyncio.to_thread(engine.sync)
        if now() - started < _SHORT_FLUSH_SECONDS:
            return


def _require_space(path: Path) -> None:
    with reporting("measure", path):
        free_bytes = shutil.disk_usage(path).free
    if free_bytes < MIN_FREE_BYTES:
        raise CheckpointUnavailable(f"the disk has only {free_bytes:,} free bytes")


def _make_folder(parent: Path) -> Path:
    parent.mkdir(exist_ok=True)
    return Path(tempfile.mkdtemp(dir=parent))


def _require_hard_links(folder: Path) -> None:
    """Raise OSError without hard links. RocksDB would then copy all files, and hold the GIL."""
    (folder / "probe").touch()
    (folder / "link").hardlink_to(folder / "probe")
