"""Each parser accepts an input, or refuses it with its own error. No input causes a traceback."""

import base64
import gzip
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from io import BufferedReader, BytesIO
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from kvorum._calls.target import Cluster, parse_target
from kvorum._programs.importer.formats import Format
from kvorum._programs.importer.reader import Options, Reader
from kvorum._programs.json_lines import records
from kvorum.errors import Compacted, FutureRevision, InvalidArgument, InvalidCursor, InvalidTarget
from kvorum_node.machine import Machine, cursor
from kvorum_node.machine.steps import always
from kvorum_node.raft.types import GroupId
from kvorum_node.storage.memory import MemoryEngine
from kvorumpb.v1.kv_pb2 import ListRequest, ListResponse
from tests.support.command_line import kvorum
from tests.support.node.snapshot_files import header_of, trailer_of, written
from tests.support.node.snapshots import snapshot_of
from tools.support.commands import put, run_one

pytestmark = pytest.mark.slow

TOKENS = [
    *(bytes([one]) for one in b'{}[]",:;=#.-\\\n\0\xff'),
    *(b"\\ud800", b"null", b"nan", b"e999", b"9" * 400, b"[" * 2000),
]


@st.composite
def changed(draw: st.DrawFn, samples: Sequence[bytes]) -> bytes:
    """A valid input in which a few bytes are replaced."""
    data = draw(st.sampled_from(samples))
    start = draw(st.sampled_from(range(len(data) + 1)))
    inserted = draw(st.sampled_from(TOKENS) | st.binary(max_size=3))
    return data[:start] + inserted + data[start + draw(st.integers(0, 3)) :]


FILES = [
    b'{"key": "a", "value": [1.50], "ttl": 5}\n{"key": "b", "base64": "AA=="}',
    b'[{"key": "a", "value": "x", "expiration": 4000000000, "metadata": "m"}]',
    b'{"kvs": [{"key": "YQ==", "create_revision": 1, "mod_revision": 1, "value": "eA=="}]}',
    b'[{"key": "a", "flags": 0, "value": "eA=="}]',
    b'[{"key": ["a", 1, true], "value": "x", "versionstamp": "01"}]',
    b'{"a": {"value": "x"}}\nSuccess!',
    b'title\nkey;value;ttl\na;"x";3600\n',
    b"A='x'\nB=1\n",
    gzip.compress(b"key,value\na,1\n", mtime=0),
]


def imported(data: bytes, kind: Format | None = None) -> list[records.Record]:
    return list(Reader(BufferedReader(BytesIO(data)), Options(kind)))


def without_the_clock(record: records.Record) -> records.Record:
    """With an expiry time, the TTL depends on when the file was read."""
    return record if record.expires_at is None else replace(record, ttl=None)


@example(FILES[1], None)
@given(changed(FILES), st.none() | st.sampled_from(Format))
def test_import_formats(data: bytes, kind: Format | None) -> None:
    try:
        found = imported(data, kind)
    except InvalidArgument:
        return
    again = imported(b"".join(map(records.format_record, found)))
    assert list(map(without_the_clock, again)) == list(map(without_the_clock, found))


REQUIRED = b'data_dir = "d"\nlisten = "h:1"\ninsecure = true\n'
SETTINGS = [
    REQUIRED + b'name = "n1"\ntick_ms = "50ms"\nquota_bytes = "1.5GiB"\n[cluster]\nn1 = "h:1"\n',
    REQUIRED + b'join = ["h:2"]\nhistory_seconds = 1.5\nfsync = false\n',
]


@pytest.fixture(scope="module")
def file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("parsers") / "input"


@settings(max_examples=10)
@given(changed(SETTINGS), st.just("d"))
@example(REQUIRED + b'quota_bytes = "%s.5GiB"' % (b"9" * 400), "d")
@example(REQUIRED + b"quota_bytes = 0x" + b"f" * 4000, "d")
@example(REQUIRED + b"join = " + b"[" * 2000, "d")
@example(REQUIRED + b"join" + b".a" * 1100 + b" = 1", "d")
@example(REQUIRED, os.fsdecode(b"\xff"))
def test_settings(file: Path, content: bytes, directory: str) -> None:
    file.write_bytes(content)
    ran = kvorum("node", "--config", str(file), "--data-dir", directory, "--print-config")
    assert (ran.status, ran.err[:6]) in [(0, ""), (2, "error:")]


@given(changed([b"memory:", b"./data", b"kvorum://h1:7100,h2,[::1]:7100", b"h1:7100,h2"]))
@example(b",".join([b"node.example.org:7100"] * 20))
def test_targets(data: bytes) -> None:
    try:
        target = parse_target(os.fsdecode(data))
    except InvalidTarget:
        return
    if isinstance(target, Cluster):
        assert parse_target(str(target)) == target


MACHINE = Machine(MemoryEngine(), GroupId(1))
run_one(MACHINE, put(b"k", b"v"), log_time_ms=70)
run_one(MACHINE, put(b"k2", b"v"), log_time_ms=70)


def listed(token: str) -> ListResponse:
    response = ListResponse()
    request = ListRequest(prefix=b"k", page_size=1, snapshot=True, page_token=token)
    listing = MACHINE.begin_list(request, response)
    while not listing.step(always):
        pass
    return response


CURSOR = base64.urlsafe_b64decode(f"{listed('').next_page_token}==")[: -cursor._DIGEST_BYTES]


@given(changed([CURSOR]))
@example(CURSOR[:-9] + b"\xff" * 8 + b"k")  # a log time beyond int64
def test_cursors_with_a_valid_checksum(content: bytes) -> None:
    """Cursors can come from web clients, and anybody can compute the checksum."""
    token = base64.urlsafe_b64encode(content + cursor._checksum(content)).rstrip(b"=").decode()
    with suppress(InvalidCursor, Compacted, FutureRevision):
        assert {record.key for record in listed(token).records} <= {b"k", b"k2"}


CONTENT = snapshot_of(MACHINE)


@settings(max_examples=10)
@given(changed([CONTENT]), st.integers(0, 2**63 - 1))
@example(CONTENT, 2**63 - 1)
def test_snapshot_files_with_valid_checksums(file: Path, content: bytes, taken_at_ms: int) -> None:
    header = header_of(MACHINE)
    header.taken_at_ms = taken_at_ms
    file.write_bytes(written(header, content, trailer_of(MACHINE, content)))
    ran = kvorum("snapshot", "verify", str(file))
    assert (ran.status, "is damaged" in ran.err) in [(0, False), (1, True)]
    assert ran.status == 0 or content != CONTENT
