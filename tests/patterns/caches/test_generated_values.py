"""Generates nested annotations with values. Each value comes back from a put with `type`, from a
collection and from a cached function."""

from collections import Counter
from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import partial
from itertools import count
from typing import Any, NewType
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from pydantic import BaseModel

import kvorum
from kvorum import SyncKV
from kvorum.patterns.sync import Cache, Collection
from tests.support.client.annotated_values import (
    AS_WITHOUT_ANNOTATION,
    EQUAL,
    NOT_STORED,
    PROTECTED,
    RESULTS,
    Case,
    Colour,
    Level,
    Product,
    Rejected,
    Weather,
    containers,
    returning,
)


def case_of(annotation: Any, values: st.SearchStrategy[Any]) -> st.SearchStrategy[Case]:
    return values.map(lambda value: Case(annotation, value))


def in_rome(half_hours: int) -> datetime:
    """The first four times are in the two hours that have the same local times."""
    instant = datetime(2030, 10, 27, tzinfo=UTC) + timedelta(minutes=30 * half_hours)
    return instant.astimezone(ZoneInfo("Europe/Rome"))


KEYS = st.one_of(
    case_of(int, st.integers()),
    case_of(str, st.text(max_size=3)),
    case_of(UUID, st.uuids()),
    case_of(date, st.dates()),
    case_of(datetime, st.integers(0, 4).map(in_rome)),
    case_of(Decimal, st.decimals(-100, 100, places=2)),
    case_of(Colour, st.just(Colour.RED)),
)
LEAVES = st.one_of(
    KEYS,
    KEYS.map(lambda one: Case(set[one.annotation], {one.value})),  # type: ignore[name-defined]  # built at run time
    case_of(float, st.floats(allow_nan=False, allow_infinity=False)),
    st.sampled_from(
        [
            Case(bool, True),
            Case(Level, Level.LOW),
            Case(Weather, Weather("Rome", 21)),
            Case(Rejected, Rejected("score")),
            Case(Product, Product(name="tea")),
            Case(NewType("UserId", UUID), UUID(int=1)),
        ]
    ),
)
INEXACT = st.sampled_from([*PROTECTED, Case(int, "7")])


@st.composite
def nested(draw: st.DrawFn, leaves: st.SearchStrategy[Case], kinds: int) -> Case:
    case = draw(leaves)
    for _ in range(draw(st.integers(0, 3))):
        case = containers(case, draw(KEYS))[draw(st.integers(0, kinds - 1))]
    return case


def text_of(value: object) -> str:
    """The classes and the data. Of a time zone, only the offset is stored."""
    match value:
        case datetime():
            return value.isoformat()
        case dict():
            parts: Any = value.items()
        case list() | tuple() | set():
            parts = value
        case _ if isinstance(value, BaseModel) or hasattr(value, "__dataclass_fields__"):
            parts = vars(value).items()
        case _:
            return repr(value)
    return f"{type(value).__name__}({', '.join(map(text_of, parts))})"


@pytest.fixture(scope="module")
def store() -> Iterator[SyncKV]:
    with kvorum.open_sync("memory:") as kv:
        yield kv


NUMBERS = count()


def call_twice(store: SyncKV, case: Case) -> int:
    """Check both results of a cached function, and return the number of hits."""
    cache = Cache(store, "results", ttl=60)
    cached = cache.cached(key=partial(str, next(NUMBERS)))(
        returning(case, session="OnlyForTypeCheckers")
    )
    assert text_of(cached()) == text_of(cached()) == text_of(case.value)
    return cache.statistics.hits


@settings(max_examples=100)
@given(nested(LEAVES, kinds=10))
@pytest.mark.slow
def test_a_value_comes_back_from_all_calls(store: SyncKV, case: Case) -> None:
    assert call_twice(store, case) == 1
    if case.annotation in (int, str, float, bool):
        return  # They are no `type`, because JSON is the default.
    store.put("value", case.value, type=case.annotation)
    assert text_of(store.get_value("value", type=case.annotation)) == text_of(case.value)
    records = Collection(store, f"records{next(NUMBERS)}", type=case.annotation)
    records.put(1, case.value)
    assert [text_of(entry.value) for entry in records.scan()] == [text_of(case.value)]


@settings(max_examples=50)
@given(nested(INEXACT, kinds=5))
def test_no_hit_differs_from_the_result(store: SyncKV, case: Case) -> None:
    call_twice(store, case)


TABLE = RESULTS + AS_WITHOUT_ANNOTATION


@pytest.mark.parametrize(("case", "hit"), TABLE, ids=[str(case) for case, _ in TABLE])
def test_which_results_are_stored_is_frozen(store: SyncKV, case: Case, hit: object) -> None:
    cache = Cache(store, "results", ttl=60)
    cached = cache.cached(key=partial(str, next(NUMBERS)))(returning(case))
    assert (
        text_of(cached()) == text_of(cached()) == text_of(case.value if hit is NOT_STORED else hit)
    )
    assert cache.statistics.hits == (hit is not NOT_STORED)


@settings(max_examples=50)
@given(st.sampled_from(EQUAL), st.lists(st.tuples(KEYS, st.integers(0, 9)), max_size=2))
@example((Case(Counter[str], {"a": 1}), Counter(a=1)), [(Case(str, "key"), 8)])  # in a dataclass
@example((Case(Counter[str], {}), Counter()), [(Case(UUID, UUID(int=1)), 6)])  # beside a UUID
def test_an_equal_subclass_comes_back_as_the_annotated_class(
    store: SyncKV, leaf: tuple[Case, Any], nesting: list[tuple[Case, int]]
) -> None:
    case, hit = leaf
    assert hit == case.value
    for key, index in nesting:
        hit = containers(Case(case.annotation, hit), key)[index].value
        case = containers(case, key)[index]
    cache = Cache(store, "results", ttl=60)
    cached = cache.cached(key=partial(str, next(NUMBERS)))(returning(case))
    assert text_of(cached()) == text_of(cached()) == text_of(hit)
    assert cache.statistics.computations == 1
