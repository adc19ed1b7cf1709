"""The file format of `kvorum snapshot save`.

    file     = "kvorum snapshot\\n" | format u32 | body
    body     = state                         in the formats 1 and 2
             | (N state+)+ E                 in format 3: one state for each group of a namespace
    state    = H C* T
    frame    = tag u8 | length u32 | payload | checksum u32

    tag  payload
    ---  --------------------------------------------------------------------
    'N'  kvorumpb.v1.NamespaceInfo: name, settings and group IDs. `default` can only be the first
    'H'  kvorumpb.v1.BackupHeader: describes the state
    'C'  1 byte to 1 MiB of content
    'T'  kvorumpb.v1.BackupTrailer: checksums
    'E'  nothing

    BackupHeader.format  all content of a state together
    -------------------  ----------------------------------------------------
    1                    the rows of the state: node/kvorum_node/machine/snapshot.py
    2                    the files of a checkpoint: node/kvorum_node/storage/checkpoint.py

Integers are big-endian. A checksum is the CRC32 of everything before it in the file, except for the
other checksums. It therefore detects changed bits, missing, repeated and reordered frames, and
files that are too short or too long, at the frame where the problem is. The trailer also detects
damage between the node and the file.

Readers and writers keep one frame in memory. A reader must not use the data of `chunks` before the
iterator has reached its end.
"""

import struct
from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import blake2b
from typing import BinaryIO, Final, NamedTuple
from zlib import crc32

from google.protobuf.message import DecodeError, Message

from kvorum import limits
from kvorum._base.protocol import namespaces
from kvorum.errors import InvalidArgument, KvorumError
from kvorumpb.v1.cluster_pb2 import BackupHeader, BackupTrailer
from kvorumpb.v1.namespace_pb2 import NamespaceInfo

MAGIC: Final = b"kvorum snapshot\n"
ROWS: Final = 1
FILES: Final = 2
NEWEST_FORMAT: Final = FILES
"""The highest format of a state."""
NAMESPACES: Final = 3
"""The format of a file that has several states, or that of another namespace than `default`."""

MAX_PAYLOAD_BYTES: Final = 4 * limits.MIB
"""A frame with a larger length is damaged, and is not read."""

CHECKSUM_BYTES: Final = 32
"""The size of BackupTrailer.checksum, the BLAKE2b hash of the content."""

_FORMAT: Final = struct.Struct(">I")
_HEAD: Final = struct.Struct(">cI")
_CHECKSUM: Final = struct.Struct(">I")

_NAMESPACE: Final = b"N"
_HEADER: Final = b"H"
_CONTENT: Final = b"C"
_TRAILER: Final = b"T"
_END: Final = b"E"

_MAX_GROUP: Final = 2**32 - 2

_BEGINNING_BYTES: Final = len(MAGIC) + _FORMAT.size


class SnapshotFileDamaged(KvorumError):
    """The file is not a complete snapshot. The message says where the problem is."""

    reason = "SNAPSHOT_FILE_DAMAGED"


def format_of(header: BackupHeader) -> int:
    """The format of a state. Nodes that only know format 1 do not state it."""
    return header.format or ROWS


def default_namespace() -> NamespaceInfo:
    """The only namespace in the formats 1 and 2. Its settings are in its state."""
    info = NamespaceInfo(name=namespaces.DEFAULT, id=namespaces.DEFAULT_GROUP)
    info.groups.add(id=namespaces.DEFAULT_GROUP)
    return info


@dataclass(frozen=True, slots=True)
class Section:
    """The state of one group in a file."""

    namespace: NamespaceInfo
    partition: int
    header: BackupHeader
    trailer: BackupTrailer
    """Empty until the content has been read or written."""

    @property
    def group(self) -> int:
        return self.namespace.groups[self.partition].id

    def __str__(self) -> str:
        return namespaces.group_name(self.namespace, self.partition)


class Mark(NamedTuple):
    """A position between two frames."""

    bytes_written: int
    checksum: int


