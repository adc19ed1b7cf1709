"""`kvorum get | put | ...` with an embedded store: output and exit statuses."""

import json
import os
import pty
import subprocess
import sys
from contextlib import redirect_stdout
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import psutil
import pytest

import kvorum as library
from kvorum import limits
from kvorum._programs.cli import quick_get
from kvorum._programs.cli.data import delete
from kvorum.errors import RangeTooLarge, StorageError
from kvorum.patterns.sync import Collection, Index, Unique
from tests.support.command_line import Store, app_with, kvorum, rest_of_terminal

pytestmark = pytest.mark.slow


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path / "store")


@pytest.mark.parametrize(
    ("arguments", "stored"),
    [
        (["hello"], b'"hello"'),
        (['{"a": [1, 2]}'], b'{"a":[1,2]}'),
        (["--", "-5"], b"-5"),
        (["null"], b"null"),
        (["NaN"], b'"NaN"'),
        (["--text", '{"a": 1}'], b'{"a": 1}'),
        (["--bytes", "raw"], b"raw"),
        # A number is stored as a number only if Python writes it in the same way.
        (["3.1"], b"3.1"),
        (["3.10"], b'"3.10"'),
        (["1234e56"], b'"1234e56"'),
        (["7e10000"], b'"7e10000"'),
        (["007"], b'"007"'),
        (["--", "-0"], b'"-0"'),
        (["12345678901234567890123"], b"12345678901234567890123"),
        (['{"price": 3.10, "large": [7e10000]}'], b'{"price":3.10,"large":[7e10000]}'),
    ],
)
def test_a_value_is_json_unless_told_otherwise(
    store: Store, arguments: list[str], stored: bytes
) -> None:
    assert store("put", "k", *arguments).out == "revision 1\n"
    assert store("get", "k").out_bytes == stored


def test_a_put_maintains_the_indexes_of_a_collection(place: Any) -> None:
    users = Collection(place.kv, "{user}", indexes={"mail": Unique("mail")})
    users.create("1", {"mail": "a"})
    assert place("put", "{user}:1", '{"mail": "b"}').status == 0
    assert place("put", "plain:1", '{"mail": "b"}').status == 0
    assert [entry.index_value for entry in users.find("mail")] == ["b"]
    assert "unique index" in place("put", "{user}:2", '{"mail": "b"}').err
    Collection(place.kv, "{user}", indexes={"size": Index(len)}).reindex()
    refused = place("put", "{user}:1", "{}")
    assert (refused.status, "drop_index('size')" in refused.err) == (1, True)


def test_an_empty_list_says_that_an_index_needs_the_name_of_its_collection(place: Any) -> None:
    Collection(place.kv, "{user}", indexes={"mail": Unique("mail")}).create("1", {"mail": "a"})
    ran = place("list", "--index", "mail", "--value", "a")
    assert (ran.status, ran.out) == (0, "")
    assert "try --index '{user}:mail'" in ran.err
    for value, lines in ("a", 1), ("b", 0):
        ran = place("list", "--index", "{user}:mail", "--value", value)
        assert (ran.out.count("\n"), ran.err) == (lines, "")


def test_a_value_is_read_from_stdin(store: Store) -> None:
    store("put", "k", "-", "--text", stdin="two\nlines\n")
    assert store("get", "k").out_bytes == b"two\nlines\n"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-32"])
def test_a_byte_order_mark_is_no_part_of_a_value(store: Store, encoding: str) -> None:
    """PowerShell and some editors write a byte-order mark."""
    given = '{"a":"é"}'.encode(encoding)
    store.put_bytes(given)
    assert store("get", "k").out_bytes == '{"a":"é"}'.encode()
    store.put_bytes(given, "--text")
    assert store("get", "k").out_bytes == '{"a":"é"}'.encode()
    store.put_bytes(given, "--bytes")
    assert store("get", "k").out_bytes == given


def test_text_in_an_unknown_encoding_is_refused(store: Store) -> None:
    ran = store.put_bytes("é".encode("latin-1"))
    assert ran.exit_code == 1
    assert "the value is not UTF-8" in ran.stderr


