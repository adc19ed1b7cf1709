"""The default keys of cached functions, and the decorations and calls that are refused."""

import os
import re
import subprocess
import sys
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial, wraps
from hashlib import sha256
from http import HTTPStatus
from itertools import count, permutations
from pathlib import Path
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from django.utils.functional import SimpleLazyObject
from fastapi import Query
from markupsafe import Markup

from kvorum import InvalidArgument, SyncKV
from kvorum.patterns.sync import Cache


@dataclass
class Book:
    title: str


@pytest.fixture
def cache(sync_kv: SyncKV) -> Cache[Any]:
    return Cache(sync_kv, "pages", ttl=60)


def test_only_the_same_call_shares_a_result(cache: Cache[Any]) -> None:
    numbers = count()

    @cache.cached(ignore=["numbers"])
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
    assert [number(a=1, b=2, page=1, value=one) for one in values] == list(range(len(values)))
    assert other(1, a=1, b=2) == -1


@pytest.mark.slow
def test_a_key_is_equal_in_all_processes_and_versions(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(
        "from kvorum.patterns.cache.functions import FunctionCalls\n"
        "def search(words, page=1): return [word in {'x', 'y', 'z'} for word in words][:5]\n"
        "key = FunctionCalls(search, None, (), (), None).key([{'a', 'b', 'c'}], {})\n"
        "print(key, key.call)"
    )
    digest = sha256(b'{"page": 1, "words": ["set", "a", "b", "c"]}').hexdigest()
    printed = set()
    for seed, start in enumerate((["shop.py"], ["-m", "shop"], ["-c", "import shop"])):
        environment = os.environ | {"PYTHONHASHSEED": str(seed)}
        key = subprocess.check_output([sys.executable, *start], cwd=tmp_path, env=environment)
        printed.add(key.decode())
    assert [one.split()[0] for one in printed] == [f"shop.search:{digest}"]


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


class Price(int):
    currency: object

    @classmethod
    def of(cls, currency: object) -> Price:
        price = cls(5)
        price.currency = currency
        return price

    def __repr__(self) -> str:
        return f"5 {self.currency}"


def show(*values: object, **options: object) -> str:
    return repr((values, options))


NOON = datetime(2030, 1, 14, 12, tzinfo=UTC)
ZONES = UTC, ZoneInfo("Europe/London"), ZoneInfo("Africa/Accra"), timezone(timedelta(), "WET")


@pytest.mark.parametrize(
    "twins",
    [
        [*(NOON.replace(tzinfo=zone) for zone in ZONES), NOON.replace(fold=1)],
        ["<b>", Markup("<b>")],
        [("a", Markup("a")), (Markup("a"), "a"), ["a", "a"], ("a", "a")],
        [{"a"}, {Markup("a")}, frozenset("a")],
        [{"a": 1, "b": 2}, {"b": 2, "a": 1}, {Markup("a"): 1, "b": 2}],
        [5, Price.of("EUR"), Price.of("USD")],
    ],
)
def test_equal_arguments_with_other_details_have_their_own_results(
    cache: Cache[Any], twins: list[object]
) -> None:
    cached = cache.cached()(show)
    for first, second in permutations(twins, 2):
        assert [cached(first), cached(second)] == [show(first), show(second)]
        hits = cache.statistics.hits
        assert (cached(second), cache.statistics.hits) == (show(second), hits + 1)
        assert cached.forget(first)


def test_the_order_of_keyword_arguments_counts_if_the_function_sees_it(cache: Cache[Any]) -> None:
    cached = cache.cached()(show)
    assert [cached(a=1, b=2), cached(b=2, a=1)] == [show(a=1, b=2), show(b=2, a=1)]


def test_an_argument_with_hidden_data_is_refused(cache: Cache[Any]) -> None:
    class Zone(tzinfo):
        def utcoffset(self, time: datetime | None) -> timedelta | None:
            return time and timedelta()

    for value in (Price.of(object()), NOON.replace(tzinfo=Zone())):
        with pytest.raises(InvalidArgument, match="cannot be a part of a key"):
            cache.cached()(show)(value)


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"key": "profile:{user}"}, "key=lambda user: f'profile:{user}'"),
        ({"key": "profile"}, "key=lambda *_, **__"),
        ({"tags": ["user:{user.id}"]}, "tags=lambda user: [f'user:{user.id}']"),
        ({"tags": ["user:{}"]}, "not templates"),
        ({"key": lambda user: "profile:{user}"}, "f'profile:{user}'"),
        ({"key": lambda u: "profile:{u}"}, "key=lambda u: f'profile:{u}'"),
        ({"tags": lambda u: ["user:{u}"]}, "tags=lambda u: [f'user:{u}']"),
        ({"tags": lambda user: ["all", "user:{user}"]}, "f'user:{user}'"),
        ({"tags": lambda user: ["a", "b", "user:{user}"]}, "f'user:{user}'"),
    ],
)
def test_a_key_or_tag_that_ignores_an_argument_is_refused(
    cache: Cache[Any], options: dict[str, Any], advice: str
) -> None:
    def profile(user: str) -> None: ...

    with pytest.raises(InvalidArgument, match=re.escape(advice)):
        cache.cached(**options)(profile)("ann")


