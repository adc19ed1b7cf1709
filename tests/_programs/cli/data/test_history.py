"""`kvorum history`, and the forms of `get` and `delete` for several keys and for conditions."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.command_line import Store, kvorum


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path / "store")


def test_get_prints_several_keys_and_names_those_that_are_missing(store: Store) -> None:
    for key, value in ("a1", "b2", "a3"):
        store("put", key, value)
    assert store("get", "b", "a").out == "b\t2\na\t3\n"
    assert store("get", "b", "a", "--revision", "2").out == "b\t2\na\t1\n"
    ran = store("get", "a", "x", "b", "--json")
    assert [json.loads(line)["revision"] for line in ran.out.splitlines()] == [3, 2]
    assert (ran.status, ran.err) == (1, "no key 'x'\n")


@pytest.mark.parametrize(
    ("stored", "wrong", "right"),
    [
        (["v"], "--if-revision=2", "--if-revision=1"),
        (["v"], "--if-value=w", "--if-value=v"),
        (["v"], "--if-value=\udcff", '--if-value="v"'),
        (["v", "--text"], '--if-value="v"', "--if-value=v"),
        (['{"a": 1}'], '--if-value={"a": 2}', '--if-value={"a": 1}'),
    ],
)
def test_delete_with_a_condition(store: Store, stored: list[str], wrong: str, right: str) -> None:
    store("put", "k", *stored)
    refused = store("delete", "k", wrong)
    assert (refused.status, "'k'" in refused.err) == (1, True)
    assert store("delete", "--prefix", "k", right).status == 2
    assert store("delete", "k", right).out == "deleted\n"
    assert store("delete", "k", right).status == 1


def test_history_shows_earlier_values_and_where_the_key_was_absent(store: Store) -> None:
    for command in ("put k 1", "put k 2", "delete k", "put k [b]\x1b --text", "delete k"):
        store(*command.split())
    lines = [line.split() for line in store("history", "k").out.splitlines()[1:]]
    gone = ("(deleted", "expired)")
    expected = [gone, ("4", "[b]\\x1b"), gone, ("2", "2"), ("1", "1")]
    assert [(line[0], line[-1]) for line in lines] == expected
    ran = store("history", "k", "--json", "--limit", "2")
    entries = [json.loads(line) for line in ran.out.splitlines()]
    assert [(entry["revision"], entry["removed"]) for entry in entries] == [(4, True), (2, True)]
    assert "--limit" in ran.err
    assert store("history", "other").status == 1


@pytest.mark.parametrize("command", ["get x", "history", "delete"])
def test_keys_are_completed(store: Store, command: str) -> None:
    for key in ("user:1", "user:$(x)", "other"):
        store("put", key, "1")
    words = f"kvorum {command} us"
    variables = {"COMP_WORDS": words, "COMP_CWORD": str(words.count(" "))}
    ran = kvorum(
        env={**variables, "_KVORUM_COMPLETE": "complete_bash", "KVORUM_TARGET": store.target}
    )
    assert ran.out.split() == ["user:1"]


@pytest.mark.slow
@pytest.mark.parametrize(("typed", "offered"), [("user :", ["ann", "bob"]), ("user : a", ["ann"])])
def test_bash_completes_a_key_after_a_colon(tmp_path: Path, typed: str, offered: list[str]) -> None:
    store = Store(tmp_path / "data:1")
    for key in ("user:ann", "user:bob", "apple"):
        store("put", key, "1")
    pieces = ["kvorum", "get", "--target", str(tmp_path / "data"), ":", "1", *typed.split()]
    line = {"COMP_WORDS": "\n".join(pieces), "COMP_CWORD": str(len(pieces) - 1)}
    environment = {**os.environ, **line, "_KVORUM_COMPLETE": "complete_bash"}
    output = subprocess.check_output([sys.executable, "-m", "kvorum"], env=environment, text=True)
    assert output.split() == offered
