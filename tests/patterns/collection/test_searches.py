"""Searches with a prefix and bounds, and searches that do not fit their index."""

from itertools import product
from typing import Any
from uuid import UUID

import pytest
from pydantic import BaseModel

from kvorum import KV, InvalidArgument
from kvorum.patterns import Collection, Index
from kvorum.patterns.shared.mistakes import warn_once


class User(BaseModel):
    name: str
    age: int
    team: UUID = UUID(int=1)
    size: tuple[int, int] = (1, 2)
    code: int | str = 1


ROWS = list(product(("kim", "lee", "leeds", "zed"), (7, 30)))


@pytest.fixture
async def users(memory: KV) -> Collection[User]:
    warn_once.cache_clear()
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
async def test_a_search_that_does_not_fit_warns_once_and_deletes_nothing(
    users: Collection[User], caplog: pytest.LogCaptureFixture, index: str, bounds: Any, advice: str
) -> None:
    assert len(await users.find(index, **bounds)) == await users.count(index, **bounds)
    with pytest.raises(InvalidArgument, match="does not fit"):
        await users.delete_all(index, **bounds)
    assert [advice in message for message in caplog.messages] == [True]
    assert await users.count() == len(ROWS)


async def test_a_correct_search_does_not_warn(
    users: Collection[User], caplog: pytest.LogCaptureFixture
) -> None:
    for index, value in (("team", "mistyped"), ("size", (2, 3)), ("code", "x"), ("age", 1)):
        assert await users.count(index, value) == 0
    assert await users.count("both", start="", end=("lee",)) == 2
    assert caplog.messages == []
