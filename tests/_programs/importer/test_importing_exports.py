"""The files of Excel, mongoexport, databases and web APIs are read, or an error names an option."""

import base64
import json
from typing import Any
from uuid import UUID

import pytest

from tests.support.command_line import kvorum

ID = UUID("0b7e3c52-41d6-4f0e-9a35-7c1d2e8f6a90")


@pytest.fixture
def run(tmp_path):
    def run(given: str | bytes, *options: str):
        (file := tmp_path / "file").write_bytes(given.encode() if isinstance(given, str) else given)
        return kvorum("import", str(file), "--dry-run", *options)

    return run


def values(ran) -> dict[str, Any]:
    assert ran.status == 0, ran.err
    return {one["key"]: one["value"] for one in map(json.loads, ran.out.splitlines())}


@pytest.mark.parametrize(
    ("text", "options", "expected"),
    [
        ("id,a,b\r\n1,x\r\n2\r\n", "--short-rows", [{"a": "x", "b": ""}, {"a": "", "b": ""}]),
        ('id\tvalue\n1\t"Giliap\n2\tb\n3\t12"\n', "--no-quotes", ['"Giliap', "b", '12"']),
        ('id|value\n1|"Giliap\n\n2|12"\n', "--no-quotes", ['"Giliap', '12"']),
        ('id\tvalue\n1\t"a\nb\tc"\n', "--quotes", ["a\nb\tc"]),
        ('id\tvalue\n1\t"Giliap" (1975)\n', "--no-quotes", ['"Giliap" (1975)']),
        (
            'id\ta\tb\n1\t\\N\t"x\\ty\\n\\\\n"\n2\t\\\\N\tx\\\ty\\\nz\n',
            "--escapes --no-quotes",
            [{"a": None, "b": '"x\ty\n\\n"'}, {"a": "\\N", "b": "x\ty\nz"}],
        ),
        ('id,value,ttl\n1,\\N,\\N\n2,"a\\"b,c",\\N\n', "--escapes", [None, 'a"b,c']),
        ('{"n": 2, "data": [{"id": 1, "a": 1}, {"id": 2}]}', "--array data", [{"a": 1}, {}]),
        ('{"a": {"b": [{"id": 1}]}}\n{"a": {"b": [{"id": 2}]}}', "--array a.b", [{}, {}]),
    ],
)
def test_the_refusal_names_the_option_that_reads_the_file(run, text, options, expected):
    refused = run(text, "--key", "id")
    assert refused.status == 1
    assert options in refused.err
    read = values(run(text, "--key", "id", *options.split()))
    assert read == {str(number): value for number, value in enumerate(expected, 1)}


@pytest.mark.parametrize(("separator", "cell"), [(",", "a\nb,c"), ("\t", "a\nb"), ("\t", "a\tb")])
def test_ordinary_quotes_need_no_option(run, separator, cell):
    assert values(run(f'key{separator}value\n1{separator}"{cell}"\n')) == {"1": cell}


def test_a_dump_without_a_header(run):
    options = "--columns", "a,key", "--escapes", "--no-quotes", "--typed"
    assert values(run('"x\\\ty\t1\n\\N\t2\n', *options)) == {"1": {"a": '"x\ty'}, "2": {"a": None}}


@pytest.mark.parametrize("text", ['{"items": []}', '{"data": {}}', "[]", "key,value\na,1\n"])
def test_a_missing_array_is_an_error(run, text):
    ran = run(text, "--array", "data")
    assert (ran.status, "--array" in ran.err) == (1, True)


@pytest.mark.parametrize(("encoding", "name"), [("utf-8-sig", "utf8"), ("utf-16", "utf-16")])
def test_an_encoding_must_not_contradict_the_mark(run, encoding, name):
    data = "value;key\r\nKöln;zoë\r\n".encode(encoding)
    ran = run(data, "--encoding", "cp1252")
    assert (ran.status, "leave out --encoding" in ran.err) == (1, True)
    assert values(run(data, "--encoding", name)) == {"zoë": "Köln"}


@pytest.mark.parametrize(
    ("given", "key"),
    [
        ({"$binary": {"base64": base64.b64encode(ID.bytes).decode(), "subType": "04"}}, str(ID)),
        ({"$uuid": str(ID)}, str(ID)),
        ({"$numberInt": "7"}, "7"),
        ({"$numberLong": "9007199254740993"}, "9007199254740993"),
    ],
)
def test_the_keys_of_mongoexport(run, given, key):
    record = {"_id": given, "name": "Ann"}
    assert values(run(json.dumps(record), "--key", "_id", "--keep-key")) == {key: record}


@pytest.mark.parametrize("binary", [(ID.bytes, "03"), (b"short", "04")])
def test_other_binary_keys_are_refused(run, binary):
    given = {"base64": base64.b64encode(binary[0]).decode(), "subType": binary[1]}
    ran = run(json.dumps({"_id": {"$binary": given}}), "--key", "_id")
    assert (ran.status, "--key NAME" in ran.err) == (1, True)


@pytest.mark.parametrize(
    "time", ["2050-01-01T00:00:00Z", {"$numberLong": "2524608000000"}, 2524608000000]
)
def test_the_times_of_mongoexport(run, time):
    record = {"_id": "a", "name": "Ann", "end": {"$date": time}}
    ran = run(json.dumps(record), "--key", "_id", "--expiry-field", "end")
    assert json.loads(ran.out)["expires_at"] == "2050-01-01T00:00:00.000+00:00"
