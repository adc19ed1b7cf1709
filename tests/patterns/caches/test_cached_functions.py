"""Cached functions: a hit returns the same type as the function, and no function waits for
itself."""

import asyncio
import sys
import typing
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, TypeAliasType, TypedDict

import flask
import msgspec
import pytest
import typing_extensions
from django.http import HttpResponse
from fastapi import Depends, FastAPI, Response
from httpx import ASGITransport, AsyncClient
from pydantic import BaseModel, JsonValue

import kvorum
from kvorum import KV, Codec, InvalidArgument
from kvorum.codecs import ValueType
from kvorum.codecs.codecs import _codec_of_annotation
from kvorum.patterns import Cache, sync
from kvorum.patterns.shared.mistakes import warn_once
from tests.support.eventually import DEADLINE_SECONDS

if TYPE_CHECKING:
    from decimal import Decimal


class User(BaseModel):
    name: str


class Admin(User):
    pass


class Profile(TypedDict):
    name: str


class Point(msgspec.Struct):
    x: float


ANN, POINT = User(name="ann"), Point(1.5)


async def one() -> User:
    return ANN


async def point() -> Point:
    return POINT


async def many() -> dict[str, list[User | None]]:
    return {"all": [ANN, None]}


def by_a_function_that_is_not_async() -> Awaitable[User]:
    return one()


async def known_to_type_checkers_alone() -> Decimal:
    return 5  # type: ignore[return-value]  # as far as the cache goes


@pytest.mark.parametrize("value_type", ["json", "msgpack"])
@pytest.mark.parametrize("function", [one, point, many, by_a_function_that_is_not_async])
async def test_a_hit_returns_a_model(
    memory: KV, function: Callable[[], Awaitable[Any]], value_type: ValueType
) -> None:
    cache = Cache(memory, "users", ttl=60, type=value_type)
    cached = cache.cached(key=lambda: "a")(function)
    assert await cached() == await cached() == await function()
    assert cache.statistics.hits == 1


async def test_other_values_are_read_with_the_type_of_the_cache(memory: KV) -> None:
    shouted = Codec[User]("loud", lambda user: user.name.encode(), lambda _: User(name="ANN"))
    users = Cache(memory, "users", ttl=60, type=shouted)
    for _ in range(2):
        assert await users.cached(key=lambda: "a")(one)() == User(name="ANN")
    cache = Cache(memory, "plain", ttl=60)

    @cache.cached(key=lambda: "a")
    async def without_annotation():
        return 1, ("a",)

    assert [await without_annotation() for _ in range(2)] == [(1, ("a",))] * 2
    for _ in range(2):
        assert await cache.cached(key=lambda: "b")(known_to_type_checkers_alone)() == 5
    assert cache.statistics.hits == 2


def returning(annotation: object, value: object) -> Callable[[], Awaitable[Any]]:
    async def function() -> Any:
        return value

    function.__annotations__["return"] = annotation
    return function


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (float, 0),
        (str, None),
        (Iterable[int], [1]),
        (dict[str, Any], {"a": [1.5, None]}),
        (Profile, {"name": "ann", "further": 1}),
        (JsonValue, {"a": [1]}),
        (TypeAliasType("Name", str | None), "ann"),
    ],
)
async def test_a_json_result_needs_no_pydantic(
    memory: KV, monkeypatch: pytest.MonkeyPatch, annotation: object, value: object
) -> None:
    monkeypatch.setitem(sys.modules, "pydantic", None)
    cache = Cache(memory, "plain", ttl=60)
    cached = cache.cached(key=lambda: "a")(returning(annotation, value))
    assert repr(await cached()) == repr(await cached()) == repr(value)
    assert cache.statistics.hits == 1


@pytest.mark.parametrize(
    ("value_type", "annotation", "value"),
    [
        ("json", User, Admin(name="ann")),
        ("json", list[User], [{"name": "ann"}]),
        ("json", Any, sys.version_info),
        ("json", "OnlyForTypeCheckers", (1, 2)),
        ("msgpack", tuple[int, int], (1, 2)),
        (User, User, Admin(name="ann")),
    ],
)
async def test_a_result_that_a_hit_would_change_is_returned_but_not_stored(
    memory: KV,
    caplog: pytest.LogCaptureFixture,
    value_type: ValueType,
    annotation: object,
    value: object,
) -> None:
    warn_once.cache_clear()
    cache = Cache(memory, "inexact", ttl=60, type=value_type)
    cached = cache.cached(key=lambda: "a")(returning(annotation, value))
    assert all(one is value for one in await asyncio.gather(cached(), cached(), cached()))
    assert await cached() is value
    assert not (await memory.list()).entries  # neither an entry nor a lease
    [warning] = caplog.messages
    assert "function is not cached" in warning


