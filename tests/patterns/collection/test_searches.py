"""Searches with a prefix and bounds, and searches that do not fit their index."""

import re
from functools import partial
from itertools import product
from typing import Any
from uuid import UUID

import pytest
from pydantic import BaseModel

from kvorum import KV, InvalidArgument
from kvorum.limits import MAX_PAGE_BYTES
from kvorum.patterns import Collection, Index, Paginator


class User(BaseModel):
    name: str
    age: int
    team: UUID = UUID(int=1)
    size: tuple[int, int] = (1, 2)
    code: int | str = 1


ROWS = list(product(("kim", "lee", "leeds", "zed"), (7, 30)))


@pytest.fixture
async def users(memory: KV) -> Collection[User]:
    indexes = {name: Index(name, ignore_case=True) for name in User.model_fields}
    users = Collection(
        memory, "user", type=User, indexes=indexes | {"both": Index(("name", "age"))}
    )
    await users.put_many(enumerate(User(name=name, age=age) for name, age in ROWS))
    return users


@pytest.mark.parametrize(
    ("index", "bounds", "expected"),
    [
        ("both", {"prefix": ("lee",), "start": ("lee", 30)}, "3"),
        ("both", {"prefix": ("lee",), "end": ("lee", 30)}, "2"),
        ("name", {"prefix": "LE", "start": "Leed"}, "45"),
        ("name", {"prefix": "le", "start": "a", "end": "leed"}, "23"),
        ("name", {"prefix": "le", "start": "m"}, ""),
        ("name", {"prefix": "", "start": "m"}, "67"),
    ],
)
async def test_a_prefix_confines_a_range(
    users: Collection[User], index: str, bounds: Any, expected: str
) -> None:
    found = [one.key async for one in users.scan(index, **bounds, page_size=1, reverse=True)]
    assert ("".join(found[::-1]), await users.count(index, **bounds)) == (expected, len(expected))


async def test_a_bound_must_begin_with_a_tuple_prefix(users: Collection[User]) -> None:
    for bound in (30, (30,), ("leeds", 30)):
        with pytest.raises(InvalidArgument, match="must begin with the prefix"):
            await users.find("both", prefix=("lee",), start=bound)


@pytest.mark.parametrize(
    ("index", "bounds", "advice"),
    [
        ("age", {"value": "30"}, "convert the str to int"),
        ("age", {"end": "18"}, "convert the str to int"),
        ("both", {"value": (7, "lee")}, "convert the int to str"),
        ("both", {"value": ("lee",)}, "prefix=(name,)"),
        ("both", {"prefix": "lee"}, "prefix=(name,)"),
        ("name", {"value": ("kim", "lee")}, "once for each value"),
    ],
)
async def test_a_search_that_does_not_fit_is_refused(
    users: Collection[User], index: str, bounds: Any, advice: str
) -> None:
    for call in (users.find, users.count, users.delete_all):
        with pytest.raises(InvalidArgument, match=f"does not fit.*{re.escape(advice)}"):
            await call(index, **bounds)
    assert await users.count() == len(ROWS)


async def test_a_correct_search_without_a_result_is_accepted(users: Collection[User]) -> None:
    for index, value in (("team", "mistyped"), ("size", (2, 3)), ("code", "x"), ("age", 1)):
        assert await users.count(index, value) == 0
    assert await users.count("age", "ann") == 0
    assert await users.count("both", start="", end=("lee",)) == 2


@pytest.mark.parametrize(("right", "wrong"), [(int, str), (str, int)])
async def test_without_a_type_the_entries_show_that_a_number_has_another_class(
    memory: KV, right: Any, wrong: Any
) -> None:
    orders = Collection(memory, "order", indexes={"by": Index("by"), "both": Index(("by", "n"))})
    await orders.put(1, {"by": right(42), "n": "a"})
    for index, bounds in (
        ("by", {"value": wrong(42)}),
        ("by", {"start": wrong(41)}),
        ("by", {"end": wrong(43)}),
        ("both", {"prefix": (wrong(42),)}),
    ):
        with pytest.raises(InvalidArgument, match="does not fit"):
            await orders.count(index, **bounds)
    for bounds in ({"value": right(7)}, {"value": "guest"}, {"start": right(43)}):
        assert await orders.count("by", **bounds) == 0


async def test_a_call_without_a_limit_returns_all_records(memory: KV) -> None:
    orders = Collection(memory, "order", indexes={"by": Index("by", type=int)})
    await orders.put_many({n: {"by": 7} for n in range(101)})
    assert len(await orders.find("by", 7)) == len(await orders.list()) == 101
    await orders.put_many({n: {"by": 7, "text": "a" * (MAX_PAGE_BYTES // 5)} for n in range(5)})
    for call in (partial(orders.find, "by", 7), orders.list):
        assert len(await call()) == len(await call(limit=101)) == 101


@pytest.mark.parametrize("reverse", [False, True])
async def test_a_record_with_several_selected_values_appears_once(
    memory: KV, reverse: bool
) -> None:
    people = Collection(memory, "people", indexes={"skill": Index("skills", type=str)})
    await people.put_many(enumerate({"skills": [*one]} for one in ("abd", "bc", "ace", "d", "e")))
    bounds: dict[str, Any] = {"start": "b", "end": "e"}
    first = await people.find("skill", **bounds, limit=3, reverse=reverse)
    rest = await people.find("skill", **bounds, cursor=first.cursor, reverse=reverse)
    scanned = [one async for one in people.scan("skill", **bounds, page_size=1, reverse=reverse)]
    assert (len(first), scanned) == (3, [*first, *rest])
    assert "".join(one.key for one in scanned) == ("3021" if reverse else "0123")
    assert len(await Paginator(memory, index="people:skill", reverse=reverse).page()) == 5
    assert await people.count("skill", **bounds) == await people.delete_all("skill", **bounds) == 4


async def test_a_scan_does_not_return_a_record_again_that_its_loop_has_moved(memory: KV) -> None:
    staff = Collection(memory, "staff", indexes={"pay": Index("pay", type=int)})
    await staff.put_many({n: {"pay": n} for n in range(5)})
    async for one in staff.scan("pay", end=100, page_size=2):
        await staff.update(one.key, {"pay": one.value["pay"] + 10})
    assert [one.value["pay"] for one in await staff.list()] == [10, 11, 12, 13, 14]


async def test_a_transaction_refuses_a_search_which_its_commit_would_not_check(
    users: Collection[User], memory: KV
) -> None:
    await users.count("age", 30)  # Later searches make all their calls in other tasks.
    for call in (users.find, users.count, users.delete_all):
        with pytest.raises(InvalidArgument, match="no part of the transaction"):
            await memory.transaction().run(lambda _, call=call: call("age", 30))
