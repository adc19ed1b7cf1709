"""`kvorum flag`: output, errors, and what a change keeps."""

import json
import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import kvorum as library
from kvorum import SyncKV
from kvorum._programs.cli.patterns.flag_store import Change
from kvorum._programs.cli_base.store import OpenStore
from kvorum.patterns import Flag, sync
from kvorum.patterns.shared.mistakes import warn_once
from tests.support.command_line import Ran, kvorum

RULES = {"percentage": 25, "users": ["ann"], "where": {"country": ["NL"]}, "salt": "s"}


@pytest.fixture
def store() -> Iterator[OpenStore]:
    """The store of all commands, with the flag "checkout"."""
    with OpenStore("memory:", 10) as opened:
        opened.run(lambda kv: library.patterns.FeatureFlags(kv).set("checkout", **RULES))
        yield opened


@pytest.fixture
def prefix(every_store: SyncKV) -> str:
    """Like `store`, for each kind of store. Returns the prefix of the flags."""
    name = "flag" if len(every_store.partitions()) == 1 else "{flag}"
    sync.FeatureFlags(every_store, name).set("checkout", **RULES)
    return name


def flag(line: str) -> Ran:
    return kvorum("flag", *line.split())


def shown(name: str = "checkout") -> dict[str, Any]:
    facts = json.loads(flag(f"show {name} --json").out)
    del facts["revision"]
    return facts


@pytest.mark.usefixtures("prefix")
def test_a_change_keeps_all_other_rules() -> None:
    before = shown()
    assert flag("off checkout").out.startswith("checkout is off (rollout when it is on: 25% of")
    assert shown() == before | {"enabled": False}
    assert (
        flag("on checkout").out
        == "checkout is on for 25% of users, 1 listed user, users by country\n"
    )
    assert shown() == before
    flag("off checkout")
    flag("set checkout -p 12,5 --add-user bob,7 --variant a=#f00 --variant b=2")
    flag("set checkout --remove-user ann --variant c=true --weight a=1 --weight b=1 --weight c=3")
    assert flag("set checkout --remove-variant b").out.endswith("variants: a 25%, c 75%\n")
    assert shown() == before | {
        "enabled": False,
        "percentage": 12.5,
        "users": ["7", "bob"],
        "variants": {"a": "#f00", "c": True},
        "weights": {"a": 1, "c": 3},
    }


@pytest.mark.usefixtures("store")
def test_a_wrong_command_names_the_cause_and_changes_nothing() -> None:
    before = flag("list --json").out
    causes = {
        **dict.fromkeys(
            ["on chekout", "off chekout", "set chekout -p 5", "show CHECKOUT", "explain chekout"],
            "(did you mean 'checkout'?)",
        ),
        "set checkout -p 0.25": "write 25% or 0.25%",
        "set checkout -p 5 --remove-user anne": "has no user 'anne' (did you mean 'ann'?)",
        "set checkout --weight a=1": "has no variant 'a'",
        "set checkout --variant a=1 --variant b=2 --weight a=1": "add --weight b=N",
        "set checkout -p 5 --if-revision 9": "has the revision 1, not 9",
        "delete checkout --if-revision 999999": "was not deleted",
        "delete chekout": "(did you mean 'checkout'?)",
        "set checkout --add-user=": "needs a user id",
        "set checkout --add-user a --remove-user a": "added and removed",
        "set checkout": "give a change",
        "set a:b --create": "':' is not allowed",
    }
    for line, cause in causes.items():
        ran = flag(line)
        assert ran.status != 0, line
        assert cause in ran.err, line
    assert flag("list --json").out == before


@pytest.mark.usefixtures("prefix")
def test_a_flag_that_is_on_for_nobody_gets_one_hint(caplog: pytest.LogCaptureFixture) -> None:
    warn_once.cache_clear()
    flag("set draft --create")
    flag("off draft")
    assert "--percentage or --add-user" in flag("on draft").err
    assert not caplog.messages
    assert not logging.getLogger("kvorum.patterns").handlers


