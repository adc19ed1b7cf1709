"""Values in pages and forms: nothing changes silently, and large values cause little work."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum import InvalidArgument, limits
from kvorum._programs.console.records import values
from kvorum._programs.console.records.differences import compare
from kvorum._programs.console.records.values import Format


def through_a_browser(typed: str) -> str:
    """What a browser sends for the contents of a textarea."""
    lines = typed.replace("\r\n", "\n").replace("\r", "\n").replace("\0", "\ufffd")
    return lines.replace("\n", "\r\n")


@given(st.binary() | (st.text() | st.text('\r\n\\ "[]1,\ufeff')).map(str.encode))
def test_a_form_returns_any_value_unchanged(value: bytes) -> None:
    typed, chosen = values.editable(value)
    assert values.encode(through_a_browser(typed), chosen) == value


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (b'{"x":[12345678901234567890.10,1E400,-0],"x":"\\u00e9 \\" , :","e":{}}', Format.JSON),
        (b'["x",' + b"9" * 5000 + b"]", Format.JSON),
        (b'{"x": 1,\n\t"b": 2}\n', Format.JSON_AS_TYPED),
        (b"\nx\n\n", Format.TEXT),
        (b"x\r\nb\r\n", Format.CRLF),
        (b"x\r\nb\nc:\\n\r", Format.ESCAPED),
        (b"\xef\xbb\xbfx", Format.ESCAPED),
    ],
    ids=lambda given: str(given)[:20],
)
def test_an_edit_changes_only_what_the_user_has_changed(value: bytes, expected: Format) -> None:
    typed, chosen = values.editable(value)
    assert chosen is expected
    edited = through_a_browser(typed.replace("x", "y", 1))
    assert values.encode(edited, chosen) == value.replace(b"x", b"y", 1)


@pytest.mark.parametrize(
    ("typed", "chosen", "message"),
    [
        ('{\n"a" 1}', Format.JSON, "line 2, column 5"),
        ("NaN", Format.JSON_AS_TYPED, "NaN is not allowed"),
        ("abc", Format.HEX, "two digits for each byte"),
    ],
)
def test_text_in_the_wrong_format_is_refused(typed: str, chosen: Format, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        values.encode(typed, chosen)


def shown(value: bytes, view: str | None = None, offset: int = 0) -> str:
    return "".join(piece.text for piece in values.display(value, view, offset).pieces)


def test_the_views_of_a_value() -> None:
    assert shown('{"a":[1.10,"\u202e"],"b":[]}'.encode()) == (
        '{\n  "a": [\n    1.10,\n    "\\u202e"\n  ],\n  "b": []\n}'
    )
    assert shown(b"caf\xe9").split() == ["00000000", "63", "61", "66", "e9", "caf."]
    assert shown(b"caf\xe9", "text") == r"caf\xe9"


def test_the_parts_of_a_long_text_do_not_split_characters() -> None:
    content = "€" * 50_000
    parts = [shown(content.encode(), None, at) for at in values.display(content.encode()).offsets]
    assert len(parts) == 3
    assert "".join(parts) == content


def test_json_that_indentation_would_inflate_is_shown_as_text() -> None:
    assert values.display(b"[" * 500 + b"1," * 5_000 + b"1" + b"]" * 500).view == "text"
    assert values.display(b"[" * 100_000).view == "text"


def changes(old: bytes, new: bytes) -> list[tuple[str, str]]:
    return [line for line in compare(old, new).lines if line.kind in ("removed", "added")]


def test_differences_show_the_lines_that_have_changed() -> None:
    assert changes(b'{"a":1,"b":2}', b'{"a":3,"b":2}') == [
        ("removed", '  "a": 1,'),
        ("added", '  "a": 3,'),
    ]
    assert changes(b"[1,2]", b"[1, 2]") == [("removed", "[1,2]"), ("added", "[1, 2]")]
    assert changes(b"a\nb", b"a\r\nb") == [("removed", "a"), ("added", "a\\r")]
    assert changes(b"", b"a") == [("added", "a")]


@pytest.mark.parametrize("byte", [b"a", b"\xff"])
def test_differences_find_a_change_at_the_end_of_the_largest_value(byte: bytes) -> None:
    old = byte * limits.MAX_VALUE_BYTES
    found = compare(old, old[:-1] + b"!")
    assert found.is_complete
    assert found.lines[-1].text.endswith("!")
    everything = compare(old, b"b" * len(old))
    assert not everything.is_complete
    assert len(everything.lines) <= 200