def test_other_braces_are_text(cache: Cache[Any]) -> None:
    @cache.cached(key=lambda user: f"profile:{user}", tags=["{shop}"])
    def profile(user: str) -> str:
        return user

    @cache.cached(key="{shop}:top", tags=["{}"])
    def top() -> int:
        return 1

    assert (profile("{user}"), top(), cache.get("{shop}:top")) == ("{user}", 1, 1)


def test_functions_with_one_key_of_their_own_do_not_share_results(cache: Cache[Any]) -> None:
    text, number = (cache.cached(key=lambda value: value)(one) for one in (show, len))
    assert (text("a"), number("a"), text("a")) == (show("a"), 1, show("a"))
    cache.set("a", 7)
    assert number("a") == 7


def in_language(language: str) -> Callable[[Any], Any]:
    def decorate(function: Any) -> Any:
        @wraps(function)
        def call() -> str:
            return f"{language} {function()}"

        return call

    return decorate


@in_language("en")
def title() -> str:
    return "home"


def test_variables_around_a_function_are_refused_unless_they_are_ignored(cache: Cache[Any]) -> None:
    user = SimpleLazyObject(lambda: pytest.fail("the user was loaded"))

    def inbox() -> str:
        return f"{user}"

    def early() -> str:
        return late

    for function, names in [
        (inbox, ["user"]),
        (early, ["late"]),
        (in_language("de")(show), ["language"]),
        (in_language("de")(title), ["language"]),
        (in_language("de")(inbox), ["language", "user"]),
        (lru_cache(show), ["_lru_cache_wrapper"]),
    ]:
        with pytest.raises(InvalidArgument, match=re.escape(f"pass ignore={names}")):
            cache.cached()(function)
        cache.cached(ignore=names)(function)
        cache.cached(key=lambda: "chosen")(function)
    with pytest.raises(InvalidArgument, match="whatever the value of user"):
        cache.cached(key="inbox")(inbox)
    late = "late"


def test_what_is_the_same_for_all_callers_needs_no_ignore(cache: Cache[Any]) -> None:
    scope = {"__name__": "views", "cache": cache, "in_language": in_language}
    exec("@cache.cached()\n@in_language('de')\ndef page(): return 'home'", scope)
    assert (scope["page"](), cache.cached()(title)()) == ("de home", "en home")
    module = os

    @cache.cached()
    def depth(number: int) -> int:
        return depth(number - 1) + len(module.sep) if number else 0

    def result_with(helper: Callable[[], str]) -> str:
        @cache.cached()
        def result() -> str:
            return helper()

        return result()

    assert (depth(2), result_with(show), result_with(title)) == (2, show(), "en home")


def test_a_class_body_cannot_cache_variants_of_one_function(cache: Cache[Any]) -> None:
    scope: dict[str, Any] = {"__name__": "views", "cache": cache, "in_language": in_language}
    exec("class Site:\n @cache.cached()\n @in_language('de')\n def page(): return 'home'", scope)
    assert scope["Site"].page() == "de home"
    source = "class Shop:\n def page(): ...\n german = cache.cached()(in_language('de')(page))"
    with pytest.raises(InvalidArgument, match=re.escape("pass ignore=['language']")):
        exec(source + "\n french = cache.cached()(in_language('fr')(page))", scope)


def test_a_decorator_cannot_cache_variants_of_its_function(cache: Cache[Any]) -> None:
    def translated(page: Callable[[], str]) -> dict[str, Any]:
        return {one: cache.cached()(in_language(one)(page)) for one in ("de", "fr")}

    scope: dict[str, Any] = {"__name__": "views", "cache": cache, "translated": translated}
    with pytest.raises(InvalidArgument, match=re.escape("pass ignore=['language']")):
        exec("@translated\ndef page(): return 'home'", scope)
    exec("@cache.cached(key=lambda: 'outer')\n@cache.cached()\ndef one(): return 1", scope)
    exec("@cache.cached()\n@cache.cached(key=lambda: 'inner')\ndef two(): return 2", scope)
    assert (scope["one"](), scope["two"]()) == (1, 2)


def test_a_decorator_of_wrapt_cannot_hide_its_variables(cache: Cache[Any]) -> None:
    wrapt = pytest.importorskip("wrapt")

    def page() -> str:
        return "home"

    language = "de"
    translated = wrapt.FunctionWrapper(page, lambda wrapped, *_: f"{language} {wrapped()}")
    with pytest.raises(InvalidArgument, match=re.escape("pass ignore=['FunctionWrapper']")):
        cache.cached()(translated)
    assert cache.cached(ignore=["FunctionWrapper"])(translated)() == "de home"