def test_the_list_shows_invalid_flags_and_escapes_names(prefix: str) -> None:
    assert "run `kvorum flag set`" in flag("set [red]\x1b --create").err
    kvorum("put", f"{prefix}:broken", "5")
    assert [line.split()[:3] for line in flag("list").out.splitlines()[1:]] == [
        ["[red]\\x1b", "on", "nobody"],
        ["broken", "invalid", "see"],
        ["checkout", "on", "25%"],
    ]
    assert "`kvorum flag delete`" in flag("on broken").err
    assert flag("delete broken").out == "deleted the flag broken\n"
    assert "there are no flags" in flag("list --prefix other:").err


@pytest.mark.usefixtures("prefix")
def test_explain_names_the_rules_up_to_the_one_that_decides() -> None:
    assert flag("explain checkout bob --attribute country=NL").out.splitlines() == [
        "checkout is on for bob",
        "  The user is not in the list of users.",
        '  The attributes match: country is "NL".',
    ]
    facts = json.loads(flag("explain checkout --json").out)
    assert (facts["enabled"], facts["reason"], facts["user"]) == (False, "DEFAULT", None)


@pytest.mark.usefixtures("store")
def test_names_are_printed_unchanged() -> None:
    name = "[red]a\\"
    for line in (f"set {name} --create", f"show {name}", "list"):
        assert name in flag(line).out.split()
    (listed,) = flag("list --json").out.splitlines()
    assert {facts["name"] for facts in json.loads(listed)["flags"]} == {name, "checkout"}


def test_a_flag_of_one_partition_is_changed_only_if_the_partition_is_named() -> None:
    with OpenStore("memory:", 10) as store:
        store.run(lambda kv: kv.namespaces.create("shop", partitions=2))
        assert "give --foreign" in flag("set a --create --namespace shop/1").err
        flag("set a --create --namespace shop/1 --foreign")
        assert "'{flag}'" in flag("set b --create --namespace shop").err
        listed = json.loads(flag("list --json --namespace shop").out)["flags"]
        places = [(one["name"], one["prefix"], one["partition"]) for one in listed]
        assert places == [("b", "{flag}", None), ("a", "flag", "shop/1")]
        for line in ("off a", "delete a", "set a --create"):
            ran = flag(f"{line} --namespace shop")
            assert (ran.status, "give --namespace shop/1" in ran.err) == (1, True)
        assert json.loads(flag("show a --json --namespace shop").out)["enabled"]


@pytest.fixture
def shared(tmp_path: Path) -> Iterator[SyncKV]:
    with library.open_sync(tmp_path) as kv:
        yield kv


@pytest.mark.slow
def test_a_concurrent_change_is_kept(
    shared: SyncKV, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flags = sync.FeatureFlags(shared)
    flags.set("a")
    apply: Callable[[Change, Flag], Flag] = Change.apply

    def late(change: Change, old: Flag) -> Flag:
        if old.enabled:
            flags.update("a", users=["ann"], enabled=False)
        return apply(change, old)

    monkeypatch.setattr(Change, "apply", late)
    assert flag(f"set a -p 5 --add-user bob -t {tmp_path}").status == 0
    assert flags.get("a") == Flag("a", 5, frozenset({"ann", "bob"}), enabled=False, salt="a")


@pytest.mark.usefixtures("store")
def test_a_shell_completes_the_names_of_flags() -> None:
    line = {
        "_KVORUM_COMPLETE": "complete_bash",
        "COMP_WORDS": "kvorum flag on c",
        "COMP_CWORD": "3",
    }
    assert kvorum(env=line).out.split() == ["checkout"]


def test_a_value_that_json_cannot_show_hides_no_other_flag(store: OpenStore) -> None:
    record = Flag("odd", salt="s", variants={"a": 123}).encode().replace(b"123", b"1e999")
    store.run(lambda kv: kv.put("flag:odd", record, type="bytes"))
    listed = json.loads(flag("list --json").out)["flags"]
    assert {one["name"]: "error" in one for one in listed} == {"checkout": False, "odd": True}
