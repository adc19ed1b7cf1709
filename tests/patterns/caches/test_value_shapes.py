"""Without an annotation, all callers get the classes of the result, or their base classes."""

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum
from http import HTTPMethod, HTTPStatus
from itertools import count
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from django.utils.datastructures import MultiValueDict
from django.utils.safestring import SafeString
from hypothesis import given, settings
from hypothesis import strategies as st
from markupsafe import Markup
from pydantic import TypeAdapter
from werkzeug.datastructures import LanguageAccept

import kvorum
from kvorum import InvalidArgument, SyncKV
from kvorum.patterns.shared.mistakes import warn_once
from kvorum.patterns.sync import Cache
from tests.support.client.annotated_values import DriverId, Html


class Point(NamedTuple):
    x: int


class Money(Decimal):
    pass


class Names(frozenset[str]):
    pass


class Record(dict[str, object]):
    pass


class Rows(list[Any]):
    pass


class Mean(float):
    pass


class Plain(Enum):
    A = "a"


class Role(str, Enum):  # noqa: UP042 - unlike with StrEnum, `str` returns the name
    ADMIN = "admin"


class Summer(tzinfo):
    def utcoffset(self, moment: datetime | None) -> timedelta | None:
        return moment and timedelta(hours=4 <= moment.month <= 10)


ZONES = st.sampled_from([None, UTC, timezone(timedelta(hours=-3)), ZoneInfo("Europe/Rome")])
TEXTS = st.text(max_size=3)
LEAVES = st.one_of(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False),
    TEXTS | TEXTS.map(Markup) | TEXTS.map(SafeString) | st.binary(max_size=3),
    st.decimals(allow_nan=False) | st.uuids() | st.dates() | st.timedeltas(),
    st.datetimes(datetime(1900, 1, 1), datetime(2100, 1, 1), timezones=ZONES),  # noqa: DTZ001 - bounds
    st.times(timezones=ZONES),
)
OTHERS = Point(1), Money(1), Names("a"), Html("<b>"), Plain.A
OTHER_ZONE = datetime(2030, 1, 1, tzinfo=Summer())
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


@pytest.mark.parametrize("value_type", ["json", "msgpack"])
@pytest.mark.parametrize(
    ("value", "copy"),
    [
        (Rows([Rows(), (Mean(1.5),)]), [[], (1.5,)]),
        ({Role.ADMIN: HTTPStatus.OK, "a": HTTPMethod.GET}, {"admin": 200, "a": "GET"}),
        ({HTTPStatus.OK: {Role.ADMIN}}, {200: {"admin"}}),
        ({Markup("<b>"): 1, Role.ADMIN: 2}, {Markup("<b>"): 1, "admin": 2}),
        (Rows([SafeString("<b>"), DriverId(int=1)]), [SafeString("<b>"), UUID(int=1)]),
        (Record(a=Rows()), {"a": []}),
        (
            TypeAdapter(datetime).validate_python("2030-01-01T00:00:00Z"),
            datetime(2030, 1, 1, tzinfo=UTC),
        ),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_subclass_is_stored_as_its_base_class(
    store: SyncKV, value: object, copy: object, value_type: Any
) -> None:
    cache, number = Cache(store, "results", ttl=60, type=value_type), next(NUMBERS)
    for _ in range(2):
        assert described(cache.get_or_compute(number, lambda: value)) == described(copy)
    assert cache.statistics.hits == 1


@pytest.mark.parametrize("factory", [list, set, dict, int, float])
def test_a_defaultdict_keeps_a_built_in_default(store: SyncKV, factory: type) -> None:
    cache, number = Cache(store, "results", ttl=60), next(NUMBERS)
    for _ in range(2):
        groups = cache.get_or_compute(number, lambda: defaultdict(factory, {1: factory()}))
        assert (list(groups), type(groups[2])) == ([1], factory)
    assert cache.statistics.hits == 1


def test_a_dict_with_several_values_for_a_key_loses_none(store: SyncKV) -> None:
    cache, number = Cache(store, "results", ttl=60), next(NUMBERS)
    for _ in range(2):
        page = cache.get_or_compute(number, lambda: {"query": MultiValueDict({"tag": ["a", "b"]})})
        assert dict(page["query"]) == {"tag": ["a", "b"]}


@pytest.mark.parametrize(
    ("value", "look_up", "expected"),
    [
        (defaultdict(Decimal, tea=Decimal(2)), lambda totals: totals["milk"], 0),
        (defaultdict(lambda: defaultdict(int)), lambda totals: totals["may"]["tea"], 0),
        (LanguageAccept([("de", 1)]), lambda languages: "de" in languages, True),
    ],
    ids=["Decimal", "nested", "werkzeug"],
)
def test_a_container_keeps_its_own_way_to_look_up_items(
    store: SyncKV, value: object, look_up: Callable[[Any], object], expected: object
) -> None:
    cache, number = Cache(store, "results", ttl=60), next(NUMBERS)
    for _ in range(2):
        assert look_up(cache.get_or_compute(number, lambda: value)) == expected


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
