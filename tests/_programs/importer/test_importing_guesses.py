"""The import guesses only if the whole shape matches, and never drops anything silently."""

import json
from io import BufferedReader, BytesIO
from typing import Any

import pytest

from kvorum._programs.importer.formats import Format
from kvorum._programs.importer.json_values import PIECE_CHARACTERS
from kvorum._programs.importer.reader import Options, Reader
from kvorum.errors import InvalidArgument

LONG = "x" * 2 * PIECE_CHARACTERS
"""What follows this value is not in the sample from which the format is guessed."""
ETCD = '{"key": "YQ==", "create_revision": 2, "mod_revision": 2, "version": 1'
CONSUL = '{"key": "a", "flags": 0, "value": "eA=="}'


def read(text: str, **options: Any) -> tuple[dict[str, Any], dict[str, int]]:
    """Return the values by key, and the notes."""
    reader = Reader(BufferedReader(BytesIO(text.encode())), Options(**options))
    return {record.key: json.loads(record.value) for record in reader}, reader.notes


@pytest.mark.parametrize(
    "fields",
    [
        {"entries": []},
        {"entries": [{"id": "9", "key": "k"}], "complete": True},
        {"kvs": [{"id": "9"}], "name": "ann"},
        {"key": "new-ui", "flags": ["beta"], "enabled": True},
        {"create_revision": 1, "mod_revision": 2},
        {"key": "k", "versionstamp": "1"},
    ],
)
@pytest.mark.parametrize("template", ["%s", "[%s]"])
def test_fields_can_have_the_names_of_other_formats(fields: dict[str, Any], template: str) -> None:
    text = template % json.dumps({**fields, "id": "1"})
    assert read(text, key="id") == ({"1": fields}, {})
    if template == "[%s]":
        with pytest.raises(InvalidArgument, match=r"line 1: field .* --key"):
            read(text)


def test_an_object_can_have_keys_with_the_names_of_other_formats() -> None:
    for fields in ({"entries": [1], "kvs": []}, {"Item": "book"}, {"a": {"value": "x", "b": 1}}):
        assert read(json.dumps(fields)) == (fields, {})


@pytest.mark.parametrize(
    ("text", "readings"),
    [
        (
            '[{"key": "a", "value": "[1]"}]',
            {Format.CLOUDFLARE: {"a": [1]}, Format.JSON: {"a": "[1]"}},
        ),
        (
            '{"a": {"value": "x"}}',
            {Format.CLOUDFLARE: {"a": "x"}, Format.OBJECT: {"a": {"value": "x"}}},
        ),
        (
            '{"entries": [{"key": "a", "value": 1}], "b": 2}',
            {Format.JSON: {"a": 1}, Format.OBJECT: {"entries": [{"key": "a", "value": 1}], "b": 2}},
        ),
        (f'{{"header": {{"revision": 2}}, "kvs": [{ETCD}}}]}}', {Format.ETCD: {"a": ""}}),
    ],
)
def test_each_reading_needs_its_option(text: str, readings: dict[Format, Any]) -> None:
    with pytest.raises(InvalidArgument) as raised:
        read(text)
    for kind, expected in readings.items():
        assert f"--format {kind.value}" in str(raised.value)
        assert read(text, format=kind)[0] == expected


def test_the_guess_is_checked_for_the_whole_file() -> None:
    plain = f'[{{"key": "a", "value": "{LONG}"}}, {{"key": "b", "value": ""}},\n%s]'
    assert read(plain % '{"key": "c", "value": "[1]", "metadata": 1}')[0]["c"] == [1]
    assert read(plain % '{"key": "c", "value": 1}, {"key": "d", "value": "[1]"}')[0]["d"] == "[1]"
    with pytest.raises(InvalidArgument, match=r"line 2: .* --format cloudflare .* --format json"):
        read(plain % '{"key": "c", "value": "[1]"}')
    with pytest.raises(InvalidArgument, match=r"line 2: .* --format consul, or .* --key NAME"):
        read(f'{CONSUL}\n{{"key": "b", "flags": 0, "value": "", "owner": "ann"}}')
    with pytest.raises(InvalidArgument, match="line 1: field 'key' is missing"):
        read(f'{{"id": 1, "bio": "{LONG}"}}\n{{"id": 2, "bio": ""}}')


@pytest.mark.parametrize(
    "text",
    [
        "name,kind\nfront door,lock\nspare,key\nback door,lock\n",
        ",name,kind\n0,spare,key\n",
        "Doors\nname;kind;note\nspare;key;\n",
        "name;kind\nspare;old,key\n",
    ],
)
def test_a_row_with_the_cell_key_does_not_become_the_header(text: str) -> None:
    with pytest.raises(InvalidArgument, match=r"also be the header: .*--skip-lines \d .*--key"):
        read(text)
    assert "spare" in read(text, key="name")[0]


def test_lines_above_a_table_can_be_skipped() -> None:
    assert read("[date],today\nkey,value\na,1\n", skip_lines=1) == ({"a": "1"}, {})
    assert read("date,today\na,1\n", skip_lines=1, columns=["key", "value"]) == ({"a": "1"}, {})


@pytest.mark.parametrize("separator", ";\t|")
def test_a_point_in_a_ttl_can_separate_thousands(separator: str) -> None:
    with pytest.raises(InvalidArgument, match=r"line 2: .* ambiguous: write 3600 .* or 3.6s"):
        read("key,value,ttl\na,x,3.600\n".replace(",", separator))
    clear = "key,value,ttl\na,x,3.600s\nb,x,0.250\nc,x,3.6\n"
    assert len(read(clear.replace(",", separator))[0]) == 3
    assert read("key,value,ttl\na,x,3.600\n")[0] == {"a": "x"}


@pytest.mark.parametrize(
    ("text", "given", "note"),
    [
        ("sep=;\nCustomers;\n;\nkey;value\na;1\n", None, "skipped lines above the header"),
        ("key,value\na,1\nkey,value\n", None, "skipped rows that repeat the header"),
        (",key,value\n0,a,1\n", None, "ignored numbers in the first column"),
        ('{"a": 1, "a": 1}', None, "repeated fields"),
        ('[{"key": "a", "value": {"b": 1, "b": 1}}]', None, "repeated fields"),
        ('{"key": "a", "value": 1, "version": 3}', None, "the field 'version'"),
        ('{"key": "a", "flags": 7, "value": ""}', None, "the field 'flags'"),
        ('{"key": "a", "value": "", "owner": false}', Format.CLOUDFLARE, "the field 'owner'"),
        ('{"entries": [{"key": "a", "value": 1}], "b": 2}', Format.JSON, "the field 'b'"),
        (f'{ETCD}}}\n{ETCD}, "value": "eA=="}}', None, "records without a value"),
    ],
)
def test_what_is_not_imported_is_counted(text: str, given: Format | None, note: str) -> None:
    stored, notes = read(text, format=given)
    assert list(stored) == ["a"]
    assert [(note in what, count) for what, count in notes.items()] == [(True, 1)]


@pytest.mark.parametrize("text", ['{"a": 1, "a": 2}', '[{"key": "a", "value": 1, "value": 2}]'])
def test_a_field_with_two_values_needs_an_option(text: str) -> None:
    with pytest.raises(InvalidArgument, match=r"^line 1: an object has different values for"):
        read(text)
    assert list(read(text, may_repeat_fields=True)[0]) == ["a"]