def test_zero_bytes_without_a_mark_do_not_select_an_encoding(store: Store) -> None:
    names, protobuf = b"a\0b\0", b"\x08\x00\x10\x96\x01\x18"
    store.put_bytes(names, "--text")
    assert store("get", "k").out_bytes == names
    ran = store.put_bytes(protobuf)
    assert ran.exit_code == 1
    assert "store it with --bytes" in ran.stderr


def test_text_and_bytes_exclude_each_other(store: Store) -> None:
    ran = store("put", "k", "v", "--text", "--bytes")
    assert ran.status == 2
    assert "--text or --bytes" in ran.err


def test_get_as_json_is_the_whole_entry(store: Store) -> None:
    store("put", "k", "1")
    store("put", "k", "2", "--ttl", "60")
    entry = json.loads(store("get", "k", "--json").out)
    updated, expires = (
        datetime.fromisoformat(entry.pop(f"{one}_at")) for one in ("updated", "expires")
    )
    assert expires - updated == timedelta(seconds=60)
    assert entry == {
        "key": "k",
        "value": 2,
        "revision": 2,
        "created_revision": 1,
        "version": 2,
    }


def test_get_as_json_has_what_most_entries_do_not_have(store: Store, tmp_path: Path) -> None:
    by_name = library.IndexEntry("name", "alice", unique=True)
    with library.open_sync(tmp_path / "store") as kv:
        kv.put("k", 1, metadata=b"\xff", index_entries=[by_name])
    entry = json.loads(store("get", "k", "--json").out)
    assert entry["expires_at"] is None
    assert entry["metadata_base64"] == "/w=="
    assert entry["index_entries"] == [{"index": "name", "value": "alice", "unique": True}]


def test_a_missing_key_is_reported_on_stderr_and_by_the_exit_status(store: Store) -> None:
    store("put", "k", "1")
    for command in ("get", "delete"):
        ran = store(command, "nobody")
        assert (ran.status, ran.out) == (1, "")
        assert ran.err == "no key 'nobody'\n"


def test_delete_removes(store: Store) -> None:
    store("put", "k", "1")
    assert store("delete", "k").out == "deleted\n"
    assert store("get", "k").status == 1


def test_add_prints_the_sum(store: Store) -> None:
    assert store("add", "n").out == "1\n"
    assert store("add", "n", "41").out == "42\n"
    assert store("add", "n", "--", "-50").out == "-8\n"


def test_a_negative_number_is_a_value(store: Store) -> None:
    assert store("add", "n", "-1").out == "-1\n"
    assert store("add", "--min", "-5", "n", "-9", "--saturate").out == "-5\n"
    assert store("put", "-7", "-1.5", "--ttl=1h").status == 0
    assert store("get", "-7").out == "-1.5"
    assert store("put", "-7", "--", "--text").status == 0
    assert store("get", "--", "-7").out == '"--text"'
    for mistake in "--minimum", "-x", "--target":
        assert store("add", "n", "-1", mistake).status == 2


def test_add_stops_at_its_bounds(store: Store) -> None:
    assert store("add", "n", "5", "--max", "9").out == "5\n"
    ran = store("add", "n", "5", "--max", "9")
    assert (ran.status, ran.out) == (1, "")
    assert "adding 5 to 5 would give 10, more than the max 9" in ran.err
    printed = store("add", "n", "5", "--max", "9", "--saturate", "--json").out
    assert json.loads(printed) == {"value": 9, "applied": 4}
    assert store("add", "n", "--min", "9", "--", "-1").status == 1


def test_a_put_may_have_a_condition(store: Store) -> None:
    assert json.loads(store("put", "k", "1", "--if-absent", "--json").out) == {"revision": 1}
    ran = store("put", "k", "2", "--if-absent")
    assert (ran.status, ran.out) == (1, "")
    assert ran.err == "error: the check of 'k' did not hold: it exists; nothing was written\n"
    assert store("put", "k", "2", "--if-revision", "1").out == "revision 2\n"
    assert store("put", "k", "3", "--if-revision", "1").status == 1
    ran = store("put", "k", "3", "--if-revision", "2", "--if-absent")
    assert ran.status == 2
    assert store("get", "k").out_bytes == b"2"


