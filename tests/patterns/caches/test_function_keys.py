"""The default keys of cached functions, and the warnings of a cache."""

import os
import subprocess
import sys
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from hashlib import sha256
from http import HTTPStatus
from itertools import count
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
from django.utils.functional import SimpleLazyObject
from fastapi import Query

import kvorum
from kvorum import InvalidArgument, SyncKV
from kvorum.patterns.shared.mistakes import warn_once
from kvorum.patterns.sync import Cache


@dataclass
class Book:
    title: str


@pytest.fixture
def cache(sync_kv: SyncKV) -> Cache[Any]:
    warn_once.cache_clear()
    return Cache(sync_kv, "pages", ttl=60)


def test_only_the_same_call_shares_a_result(cache: Cache[Any]) -> None:
    numbers = count()

    @cache.cached()
    def number(value: object, page: int = 1, **more: int) -> int:
        return next(numbers)

    @cache.cached()
    def other(value: object, page: int = 1, **more: int) -> int:
        return -1

    values: list[object] = [
        *(1, "1", 1.0, True, Decimal(1), b"1", None, 200, HTTPStatus.OK, "\ud800", timedelta(1)),
        *([1], {1}, {1: 1}, {"1": 1}, [[1, 1]], ["decimal", "1"], UUID(int=1), str(UUID(int=1))),
        *(date(2026, 1, 2), datetime(2026, 1, 2, tzinfo=UTC), "2026-01-02"),
    ]
    assert [number(one, a=1, b=2) for one in values] == list(range(len(values)))
    assert [number(b=2, a=1, page=1, value=one) for one in values] == list(range(len(values)))
    assert other(1, a=1, b=2) == -1


@pytest.mark.slow
def test_a_key_is_equal_in_all_processes_and_versions(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(
        "from kvorum.patterns.cache.function_keys import key_function\n"
        "def search(words, page=1): ...\n"
        "print(key_function(search, 'pages', search, None)[0]({'a', 'b', 'c'})[0])"
    )
    digest = sha256(b'{"page": 1, "words": ["set", "a", "b", "c"]}').hexdigest()
    for seed, start in enumerate((["shop.py"], ["-m", "shop"], ["-c", "import shop"])):
        environment = os.environ | {"PYTHONHASHSEED": str(seed)}
        key = subprocess.check_output([sys.executable, *start], cwd=tmp_path, env=environment)
        assert key.decode() == f"shop.search:{digest}\n"


def test_objects_that_a_key_cannot_describe_are_refused(cache: Cache[Any]) -> None:
    def page(user: object) -> None: ...

    for value in (object(), [Book("Emma")], OrderedDict(a=1)):
        with pytest.raises(InvalidArgument, match=r"argument 'user' .* key=lambda"):
            cache.cached()(page)(value)
    functions: list[Any] = [lambda: 1, partial(page, 1), Path().exists]
    for function in functions:
        with pytest.raises(InvalidArgument, match="no unique name"):
            cache.cached()(function)
    with pytest.raises(InvalidArgument, match="not bool"):
        cache.get(True)


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"key": "profile:{user}"}, "key=lambda user:"),
        ({"key": "profile"}, "its key is constant"),
        ({"tags": ["user:{user.id}"]}, "tags=lambda user:"),
    ],
)
def test_a_key_or_tag_that_ignores_an_argument_is_reported_once(
    cache: Cache[Any], caplog: pytest.LogCaptureFixture, options: dict[str, Any], advice: str
) -> None:
    @cache.cached(**options)
    def profile(user: str) -> str:
        return user

    for user in ("ann", "bob", "eve"):
        profile(user)
    [warning] = caplog.messages
    assert advice in warning


def test_a_constant_key_suits_one_object(
    cache: Cache[Any], caplog: pytest.LogCaptureFixture
) -> None:
    class Shop:
        @cache.cached(key="{shop}:top", tags=["{shop}"])
        def top(self, limit: int = 1) -> list[Book]:
            return [Book("Emma")] * limit

    shop = Shop()
    assert shop.top() == shop.top(limit=1) == [Book("Emma")]
    assert vars(Shop.top)["forget"](shop)
    assert not caplog.messages
    Shop().top()
    assert "its key is constant" in caplog.text


def test_a_constant_key_loads_no_lazy_argument(cache: Cache[Any]) -> None:
    @cache.cached(key="menu")
    def menu(user: object, context: dict[str, object]) -> str:
        return "home"

    user = SimpleLazyObject(lambda: pytest.fail("the user was loaded"))
    assert menu(user, {"user": user}) == "home"


def test_closures_that_share_keys_are_reported(
    cache: Cache[Any], caplog: pytest.LogCaptureFixture
) -> None:
    def view(user: str) -> str:
        @cache.cached()
        def profile() -> str:
            return user

        return profile()

    assert view("ann") == "ann"
    assert not caplog.messages
    assert [view("bob"), view("eve")] == ["bob", "eve"]
    [warning] = caplog.messages
    assert "enclosing function" in warning


