"""Without an annotation, a hit equals the result and has its classes, or nothing is stored."""

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from http import HTTPMethod, HTTPStatus
from itertools import count
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import pytest
from django.utils.safestring import SafeString
from hypothesis import given, settings
from hypothesis import strategies as st
from markupsafe import Markup
from pydantic import TypeAdapter

import kvorum
from kvorum import InvalidArgument, SyncKV
from kvorum.patterns.shared.mistakes import warn_once
from kvorum.patterns.sync import Cache


class Point(NamedTuple):
    x: int


class Money(Decimal):
    pass


class Names(frozenset[str]):
    pass


ZONES = st.sampled_from([None, UTC, timezone(timedelta(hours=-3)), ZoneInfo("Europe/Rome")])
TEXTS = st.text(max_size=3)
LEAVES = st.one_of(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False),
    TEXTS | TEXTS.map(Markup) | TEXTS.map(SafeString) | st.binary(max_size=3),
    st.decimals(allow_nan=False) | st.uuids() | st.dates() | st.timedeltas(),
    st.datetimes(datetime(1900, 1, 1), datetime(2100, 1, 1), timezones=ZONES),  # noqa: DTZ001 - bounds
    st.times(timezones=ZONES),
)
OTHERS = Point(1), Money(1), Names("a"), HTTPStatus.OK, HTTPMethod.GET, defaultdict(list)
OTHER_ZONE = TypeAdapter(datetime).validate_python("2030-01-01T00:00:00Z")
NUMBERS = count()


def nested(leaves: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    keys = LEAVES | st.tuples(LEAVES, LEAVES) | st.frozensets(LEAVES, max_size=2)

    def containers(items: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
        lists = st.lists(items, max_size=3)
        dicts = st.dictionaries(TEXTS, items, max_size=3) | st.dictionaries(keys, items, max_size=2)
        counters = st.lists(keys, max_size=2).map(Counter)
        return lists | lists.map(tuple) | dicts | dicts.map(OrderedDict) | counters

    return st.recursive(leaves | st.sets(keys, max_size=2), containers, max_leaves=6)


def described(value: Any) -> object:
    """The classes and the data of all parts."""
    match value:
        case dict():
            return type(value), list(map(described, value.items()))
        case set() | frozenset():
            return type(value), sorted(repr(described(one)) for one in value)
        case list() | tuple():
            return type(value), list(map(described, value))
        case _:
            return type(value), repr(value)


@pytest.fixture(scope="module")
def store() -> Iterator[SyncKV]:
    with kvorum.open_sync("memory:") as kv:
        yield kv


def hits_of(store: SyncKV, value: object, **options: Any) -> int:
    """Call a cached function and `get_or_compute` twice, and check each result."""
    cache, number = Cache(store, "results", ttl=60, **options), next(NUMBERS)
    cached = cache.cached(key=lambda: number)(lambda: value)
    for _ in range(2):
        assert described(cached()) == described(value)
        assert described(cache.get_or_compute(f"{number}b", lambda: value)) == described(value)
    return cache.statistics.hits


@pytest.mark.slow
@settings(max_examples=100)
@given(nested(LEAVES))
def test_values_of_the_standard_library_come_back(store: SyncKV, value: object) -> None:
    assert hits_of(store, value) == 2


@settings(max_examples=40)
@given(nested(st.sampled_from([*OTHERS, OTHER_ZONE])))
def test_no_hit_differs_from_a_result_with_subclasses(store: SyncKV, value: object) -> None:
    hits_of(store, value)


def test_a_fixed_offset_keeps_its_name(store: SyncKV) -> None:
    named = datetime(2030, 1, 1, tzinfo=timezone(timedelta(hours=1), "Central European Time"))
    assert hits_of(store, [datetime.now().astimezone(), named, named.timetz()]) == 2


def test_message_pack_keeps_the_classes_too(store: SyncKV) -> None:
    assert hits_of(store, [(b"a", {Decimal(1)}, datetime.now(UTC))], type="msgpack") == 2


@pytest.mark.parametrize("value", OTHERS)
def test_the_warning_says_how_to_store_a_result(
    store: SyncKV, caplog: pytest.LogCaptureFixture, value: object
) -> None:
    warn_once.cache_clear()
    assert hits_of(store, [value]) == 0
    assert f"its {type(value).__name__} would be read as another class: name this" in caplog.text


def test_a_value_that_contains_itself_is_refused(store: SyncKV) -> None:
    value: list[object] = []
    value.append(value)
    with pytest.raises(InvalidArgument, match="contains itself"):
        Cache(store, "results", ttl=60).get_or_compute("circle", lambda: value)
