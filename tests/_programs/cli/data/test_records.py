"""Records are converted to a line of JSON and back without changes."""

import json
import random
from datetime import UTC, datetime, timedelta

import pytest

from kvorum import IndexEntry
from kvorum._programs.json_lines import json_text, records
from kvorum._programs.json_lines.records import Record, format_record
from kvorum.errors import InvalidArgument


def parse_record(line: bytes) -> Record | None:
    return records.parse_record(json_text.loads(line.decode()))


@pytest.mark.parametrize(
    ("value", "field"),
    [
        (b'{"name":"alice"}', "value"),
        (b"-7", "value"),
        (b"null", "value"),
        ('"é\u2028"'.encode(), "value"),
        (b'{"a": 1}', "text"),  # JSON in another spelling
        (b'{"a":1,"a":2}', "text"),
        (b"1e400", "value"),
        (b"NaN", "text"),
        (b'"\\ud800"', "text"),
        (b"[" * 100_000, "text"),
        (b"hello\n\x00", "text"),
        (b"", "text"),
        (b"\xff\xfe", "base64"),
    ],
)
def test_a_value_takes_the_most_readable_form_that_is_exact(value: bytes, field: str) -> None:
    record = Record("key", value)
    line = format_record(record)
    assert set(json.loads(line)) == {"key", field}
    assert line.endswith(b"\n")
    assert line.count(b"\n") == 1
    assert parse_record(line) == record


def test_all_fields_of_a_record_are_restored() -> None:
    entries = (IndexEntry("email", "a@b", unique=True), IndexEntry("raw", "\udcff"))
    record = Record("k", b"1", 0.001, b"\0\xff", entries)
    line = format_record(record)
    assert parse_record(line) == record
    assert json.loads(line) == {
        "key": "k",
        "value": 1,
        "ttl": 0.001,
        "metadata_base64": "AP8=",
        "index_entries": [
            {"index": "email", "value": "a@b", "unique": True},
            {"index": "raw", "value": "\udcff", "unique": False},
        ],
    }


def test_missing_fields_have_default_values() -> None:
    assert parse_record(b'{"key": "a", "value": 1}') == Record("a", b"1", None, b"", ())
    line = b'{"key": "a", "value": 1, "index_entries": [{"index": "i", "value": "v"}]}'
    record = parse_record(line)
    assert record is not None
    assert record.index_entries == (IndexEntry("i", "v"),)


@pytest.mark.parametrize("key", ["a", "ключ", "line\nbreak", "tab\t", "\udcff\udc80 no UTF-8"])
def test_every_key_comes_back(key: str) -> None:
    assert parse_record(format_record(Record(key, b"1"))) == Record(key, b"1")


def test_random_bytes_come_back() -> None:
    chance = random.Random(7)
    for _ in range(2000):
        record = Record("k", bytes(chance.choices(b'{}[]":,\\u0123eE.+- \nabn\xc3\xa9', k=6)))
        assert parse_record(format_record(record)) == record


def test_what_list_and_get_say_about_a_record_is_accepted() -> None:
    facts = b'"revision": 3, "version": 1, "updated_at": "2030-01-01T00:00:00+00:00"'
    assert parse_record(b'{"key": "a", "value": 1, %s, "expires_at": null}' % facts) == Record(
        "a", b"1"
    )
    later = (datetime.now(UTC) + timedelta(hours=1)).isoformat().encode()
    record = parse_record(b'{"key": "a", "value": 1, "expires_at": "%s"}' % later)
    assert record is not None
    assert record.ttl is not None
    assert 0 < record.ttl <= 3600


def test_a_record_that_has_expired_is_none() -> None:
    assert parse_record(b'{"key": "a", "value": 1, "expires_at": "2001-01-01T00:00Z"}') is None


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (b"[]", "expected an object such as .*, not an array"),
        (b"null", "expected an object such as .*, not null"),
        (b'{"key": "a"}', "one of the fields 'value', 'text' and 'base64' is required"),
        (b'{"key": "a", "ttl": 3}', "one of the fields 'value', 'text' and"),
        (b'{"key": 1, "value": 1}', "field 'key' must be a string, not a number"),
        (b'{"value": 1}', "field 'key' is missing"),
        (b'{"key": "a", "value": 1, "text": "b"}', "'text' and 'value' cannot be combined"),
        (b'{"key": "a", "value": 1, "lease": 3}', "field 'lease' is unknown: a record has base64"),
        (b'{"key": "a", "text": 1}', "field 'text' must be a string, not a number"),
        (b'{"key": "a", "base64": true}', "field 'base64' must be a string, not a boolean"),
        (b'{"key": "a", "base64": null}', "field 'base64' must be a string, not null"),
        (b'{"key": "a", "base64": "\xc3\xa9"}', "field 'base64' must be base64"),
        (b'{"key": "a", "base64": "?"}', "field 'base64' must be base64"),
        (b'{"key": "a", "value": 1, "ttl": "soon"}', "field 'ttl': 'soon' is not a duration"),
        (b'{"key": "a", "value": 1, "ttl": [3]}', "field 'ttl' must be a number, not an array"),
        (b'{"key": "a", "value": 1, "ttl": -1}', "must be more than 0 .* omit it"),
        (
            b'{"key": "a", "value": 1, "expires_at": "soon"}',
            "must be a time with a time zone such as",
        ),
        (b'{"key": "a", "value": 1, "expires_at": 1893456000}', "must be a time with a time zone"),
        (b'{"key": "a", "value": 1, "metadata_base64": "?"}', "'metadata_base64' must be base64"),
        (b'{"key": "a", "value": 1, "index_entries": {}}', "'index_entries' must be an array"),
        (b'{"key": "a", "value": 1, "index_entries": ["a"]}', "an index entry must be"),
        (b'{"key": "a", "value": 1, "index_entries": [{"index": "i"}]}', "an index entry must be"),
        (
            b'{"key": "a", "value": 1, "index_entries": [{"index":"i","value":"","unique":1}]}',
            "an index entry must be",
        ),
        (b'{"key": "a", "value": "\\ud800"}', "not valid as json"),
    ],
)
def test_an_error_names_the_field_and_what_it_must_be(line: bytes, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        parse_record(line)
