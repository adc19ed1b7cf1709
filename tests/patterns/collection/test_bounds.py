"""Compares `find`, `scan`, `count` and `delete_all` with a list, for random records and bounds."""

import operator
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from itertools import product
from random import Random
from typing import Any, NamedTuple
from uuid import UUID

import pytest
from pydantic import create_model

import kvorum
from kvorum import KV, InvalidArgument
from kvorum.patterns import Collection, Index
from tests.support.seeds import seeds

NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)
type Form = Callable[[Any], Any]


class Size(Enum):
    SMALL, MEDIUM, LARGE = 1, 2, 10


@dataclass
class Kind:
    """A type of index, and the ways to write one of its values in a search."""

    type: type
    make: Callable[[Random], Any]
    wrong: list[Any]
    """Values of other types, or functions that return another format."""
    right: list[Form] = field(default_factory=list)
    between: list[Callable[[Any], tuple[Any, Any]]] = field(default_factory=list)
    """Bounds that are no values, each with the value that it means. A `type` may refuse them."""
    has_open_end: bool = False


KINDS = [
    Kind(str, lambda r: "".join(r.choices("ab1", k=2)), [7, NOON, 1.5]),
    Kind(int, lambda r: r.randint(-20, 20), [str, "undefined", NOON, 1.5]),
    Kind(bool, lambda r: r.random() < 0.5, ["true", NOON], [int]),
    Kind(Size, lambda r: r.choice([*Size]), ["SMALL", NOON], [lambda size: size.value]),
    Kind(
        date,
        lambda r: date(2030, r.randint(1, 9), r.randint(14, 16)),
        [
            *(operator.methodcaller("strftime", one) for one in ("%m/%d/%Y", "%Y%m%d", "%Y-%d-%m")),
            lambda day: f"{day.year}-{day.month}-{day.day}",
            lambda day: f"{day.year}-{day.month}",
            *("undefined", "30", 20300201, NOON),
        ],
        [str],
        [
            lambda day: (f"{day:%Y}", date(day.year, 1, 1)),
            lambda day: (f"{day:%Y-%m}", day.replace(day=1)),
            lambda day: (f"{day:%Y-%m}-31", day.replace(day=28)),
            lambda day: (f"{day:%Y-%m}~", day.replace(day=28)),
            lambda day: (f"{day}\0", day + timedelta(days=1)),
            lambda day: (f"{day}T23:59:59", day + timedelta(days=1)),
            lambda day: (f"{day}T00:00:00Z", day),
        ],
        has_open_end=True,
    ),
    Kind(
        datetime,
        lambda r: NOON + timedelta(hours=r.randint(0, 999)),
        [str, datetime.ctime, datetime.date, lambda at: at.replace(tzinfo=None), "undefined", 7],
        [datetime.isoformat],
        has_open_end=True,
    ),
    Kind(
        UUID,
        lambda r: UUID(int=r.getrandbits(128)),
        ["undefined", "B", 7, NOON],
        [str, lambda key: str(key).upper()],
        [
            lambda key: (key.hex[:2], UUID(key.hex[:2].ljust(32, "0"))),
            lambda key: (f"{key}\0", UUID(int=key.int + 1)),
        ],
        has_open_end=True,
    ),
    Kind(float, lambda r: r.randint(-40, 40) / 4, ["2,5", "nan", True, NOON], has_open_end=True),
    Kind(
        Decimal,
        lambda r: Decimal(r.randint(-40, 40)) / 4,
        ["2,50", "$5", "undefined", True, NOON],
        [str, float],
        has_open_end=True,
    ),
]
COMPARISONS = {"value": operator.eq, "start": operator.ge, "end": operator.lt}


class Outcome(NamedTuple):
    found: set[str] | None
    """None if the searches have raised an error."""
    deleted: set[str] | None
    """None if `delete_all` has raised an error."""


def sortable(value: Any) -> Any:
    if isinstance(value, tuple):
        return tuple(map(sortable, value))
    return value.value if isinstance(value, Enum) else value


class Table:
    """The same records in a collection and in a dict. The field `x` has the tested type."""

    def __init__(self, kv: KV, kind: Kind, how: str, names: str, chance: Random) -> None:
        model = create_model("Row", x=(kind.type, ...), n=(int, ...))
        self.rows = {str(key): model(x=kind.make(chance), n=key % 2) for key in range(5)}
        self.names, self.read = names, operator.attrgetter(*names)
        types = tuple(kind.type if name == "x" else int for name in names)
        by: Any = self.read if how == "function" else names if names == "x" else tuple(names)
        index = Index(by, type=None if how == "annotated" else types)
        self.records = Collection(kv, f"{how}-{names}", type=model, indexes={"i": index})

    def bound(self, x: Any) -> Any:
        return x if self.names == "x" else tuple(x if name == "x" else 1 for name in self.names)

    def select(self, side: str, bound: Any) -> set[str]:
        values = {key: sortable(self.read(row)) for key, row in self.rows.items()}
        return {key for key, value in values.items() if COMPARISONS[side](value, sortable(bound))}

    async def run(self, bounds: dict[str, Any]) -> Outcome:
        try:
            found = {entry.key for entry in await self.records.find("i", **bounds)}
        except InvalidArgument:
            found = None
        else:
            assert found == {one.key async for one in self.records.scan("i", **bounds)}
            assert len(found) == await self.records.count("i", **bounds)
        try:
            count = await self.records.delete_all("i", **bounds)
        except InvalidArgument:
            count = None
        deleted = self.rows.keys() - {entry.key for entry in await self.records.list()}
        assert len(deleted) == (count or 0)
        await self.records.put_many({key: self.rows[key] for key in deleted})
        return Outcome(found, None if count is None else deleted)


