"""Index values and index entries: their stored form is unique, and has the correct order."""

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum import InvalidArgument, keys
from kvorum.codecs import codec_of
from kvorum.patterns import Index, Unique
from kvorum.patterns.collection.declarations import declare
from kvorum.patterns.collection.indexes import Schema
from kvorum.patterns.collection.rules import Rule, Value
from kvorum.patterns.collection.values import IndexValue, encode

TEXTS = st.text(max_size=6)
INTEGERS = st.integers(-(2**63), 2**63 - 1)
TIMES = st.datetimes(timezones=st.just(UTC))
PARTS = st.one_of(TEXTS, INTEGERS, TIMES)
VALUES = st.one_of(PARTS, st.lists(PARTS, min_size=1, max_size=3).map(tuple))


def stored(value: object) -> bytes:
    return encode(value, "any").encode()


@settings(deadline=None)
@given(VALUES, VALUES)
def test_different_values_have_different_stored_forms(one: IndexValue, other: IndexValue) -> None:
    def parts(value: IndexValue) -> object:
        return (value,) if isinstance(value, int | datetime) else value

    same = stored(one) == stored(other)
    if isinstance(one, str) == isinstance(other, str):
        assert same == (parts(one) == parts(other))
    else:  # text that begins with NUL is stored like a tuple that contains it
        text, rest = (one, other) if isinstance(one, str) else (other, one)
        assert isinstance(text, str)
        assert not same or (text.startswith("\0") and rest == (text,))


@settings(deadline=None)
@given(
    st.one_of(*(st.tuples(kind, kind) for kind in (INTEGERS, TIMES, st.tuples(TEXTS, INTEGERS))))
)
def test_values_of_one_type_sort_as_in_the_program(pair: tuple[Any, Any]) -> None:
    one, other = pair
    assert (stored(one) < stored(other)) == (one < other)


@settings(deadline=None)
@given(TEXTS, TEXTS)
def test_text_sorts_as_text(one: str, other: str) -> None:
    if one.startswith("\0") == other.startswith("\0"):
        assert (stored(one) < stored(other)) == (one < other)


def test_a_bool_is_the_integer_that_it_equals() -> None:
    assert encode(True, "done") == encode(1, "done")
    assert stored(("ann", False)) < stored(("ann", True))
    schema = Schema("todo", {"done": Index("done")})
    assert encode(0, "done") == schema.selection("done", False)["value"]


def test_text_is_stored_so_that_it_can_be_read() -> None:
    assert encode("alice@example.org: 100%", "email") == "alice@example.org: 100%"
    assert encode(41, "age") == "\0" + keys.ordered(41)


@settings(deadline=None)
@given(st.lists(st.tuples(TEXTS, INTEGERS), max_size=8), TEXTS)
def test_a_prefix_of_a_tuple_is_of_whole_values(tuples: list[tuple[str, int]], first: str) -> None:
    schema = Schema("a", {"i": Index(("x", "y"))})
    selected = schema.selection("i", prefix=(first,))
    found = [
        one
        for one in tuples
        if selected["start"].encode() <= stored(one) < selected["end"].encode()
    ]
    assert found == [one for one in tuples if one[0] == first]


@pytest.mark.parametrize(
    "value",
    [None, 1.5, b"x", 2**63, datetime(2026, 1, 1), (), (None, "a"), ("a", ("b",))],  # noqa: DTZ001 - it is invalid
)
def test_an_invalid_index_value_is_refused_and_not_shown(value: Any) -> None:
    with pytest.raises(InvalidArgument, match="the index 'age' must be text") as raised:
        encode(value, "age")
    assert str(2**63) not in str(raised.value)
    assert str(raised.value).endswith("without a zone") == isinstance(value, datetime)


@dataclass
class Person:
    name: str
    city: str | None = None


def indexed_values(index: Index, value: object) -> list[IndexValue]:
    rule = Rule(Schema("a", {"i": index}), "i", (own := declare(index, "msgpack")).definition, own)
    found = rule.index_entries(Value("a:1", b"", codec_of("msgpack"), value))
    return [indexed.value for indexed in found]


def test_index_entries_of_a_record() -> None:
    for value in ({"name": "ann", "city": None}, Person("ann")):
        assert indexed_values(Index("name"), value) == ["ann"]
        assert indexed_values(Index("city"), value) == []
        assert indexed_values(Index(("city", "name")), value) == []
    both = {"name": "ann", "city": "Rome"}
    assert indexed_values(Index(("city", "name")), both) == [("Rome", "ann")]
    assert indexed_values(Index(lambda one: len(one["name"])), both) == [3]
    assert indexed_values(Index(lambda one: ["a", "b", "a"]), both) == ["a", "b"]
    assert indexed_values(Index(lambda one: ("a", "b")), both) == [("a", "b")]
    assert indexed_values(Index("tags"), {"tags": ["x", "y"]}) == ["x", "y"]
    assert indexed_values(Index("tags"), {}) == []


def test_only_an_object_can_lack_a_field() -> None:
    assert indexed_values(Unique("mail"), Person("ann")) == []
    for value in ("text", None, 5):
        with pytest.raises(InvalidArgument, match="no field 'mail'"):
            indexed_values(Unique("mail"), value)


@pytest.mark.parametrize("by", ["", (), ("a", ""), 5, None])
def test_an_index_needs_a_field_or_a_function(by: Any) -> None:
    with pytest.raises(InvalidArgument):
        Schema("a", {"i": Index(by)})


@pytest.mark.parametrize("name", ["", "a:b", "50%", "collection"])
def test_a_collection_has_a_name_of_its_own(name: str) -> None:
    with pytest.raises(InvalidArgument, match="collection"):
        Schema(name, {})


def test_an_index_is_named_and_defined() -> None:
    wrong: Any = "email"
    with pytest.raises(InvalidArgument, match="an index cannot be named"):
        Schema("a", {"e:mail": Unique("email")})
    with pytest.raises(InvalidArgument, match="must be an Index or a Unique"):
        Schema("a", {"email": wrong})
