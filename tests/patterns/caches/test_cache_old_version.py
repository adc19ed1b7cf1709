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

RELEASE = "0.12.0"

PROGRAM = """
from datetime import datetime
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
        one.run("kv.put('name', 'Ann'), cache.clear(), users.clear(), computed.clear()")
    return started


def test_the_versions_settle_on_the_new_entries(workers: tuple[Worker, Worker]) -> None:
    assert [one.value("page()") for one in workers * 3] == ["Ann"] * 6
    assert [one.value("computed") for one in workers] == [["page", "name"]] * 2


@pytest.mark.parametrize("invalidator", [0, 1])
@pytest.mark.parametrize("call", ["page()", "profile()"])
def test_an_invalidation_reaches_outer_entries(
    workers: tuple[Worker, Worker], invalidator: int, call: str
) -> None:
    old, new = workers
    change = "kv.put('name', {!r}), cache.invalidate('name'), users.invalidate('name')".format
    old.run(call)  # This entry lacks the inner tag.
    workers[invalidator].run(change("Bob"))
    assert new.value(call) == "Bob"
    workers[invalidator].run(change("Eve"))
    assert [old.value(call), new.value(call)] == ["Eve"] * 2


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
        assert writer.value(call).endswith("Ann")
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
    assert new_alone == old_alone
    assert "hit" in new_entries.values()
    for case, alone in old_alone.items():
        assert {old_entries[case], new_entries[case]} <= {"miss", alone}, case