def test_ttl_touch_and_persist(store: Store) -> None:
    store("put", "k", "1", "--ttl", "3600")
    assert 0 < float(store("ttl", "k").out) <= 3600
    assert store("touch", "k", "7200").out == "touched\n"
    assert 3600 < json.loads(store("ttl", "k", "--json").out)["ttl"] <= 7200
    assert store("persist", "k").out == "persisted\n"
    assert store("ttl", "k").out == "never\n"
    assert json.loads(store("ttl", "k", "--json").out) == {"ttl": None}
    store("add", "n", "--ttl", "3600")
    assert 0 < float(store("ttl", "n").out) <= 3600
    for command in (["ttl", "nobody"], ["touch", "nobody", "5"], ["persist", "nobody"]):
        ran = store(*command)
        assert (ran.status, ran.out, ran.err) == (1, "", "no key 'nobody'\n")
    ran = store("touch", "k", "0")
    assert ran.status == 1
    assert ran.err.startswith("error: ttl must be a number of seconds")


def test_delete_takes_a_prefix(store: Store) -> None:
    for key in ("a:1", "a:2", "a:3", "b"):
        store("put", key, "1")
    assert store("delete", "--prefix", "a:", "--limit", "1").out == "deleted 1\n"
    assert json.loads(store("delete", "--prefix", "a:", "--json").out) == {"deleted": 2}
    ran = store("delete", "--prefix", "a:")
    assert (ran.status, ran.out, ran.err) == (1, "", "no key begins with 'a:'\n")
    assert json.loads(store("delete", "b", "--json").out) == {"deleted": 1}
    assert store("delete", "--prefix", "").status == 1
    for wrong in (["delete"], ["delete", "k", "--prefix", "a"], ["delete", "k", "--limit", "1"]):
        assert store(*wrong).status == 2


@pytest.mark.parametrize(("options", "left"), [([], 0), (["--limit", "23"], 2), (["-n", "99"], 0)])
def test_a_prefix_is_deleted_in_batches(
    store: Store, monkeypatch: pytest.MonkeyPatch, options: list[str], left: int
) -> None:
    monkeypatch.setattr(limits, "MAX_RANGE_RECORDS", 10)
    monkeypatch.setattr(delete, "BATCH_RECORDS", 4)
    with library.open_sync(store.target) as kv:
        for key in ["a", *(f"a:{number}" for number in range(25)), "b"]:
            kv.put(key, 1)
    ran = store("delete", "--prefix", "a:", *options)
    assert (ran.status, ran.out, ran.err) == (0, f"deleted {25 - left}\n", "")
    assert len(store("list", "--keys").out.splitlines()) == 2 + left


@pytest.mark.parametrize("options", [[], ["--limit", "99"]])
def test_a_batch_does_not_pass_all_deleted_keys_again(
    store: Store, monkeypatch: pytest.MonkeyPatch, options: list[str]
) -> None:
    monkeypatch.setattr(limits, "MAX_RANGE_RECORDS", 4)
    monkeypatch.setattr(delete, "BATCH_RECORDS", 4)
    keys, starts, original = [b"a:\xff%d" % n for n in range(10)], [], library.KV.delete_range

    async def delete_range(kv, *prefix, **arguments):
        if "limit" in arguments:
            starts.append(arguments.get("start"))
        return await original(kv, *prefix, **arguments)

    with library.open_sync(store.target) as kv:
        for key in keys:
            kv.put(key, 1)
    monkeypatch.setattr(library.KV, "delete_range", delete_range)
    assert store("delete", "--prefix", "a:", *options).out == "deleted 10\n"
    assert starts[:3] == keys[::4]


def test_an_interrupted_delete_prints_its_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    outcomes = [RangeTooLarge("too many"), delete.BATCH_RECORDS, StorageError("the disk failed")]
    monkeypatch.setattr(library.KV, "delete_range", AsyncMock(side_effect=outcomes))
    ran = kvorum("delete", "--prefix", "a:", "--target", "memory:")
    assert (ran.status, ran.err) == (1, "deleted 1,000 records\nerror: the disk failed\n")


@pytest.mark.parametrize(
    "command", ["get k", "list", "export", "watch", "ttl k", "touch k 5", "persist k", "delete k"]
)
def test_only_commands_that_add_keys_create_a_store(tmp_path: Path, command: str) -> None:
    for path in (tmp_path / "typo", tmp_path):
        ran = Store(path)(*command.split())
        assert ran.status == 1
        assert f"error: {path} does not contain a store" in ran.err
        assert list(tmp_path.iterdir()) == []


