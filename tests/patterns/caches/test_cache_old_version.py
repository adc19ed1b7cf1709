"""Workers of earlier releases and of this version use the same cached functions."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

import kvorum
from tests.support.releases import python_of
from tests.support.sources import ROOT

pytestmark = pytest.mark.slow

PROGRAM = """
import json, sys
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

kv = kvorum.open_sync(sys.argv[1])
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
for line in sys.stdin:
    computed.clear()
    if line == "forget\\n":
        books.forget(1), pair.forget(1), number.forget(1), search.forget(where)
        count.forget(year=1815, author=1)
    else:
        results = books(1), list(pair(1)), wrong(1), number(1), search(where)
        assert results == ([Book("Emma")], [1, 2], "text", 5, 5), results
        assert count(year=1815, author=1) == 5
    print(json.dumps(computed), flush=True)
"""

ALL = ["books", "pair", "wrong", "number", "search", "count"]


def test_both_versions_read_and_forget_the_entries_of_the_other(tmp_path: Path) -> None:
    (program := tmp_path / "shop.py").write_text(PROGRAM)
    old_python, target = python_of("75123a6", tmp_path), str(tmp_path / "store")

    def start(python: str) -> subprocess.Popen[str]:
        pipe = subprocess.PIPE
        return subprocess.Popen([python, program, target], stdin=pipe, stdout=pipe, text=True)

    def computed_by(worker: subprocess.Popen[str], command: str = "call") -> object:
        assert worker.stdout is not None
        print(command, file=worker.stdin, flush=True)
        return json.loads(worker.stdout.readline())

    with kvorum.open_sync(target), start(old_python) as old, start(sys.executable) as new:
        assert computed_by(old) == ALL
        # The old entry of a call with a dict can be that of another order.
        assert computed_by(new) == ["wrong", "search"]
        assert computed_by(new) == computed_by(old) == ["wrong"]
        computed_by(old, "forget")
        assert computed_by(new) == ALL
        assert computed_by(old) == ["wrong"]
        computed_by(new, "forget")
        assert computed_by(old) == ALL


@pytest.mark.parametrize("release", ["75123a6", "87169531"], ids=["0.9.0", "0.10.0"])
def test_what_a_release_has_cached_is_cached(tmp_path: Path, release: str) -> None:
    old_python, target = python_of(release, tmp_path), str(tmp_path / "store")

    def start(python: str) -> subprocess.Popen[str]:
        command, pipe = (
            [python, "-m", "tests.patterns.caches.results_program", target],
            subprocess.PIPE,
        )
        return subprocess.Popen(command, cwd=ROOT, stdin=pipe, stdout=pipe, text=True)

    def outcomes(worker: subprocess.Popen[str], cache: str) -> dict[str, str]:
        assert worker.stdout is not None
        print(cache, file=worker.stdin, flush=True)
        return dict(json.loads(worker.stdout.readline()))

    with kvorum.open_sync(target), start(old_python) as old, start(sys.executable) as new:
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
