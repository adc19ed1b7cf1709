"""A record that may be meant to expire does so, or is refused."""

import time
from datetime import UTC, datetime
from io import BufferedReader, BytesIO
from typing import Any

import pytest

from kvorum._programs.importer.reader import Options, Reader
from kvorum.errors import InvalidArgument

LATER = 4_000_000_000


def reader_of(text: str, **options: Any) -> Reader:
    return Reader(BufferedReader(BytesIO(text.encode())), Options(**options))


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ("key,value,TTL,remark\na,1,600,x\nb,2,,y\n", ""),
        ('{"id": "a", "ttl": 600, "remark": "x"}\n{"id": "b", "ttl": null}', "id"),
    ],
)
def test_a_ttl_beside_other_fields_needs_an_option(text: str, key: str) -> None:
    with pytest.raises(InvalidArgument, match=r"give --ttl-field .* or --no-ttl"):
        list(reader_of(text, key=key))
    first, second = reader_of(text, key=key, has_no_ttl=True)
    assert (first.ttl, b"600" in first.value, second.ttl) == (None, True, None)

    asked = reader_of(text, key=key, ttl_field="ttl")
    first, second = asked
    assert (first.ttl, b"600" in first.value, second.ttl, asked.notes) == (600, False, None, {})


@pytest.mark.parametrize(
    ("text", "key"),
    [
        (f"key,value,ttl\na,1,{LATER}\n", ""),
        (f'{{"key": "a", "value": 1, "ttl": {LATER}}}', ""),
        (f'{{"id": "a", "value": 1, "ttl": {LATER}.5}}', "id"),
    ],
)
def test_a_unix_time_is_not_taken_for_a_ttl(text: str, key: str) -> None:
    with pytest.raises(InvalidArgument, match=r"more than 31 years: give --expiry-field ttl"):
        list(reader_of(text, key=key))
    most = LATER + 1 - time.time()
    [record] = reader_of(text, key=key, expiry_field="ttl")
    assert LATER - time.time() <= (record.ttl or 0) <= most


def test_a_long_ttl_is_kept_if_it_is_clear_or_comes_from_an_export() -> None:
    assert [one.ttl for one in reader_of("key,value,ttl\na,1,20000d\n")] == [20_000 * 86_400]
    assert [one.ttl for one in reader_of("key,value,ttl\na,1,2000000000\n", ttl_field="ttl")] == [
        2e9
    ]
    exported = reader_of('{"key": "a", "value": 1, "ttl": 2000000000.0}')
    assert [one.ttl for one in exported] == [2e9]
    assert "more than 31 years" in "".join(exported.notes)


def test_a_record_whose_time_has_passed_is_skipped() -> None:
    later = datetime.fromtimestamp(LATER, UTC).isoformat()
    text = f"key,value,end\na,1,1500000000\nb,1,2020-01-01T00:00Z\nc,1,{later}\nd,1,\n"
    reader = reader_of(text, expiry_field="end")
    assert [(record.key, record.ttl is None) for record in reader] == [("c", False), ("d", True)]
    assert reader.expired == 2


@pytest.mark.parametrize(
    ("cell", "options", "message"),
    [
        ("600", {"expiry_field": "end"}, "line 2: field 'end' must be a Unix time in seconds"),
        (f"{LATER}000", {"expiry_field": "end"}, "must be a Unix time in seconds"),
        ("2090-01-01 12:00", {"expiry_field": "end"}, "a time with a time zone"),
        ("3.600", {"ttl_field": "end"}, "the TTL 3.600 is ambiguous"),
        ("600", {"ttl_field": "ned"}, "no record has the column or field 'ned'"),
    ],
)
def test_an_unclear_lifetime_is_refused(cell: str, options: dict[str, str], message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        list(reader_of(f"key;value;end\na;1;{cell}\n", **options))


@pytest.mark.parametrize(
    "field", ['"ttl": 300', '"expiration_ttl": 300', '"expires_at": "2001-01-01T00:00:00Z"']
)
def test_no_ttl_is_not_ignored_in_a_format_with_lifetimes(field: str) -> None:
    text = f'[{{"key": "a", "value": "1", {field}}}]'
    with pytest.raises(InvalidArgument, match=r"--no-ttl does not remove.* --key key"):
        list(reader_of(text, has_no_ttl=True))
    assert [one.ttl for one in reader_of(text, key="key", has_no_ttl=True)] == [None]


def test_the_field_that_the_user_names_replaces_a_time_of_expiry() -> None:
    text = '{"key": "a", "value": 1, "expires_at": "2090-01-01T00:00:00Z", "ttl": 60}'
    [record] = reader_of(text, ttl_field="ttl")
    assert record.ttl_at(0) == 60