def test_an_error_of_the_store_is_one_line_and_status_1(store: Store) -> None:
    store("put", "k", "hello")
    ran = store("add", "k")
    assert ran.status == 1
    assert ran.err.startswith("error: ")
    assert ran.err.count("\n") == 1


def test_list_prints_key_tab_value_into_a_pipe(store: Store) -> None:
    for key in ("a:1", "a:2", "b:1"):
        store("put", key, f"value of {key}")
    assert store("list", "a:").out == 'a:1\t"value of a:1"\na:2\t"value of a:2"\n'
    assert store("list", "--keys").out == "a:1\na:2\nb:1\n"


def test_a_list_continues_at_its_cursor(store: Store) -> None:
    for number in range(5):
        store("put", f"k{number}", "0")
    first = store("list", "--limit", "3", "--keys")
    assert first.out == "k0\nk1\nk2\n"
    hint, cursor = first.err.rsplit(maxsplit=1)
    assert hint == "more: --cursor"
    rest = store("list", "--limit", "3", "--keys", "--cursor", cursor)
    assert (rest.out, rest.err) == ("k3\nk4\n", "")


def test_list_as_json_has_entries_and_cursor(store: Store) -> None:
    store("put", "a", "1")
    store("put", "b", "2")
    page = json.loads(store("list", "--limit", "1", "--json").out)
    assert [entry["key"] for entry in page["entries"]] == ["a"]
    assert page["complete"] is False
    rest = json.loads(store("list", "--json", "--cursor", page["cursor"]).out)
    assert [entry["value"] for entry in rest["entries"]] == [2]
    assert rest["complete"] is True
    assert rest["cursor"] is None


def test_an_altered_cursor_is_refused(store: Store) -> None:
    store("put", "k", "1")
    ran = store("list", "--cursor", "nonsense")
    assert ran.status == 1
    assert "error: the cursor" in ran.err


def test_an_import_restores_the_exported_bytes(store: Store, tmp_path: Path) -> None:
    store("put", "json", '{"a": [1, null, "é"]}')
    store("put", "text", "--text", '{"a": 1}')
    store("put", "ключ", "1.5")
    store.put_bytes(bytes(range(256)), "--bytes")
    lines = tmp_path / "lines"
    ran = store("export", "--output", str(lines))
    assert (ran.out, ran.err) == ("", "exported 4 records\n")
    assert store("export").out_bytes == lines.read_bytes()

    copy = Store(tmp_path / "copy")
    assert copy("import", str(lines)).err == "imported 4 records\n"
    assert copy("get", "k").out_bytes == bytes(range(256))
    assert copy("export").out_bytes == lines.read_bytes()


def test_an_export_has_what_is_beside_the_values(store: Store, tmp_path: Path) -> None:
    by_name = library.IndexEntry("name", "alice", unique=True)
    with library.open_sync(store.target) as kv:
        kv.put("a", 1, metadata=b"\xff", index_entries=[by_name], ttl=3600)
        before = kv.ttl("a")
    lines = tmp_path / "lines"
    store("export", "--output", str(lines))
    exported = json.loads(lines.read_bytes())
    assert before is not None
    expires_at = datetime.fromisoformat(exported["expires_at"])
    assert abs((expires_at - datetime.now(UTC)).total_seconds() - before) < 600

    copy = Store(tmp_path / "copy")
    lines.write_bytes(lines.read_bytes() + b'{"key": "old", "value": 1}\n')
    assert copy("import", str(lines)).err == "imported 2 records\n"
    with library.open_sync(copy.target) as kv:
        [entry] = kv.list(index="name", value="alice")
        assert (entry.key, entry.metadata, entry.index_entries) == ("a", b"\xff", (by_name,))
        assert entry.expires_at is not None
        assert abs(entry.expires_at - expires_at) < timedelta(minutes=10)
        assert kv.ttl("old") is None


def test_export_takes_only_the_prefix(store: Store) -> None:
    store("put", "a:1", "1")
    store("put", "b:1", "2")
    assert store("export", "b:").out == '{"key": "b:1", "value": 2}\n'


