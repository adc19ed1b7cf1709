"""Files in many formats, encodings and layouts are converted to records. No test needs a store."""

import base64
import gzip
import json
import time
from collections.abc import Iterator
from io import BufferedReader, BytesIO
from typing import Any

import pytest

from kvorum import keys, limits
from kvorum._programs.importer import json_values
from kvorum._programs.importer.formats import Format
from kvorum._programs.importer.other_stores import ValueEncoding
from kvorum._programs.importer.reader import Leased, Options, Reader
from kvorum._programs.json_lines.records import Record
from kvorum.errors import InvalidArgument

TWO_RECORDS = {"user:1": '{"name":"Zoë"}'.encode(), "user:2": b"2"}


def open_text(given: str | bytes, **options: Any) -> Reader:
    data = given.encode() if isinstance(given, str) else given
    return Reader(BufferedReader(BytesIO(data)), Options(**options))


def values(given: str | bytes, **options: Any) -> dict[str, bytes]:
    """Return the stored values by key."""
    return {record.key: record.value for record in open_text(given, **options)}


def only(records: Iterator[Record]) -> Record:
    [record] = records
    return record


@pytest.mark.parametrize("text", ['[{"id": 7, "title": "tea"}]', "id,title\n7,tea\n"])
def test_the_field_of_the_key_is_kept_or_its_removal_is_reported(text: str) -> None:
    removing = open_text(text, key="id")
    assert only(iter(removing)).value == b'{"title":"tea"}'
    assert removing.removed_keys == 1
    keeping = open_text(text, key="id", keeps_key=True, values=ValueEncoding.TYPED)
    assert (list(keeping), keeping.removed_keys) == ([Record("7", b'{"id":7,"title":"tea"}')], 0)
    pair = text.replace("title", "value")
    assert json.loads(values(pair, key="id", keeps_key=True)["7"]).keys() == {"id", "value"}


# JSON


LINES = '{"key": "user:1", "value": {"name": "Zoë"}}\n{"key": "user:2", "value": 2}\n'
ARRAY = f"[{LINES.strip().replace(chr(10), ',')}]"
INDENTED = "\n".join(json.dumps(json.loads(line), indent=2) for line in LINES.splitlines())
LISTED = f'{{"entries": {ARRAY}, "cursor": null, "complete": true, "revision": 7}}'


@pytest.mark.parametrize("text", [LINES, ARRAY, INDENTED, json.dumps(json.loads(ARRAY), indent=4)])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32"])
@pytest.mark.parametrize("line_break", ["\n", "\r\n", "\r", "\n\n"])
def test_json_of_any_layout_and_encoding(text: str, encoding: str, line_break: str) -> None:
    assert values(text.replace("\n", line_break).encode(encoding)) == TWO_RECORDS


def test_the_output_of_list_as_json() -> None:
    assert values(LISTED) == TWO_RECORDS
    reader = open_text(LISTED.replace('"complete": true', '"complete": false'))
    assert len(list(reader)) == 2
    assert reader.is_partial


@pytest.mark.parametrize("text", ["", "\n\n", "[]", "\ufeff", '{"entries": []}'])
def test_a_file_without_records(text: str) -> None:
    assert values(text) == {}


def test_numbers_keep_their_spelling() -> None:
    text = '{"key":"a","value":3.10}\n{"key":"b","value":{"n":[12345e7,-0,7e10000]}}'
    assert values(text) == {"a": b"3.10", "b": b'{"n":[12345e7,-0,7e10000]}'}


def test_one_object_of_keys_and_values() -> None:
    text = '{"user:1": {"name": "Zoë"}, "user:2": 2}'
    assert values(text) == TWO_RECORDS
    assert values('{"key": 1, "kvs": [2]}', format=Format.OBJECT) == {"key": b"1", "kvs": b"[2]"}


