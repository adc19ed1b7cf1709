"""`kvorum lock show` and `kvorum lock list`. tests/e2e/local/test_lock_run.py tests `run`."""

import json
from collections.abc import Iterator

import pytest

from kvorum import KV, SyncKV
from kvorum._programs.cli_base.store import OpenStore
from tests.support.command_line import kvorum

CALLERS = [
    ("invoice:7", "lock:invoice%3A7:2", "web-1"),
    ("invoice:7", "lock:invoice%3A7:1", "web-2"),
    ("[red]\x1b\\", "lock:[red]\x1b\\:1", "[/]\n"),
    ("api", "semaphore:api:1:5", "web-3"),
    ("cron", "election:cron:1", "web-4"),
]


async def add_callers(kv: KV) -> None:
    for name, key, owner in CALLERS:
        value = {"owner": owner, "token": ""}
        await kv.partition(name).put(key, value, ttl=3630, metadata=b"leads")


@pytest.fixture
def store() -> Iterator[OpenStore]:
    with OpenStore("memory:", 10) as opened:
        opened.run(add_callers)
        yield opened


def rows(*arguments: str) -> list[list[str]]:
    return [line.split() for line in kvorum("lock", *arguments).out.splitlines()]


def test_list_shows_all_kinds_as_text(every_store: SyncKV) -> None:
    every_store.run(add_callers)
    assert [row[:3] + row[-1:] for row in rows("list")[1:]] == [
        ["[red]\\x1b\\", "lock", r"[/]\n", "0"],
        ["invoice:7", "lock", "web-1", "1"],
        ["api", "semaphore", "1", "0"],
        ["cron", "election", "web-4", "0"],
    ]
    assert [row[0] for row in rows("list", "invoice:")] == ["name", "invoice:7"]
    ran = kvorum("lock", "list", "--kind", "lock", "--limit", "1", "--json")
    listed = json.loads(ran.out)
    assert (listed["locks"][0]["name"], listed["complete"]) == ("[red]\x1b\\", False)
    assert "--limit" in ran.err


def test_show_has_the_holder_and_the_waiting_callers(every_store: SyncKV) -> None:
    every_store.run(add_callers)
    assert [row[:2] for row in rows("show", "invoice:7")[2:]] == [
        ["web-1", "holds"],
        ["web-2", "waits"],
    ]
    line = json.loads(kvorum("lock", "show", "api", "--json").out)
    assert (line["kind"], line["permits"], line["holders"][0]["owner"]) == ("semaphore", 5, "web-3")
    ran = kvorum("lock", "show", "api", "--kind", "lock")
    assert (ran.status, ran.out, ran.err) == (1, "", "nobody holds 'api' or waits for it\n")
    assert kvorum("lock", "run", "invoice:7", "--wait", "0", "--", "true").status == 75


@pytest.mark.parametrize(("words", "names"), [("show c", ["cron"]), ("run i", ["invoice:7"])])
@pytest.mark.usefixtures("store")
def test_a_shell_completes_names(words: str, names: list[str]) -> None:
    line = {"COMP_WORDS": f"kvorum lock {words}", "COMP_CWORD": "3"}
    assert kvorum(env={"_KVORUM_COMPLETE": "complete_bash", **line}).out.split() == names


@pytest.mark.parametrize(
    ("line", "status"),
    [
        ("invoice:7 --wait 0 true --timeout 60", 2),
        ("invoice:7 --wait 0 --json ssh -t host -- ls", 2),
        ("invoice:7 --wait 0 -- true --timeout 60", 75),
        ("--owner -x --wait=0 invoice:7 --ttl 5 --json true -", 75),
        ("invoice:7 --wait 0 true -- --timeout 60", 75),
    ],
)
@pytest.mark.usefixtures("store")
def test_run_refuses_an_option_that_may_belong_to_the_command(line: str, status: int) -> None:
    ran = kvorum("lock", "run", *line.split())
    assert (ran.status, "may be an option" in ran.err) == (status, status == 2)


def test_the_locks_of_single_partitions_are_shown_and_need_an_option(store: OpenStore) -> None:
    store.run(lambda kv: kv.namespaces.create("shop", partitions=2))
    store.run(lambda kv: kv.put("election:a:1", {"owner": "web-1", "token": ""}), "shop/1")
    for command in ("list", "show a"):
        assert "a (partition 1)" in kvorum("lock", *command.split(), "--namespace", "shop").out
    store.run(add_callers, "shop/1")
    run = ["lock", "run", "invoice:7", "--namespace", "shop/1", "--wait", "0"]
    for options, status in (([], 1), (["--foreign"], 75)):
        ran = kvorum(*run, *options, "--", "true")
        assert (ran.status, "give --foreign" in ran.err) == (status, status == 1)