@pytest.mark.parametrize(
    ("annotation", "reason"),
    [(tuple[int, int], "needs the library pydantic"), ("Missing", "'Missing' is not defined")],
)
async def test_the_warning_says_why_a_correct_annotation_cannot_be_used(
    memory: KV,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    annotation: object,
    reason: str,
) -> None:
    _codec_of_annotation.cache_clear()
    monkeypatch.setitem(sys.modules, "pydantic", None)
    cached = Cache(memory, "plain", ttl=60).cached(key=lambda: "a")(returning(annotation, (1, 2)))
    assert await cached() == (1, 2)
    assert reason in caplog.text


@pytest.mark.parametrize("value", [[ANN], {1, 2}])
async def test_the_error_names_what_only_type_checkers_import(memory: KV, value: object) -> None:
    cached = Cache(memory, "plain", ttl=60).cached(key=lambda: "a")
    with pytest.raises(InvalidArgument, match=r"'Missing' is not defined.*at run time"):
        await cached(returning("Missing[User]", value))()


async def test_a_type_parameter_is_no_variable(memory: KV) -> None:
    cache = Cache(memory, "generic", ttl=60)

    @cache.cached()
    async def first[T](items: list[T]) -> T:
        return typing.cast(T, items[0])  # noqa: TC006 - the code has to name T

    assert (await first([1]), await first([1]), cache.statistics.hits) == (1, 1, 1)


class Team(BaseModel):
    lead: User
    notes: dict[str, Any] = {}


class Office(typing_extensions.TypedDict):
    users: list[User]


@pytest.mark.parametrize(
    ("annotation", "value", "reason"),
    [
        (Office, {"users": [Admin(name="ann")]}, "Admin at result.users[*] would be read as User"),
        (list[User], [Admin(name="ann")], "Admin at result[*] would be read as User"),
        (
            Team,
            Team(lead=ANN, notes={"a": Counter(b=1)}),
            "Counter at result.notes.a would be read as dict",
        ),
        (dict[int, Any], {7: (1,)}, "tuple at result[*] would be read as list"),
    ],
)
async def test_the_warning_names_the_field_and_both_classes(
    memory: KV, caplog: pytest.LogCaptureFixture, annotation: object, value: object, reason: str
) -> None:
    cached = Cache(memory, "plain", ttl=60).cached(key=lambda: "a")(returning(annotation, value))
    assert await cached() is value
    assert reason in caplog.text


async def test_other_keys_of_a_dict_cause_no_further_warning(
    memory: KV, caplog: pytest.LogCaptureFixture
) -> None:
    @Cache(memory, "plain", ttl=60).cached(key=lambda name: name)
    async def places(name: str) -> dict[str, User]:
        return {name: Admin(name=name)}

    await asyncio.gather(places("ann"), places("bob"))
    assert len(caplog.messages) == 1


async def test_an_alias_of_typing_needs_no_arguments(memory: KV) -> None:
    cache = Cache(memory, "plain", ttl=60)
    cached = cache.cached(key=lambda: "a")(returning(typing.Tuple, (1, 2)))  # noqa: UP006 - an old program
    assert await cached() == await cached() == (1, 2)
    assert cache.statistics.hits == 1


async def test_a_result_that_cannot_be_encoded_is_refused(memory: KV) -> None:
    cached = Cache(memory, "plain", ttl=60).cached(key=lambda: "a")
    for annotation in (object, User, Iterator[int]):
        with pytest.raises(InvalidArgument, match="is not valid as"):
            await cached(returning(annotation, iter([1])))()


async def test_a_route_of_fastapi_is_cached_without_its_dependency(memory: KV) -> None:
    app, cache, sessions = FastAPI(), Cache(memory, "routes", ttl=60), []

    @app.get("/users/{name}")
    @cache.cached(ignore=["session", "sessions"])
    async def read(name: str, session: Annotated[object, Depends(lambda: iter(()))]) -> User:
        sessions.append(session)
        return User(name=name)

    async with AsyncClient(transport=ASGITransport(app), base_url="http://test") as client:
        for name in ("ann", "bob", "ann"):
            assert (await client.get(f"/users/{name}")).json() == {"name": name}
    assert len(sessions) == 2
    assert await read.forget("ann")


@pytest.mark.parametrize(
    "annotation", [Response, "Response", Annotated[Response, "its headers"], HttpResponse]
)
@pytest.mark.parametrize("options", [{}, {"ignore": ["response"]}, {"key": lambda **_: "a"}])
def test_a_route_that_can_change_its_response_is_refused(
    annotation: object, options: dict[str, Any]
) -> None:
    async def route(response) -> None: ...

    route.__annotations__["response"] = annotation
    with pytest.raises(InvalidArgument, match=r"lack the status.* returns the data"):
        Cache(kvorum.open("memory:"), "routes", ttl=60).cached(**options)(route)