def searches(kind: Kind, table: Table, chance: Random) -> Iterator[tuple[str, Any, Any, bool]]:
    """A side, a bound, its meaning or None, and whether an index with a `type` must accept it."""

    def value() -> Any:
        stored = chance.choice([*table.rows.values()]).x
        return chance.choice([stored, stored, kind.make(chance)])

    for form in (lambda same: same, *kind.right):
        x = value()
        yield chance.choice([*COMPARISONS]), table.bound(form(x)), table.bound(x), True
    is_needed = table.names == "x" and kind.type is date
    for between in kind.between:
        pair = between(value())
        bound, meaning = ((one,) if table.names == "xn" else table.bound(one) for one in pair)
        yield chance.choice(["start", "end"]), bound, meaning, is_needed
    for wrong in kind.wrong:
        bound = table.bound(wrong(value()) if callable(wrong) else wrong)
        yield chance.choice(["start", "end"]), bound, None, False
        if kind.type is not UUID or not isinstance(wrong, str):  # It can be a mistyped URL.
            yield "value", bound, None, False


@seeds(3)
@pytest.mark.parametrize("how", ["declared", "annotated", "function"])
@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.type.__name__)
@pytest.mark.slow
async def test_a_search_selects_what_its_bounds_mean_or_objects(
    memory: KV, kind: Kind, how: str, seed: int
) -> None:
    chance = Random(seed)
    for names in ("x", "nx", "xn"):
        table = Table(memory, kind, how, names, chance)
        await table.records.put_many(table.rows)
        for side, bound, meaning, is_needed in searches(kind, table, chance):
            outcome = await table.run({side: bound})
            if meaning is None:
                is_word = side == "value" and bound in ("undefined", "nan")
                assert outcome in ((None, None), (set(), None))[: 1 + is_word], (side, bound)
            elif is_needed or how == "annotated" or outcome.found is not None:
                expected = table.select(side, meaning)
                assert outcome == (expected, expected), (side, bound)

        x = kind.make(chance)
        for side in ("start", "end") if names == "xn" else ():  # A first value without its tuple.
            outcome = await table.run({side: x})
            assert outcome.deleted in (None, table.select(side, (x,))), (side, x)
            assert outcome.deleted == outcome.found
        if kind.has_open_end and how == "annotated" and names == "nx":
            for last in ("~", "\uffff"):
                outcome = await table.run({"start": (1,), "end": (1, last)})
                assert outcome == ({"1", "3"}, {"1", "3"})


async def test_a_declared_type_refuses_empty_text_and_a_wrong_date_in_a_tuple(memory: KV) -> None:
    indexes = {"n": Index("n", type=int), "both": Index(("n", "day"), type=(int, date))}
    rows = Collection(memory, "row", indexes=indexes)
    for index, start in (("n", ""), ("both", (1, "2030-2-1"))):
        with pytest.raises(InvalidArgument, match="does not accept"):
            await rows.find(index, start=start)


@pytest.mark.parametrize("first", [(), ("ann",)])
async def test_without_a_type_the_entries_show_a_bound_of_another_class(
    memory: KV, first: tuple[str, ...]
) -> None:
    def whole(last: Any) -> Any:
        return (*first, last) if first else last

    values = [5, NOON, "5"]
    for (at, stored), bound, side in product(enumerate(values), values, ("start", "end")):
        index = Index(lambda _, stored=stored: whole(stored))
        events = Collection(memory, f"events{at}", indexes={"at": index})
        await events.put(1, {})
        try:
            deleted = await events.delete_all("at", **{side: whole(bound)})
        except InvalidArgument:
            assert bound is not stored
        else:
            assert deleted == (bound is stored and side == "start"), (stored, side, bound)
        await events.put(1, {})
        if not first:
            assert await events.delete_all("at", start="\0" if stored == "5" else "") == 1
        else:
            assert await events.delete_all("at", start=whole(0), end=whole("\uffff")) == 1


@pytest.mark.parametrize("by", ["n", ("team", "n"), operator.itemgetter("team", "n")])
async def test_nothing_is_deleted_if_only_a_later_page_has_another_class(
    memory: KV, by: Any
) -> None:
    rows = Collection(memory, "row", indexes={"i": Index(by)})
    await rows.put_many({n: {"team": "a", "n": n} for n in [*range(130), "five"]})
    await rows.put("last", {"team": "b", "n": 1})
    start = 1 if by == "n" else ("a", 1)
    with pytest.raises(InvalidArgument, match="does not fit"):
        await rows.delete_all("i", start=start)
    assert await rows.count() == 132
    await rows.delete("five")
    assert await rows.delete_all("i", start=start) == 130


async def test_times_that_an_index_has_as_text_need_a_reindex(memory: KV) -> None:
    await Collection(memory, "log", indexes={"at": Index("at", type=str)}).put(
        1, {"at": NOON.isoformat()}
    )
    model = create_model("Line", at=(datetime, ...))
    log = Collection(memory, "log", type=model, indexes={"at": Index("at")})
    with pytest.raises(kvorum.IndexIncomplete, match="call reindex"):
        await log.delete_all("at", end="2030-01-01T13")
    await log.reindex()
    assert await log.delete_all("at", end=NOON.replace(hour=13)) == 1
