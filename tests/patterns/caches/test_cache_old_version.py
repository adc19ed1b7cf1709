"""Workers of the last release and of this version share a cache: a miss, but no wrong value."""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import permutations
from pathlib import Path

import pytest

import kvorum
from tests.support.workers import CURRENT, Worker, worker
from tools.releases.history import ROOT

pytestmark = pytest.mark.slow

RELEASE = "0.14.0"

PROGRAM = """
from collections import defaultdict
from datetime import datetime
from http import HTTPMethod, HTTPStatus
from zoneinfo import ZoneInfo
import kvorum
from markupsafe import Markup
from pydantic import BaseModel
from kvorum.patterns.sync import Cache

class Book(BaseModel):
    title: str
    year: int = 1815

kv = kvorum.open_sync(target)
cache, users = Cache(kv, "shop", ttl=600), Cache(kv, "users", ttl=600)
computed = []

@cache.cached(tags=["name"])
def name():
    computed.append("name")
    return kv.get_value("name")

@cache.cached()
def page():
    computed.append("page")
    return name()

@cache.cached()
def profile():
    return users.get_or_compute("name", lambda: kv.get_value("name"), tags=["name"])

@cache.cached()
def book() -> Book:
    return Book(title=kv.get_value("name"))

@cache.cached()
def show(value):
    return repr(value) + kv.get_value("name")

kv.namespaces.create("far") if "far" not in [one.name for one in kv.namespaces.list()] else None
far = Cache(kv.namespace("far"), "users", ttl=600)

@cache.cached()
def title() -> str:
    computed.append("title")
    return kv.get_value("name")

@cache.cached()
def rows():
    return [(1, kv.get_value("name"))]

def distant():
    name = lambda: far.get_or_compute("name", lambda: kv.get_value("name"), tags=["name"])
    return cache.get_or_compute("distant", name, stale_while_revalidate=60)

def large():
    def compute():
        users.set_many(dict.fromkeys(range(90), 1), tags=lambda key: [f"{key:050}", "name"])
        return kv.get_value("name")

    return cache.get_or_compute("large", compute, stale_while_revalidate=60)

@cache.cached()
def groups():
    return {HTTPMethod.GET: defaultdict(list, a=[HTTPStatus.OK])}

def at(zone):
    return datetime(2030, 1, 14, tzinfo=ZoneInfo(zone))
"""


@contextmanager
def old_and_new(directory: Path, program: str) -> Iterator[tuple[Worker, Worker]]:
    with (
        kvorum.open_sync(target := str(directory / "store")),
        worker(RELEASE, directory, target) as old,
        worker(CURRENT, directory, target) as new,
    ):
        old.run(program)
        new.run(program)
        yield old, new


@pytest.fixture(scope="module")
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Worker, Worker]]:
    with old_and_new(tmp_path_factory.mktemp("deploy"), PROGRAM) as both:
        yield both


@pytest.fixture
def workers(started: tuple[Worker, Worker]) -> tuple[Worker, Worker]:
    for one in started:
        one.run(
            "kv.put('name', 'Ann'), cache.clear(), users.clear(), far.clear(), computed.clear()"
        )
    return started


@pytest.mark.parametrize(("call", "most"), [("page", 3), ("title", 1)])
@pytest.mark.parametrize("step", [1, -1])
def test_alternating_calls_end_in_hits(
    workers: tuple[Worker, Worker], call: str, most: int, step: int
) -> None:
    assert [one.value(f"{call}()") for one in workers[::step] * 6] == ["Ann"] * 12
    assert sum(one.value("computed").count(call) for one in workers) <= most


@pytest.mark.parametrize("invalidator", [0, 1])
@pytest.mark.parametrize("call", ["page()", "profile()", "distant()", "large()"])
def test_an_invalidation_reaches_outer_entries(
    workers: tuple[Worker, Worker], invalidator: int, call: str
) -> None:
    change = "kv.put('name', {!r}), [one.invalidate('name') for one in (cache, users, far)]".format
    for name in ("Bob", "Eve"):
        for one in workers * 2:
            one.run(call)
        workers[invalidator].run(change(name))
        for one in workers:
            assert one.value("cache.get_many(['distant', 'large'])") == {}
        assert [one.value(call) for one in workers] == [name] * 2