def test_an_export_does_not_replace_a_file_unless_told(store: Store, tmp_path: Path) -> None:
    store("put", "a", "1")
    file = tmp_path / "old"
    file.write_text("precious")
    ran = store("export", "-o", str(file))
    assert (ran.status, file.read_text()) == (1, "precious")
    assert f"error: {file} exists: " in ran.err
    assert store("export", "-o", str(file), "--force").status == 0
    assert file.read_text() == '{"key": "a", "value": 1}\n'
    assert file.stat().st_mode & 0o777 == 0o600
    assert store("export", "-o", "/dev/null").err == "exported 1 record\n"
    assert store("export", "-o", "-").out == '{"key": "a", "value": 1}\n'


def test_a_file_name_is_no_prefix_of_keys(store: Store) -> None:
    store("put", "a", "1")
    ran = store("export", "backup.jsonl")
    assert (ran.status, ran.out) == (1, "")
    assert "to write all records to a file with this name: kvorum export --output back" in ran.err
    assert store("export", "backup").status == 0
    store("put", "backup.jsonl", "1")
    assert store("export", "backup.jsonl").out == '{"key": "backup.jsonl", "value": 1}\n'


def test_set_is_put(store: Store) -> None:
    assert store("set", "k", "1", "--ttl", "5m").out == "revision 1\n"
    assert 0 < float(store("ttl", "k").out) <= 300
    assert store("touch", "k", "1h").out == "touched\n"
    assert 300 < float(store("ttl", "k").out) <= 3600


def test_a_past_revision(store: Store) -> None:
    store("put", "k", "1")
    store("put", "k", "2")
    store("delete", "k")
    assert store("get", "k", "--revision", "1").out == "1"
    assert store("list", "--revision", "2").out == "k\t2\n"
    ran = store("get", "k", "--revision", "4")
    assert (ran.status, ran.err) == (
        1,
        "error: revision 4 is not there yet; the newest is 3\n",
    )
    assert store("get", "k", "--revision", "0").status == 2


def test_a_list_backwards_and_its_count(store: Store) -> None:
    for number in range(4):
        store("put", f"k{number}", str(number))
    ran = store("list", "--reverse", "--keys-only", "--count", "-n", "3", "k")
    assert ran.out == "k3\nk2\nk1\n"
    told, more = ran.err.splitlines()
    assert told == "count: 4"
    cursor = more.removeprefix("more: --cursor ")
    assert store("list", "--reverse", "k", "--cursor", cursor).out == "k0\t0\n"
    assert json.loads(store("list", "--json", "--count", "-n", "1").out)["count"] == 4
    assert "count" not in json.loads(store("list", "--json").out)


def test_a_list_by_index(store: Store) -> None:
    """The index has no entries. The test checks the error messages for wrong arguments."""
    store("put", "k", "1")
    ran = store("list", "--index", "user.email", "--value", "a@b", "--count")
    assert (ran.status, ran.out, ran.err) == (0, "", "count: 0\n")
    ran = store("list", "--value", "a@b")
    assert (ran.status, ran.err) == (1, "error: a value needs the name of an index\n")


def test_a_malformed_line_is_named_before_anything_is_written(store: Store, tmp_path: Path) -> None:
    lines = tmp_path / "lines"
    lines.write_text('{"key": "a", "value": 1}\n\n{"key": "b", "valu": 2}\n')
    ran = store("import", str(lines))
    assert ran.status == 1
    assert ran.err.splitlines() == [
        "imported 0 records",
        (
            "error: line 3: field 'valu' is unknown: a record has base64, index_entries, key,"
            " metadata_base64, text, ttl, value; to store all fields as the value, use --key key"
        ),
    ]
    assert store("list", "--keys").out == ""


def test_an_import_prints_notes_about_unexpected_results(store: Store, tmp_path: Path) -> None:
    file = tmp_path / "old.json"
    old = {"key": "old", "value": "x", "expiration": 1_000_000_000}
    file.write_text(json.dumps([old, {"key": "a", "value": "b"}]))
    assert store("import", str(file)).err.splitlines() == [
        "imported 1 record",
        "the file was read as cloudflare",
        "skipped expired records: 1",
    ]


