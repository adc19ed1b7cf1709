"""Workers of earlier releases and of this version use the same cached functions."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import kvorum
from tests.support.workers import CURRENT, Worker, worker
from tools.releases.history import ROOT

pytestmark = pytest.mark.slow

PROGRAM = """
from dataclasses import dataclass
from typing import NamedTuple
import kvorum
from kvorum.patterns.sync import Cache

@dataclass
class Book:
    title: str

class Pair(NamedTuple):
    left: int
    right: int

kv = kvorum.open_sync(target)
cache, packed = Cache(kv, "shop", ttl=600), Cache(kv, "packed", ttl=600, type="msgpack")
computed = []

def note(name, result):
    computed.append(name)
    return result

@cache.cached(tags=["books"])
def books(author) -> list[Book]:
    return note("books", [Book("Emma")])

@cache.cached()
def pair(_) -> Pair:
    return note("pair", Pair(1, 2))

@cache.cached()
def wrong(_) -> list[Book] | Pair:
    return note("wrong", "text")

@packed.cached()
def number(_) -> int:
    return note("number", 5)

@cache.cached()
def search(where) -> int:
    return note("search", 5)

@cache.cached()
def count(**filters) -> int:
    return note("count", 5)

where = {"b": 2, "a": 1}

def computed_by(command):
    computed.clear()
    if command == "forget":
        books.forget(1), pair.forget(1), number.forget(1), search.forget(where)
        count.forget(year=1815, author=1)
    else:
        results = books(1), list(pair(1)), wrong(1), number(1), search(where)
        assert results == ([Book("Emma")], [1, 2], "text", 5, 5), results
        assert count(year=1815, author=1) == 5
    return computed
"""

ALL = ["books", "pair", "wrong", "number", "search", "count"]


@contextmanager
def old_and_new(version: str, directory: Path, program: str) -> Iterator[tuple[Worker, Worker]]:
    with (
        kvorum.open_sync(target := str(directory / "store")),
        worker(version, directory, target) as old,
        worker(CURRENT, directory, target) as new,
    ):
        old.run(program)
        new.run(program)
        yield old, new


def test_both_versions_read_and_forget_the_entries_of_the_other(tmp_path: Path) -> None:
    def computed_by(one: Worker, command: str = "call") -> object:
        return one.value(f"computed_by({command!r})")

    with old_and_new("0.9.0", tmp_path, PROGRAM) as (old, new):
        assert computed_by(old) == ALL
        # The old entry of a call with a dict can be that of another order.
        assert computed_by(new) == ["wrong", "search"]
        assert computed_by(new) == computed_by(old) == ["wrong"]
        computed_by(old, "forget")
        assert computed_by(new) == ALL
        assert computed_by(old) == ["wrong"]
        computed_by(new, "forget")
        assert computed_by(old) == ALL


@pytest.mark.parametrize("release", ["0.9.0", "0.10.0"])
def test_what_a_release_has_cached_is_cached(tmp_path: Path, release: str) -> None:
    program = f"""
import sys, kvorum
sys.path.append({str(ROOT)!r})
from tests.patterns.caches.results_program import outcomes_in
outcomes = outcomes_in(kvorum.open_sync(target))
"""

    def outcomes(one: Worker, cache: str) -> dict[str, str]:
        return one.value(f"outcomes({cache!r})")

    with old_and_new(release, tmp_path, program) as (old, new):
        _, old_alone, old_entries = (outcomes(one, "old") for one in (old, old, new))
        _, new_alone, new_entries = (outcomes(one, "new") for one in (new, new, old))
    assert "hit" in old_entries.values()
    assert "hit" in new_entries.values()
    wrong = []
    for case, now in new_alone.items():
        if case.startswith("protected"):
            is_right = now == "miss"
        else:
            is_right = now == "hit" or (case.startswith("nested") and old_alone[case] != "hit")
            is_right &= old_entries[case] in ("hit", "miss", now, old_alone[case])
        # If the release refuses a type, none of its programs has such a function.
        is_readable = old_alone[case] == "refused" or new_entries[case] in (
            "hit",
            "miss",
            old_alone[case],
        )
        if not (is_right and is_readable):
            wrong.append((case, now, old_alone[case], old_entries[case], new_entries[case]))
    assert wrong == []