def test_a_hit_of_this_version_has_the_classes_of_the_result(
    workers: tuple[Worker, Worker],
) -> None:
    old, new = workers
    for _ in range(3):
        old.run("rows()")
        assert new.value("rows()") == [(1, "Ann")]


@pytest.mark.parametrize(
    ("call", "removal"),
    [
        ("page()", "cache.clear()"),
        ("name()", "name.forget()"),
        ("book().title", "book.forget()"),
        ("show(at('Europe/London'))", "show.forget(at('Europe/London'))"),
        ("show({'b': 1, 'a': 2})", "show.forget({'a': 2, 'b': 1})"),
        ("cache.get_or_compute('a', lambda: kv.get_value('name'))", "cache.delete('a')"),
        ("cache.get_or_compute('a', lambda: kv.get_value('name'))", "cache.set('a', 'Bob')"),
    ],
)
def test_each_version_removes_the_entries_of_the_other(
    workers: tuple[Worker, Worker], call: str, removal: str
) -> None:
    for writer, remover in permutations(workers):
        writer.run("kv.put('name', 'Ann'), cache.clear()")
        for one in (remover, writer) * 2:
            assert one.value(call).endswith("Ann")
        remover.run(f"kv.put('name', 'Bob'), {removal}")
        assert writer.value(call).endswith("Bob")


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("at('Europe/London')", "at('Africa/Accra')"),
        ("Markup('<b>')", "'<b>'"),
        ("{'a': 1, 'b': 2}", "{'b': 2, 'a': 1}"),
    ],
)
def test_arguments_with_one_key_get_no_result_of_the_other_version(
    workers: tuple[Worker, Worker], first: str, second: str
) -> None:
    for writer, reader in permutations(workers):
        writer.run(f"cache.clear(), show({first})")
        assert reader.value(f"show({second}) == repr({second}) + 'Ann'")


def test_a_result_that_only_this_version_stores_breaks_no_worker(
    workers: tuple[Worker, Worker],
) -> None:
    for one in workers * 2:
        assert one.value("groups() == {'GET': {'a': [200]}} and groups()['GET']['b'] == []")


def test_no_version_gets_the_result_of_the_previous_function(
    workers: tuple[Worker, Worker],
) -> None:
    for one, price in zip(workers, (100, 119), strict=True):
        one.run(f"price = cache.cached(key=lambda: 'price')(lambda: {price})")
    for _ in range(2):
        assert [one.value("price()") for one in workers] == [100, 119]
        assert [one.value("cache.get('price')") for one in workers] == [None, None]


def test_no_version_loses_the_unset_fields_of_the_other(workers: tuple[Worker, Worker]) -> None:
    for one in workers * 2:
        assert one.value("book().model_fields_set") == {"title"}


def test_get_returns_what_the_other_version_has_set(workers: tuple[Worker, Worker]) -> None:
    for number, (writer, reader) in enumerate(permutations(workers)):
        writer.run(f"cache.set('a', {number}, tags=['t'])")
        assert reader.value("cache.get('a')") == number
        reader.run("cache.invalidate('t')")
        assert writer.value("cache.get('a')") is None


@pytest.mark.timeout(600)
def test_what_the_release_has_cached_is_cached(tmp_path: Path) -> None:
    program = f"""
import sys, kvorum
sys.path.append({str(ROOT)!r})
from tests.patterns.caches.results_program import outcomes_in
outcomes = outcomes_in(kvorum.open_sync(target))
"""

    def outcomes(one: Worker, cache: str) -> dict[str, str]:
        return one.value(f"outcomes({cache!r})")

    with old_and_new(tmp_path, program) as (old, new):
        _, old_alone, old_entries = (outcomes(one, "old") for one in (old, old, new))
        _, new_alone, new_entries = (outcomes(one, "new") for one in (new, new, old))
    assert "hit" in new_entries.values()
    for case, alone in old_alone.items():
        assert new_alone[case] == alone or new_alone[case] == "hit", case
        assert {old_entries[case], new_entries[case]} <= {"miss", alone, new_alone[case]}, case
