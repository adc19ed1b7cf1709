"""Snapshot files: every change, truncation and addition is detected."""

import io
import struct
from hashlib import blake2b
from zlib import crc32

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum._base.protocol.snapshot_file import (
    MAX_PAYLOAD_BYTES,
    SnapshotFile,
    SnapshotFileDamaged,
    SnapshotWriter,
)
from kvorumpb.v1.cluster_pb2 import BackupHeader, BackupTrailer

HEADER = BackupHeader(cluster_id="c", node="n2", index=812, term=4, revision=700)
CHUNKS = (b"first", b"second chunk", b"\0" * 40)
CONTENT = b"".join(CHUNKS)
TRAILER = BackupTrailer(
    checksum=blake2b(CONTENT, digest_size=32).digest(),
    content_bytes=len(CONTENT),
    content_hash=b"h" * 32,
    record_count=3,
)


def write(*chunks: bytes, trailer: BackupTrailer = TRAILER) -> bytes:
    sink = io.BytesIO()
    writer = SnapshotWriter(sink, HEADER)
    for chunk in chunks:
        writer.chunk(chunk)
    writer.finish(trailer)
    assert writer.bytes_written == len(sink.getvalue())
    return sink.getvalue()


FILE = write(*CHUNKS)


def frames(*frames: tuple[bytes, bytes], beginning: bytes = FILE[:20]) -> bytes:
    """Return a file with these tags and payloads. This code does not use `SnapshotWriter`."""
    data, checksum = beginning, crc32(beginning)
    for tag, payload in frames:
        frame = tag + struct.pack(">I", len(payload)) + payload
        checksum = crc32(frame, checksum)
        data += frame + struct.pack(">I", checksum)
    return data


def read(data: bytes) -> tuple[BackupHeader, bytes, BackupTrailer]:
    file = SnapshotFile(io.BytesIO(data), "a.snap")
    content = b"".join(file.chunks())
    assert file.bytes_read == len(data)
    return file.header, content, file.trailer


def refused(data: bytes) -> str:
    """Return the error message for a file."""
    with pytest.raises(SnapshotFileDamaged) as raised:
        read(data)
    assert raised.value.message.startswith("a.snap ")
    assert "\n" not in raised.value.message
    return raised.value.message


def test_what_was_written_is_read() -> None:
    assert read(FILE) == (HEADER, CONTENT, TRAILER)


def test_the_format_is_what_its_page_says() -> None:
    """Other versions have to read the files, so the format must not change."""
    drawn = frames(
        (b"H", HEADER.SerializeToString()),
        *((b"C", chunk) for chunk in CHUNKS),
        (b"T", TRAILER.SerializeToString()),
        beginning=b"kvorum snapshot\n" + struct.pack(">I", 1),
    )
    assert drawn == FILE


def test_a_source_that_gives_little_at_a_time_is_read_to_its_end() -> None:
    """For example a buffered pipe."""
    file = SnapshotFile(io.BufferedReader(io.BytesIO(FILE), buffer_size=3), "stdin")
    assert b"".join(file.chunks()) == CONTENT


def test_a_truncated_file_is_refused() -> None:
    for size in range(len(FILE)):
        refused(FILE[:size])


def test_a_file_with_a_changed_bit_is_refused() -> None:
    for position in range(len(FILE)):
        for bit in range(8):
            altered = bytearray(FILE)
            altered[position] ^= 1 << bit
            refused(bytes(altered))


@settings(deadline=None)
@given(
    st.integers(0, len(FILE) - 1),
    st.integers(0, len(FILE)),
    st.binary(max_size=30),
)
def test_a_file_with_other_changes_is_refused(start: int, size: int, inserted: bytes) -> None:
    data = FILE[:start] + inserted + FILE[start + size :]
    if data != FILE:
        refused(data)


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (b"", "a.snap is not a snapshot of kvorum"),
        (b"kvorum snapshot", "a.snap is not a snapshot of kvorum"),
        (b"PK\3\4" + FILE, "a.snap is not a snapshot of kvorum"),
        (FILE[:18], "a.snap is incomplete: it has 18 bytes"),
        (FILE[:-1], f"a.snap is incomplete: it has {len(FILE) - 1} bytes"),
        (FILE[:16] + struct.pack(">I", 4) + FILE[20:], "has the format 4, but this version"),
        (FILE + b"\n", "there is data after the trailer"),
        (FILE[:20] + b"H\xff\xff\xff\xff" + FILE[25:], "the length of a frame is 4,294,967,295"),
        (FILE[:25] + b"?" + FILE[26:], "a checksum does not match"),
    ],
)
def test_an_error_says_what_is_wrong_and_where(data: bytes, why: str) -> None:
    assert why in refused(data)


CHUNK, HEAD, END = (
    (b"C", CONTENT),
    (b"H", HEADER.SerializeToString()),
    (b"T", TRAILER.SerializeToString()),
)


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (frames(CHUNK, HEAD, END), "of kind b'C' instead of the header"),
        (frames(HEAD, HEAD, CHUNK, END), "of kind b'H' instead of content"),
        (frames(HEAD, CHUNK, (b"?", b"")), "of kind b'?' instead of content"),
        (frames(HEAD, END), "the content does not match the trailer"),
        (frames(HEAD, CHUNK, CHUNK, END), "the content does not match the trailer"),
        (frames((b"H", b"\xff"), CHUNK, END), "the BackupHeader cannot be parsed"),
        (frames(HEAD, CHUNK, (b"T", b"\xff")), "the BackupTrailer cannot be parsed"),
        (frames((b"H", b""), CHUNK, END), "does not say where in the log"),
    ],
)
def test_whole_frames_in_a_wrong_order_are_no_snapshot(data: bytes, why: str) -> None:
    assert why in refused(data)


def test_the_trailer_is_only_available_at_the_end() -> None:
    file = SnapshotFile(io.BytesIO(FILE), "a.snap")
    next(file.chunks())
    with pytest.raises(AssertionError):
        file.trailer  # noqa: B018 - it is asked for


@pytest.mark.parametrize("chunks", [CHUNKS[:2], (*CHUNKS, b"more"), (b"First", *CHUNKS[1:])])
def test_content_that_was_damaged_during_the_transfer_is_refused(chunks: tuple[bytes, ...]) -> None:
    with pytest.raises(SnapshotFileDamaged, match="damaged during the transfer"):
        write(*chunks)


def test_a_frame_that_is_too_large_is_not_written() -> None:
    with pytest.raises(AssertionError):
        write(bytes(MAX_PAYLOAD_BYTES + 1))