def test_objects_with_their_key_in_another_field() -> None:
    text = '[{"id": 1, "name": "ann"}, {"id": "b", "value": 2.50}]'
    assert values(text, key="id", prefix="user:") == {
        "user:1": b'{"name":"ann"}',
        "user:b": b'{"value":2.50}',
    }


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            '[{"_id": {"a": "5f"}, "name": "ann"}]',
            "a string or a number, not an object",
        ),
        ('[{"id": 1, "name": "ann"}]', "line 1: field '_id' is missing; the object has id, name"),
        ('{"Item": {"_id": {"S": "1"}}}\n', "the file is an export of DynamoDB"),
        ('[{"_id": "", "name": "ann"}]', "line 1: field '_id' is empty"),
    ],
)
def test_a_wrong_key_field_is_explained(text: str, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        list(open_text(text, key="_id"))


def test_keys_of_mongodb() -> None:
    text = '{"_id": {"$oid": "5f"}, "at": {"$date": "2030-01-31T12:00:00Z"}}\n{"_id": 1.50}'
    assert values(text, key="_id") == {
        "5f": b'{"at":{"$date":"2030-01-31T12:00:00Z"}}',
        "1.50": b"{}",
    }


@pytest.mark.parametrize(
    ("how", "number", "text"),
    [
        (ValueEncoding.TEXT, b'"5"', b'"a"'),
        (ValueEncoding.TYPED, b"5", b'"a"'),
        (ValueEncoding.RAW, b"5", b"a"),
    ],
)
def test_strings_of_json_are_stored_as_chosen(
    how: ValueEncoding, number: bytes, text: bytes
) -> None:
    """Redis, for example, has only strings."""
    stored = {"a": number, "b": text, "c": b"[3.10]"}
    lines = '{"key": "a", "value": "5"}{"key": "b", "value": "a"}{"key": "c", "value": [3.10]}'
    assert values(lines, values=how) == stored
    assert values(lines, values=how, key="key") == stored
    assert values('{"a": "5", "b": "a", "c": [3.10]}', values=how) == stored


def test_a_time_to_live_may_have_a_unit() -> None:
    text = '{"key": "a", "value": 1, "ttl": "5m"}\n{"key": "b", "value": 1, "ttl": "90"}'
    assert [record.ttl for record in open_text(text)] == [300, 90]


def test_a_file_is_read_in_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    """A piece can end in a number, a string, an escape sequence, or between two records."""
    text = '[{"key": "a\\u00e9", "value": [12.5, true, "x y"]},\n {"key": "b", "value": -1e5}] '
    expected = {"aé": b'[12.5,true,"x y"]', "b": b"-1e5"}
    for size in range(1, len(text) + 1):
        monkeypatch.setattr(json_values, "PIECE_CHARACTERS", size)
        assert values(text) == expected


def test_only_one_item_is_in_memory() -> None:
    """An array is not read as a whole."""
    with pytest.raises(InvalidArgument, match="line 20002"):
        list(open_text("[" + '{"key": "a", "value": 1},\n' * 20_000 + "\n{oops"))
    records = iter(open_text("[" + '{"key": "a", "value": 1},\n' * 20_000 + "\n{oops"))
    assert next(records) == Record("a", b"1")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (LINES + "oops", "line 3: not JSON: Expecting value at column 1"),
        (
            LINES + '{"key": "a", "value": 1',
            "line 3: not JSON: Expecting ',' delimiter at column 24",
        ),
        (
            '{"key": "a",\n"value": 1\n{"key": "b"}',
            "line 3: not JSON: ',' expected at column 1, in the value that begins on line 1",
        ),
        (ARRAY[:-1], "not JSON: ',' expected"),
        ('{"key": "a", "value": NaN}', "line 1: not JSON: NaN is not JSON"),
        ('{"key": "a", "value": 1}\n[3]', "line 2: expected an object such as .*, not a number"),
        ('\n\n{"key": "a", "value": 1, "tll": 3}', "line 3: field 'tll' is unknown"),
        ('{"key": "a", "value": 1, "ttl": 0}', "line 1: field 'ttl' must be more than 0"),
        ('{"key": "", "value": 1}', "line 1: a key cannot be empty"),
        (f'{{"key": "{"k" * 9000}", "value": 1}}', "line 1: the key .* has 9000 bytes"),
        ('[{"id": 1}, \n{"id": 2}]', "line 1: field 'key' is missing; .* id: .* --key NAME"),
        ('[{"id": 1, "name": "ann"}]', "line 1: field 'key' is missing; the object has id, name"),
        ('{"_id": {"$oid": "5f"}, "name": "ann"}', "the object has _id, name: .* --key NAME"),
        ('{"Item": {"id": {"S": "1"}}}', "an export of DynamoDB"),
        ('{"Items": [{"id": {"S": "1"}}], "Count": 1, "ScannedCount": 1}', "export of DynamoDB"),
    ],
)
def test_an_error_names_the_line(text: str, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        list(open_text(text))


class Counted(BytesIO):
    """Counts the bytes that were read."""

    count = 0

    def readinto(self, buffer: Any, /) -> int:
        self.count += (read := super().readinto(buffer))
        return read


def test_a_malformed_file_is_not_read_to_its_end() -> None:
    data = Counted(b'{"key": oops}\n' + b"x" * 10_000_000)
    with pytest.raises(InvalidArgument, match="line 1"):
        list(Reader(BufferedReader(data), Options()))
    assert 0 < data.count < 1_000_000


# CSV


@pytest.mark.parametrize("separator", [",", ";", "\t", "|", ", "])
@pytest.mark.parametrize("line_break", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_csv_of_any_separator_and_encoding(separator: str, line_break: str, encoding: str) -> None:
    rows = [["Key", "Value"], ["user:1", "Zoë"], ["user:2", "b"], []]
    text = line_break.join(separator.join(row) for row in rows)
    assert values(text.encode(encoding)) == {"user:1": '"Zoë"'.encode(), "user:2": b'"b"'}


@pytest.mark.parametrize("above", ["sep=;\n", "Customers;;\n\n", '"Export, of; 3 May"\n;;\n'])
def test_lines_above_the_header_are_passed_over(above: str) -> None:
    text = f"{above}key;value;\na;1,5;\n;;\n  \n"
    assert values(text) == {"a": b'"1,5"'}


def test_other_columns_make_an_object_of_strings() -> None:
    """A column of prices or codes has one type: 3.10 and 3.15 are both strings."""
    text = "id,name,price\n1,ann,3.10\n2,bob,3.15\n"
    assert values(text, key="ID", prefix="user:") == {
        "user:1": b'{"name":"ann","price":"3.10"}',
        "user:2": b'{"name":"bob","price":"3.15"}',
    }
    assert values(text, key="id", values=ValueEncoding.TYPED)["2"] == b'{"name":"bob","price":3.15}'


def test_a_table_may_have_times_to_live() -> None:
    records = list(open_text("key,value,ttl\na,1,5m\nb,1,90\nc,1,\n"))
    assert [record.ttl for record in records] == [300, 90, None]


def test_a_value_may_have_separators_quotes_and_line_breaks() -> None:
    text = 'key,value\r\na,"x, ""y""\r\nz"\r\nb,2\r\n'
    assert values(text) == {"a": b'"x, \\"y\\"\\r\\nz"', "b": b'"2"'}


def test_the_given_columns_must_include_the_key() -> None:
    with pytest.raises(InvalidArgument, match="--columns does not contain"):
        values("a;1\n", columns=["id", "value"])
    assert values("a;1\n", columns=["id", "value"], key="ID") == {"a": b'"1"'}


def test_a_file_without_a_header() -> None:
    assert values("a;1\nb;2\n", columns=["key", "value"]) == {"a": b'"1"', "b": b'"2"'}


def test_names_of_columns_may_have_line_breaks_and_spaces() -> None:
    text = 'title;;\n"the\nid";" full  name";note\n1;ann;"a\nb"\n2;;x\n;y;z\n'
    reader = open_text(text, key="the id")
    assert next(iter(reader)).value == b'{"full name":"ann","note":"a\\nb"}'
    with pytest.raises(InvalidArgument, match="line 7: field 'the id' is empty"):
        list(open_text(text, key="the id"))


@pytest.mark.parametrize("separator", [",", ";", "\t"])
def test_no_column_is_lost(separator: str) -> None:
    """Two columns with the same name, or values without a name, cannot both be stored."""

    def table(text: str) -> str:
        return text.replace(",", separator)

    with pytest.raises(InvalidArgument, match="line 1: two columns have the name 'Name'"):
        values(table("id,name,Name\n1,a,b\n"), key="id")
    with pytest.raises(InvalidArgument, match="--columns: two columns have the name 'x'"):
        values(table("1,a,b\n"), columns=["key", "x", "x"])
    with pytest.raises(InvalidArgument, match="line 3: column 3 has 'Oslo', but no name"):
        values(table("key,name,,\n1,a,,\n2,b,Oslo,\n"))


@pytest.mark.parametrize("text", [",key,value\n0,a,1\n1,b,2\n", '"","key","value"\n"1","a","1"\n'])
def test_row_numbers_are_not_stored(text: str) -> None:
    """pandas and R write row numbers into a first column without a name."""
    assert values(text)["a"] == b'"1"'


@pytest.mark.parametrize("mark", ["", "\ufeff"])
def test_concatenated_files_are_read(mark: str) -> None:
    """`cat *.csv` and `type *.csv` repeat the header and the byte-order mark."""
    table = f'{mark}"key","value"\r\na,1\r\n'
    assert values(table + table.replace("a,1", "b,2")) == {"a": b'"1"', "b": b'"2"'}
    line = f'{mark}{{"key": "a", "value": 1}}\n'
    assert values(line + line.replace("a", "b", 1)) == {"a": b"1", "b": b"1"}


def test_quotes_may_come_after_a_space() -> None:
    assert values('"value", "key"\n"x, y", "a"\n') == {"a": b'"x, y"'}


def test_columns_may_be_named_that_the_header_names_too() -> None:
    assert values("Key,Value\na,1\n", columns=["key", "value"]) == {"a": b'"1"'}


def test_a_decimal_comma_is_no_separator() -> None:
    assert values("a;3,50\nb;4,25\n", columns=["key", "value"])["a"] == b'"3,50"'


@pytest.mark.parametrize("cell", ['="007"', '"=""007"""'])
def test_a_formula_that_keeps_zeros_is_its_text(cell: str) -> None:
    assert values(f"key,value\n{cell},{cell}\nb,=1+1") == {"007": b'"007"', "b": b'"=1+1"'}


@pytest.mark.parametrize(
    "text",
    [
        " key | value \n-----+-------\n a   | 1\n(1 row)\n",
        "+-----+-------+\n| key | value |\n+-----+-------+\n| a   | 1     |\n",
        "| key | value |\n|---|:-:|\n| a | 1 |\n",
        "key,value\n---,-----\na,1\n",
    ],
)
def test_a_table_formatted_for_people_is_refused(text: str) -> None:
    with pytest.raises(InvalidArgument, match=r"line \d: the line of dashes .* export it as CSV"):
        values(text)


def test_a_large_cell() -> None:
    assert len(values("key,value\na," + "x" * 200_000)["a"]) == 200_002


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("id,name\n1,ann\n", r"the CSV file has no column 'key': .* --key .* begins with 'id"),
        ("key,value\na,1\nb,2,3\n", "line 3: the row has 3 columns, and the header 2"),
        ("key,value\na,1\nb\n", "line 3: the row has 1 columns, and the header 2"),
        ('key,value\na,"1\nb,2\n', "line 2: not CSV: unexpected end of data"),
        ("key,value\n,1\n", "line 2: field 'key' is empty"),
        ('key,value\na,"x\ny"\n,1\n', "line 4: field 'key' is empty"),
        ("title\nkey,value\na,1\n,1\n", "line 4: field 'key' is empty"),
        ("key,value\n1.23457E+14,1\n", "line 2: the key '1.23457E.* shortened"),
        ("key;value\n1,2E+20;1\n", "line 2: the key '1,2E.* as text"),
        ("key,value,ttl\na,1,soon\n", "line 2: field 'ttl': 'soon' is not a duration"),
        ("key,a,a\nk,1,2\n", "line 1: two columns have the name 'a'"),
        ("key\tvalue\na\t\\N\n", r"line 2: \\N is NULL .* --escapes --no-quotes"),
    ],
)
def test_an_error_in_csv_names_the_line(text: str, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        list(open_text(text))


def test_a_code_page_is_named_by_an_option() -> None:
    data = "key,value\na,1\nb,Zoë\n".encode("cp1252")
    with pytest.raises(InvalidArgument, match=r"line 3: byte 0xEB is not UTF-8.* cp1252"):
        list(open_text(data))
    assert values(data, encoding="cp1252")["b"] == '"Zoë"'.encode()


@pytest.mark.parametrize(
    ("data", "options"),
    [
        (b"\x16\0\0\0\x02hello\0\x06\0\0\0world\0\0", {}),  # BSON begins like UTF-32
        (b"key,value\na,1\n", {"encoding": "utf-16"}),
        (b'{"key": "a", "value": 1}', {"encoding": "utf-16"}),
    ],
)
def test_an_encoding_that_does_not_fit_is_explained(data: bytes, options: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument, match="line 1: the file is binary, or its encoding is not"):
        list(open_text(data, **options))


# Other stores


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def test_etcd() -> None:
    pair = {"key": encoded("user:1"), "create_revision": 2, "mod_revision": 2, "version": 1}
    named = {**pair, "value": encoded('{"name": "ann"}'), "lease": 7}
    empty = {**pair, "key": encoded("empty")}  # etcdctl omits empty fields
    exported = {"header": {"revision": 3}, "kvs": [named, empty], "more": True, "count": 9}
    reader = open_text(json.dumps(exported), leased=Leased.PERMANENT)
    assert {record.key: record.value for record in reader} == {
        "user:1": b'{"name":"ann"}',
        "empty": b'""',
    }
    assert (reader.format, reader.is_partial) == (Format.ETCD, True)
    assert list(values(json.dumps(exported), leased=Leased.SKIP)) == ["empty"]
    with pytest.raises(InvalidArgument, match=r"'user:1' has a lease.*--leased skip"):
        values(json.dumps(exported))
    assert list(values(json.dumps([named | {"lease": "0"}]))) == ["user:1"]


def test_the_lines_of_a_file_have_one_shape() -> None:
    pairs = "".join(f'{{"id": {number}, "value": 1}}\n' for number in range(5000))
    other = '{"id": "x", "value": 2, "unit": "s"}\n'
    assert values(pairs, key="id")["0"] == b"1"
    assert values(other + pairs, key="id")["4999"] == b'{"value":1}'
    with pytest.raises(InvalidArgument, match=r"line 5001: .*--keep-key"):
        values(pairs + other, key="id")


@pytest.mark.parametrize(
    "second", ["id,shipping,billing", "billing,ID,shipping", "id,billing,city"]
)
def test_a_second_header_with_other_columns_is_refused(second: str) -> None:
    text = "id,billing,shipping\n1,Rome,Milan\n{}\n2,Bergen,Oslo\n"
    with pytest.raises(InvalidArgument, match=r"line 3: .*second header"):
        values(text.format(second), key="id")
    assert list(values(text.format("ID, Billing,shipping"), key="id")) == ["1", "2"]
    assert list(values(text.format("id,Bali,Java"), key="id")) == ["1", "id", "2"]
    as_data = {"columns": ["id", "billing", "shipping"], "skip_lines": 1}
    assert len(values(text.format(second), key="id", **as_data)) == 3


def test_a_large_object_is_read_in_parts() -> None:
    content = {f"k{number}": number for number in range(10_000)}
    text = json.dumps(content)
    reader = open_text(text)
    next(records := iter(reader))
    assert reader.source.tell() < len(text)
    assert len(list(records)) == len(content) - 1
    with pytest.raises(InvalidArgument, match="line 2: the file has a second object"):
        values(f"{text}\n{text}")


@pytest.mark.parametrize("given", [None, Format.ETCD])
def test_an_empty_export_of_etcd_has_no_record(given: Format | None) -> None:
    assert values('{"header": {"cluster_id": 1, "revision": 1}}', format=given) == {}
    assert values('{"header": {"size": 1}}') == {"header": b'{"size":1}'}


def test_deno() -> None:
    """The keys are those that Python programs build."""
    entry = {"key": ["user", 7, "a:b"], "value": {"n": 1}, "versionstamp": "0000000000000006"}
    reader = open_text(json.dumps(entry))
    assert only(iter(reader)) == Record(keys.build("user", 7, keys.escape("a:b")), b'{"n":1}')
    assert reader.format is Format.DENO
    with pytest.raises(InvalidArgument, match="line 1: field 'key' must be an array"):
        values(json.dumps({**entry, "key": "user"}), format=Format.DENO)
    with pytest.raises(InvalidArgument, match="line 1: field 'value' is missing"):
        values('{"key": ["undefined"], "versionstamp": "0000000000000006"}')


def test_all_parts_of_deno_keys_are_imported_and_remain_different() -> None:
    parts = [True, "true", 1.5, "1.5", "", "%=true", 2**70, {"base64": "AA=="}]
    entries = [{"key": ["k", part], "base64": "/w==", "versionstamp": "01"} for part in parts]
    imported = values(json.dumps(entries))
    assert [key.removeprefix("k:") for key in imported] == [
        *("%=true", "true", "%=1.5", "1.5", '%=""', "%25=true", f"%={2**70}"),
        '%={"base64"%3A"AA=="}',
    ]
    assert set(imported.values()) == {b"\xff"}


def test_consul() -> None:
    exported = [{"key": "app/name", "flags": 0, "value": encoded("shop")}]
    assert values(json.dumps(exported, indent="\t")) == {"app/name": b'"shop"'}
    over_http = [{"LockIndex": 0, "Key": "app/", "Flags": 0, "Value": None}]
    assert values(json.dumps(over_http)) == {"app/": b'""'}


def test_cloudflare() -> None:
    exported = [
        {"key": "plain", "value": "3.10"},
        {"key": "json", "value": '{"a": 1}', "expiration_ttl": 60, "metadata": {"b": 2}},
        {"key": "bytes", "value": encoded("hi"), "base64": True},
        {"key": "old", "value": "x", "expiration": 1_000_000_000},
        {"key": "new", "value": "x", "expiration": int(time.time()) + 3600},
    ]
    reader = open_text(json.dumps(exported))
    records = {record.key: record for record in reader}
    assert records["plain"] == Record("plain", b'"3.10"')
    assert records["json"] == Record("json", b'{"a":1}', 60, b'{"b":2}')
    assert records["bytes"] == Record("bytes", b'"hi"')
    assert 0 < (records["new"].ttl or 0) <= 3600
    assert "old" not in records
    assert (reader.format, reader.expired) == (Format.CLOUDFLARE, 1)


def test_the_ttl_of_cloudflare_takes_precedence_over_its_expiration() -> None:
    text = '[{"key": "a", "value": "x", "expiration": 1600000000, "expiration_ttl": 3600}]'
    assert only(iter(open_text(text))).ttl == 3600


@pytest.mark.parametrize("given", [None, Format.CLOUDFLARE])
@pytest.mark.parametrize("is_local", [True, False])
def test_the_output_of_wrangler(given: Format | None, is_local: bool) -> None:
    found = {"key": "x", "value": '{"n": 1}', "missing": None}
    printed = {key: {"value": one} for key, one in found.items()} if is_local else found
    reader = open_text(f"{json.dumps(printed, indent=2)}\n\nSuccess!\n" * 2, format=given)
    assert list(reader) == [Record("key", b'"x"'), Record("value", b'{"n":1}')] * 2
    assert reader.notes == {"skipped keys that Cloudflare did not find": 2}


@pytest.mark.parametrize(
    ("how", "number", "text"),
    [
        (ValueEncoding.TEXT, b'"5"', b'"a"'),
        (ValueEncoding.TYPED, b"5", b'"a"'),
        (ValueEncoding.RAW, b"5", b"a"),
    ],
)
def test_what_is_stored_for_values_without_a_type(
    how: ValueEncoding, number: bytes, text: bytes
) -> None:
    assert values("key,value\na,5\nb,a\n", values=how) == {"a": number, "b": text}


def test_bytes_that_are_no_text_are_stored_as_they_are() -> None:
    exported = [{"key": "raw", "flags": 0, "value": base64.b64encode(b"\xff\x00").decode()}]
    assert values(json.dumps(exported)) == {"raw": b"\xff\x00"}


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"PK\x03\x04...", "an Excel workbook"),
        (b"\xd0\xcf\x11\xe0...", "an Excel workbook"),
        (bytes(8) + b"\4" + bytes(7) + b"\xed\xda\x0c\xed\2", "binary: convert other formats"),
        (b"data.csv".ljust(512, b"\0") + b"\nkey,value\na,1\n", "binary: .* unpack archives"),
        (b"kvorum snapshot\n\xff\0", "binary"),
        (b"*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n", "convert other formats"),
        (b"\nINSERT INTO kv VALUES ('a', 1);\n", "convert other formats"),
        (b"<!DOCTYPE html>\n<html>", "convert other formats"),
        (b"---\n- key: a\n", "convert other formats"),
        (b"[database]\nhost = h\n", "line 1: not JSON"),
        (b'title = "x"\n\n[[servers]]\n', "line 3: expected NAME=value"),
        (b'```json\n{"a": 1}\n```\n', "Markdown: keep only the lines between"),
        (b'{"a": 1}\n```\n', "line 2: not JSON"),
        (b"Here it is:\n\n```csv\nkey,value\na,1\n```\n", "Markdown"),
        pytest.param(b"[" * 500_000, "line 1: .* nested too deeply", id="deep"),
        (b"{[1]: 2}", "line 1: not JSON: the name of a field must be in double quotes"),
        (b'[{"key": "a", "value": 1}\n', "line 2: .* probably incomplete"),
        (b'[{"key": "a", "value": "\\ud800", "metadata": 1}]', "line 1: .* surrogate"),
        (b'[{"key": "a", "value": "", "metadata": "\\ud800"}]', "line 1: .* surrogate"),
        (b'{"key": "a", "value": 1, "ttl": -1%s}' % (b"0" * 400), "more than 0 seconds"),
        (b'[{"key": "a", "value": "", "expiration": 1e18}]', "seconds since 1970"),
        (b"// exported\n{\n", "begins with '// exported'"),
        (bytes(100), "binary"),
    ],
)
def test_an_unsupported_format_is_explained(data: bytes, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        list(open_text(data))


def test_a_value_beyond_the_limit_is_refused_with_its_line() -> None:
    text = f'\n{{"key": "a", "value": "{"x" * limits.MAX_VALUE_BYTES}"}}'
    with pytest.raises(InvalidArgument, match="line 2: the value for 'a' has"):
        list(open_text(text))


def test_a_first_line_beyond_the_limit_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_VALUE_BYTES", 1000)
    with pytest.raises(InvalidArgument, match="not CSV: it begins with a cell of more than 1,000"):
        values("x" * 1001)


# .env and gzip


def test_an_env_file() -> None:
    text = (
        "REDIS_URL=redis://h/0 # a comment\r\n\r\n# another\r\nexport PORT = 5432\r\nEMPTY=\r\n"
        "PEM=\"a\r\nb,key\"\r\nHOME='${HOME}/#x'\r\n"
    )
    reader = open_text(text)
    assert {record.key: json.loads(record.value) for record in reader} == {
        "REDIS_URL": "redis://h/0",
        "PORT": "5432",
        "EMPTY": "",
        "PEM": "a\nb,key",
        "HOME": "${HOME}/#x",
    }
    assert reader.notes == {"values with ${NAME}, which was not replaced": 1}
    assert values("# settings\nPORT=5432", values=ValueEncoding.TYPED) == {"PORT": b"5432"}


@pytest.mark.parametrize("wrong", ["NAME", 'NAME="open', "two words=1"])
def test_no_line_of_an_env_file_is_skipped(wrong: str) -> None:
    with pytest.raises(InvalidArgument, match="line 3: expected NAME=value"):
        values(f"A=1\n\n{wrong}\nB=2\n")


class Trickle(BytesIO):
    """A pipe that receives one byte at a time."""

    def readinto(self, buffer: Any, /) -> int:
        return super().readinto(memoryview(buffer)[:1])

    def read1(self, _: int | None = -1, /) -> bytes:
        return super().read1(1)


@pytest.mark.parametrize("text", [LINES, "key,value\na,1\n", "A=1\n"])
def test_gzip_is_unpacked(text: str) -> None:
    packed = gzip.compress(text.encode("utf-16"))
    assert list(Reader(BufferedReader(Trickle(packed), 1), Options())) == list(open_text(text))
    with pytest.raises(InvalidArgument, match="the gzip file is incomplete"):
        values(packed[:-1])
    with pytest.raises(InvalidArgument, match="the gzip file is damaged"):
        values(packed[:-8] + bytes(8))