def test_repeated_keys_and_keys_with_spaces_are_reported(store: Store, tmp_path: Path) -> None:
    """With the wrong column as the key, an import would otherwise lose rows silently."""
    file = tmp_path / "people.csv"
    file.write_text("name,city\nann,Rome\nbob,Rome\ncy,Oslo \n")
    ran = store("import", str(file), "--key", "city", "--replace")
    assert "repeated keys: 1 (only the last value of each key is kept)" in ran.err
    assert "keys that begin or end with white space: 1 (it was not removed)" in ran.err


def test_an_import_can_be_tried(store: Store, tmp_path: Path) -> None:
    file = tmp_path / "table"
    file.write_text("key,value\na,1\nb,x\na,2\n")
    ran = store("import", str(file), "--dry-run", "--typed", "--replace")
    assert ran.out.splitlines() == [
        '{"key": "a", "value": 1}',
        '{"key": "b", "value": "x"}',
        '{"key": "a", "value": 2}',
    ]
    assert ran.err.splitlines() == [
        "the file was read as csv",
        "repeated keys: 1 (only the last value of each key is kept)",
    ]
    assert not Path(store.target).exists()


def test_an_import_waits_as_long_as_it_is_told(tmp_path: Path) -> None:
    file = tmp_path / "table"
    file.write_text("key,value\na,1\n")
    ran = kvorum("import", str(file), "--target", "kvorum://127.0.0.1:1", "--timeout", "500ms")
    assert "no node answered within 0.5 s" in ran.err
    assert str(file) not in [one.path for one in psutil.Process().open_files()]


def test_the_options_of_an_import(store: Store, tmp_path: Path) -> None:
    file = tmp_path / "table"
    file.write_bytes("id;n;name\n1;5;Zoë\n".encode("cp1252"))
    options = ["--format", "csv", "--key", "id", "--prefix", "user:", "--encoding", "windows-1252"]
    assert (
        "has become the key"
        not in store("import", str(file), *options, "--typed", "--keep-key").err
    )
    assert store("get", "user:1").out_bytes == '{"id":1,"n":5,"name":"Zoë"}'.encode()
    ran = store("import", str(file), *options, "--typed", "--replace")
    assert (ran.status, "give --keep-key" in ran.err) == (0, True)
    assert store("get", "user:1").out_bytes == '{"n":5,"name":"Zoë"}'.encode()
    file.write_text("a;b\n")
    assert store("import", str(file), "--columns", "key, value", "--raw").status == 0
    assert store("get", "a").out_bytes == b"b"
    for wrong in (
        ["--typed", "--raw"],
        ["--format", "xml"],
        ["--keep-key"],
        ["--replace", "--keep-existing"],
    ):
        assert store("import", str(file), *wrong).status == 2
    for encoding in ("klingon", "base64", "idna"):
        wrong = ["--encoding", encoding]
        assert store("import", str(file), *wrong).status == 2


def test_a_pipe_is_imported(store: Store) -> None:
    python = [sys.executable, "-m", "kvorum"]
    command = [*python, "import", "-", "--target", store.target]
    subprocess.run(command, input=b"key,value\na,b\n", check=True, capture_output=True)
    assert store("get", "a").out == '"b"'


def test_a_file_that_is_not_there_is_one_line(store: Store, tmp_path: Path) -> None:
    ran = store("import", str(tmp_path / "nothing"))
    assert ran.status == 1
    assert ran.err == f"error: {tmp_path}/nothing: No such file or directory\n"