class SnapshotWriter:
    """Writes the frames of a file. The caller keeps their order."""

    def __init__(self, sink: BinaryIO, header: BackupHeader | None = None) -> None:
        """Begin a file with one state, or one of format 3 if there is no header.

        The caller closes `sink` and makes it durable.
        """
        self.format: Final = NAMESPACES if header is None else format_of(header)
        self.bytes_written = 0
        self._sink = sink
        beginning = MAGIC + _FORMAT.pack(self.format)
        self._checksum = crc32(beginning)
        self._content = blake2b(digest_size=CHECKSUM_BYTES)
        self._content_bytes = 0
        self._write(beginning)
        if header is not None:
            self.begin(header)

    def namespace(self, namespace: NamespaceInfo) -> None:
        """Begin a namespace in format 3."""
        self._frame(_NAMESPACE, namespace.SerializeToString())

    def begin(self, header: BackupHeader) -> None:
        """Begin a state."""
        self._content, self._content_bytes = blake2b(digest_size=CHECKSUM_BYTES), 0
        self._frame(_HEADER, header.SerializeToString())

    def end(self) -> None:
        """Mark a file of format 3 as complete."""
        self._frame(_END, b"")

    def mark(self) -> Mark:
        return Mark(self.bytes_written, self._checksum)

    def rewind(self, mark: Mark) -> None:
        """Delete everything after the mark. The sink must be a file with nothing else in it."""
        self.bytes_written, self._checksum = mark
        self._sink.seek(self.bytes_written)
        self._sink.truncate()

    def chunk(self, data: bytes) -> None:
        """Write the next part of the content. It must not be empty."""
        self._content.update(data)
        self._content_bytes += len(data)
        self._frame(_CONTENT, data)

    def finish(self, trailer: BackupTrailer) -> None:
        """Write the trailer. Raises SnapshotFileDamaged if the content does not match it."""
        if (trailer.content_bytes, trailer.checksum) != (
            self._content_bytes,
            self._content.digest(),
        ):
            raise SnapshotFileDamaged("the snapshot was damaged during the transfer: try again")
        self._frame(_TRAILER, trailer.SerializeToString())

    def _frame(self, tag: bytes, payload: bytes) -> None:
        if len(payload) > MAX_PAYLOAD_BYTES:
            raise AssertionError(f"a frame of {len(payload)} bytes could not be read again")
        head = _HEAD.pack(tag, len(payload))
        self._checksum = crc32(payload, crc32(head, self._checksum))
        self._write(b"".join((head, payload, _CHECKSUM.pack(self._checksum))))

    def _write(self, data: bytes) -> None:
        self._sink.write(data)
        self.bytes_written += len(data)