def test_the_same_function_can_be_cached_several_times(cache: Cache[Any]) -> None:
    for _ in range(2):

        @cache.cached()
        def double(number: int) -> int:
            return 2 * number

        assert double(1) == 2
    assert cache.statistics.hits == 1


def test_functions_of_other_stores_and_caches_are_independent() -> None:
    def hits_of_application(kv: SyncKV, name: str) -> int:
        cache = Cache(kv, name, ttl=60)

        @cache.cached()
        def title() -> str:
            return name

        assert title() == title() == name
        return cache.statistics.hits

    for _ in range(2):
        with kvorum.open_sync("memory:") as kv:
            assert hits_of_application(kv, "shop") == hits_of_application(kv, "blog") == 1


def test_ignored_arguments_are_no_part_of_the_key(cache: Cache[Any]) -> None:
    @cache.cached(ignore=["database"])
    def name_of(database: Book, user: int) -> str:
        return f"{database.title} {user}"

    assert name_of(Book("a"), 1) == name_of(Book("b"), 1) == "a 1"
    assert name_of(Book("b"), 2) == "b 2"
    assert (name_of.forget(user=1), name_of.forget(None, 2)) == (True, True)
    assert name_of(Book("c"), 1) == "c 1"
    with pytest.raises(TypeError, match="'user'"):
        name_of.forget(database=None)


def test_forget_takes_the_arguments_with_or_without_the_ignored_ones(cache: Cache[Any]) -> None:
    computed = []

    class Shop:
        @cache.cached(ignore=["self"])
        def titles(self, page: int = 1) -> None:
            computed.append(page)

    @cache.cached(ignore=["database"])
    def authors(database: object, page: int = 1) -> None:
        computed.append(-page)

    def computed_after(forget: Callable[..., bool], *args: object, **kwargs: object) -> list[int]:
        assert forget(*args, **kwargs)
        computed.clear()
        for page in (1, 2):
            shop.titles(page), authors(shop, page)
        return computed

    shop = Shop()
    shop.titles(), shop.titles(2), authors(shop), authors(shop, 2)
    forget = Shop.__dict__["titles"].forget
    assert computed_after(forget, 2) == [2]
    assert computed_after(forget, shop, 2) == [2]
    assert computed_after(forget, None, 2) == [2]
    assert computed_after(forget, self=shop, page=2) == [2]
    assert computed_after(forget, shop) == [1]
    assert computed_after(forget, None) == [1]
    assert computed_after(authors.forget, shop, 2) == [-2]
    assert computed_after(authors.forget, shop) == [-1]
    # The 2 can stand for the database or be the page. No outdated entry may stay.
    assert computed_after(authors.forget, 2) == [-1, -2]


def test_forget_takes_the_arguments_of_a_call_of_a_method(cache: Cache[Any]) -> None:
    class Shop:
        @cache.cached(ignore=["self", "database"])
        def titles(self, database: object, page: int = 1) -> int:
            return page

    class Shelf(Enum):
        NEW = "new"

        @cache.cached(ignore=["self"])
        def titles(self, page: int = 1) -> int:
            return page

    Shop().titles(object(), 2), Shelf.NEW.titles()
    assert vars(Shop)["titles"].forget(object(), 2)
    assert vars(Shelf)["titles"].forget(Shelf.NEW)


def test_forget_asks_for_the_value_of_a_parameter_of_fastapi(cache: Cache[Any]) -> None:
    @cache.cached()
    def books(page: int = Query(1)) -> int:
        return page

    books(page=1)
    with pytest.raises(InvalidArgument, match=r"Query: .* as in page=") as raised:
        books.forget()
    assert "ignore" not in str(raised.value)
    assert books.forget(page=1)


def test_functions_can_differ_in_the_default_of_an_ignored_parameter(cache: Cache[Any]) -> None:
    for table in ("customers", "products"):

        @cache.cached(ignore=["source"])
        def read(source: str = table) -> str:
            return source

        assert read() == table


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"ignore": ["sesion"]}, "no parameter"),
        ({"ignore": "session"}, "must be a list"),
        ({"ignore": ["session"], "key": "a"}, "either key or ignore"),
    ],
)
def test_a_wrong_ignore_is_refused(cache: Cache[Any], options: dict[str, Any], reason: str) -> None:
    def page(session: object) -> None: ...

    with pytest.raises(InvalidArgument, match=reason):
        cache.cached(**options)(page)


def test_models_that_are_read_as_dicts_are_reported(
    sync_kv: SyncKV, cache: Cache[Any], caplog: pytest.LogCaptureFixture
) -> None:
    books = [Book("Emma")]
    with pytest.raises(InvalidArgument, match="would be read as a dict"):
        cache.get_or_compute("top", lambda: books)
    Cache(sync_kv, "pages", ttl=60).set("top", books)
    assert Cache(sync_kv, "pages", ttl=60, type=list[Book]).get("top") == books
    assert cache.get_or_compute("top", list, type=list[Book]) == books
    assert not caplog.messages
    assert cache.get("top") == cache.get("top") == [{"title": "Emma"}]
    [warning] = caplog.messages
    assert "type=list[Book]" in warning