def test_a_hit_of_a_view_of_flask_has_its_status_and_headers(sync_kv: kvorum.SyncKV) -> None:
    app, cache = flask.Flask("shop"), sync.Cache(sync_kv, "routes", ttl=60)

    @app.get("/")
    @cache.cached()
    def view():
        return {"error": "gone"}, 410, {"X-Reason": "sold"}

    for response in (app.test_client().get("/") for _ in range(2)):
        assert (response.status_code, response.headers["X-Reason"]) == (410, "sold")
    assert cache.statistics.hits == 1


async def test_a_computation_can_choose_its_ttl(memory: KV) -> None:
    """The recipe of the manual. Each object stands for a process."""
    caches, calls = [Cache(memory, "tokens", ttl=60) for _ in range(3)], []

    async def fetch(cache: Cache[Any]) -> str:
        calls.append(cache)
        await cache.set("token", "secret", ttl=3600)
        return "secret"

    asking = (one.get_or_compute("token", partial(fetch, one)) for one in caches * 3)
    assert await asyncio.gather(*asking) == ["secret"] * 9
    assert len(calls) == 1
    assert (await memory.ttl("cache:tokens:e:token") or 0) > 60


async def test_a_model_that_would_be_read_as_a_dict_is_refused(memory: KV) -> None:
    cache = Cache(memory, "users", ttl=60)

    @cache.cached(key=lambda: "a")
    async def load():
        return {"users": [ANN]}

    with pytest.raises(InvalidArgument, match="annotate the return type"):
        await load()
    with pytest.raises(InvalidArgument, match="or pass type="):
        await cache.get_or_compute("a", one)
    for _ in range(2):
        assert await cache.get_or_compute("a", one, type=User) == ANN


async def test_a_function_that_asks_for_its_own_key_gets_an_error(memory: KV) -> None:
    cache = Cache(memory, "nested", ttl=60)

    @cache.cached(key=lambda name: name)
    async def follow(name: str) -> int:
        [result] = await asyncio.gather(follow({"a": "b", "b": "a", "own": "own"}[name]))
        return result

    async with asyncio.timeout(DEADLINE_SECONDS):
        for name in ("own", "a", "own"):
            with pytest.raises(InvalidArgument, match="waits for itself"):
                await follow(name)


async def test_two_computations_do_not_wait_for_each_other(memory: KV) -> None:
    cache, both = Cache(memory, "nested", ttl=60), asyncio.Barrier(2)

    @cache.cached(key=lambda name: name)
    async def load(name: str) -> int:
        await both.wait()
        return await load("b" if name == "a" else "a")

    async with asyncio.timeout(DEADLINE_SECONDS):
        failed = await asyncio.gather(load("a"), load("b"), return_exceptions=True)
    assert [type(error) for error in failed] == [InvalidArgument] * 2


async def test_computations_can_share_another_computation(memory: KV) -> None:
    cache = Cache(memory, "nested", ttl=60)

    async def shared() -> int:
        return 1

    async def load() -> int:
        asking = [cache.get_or_compute("shared", shared) for _ in range(2)]
        return sum(await asyncio.gather(*asking))

    assert await asyncio.gather(*(cache.get_or_compute(name, load) for name in "abc")) == [2] * 3


def test_cached_functions_work_in_threads() -> None:
    with kvorum.open_sync("memory:") as kv:
        cache = sync.Cache(kv, "nested", ttl=60)

        @cache.cached(key=lambda: "a")
        def load() -> int:
            return load()

        with pytest.raises(InvalidArgument, match="waits for itself"):
            load()

        @cache.cached(key=lambda: "user")
        def user() -> User:
            return ANN

        assert user() == user() == ANN


async def test_an_entry_can_live_longer_than_a_day(memory: KV) -> None:
    week = 7 * 86_400
    cache = Cache(memory, "pages", ttl=week)
    await cache.set("a", 1, tags=["t"])
    await cache.invalidate("t")
    assert await cache.get("a") is None
    # The entry would become valid again if its invalidation expired first.
    invalidation = await memory.ttl("cache:pages:t:t")
    entry = await memory.ttl("cache:pages:e:a")
    assert invalidation is not None
    assert entry is not None
    assert entry <= invalidation


async def test_a_function_that_is_not_async_gets_an_error(memory: KV) -> None:
    pages = Cache(memory, "pages", ttl=60)

    @pages.cached(key=lambda: "cached")  # type: ignore[arg-type]  # it is not async
    def five() -> int:
        return 5

    for computing in (five(), pages.get_or_compute("given", lambda: 5)):  # type: ignore[arg-type,return-value]  # nor is it
        with pytest.raises(InvalidArgument, match=r"returned int, .* needs an async function"):
            await computing
    assert not (await memory.list()).entries  # the lease was released


async def test_a_variable_that_the_compiler_adds_needs_no_ignore(memory: KV) -> None:
    cache = Cache(memory, "compiler", ttl=60)
    source = """
class Report:
    @cache.cached(ignore=["self"])
    async def total(self) -> int:
        class Row:
            if True:
                amount: int
        return 1
"""
    exec(source, names := {"cache": cache, "__name__": __name__})
    assert await names["Report"]().total() == 1
