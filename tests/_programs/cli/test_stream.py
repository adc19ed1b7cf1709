"""`kvorum stream`, and streams in exports."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import kvorum
from kvorum._programs.importer.record_writer import CHUNK_RECORDS, RecordWriter
from kvorum.patterns import sync
from tests.support.command_line import Store
from tests.support.polling import wait_for

NAME = "chat:[b]7"
DIRECTORY = pytest.param(("owner", None), id="directory")
PARTITIONED = pytest.param(
    ("cluster", 4), id="partitioned", marks=[pytest.mark.slow, pytest.mark.cluster]
)


def values(ran):
    return [json.loads(line)["value"] for line in ran.out.splitlines()]


def test_entries_are_appended_read_listed_and_deleted(place):
    assert place("stream", "read", NAME).status == 1
    options = "--max-length", "3", "--ttl", "1h"
    ids = [
        place("stream", "append", NAME, one, *options).out.strip() for one in ["0", "1", "-2", "a"]
    ]
    stored = sync.Stream(place.kv, NAME).last(5)
    assert [(one.id, one.value) for one in stored] == list(zip(ids[1:], [1, -2, "a"], strict=True))

    def read(*options):
        return place("stream", "read", NAME, "--json", *options)

    assert values(read()) == values(read("--after", ids[0])) == [1, -2, "a"]
    assert values(read("--last", "2")) == values(read("--after", ids[1])) == [-2, "a"]
    assert ((ran := read("--after", ids[3])).status, ran.out) == (0, "")
    assert ((ran := read("--after", "1-99")).status, ran.out) == (1, "")

    assert json.loads(place("stream", "append", "other", "1", "--json").out)["id"]
    listed = json.loads(place("stream", "list", "--limit", "1", "--json").out)
    [row] = listed["streams"]
    assert (row["name"], row["length"], row["appended"], listed["complete"]) == (NAME, 3, 4, False)
    assert row["expires_at"]
    assert place("stream", "list", "chat").out.splitlines()[1].split()[:3] == [NAME, "3", "4"]
    assert [place("stream", "delete", NAME).status for _ in "ab"] == [0, 1]
    assert not place.kv.list("stream:chat")


def test_an_entry_is_one_line_of_text(place):
    sync.Stream(place.kv, "log", type="bytes").append(b"\x1b[2J[red]a\nb\xff")
    assert place("stream", "read", "log").out.split()[2:] == [r"\x1b[2J[red]a\nb\xff"]
    assert "base64" in json.loads(place("stream", "read", "log", "--json").out)


@pytest.mark.parametrize("place", [DIRECTORY, PARTITIONED], indirect=True)
@pytest.mark.parametrize("fails", [False, True])
def test_following_ends_with_the_stream(place, fails):
    def write():
        with suppress(ZeroDivisionError), sync.Stream(place.kv, "answer").writer() as out:
            for token in "abc":
                out.append(token)
            assert 1 / (not fails)

    with ThreadPoolExecutor() as threads:
        threads.submit(write)
        ran = place("stream", "read", "answer", "--follow", "--json")
    assert (ran.status, values(ran)) == (fails, ["a", "b", "c"])
    for follow in [], ["--follow"]:
        ran = place("stream", "read", "answer", "--last", "1", "--json", *follow)
        assert (ran.status, values(ran)) == (fails, ["c"])


@pytest.mark.parametrize("place", [PARTITIONED], indirect=True)
def test_one_partition_gets_only_its_own_streams(place):
    names = [f"{place.kv.namespace_name}/{number}" for number in range(place.partitions)]
    statuses = [place("stream", "append", "a", "1", "--namespace", one).status for one in names]
    assert sorted(statuses) == [0, 1, 1, 1]


@pytest.mark.parametrize("place", [DIRECTORY, PARTITIONED], indirect=True)
@pytest.mark.parametrize("has_expired", [False, True])
def test_an_imported_stream_leaves_nothing_behind(place, tmp_path, monkeypatch, has_expired):
    source = Store(tmp_path / "source")
    with kvorum.open_sync(source.target) as kv, sync.Stream(kv, "a", ttl=900).writer() as out:
        for number in range(CHUNK_RECORDS + 2):
            out.append(number)
    *entries, state = map(json.loads, source("export").out.splitlines())
    if has_expired:
        state["expires_at"] = "2020-01-01T00:00:00Z"
    write = RecordWriter.write

    async def write_entries_late(self, puts):
        await asyncio.sleep(0.3 * (len(puts) == CHUNK_RECORDS))
        await write(self, puts)

    monkeypatch.setattr(RecordWriter, "write", write_entries_late)
    # The shared directory of `place` has had appends before, unlike a new one.
    store = place if place.kv.namespace_name != "default" else Store(tmp_path / "new")
    (file := tmp_path / "export.jsonl").write_text("\n".join(map(json.dumps, [*entries, state])))
    ran = store("import", str(file))
    assert (ran.status, "expired streams" in ran.err) == (0, has_expired), ran.err
    with kvorum.open_sync(store.target) as root:
        kv = root.namespace(place.kv.namespace_name)
        if not has_expired:
            assert len(list(sync.Stream(kv, "a").read())) == len(entries)
            kv.touch(state["key"], 0.001)
        wait_for(lambda: not kv.list("stream:", limit=1).entries)