def test_the_functions_of_a_factory_differ_in_the_value_of_each_variable(cache: Cache[Any]) -> None:
    def converter(source: type, target: type) -> Callable[[int], str]:
        @cache.cached()
        def convert(number: int) -> str:
            return repr(target(source(number)))

        return convert

    assert (converter(int, float)(1), converter(float, int)(1)) == ("1.0", "1")


def test_each_decorator_counts_if_their_variables_have_one_name(cache: Cache[Any]) -> None:
    def read_as(kind: Any) -> Callable[[Any], Any]:
        return lambda function: wraps(function)(lambda: kind(function()))

    def one() -> int:
        return 1

    for kind in (int, str):
        assert cache.cached()(read_as(kind)(read_as(float)(one)))() == kind(1.0)
    with pytest.raises(InvalidArgument, match=re.escape("pass ignore=['kind']")):
        cache.cached()(read_as("{} EUR".format)(read_as(float)(one)))


def test_a_decorator_without_wraps_does_not_merge_functions(cache: Cache[Any]) -> None:
    def logged(function: Callable[[], str]) -> Callable[[], str]:
        def call() -> str:
            return function()

        return call

    @cache.cached(ignore=["function"])
    @logged
    def home() -> str:
        return "home"

    @cache.cached(ignore=["function"])
    @logged
    def about() -> str:
        return "about"

    assert (home(), about()) == ("home", "about")


def test_a_function_that_is_defined_again_gets_only_its_own_results(cache: Cache[Any]) -> None:
    scope: dict[str, Any] = {"__name__": "notebook", "cache": cache}
    for lines, (result, hits) in enumerate([(1, 0), (2, 0), (2, 1), (1, 2)]):
        exec("\n" * lines + f"@cache.cached()\ndef read(): return {result}", scope)
        assert (scope["read"](), cache.statistics.hits) == (result, hits)


@pytest.mark.parametrize("owner", ["if True:\n", "class Site:\n"])
def test_a_reload_can_define_a_decorated_function_again(cache: Cache[Any], owner: str) -> None:
    scope: dict[str, Any] = {"__name__": "notebook", "cache": cache, "in_language": in_language}
    exec(owner + " def page(): ...", scope)
    for hits, language in enumerate(["de", "de", "fr"], 1):
        decorators = f" @cache.cached()\n @in_language({language!r})\n"
        exec(owner + decorators + " def page(): return 'home'", scope)
        page = scope["Site"].page if "Site" in scope else scope["page"]
        assert (page(), page(), cache.statistics.hits) == (f"{language} home",) * 2 + (hits,)


@pytest.mark.parametrize(
    "body",
    [
        " @cache.cached()\n @in_language(one)\n def page(): ...",
        " @in_language(one)\n def page(): ...\n pages[one] = cache.cached()(page)",
        " def page(): ...\n pages[one] = cache.cached()(in_language(one)(page))",
        " @in_language(one)\n def page(): ...\n pages[one] = cache.cached()(page)()",
    ],
)
def test_a_loop_cannot_cache_variants_of_one_function(cache: Cache[Any], body: str) -> None:
    scope = {"__name__": "views", "cache": cache, "in_language": in_language, "pages": {}}
    with pytest.raises(InvalidArgument, match=re.escape("pass ignore=['language']")):
        exec("for one in 'de', 'fr':\n" + body, scope)


def test_a_request_cannot_cache_its_own_variant_of_a_function(cache: Cache[Any]) -> None:
    def translated(page: Callable[[], str]) -> Callable[[str], str]:
        return lambda language: cache.cached()(in_language(language)(page))()

    scope: dict[str, Any] = {"__name__": "views", "translated": translated}
    exec("@translated\ndef page(): return 'home'", scope)
    assert scope["page"]("de") == "de home"
    with pytest.raises(InvalidArgument, match=re.escape("pass ignore=['language']")):
        scope["page"]("fr")


def test_the_same_function_can_be_cached_several_times(cache: Cache[Any]) -> None:
    for _ in range(2):

        @cache.cached()
        def double(number: int) -> int:
            return 2 * number

        assert double(1) == 2
    assert cache.statistics.hits == 1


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
        @cache.cached(ignore=["self", "computed"])
        def titles(self, page: int = 1) -> None:
            computed.append(page)

    @cache.cached(ignore=["database", "computed"])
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


def test_models_are_not_returned_as_dicts(sync_kv: SyncKV, cache: Cache[Any]) -> None:
    books = [Book("Emma")]
    with pytest.raises(InvalidArgument, match="would be read as a dict"):
        cache.get_or_compute("top", lambda: books)
    Cache(sync_kv, "pages", ttl=60).set("top", books)
    assert Cache(sync_kv, "pages", ttl=60, type=list[Book]).get("top") == books
    assert cache.get_or_compute("top", list, type=list[Book]) == books
    for read in (partial(cache.get, "top"), partial(cache.get_many, ["top"])):
        with pytest.raises(InvalidArgument, match=r"type=list\[Book\]"):
            read()
    assert Cache(sync_kv, "pages", ttl=60, type="json").get("top") == [{"title": "Emma"}]