class SnapshotFile:
    """Reads a snapshot file from its beginning to its end.

    `header`, `chunks` and `trailer` belong to the current state, which `read_sections` advances.
    """

    def __init__(self, source: BinaryIO, name: str) -> None:
        """Read the first header.

        Args:
            source: does not need to be seekable. The caller closes it.
            name: the name of the file in error messages.

        Raises:
            SnapshotFileDamaged: the file does not begin like a snapshot.
            OSError: the file cannot be read. All other methods raise this too.
        """
        self._source = source
        self._name = name
        self.sections: list[Section] = []
        """The states that were read so far. The last one is the current state."""
        self._has_trailer = False
        beginning = source.read(_BEGINNING_BYTES)
        self.bytes_read = len(beginning)
        if not beginning.startswith(MAGIC):
            raise SnapshotFileDamaged(f"{name} is not a snapshot of kvorum")
        if len(beginning) < _BEGINNING_BYTES:
            raise self._incomplete()
        self.format: int = _FORMAT.unpack_from(beginning, len(MAGIC))[0]
        if self.format not in (ROWS, FILES, NAMESPACES):
            raise SnapshotFileDamaged(
                f"{name} has the format {self.format}, but this version supports only {ROWS} to"
                f" {NAMESPACES}"
            )
        self._checksum = crc32(beginning)
        if self.format != NAMESPACES:
            self._begin(default_namespace(), 0)
        elif not self._begin_namespace():
            raise self.damaged("it has no namespace")

    @property
    def header(self) -> BackupHeader:
        return self.sections[-1].header

    @property
    def trailer(self) -> BackupTrailer:
        """Only available after `chunks` has reached its end."""
        if not self._has_trailer:
            raise AssertionError("the state was not read to its end")
        return self.sections[-1].trailer

    def read_sections(self) -> Iterator[Section]:
        """Yield the current state and all later ones. Content that the caller ignores is skipped.

        Raises SnapshotFileDamaged.
        """
        while True:
            section = self.sections[-1]
            yield section
            if not self._has_trailer:
                for _ in self.chunks():
                    pass
            if section.partition + 1 < len(section.namespace.groups):
                self._begin(section.namespace, section.partition + 1)
            elif self.format != NAMESPACES or not self._begin_namespace():
                return

    def chunks(self) -> Iterator[bytes]:
        """Yield the parts of the content. They are only valid if the iterator reaches its end.

        Raises SnapshotFileDamaged where the file is incomplete or was changed.
        """
        content, content_bytes = blake2b(digest_size=CHECKSUM_BYTES), 0
        tag, payload = self._frame()
        while tag == _CONTENT:
            content.update(payload)
            content_bytes += len(payload)
            yield payload
            tag, payload = self._frame()
        if tag != _TRAILER:
            raise self.damaged(
                f"there is a frame of kind {tag!r} instead of content or the trailer"
            )
        trailer = self._parse(BackupTrailer(), payload)
        if (trailer.content_bytes, trailer.checksum) != (content_bytes, content.digest()):
            raise self.damaged("the content does not match the trailer")
        if self.format != NAMESPACES and self._source.read(1):
            raise self.damaged("there is data after the trailer")
        self.sections[-1].trailer.CopyFrom(trailer)
        self._has_trailer = True

    def damaged(self, what: str) -> SnapshotFileDamaged:
        """Return an exception that describes a problem before the current position."""
        return SnapshotFileDamaged(
            f"{self._name} is damaged before byte {self.bytes_read:,}: {what}"
        )

    def _begin_namespace(self) -> bool:
        """Read up to the content of the next namespace. Returns False at the end of the file."""
        tag, payload = self._frame()
        if tag == _END:
            if self._source.read(1):
                raise self.damaged("there is data after its end")
            return False
        if tag != _NAMESPACE:
            raise self.damaged(f"there is a frame of kind {tag!r} instead of a namespace")
        namespace = self._parse(NamespaceInfo(), payload)
        try:
            name = namespaces.check_name(namespace.name)
        except InvalidArgument as error:
            raise self.damaged(error.message) from None
        if any(section.namespace.name == name for section in self.sections):
            raise self.damaged(f"it has the namespace {name!r} twice")
        if not self._has_valid_groups(namespace):
            raise self.damaged(f"the namespace {name!r} has invalid groups")
        self._begin(namespace, 0)
        return True

    def _has_valid_groups(self, namespace: NamespaceInfo) -> bool:
        groups = [group.id for group in namespace.groups]
        if namespace.name == namespaces.DEFAULT:
            return not self.sections and namespace == default_namespace()
        new = {*groups} - {section.group for section in self.sections}
        return len(new) == len(groups) == max(1, namespace.partitions) and all(
            namespaces.DEFAULT_GROUP < group <= _MAX_GROUP for group in groups
        )

    def _begin(self, namespace: NamespaceInfo, partition: int) -> None:
        tag, payload = self._frame()
        if tag != _HEADER:
            raise self.damaged(f"there is a frame of kind {tag!r} instead of the header")
        header = self._parse(BackupHeader(), payload)
        if not (header.index and header.term):
            raise self.damaged("the header does not say where in the log the snapshot was taken")
        if format_of(header) not in ((ROWS, FILES) if self.format == NAMESPACES else [self.format]):
            raise self.damaged(f"the header has the format {format_of(header)}")
        self.sections.append(Section(namespace, partition, header, BackupTrailer()))
        self._has_trailer = False

    def _frame(self) -> tuple[bytes, bytes]:
        """Return the tag and the payload of the next frame, after checking them."""
        head = self._read(_HEAD.size)
        tag, length = _HEAD.unpack(head)
        if length > MAX_PAYLOAD_BYTES:
            raise self.damaged(f"the length of a frame is {length:,} bytes")
        payload = self._read(length)
        self._checksum = crc32(payload, crc32(head, self._checksum))
        if self._read(_CHECKSUM.size) != _CHECKSUM.pack(self._checksum):
            raise self.damaged("a checksum does not match")
        return tag, payload

    def _read(self, size: int) -> bytes:
        data = self._source.read(size)
        self.bytes_read += len(data)
        if len(data) < size:
            raise self._incomplete()
        return data

    def _parse[MessageT: Message](self, message: MessageT, payload: bytes) -> MessageT:
        try:
            message.ParseFromString(payload)
        except DecodeError:
            raise self.damaged(f"the {type(message).__name__} cannot be parsed") from None
        return message

    def _incomplete(self) -> SnapshotFileDamaged:
        return SnapshotFileDamaged(f"{self._name} is incomplete: it has {self.bytes_read:,} bytes")