def test_without_a_target_the_error_says_what_to_do(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    ran = kvorum("get", "k", env={"KVORUM_TARGET": None, "KVORUM_CLUSTER_DIR": None})
    assert ran.status == 1
    assert "--target" in ran.err
    assert "kvorum cluster up" in ran.err


def test_an_invalid_target_is_one_line() -> None:
    ran = kvorum("get", "k", "--target", "http://example.com")
    assert ran.status == 1
    assert ran.err.startswith("error: unknown scheme 'http'")
    assert ran.err.count("\n") == 1


def test_status_needs_a_store_in_its_directory(store: Store) -> None:
    ran = store("status")
    assert ran.status == 1
    assert "does not contain a store" in ran.err


def test_status_says_which_nodes_do_not_answer() -> None:
    ran = kvorum("status", "--target", "kvorum://127.0.0.1:1", "--timeout", "1")
    assert ran.status == 1
    assert "unreachable" in ran.out
    assert "127.0.0.1:1 does not answer" in ran.err


@pytest.mark.parametrize(
    ("arguments", "variables"),
    [
        ("k -t STORE", {}),
        ("-tSTORE k --namespace shop", {}),
        ("k --target=./missing --target=STORE --namespace=shop", {}),
        ("k", {"KVORUM_TARGET": "STORE", "KVORUM_NAMESPACE": "shop"}),
        ("k -t STORE", {"KVORUM_TARGET": "./missing", "KVORUM_NAMESPACE": ""}),
        ("absent -t STORE", {}),
    ],
)
def test_the_quick_get_agrees_with_the_complete_command(
    store: Store, capfd: pytest.CaptureFixture[str], arguments: str, variables: dict[str, str]
) -> None:
    with library.open_sync(store.target) as kv:
        kv.put("k", 1)
        kv.namespaces.create("shop")
        kv.namespace("shop").put("k", 2)
    words = [word.replace("STORE", store.target) for word in arguments.split()]
    variables = {name: value.replace("STORE", store.target) for name, value in variables.items()}
    complete = kvorum("get", *words, env=variables)
    with patch.dict(os.environ, variables):
        status = quick_get.run(words)
    assert (status, *capfd.readouterr()) == (complete.status, complete.out, complete.err)


def on_a_terminal(*arguments: str) -> str:
    """Return what a command prints to a terminal, including escape sequences."""
    ours, theirs = pty.openpty()
    with (
        os.fdopen(theirs, "w", encoding="utf-8") as terminal,
        redirect_stdout(terminal),
        patch.dict(os.environ, TERM="xterm", COLUMNS="80"),
    ):
        if arguments[0] == "get":
            assert quick_get.run(arguments[1:]) is None, "it would not escape the value"
        assert not app_with(arguments[0])(arguments, standalone_mode=False)
    printed = rest_of_terminal(ours)
    os.close(ours)
    return printed.decode()


def test_a_terminal_gets_indented_json(store: Store) -> None:
    store("put", "k", '{"a": 1}')
    printed = on_a_terminal("get", "k", "--target", store.target)
    assert len(printed.splitlines()) == 3
    assert "\x1b[" in printed


def test_a_value_cannot_control_the_terminal(store: Store) -> None:
    store("put", "k", "--text", "\x1b[2Jgone\x9b")
    for command in (["get", "k"], ["list"]):
        printed = on_a_terminal(*command, "--target", store.target)
        assert "\\x1b[2Jgone\\x9b" in printed


def test_a_key_cannot_control_the_terminal(store: Store) -> None:
    store("put", "\x1b]0;title\x07\x9b\n", "1")
    assert on_a_terminal("list", "--keys", "-t", store.target) == "\\x1b]0;title\\x07\\x9b\\n\r\n"
    assert store("export").out.removesuffix("\n").isprintable()


def test_a_file_cannot_control_the_terminal(store: Store, tmp_path: Path) -> None:
    file = tmp_path / "lines"
    file.write_text('[{"\\u001b]0;title\\u0007": 1}]')
    assert "the object has \\x1b]0;title\\x07:" in store("import", str(file)).err


def test_lines_of_deno_may_be_incomplete(store: Store, tmp_path: Path) -> None:
    file, entry = tmp_path / "deno", '{"key": ["a"], "value": 1, "versionstamp": "01", "x": 1}'
    for text in (entry, f"[{entry}]"):
        file.write_text(text)
        notes = store("import", str(file), "--dry-run", "--format", "deno").err
        assert ("the file may be incomplete" in notes) == (text == entry)
        assert "ignored values of the field 'x': 1" in notes


def test_a_closed_pipe_prints_no_error(store: Store, tmp_path: Path) -> None:
    lines = tmp_path / "lines"
    lines.write_text("".join(f'{{"key": "k{n}", "value": "{"x" * 90}"}}\n' for n in range(2000)))
    store("import", str(lines))
    command = [sys.executable, "-m", "kvorum", "list", "-n", "2000", "-t", store.target]
    child = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    assert child.stdout is not None
    child.stdout.close()
    assert child.communicate()[1] == b""
    assert child.returncode == 1
