"""`kvorum namespace`, and the option --namespace of the other commands."""

import json
import os
from collections.abc import Iterator
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
import typer.main
from rich.console import Console

from kvorum import KV, IndexEntry
from kvorum._programs.admin.cluster import Survey
from kvorum._programs.cli.app import app
from kvorum._programs.cli.nodes import namespace as commands
from kvorum._programs.cli_base import namespace_view
from kvorum._programs.cli_base.store import OpenStore
from kvorum._programs.monitoring.placement import ClusterState
from kvorum.namespaces import (
    GroupInfo,
    NamespaceInfo,
    NodeInfo,
    Overview,
    ReplicaInfo,
    WaitingMoves,
)
from tests.support.command_line import Store, kvorum


@pytest.fixture
def store() -> Iterator[OpenStore]:
    """The store of all commands, with the namespace `shop`."""
    with OpenStore("memory:", 10) as opened:
        opened.run(lambda kv: kv.namespaces.create("shop"))
        yield opened


def ok(*arguments: str, **options: Any) -> str:
    ran = kvorum(*arguments, **options)
    assert ran.status == 0, ran.err
    return ran.out


def refused(*arguments: str, **options: Any) -> str:
    """The message, without the frame and the line breaks of a usage error."""
    ran = kvorum(*arguments, **options)
    assert ran.status != 0, ran.out
    return " ".join(ran.err.replace("│", "").split())


def test_a_directory_has_namespaces(tmp_path: Path) -> None:
    run = Store(tmp_path / "data")
    assert "`kvorum namespace create`" in run("put", "k", "1", "--namespace", "shop").err
    assert run("namespace", "create", "Shop").status == 1
    assert "needs a --quota" in run("namespace", "create", "pages", "--evict").err
    assert not (tmp_path / "data").exists()
    created = run("namespace", "create", "shop", "--history", "1h30m", "--quota", "2GiB")
    assert (created.out, created.err) == (
        "created shop: 1 replica, history 1h30m, quota 2 GiB\n",
        "",
    )
    assert run("namespace", "list").out.splitlines()[2].split()[:3] == ["shop", "-", "1"]
    assert run("namespace", "list").out.split()[-1] == "healthy"
    created = run("namespace", "create", "pages", "--quota", "1GiB", "--evict")
    assert created.out == "created pages: 1 replica, history short, quota 1 GiB (evicts)\n"


@pytest.mark.usefixtures("store")
def test_settings_are_read_as_people_type_them() -> None:
    def set_(*options: str) -> tuple[float | None, int | None]:
        found = json.loads(ok("namespace", "set", "shop", "--json", *options))
        return found["history_seconds"], found["quota_bytes"]

    assert set_("--quota", "2 GB", "--history", "10m") == (600, 2 * 10**9)
    assert set_("--quota", "1.5gib") == (600, 3 << 29)
    assert set_("--history", "forever")[0] == 100 * 366 * 86_400
    assert "forever" in ok("namespace", "list")
    assert set_("--quota", "none", "--history", "default") == (None, None)
    for option, text, cause in (
        ("--quota", "2g", "write GiB (1024) or GB (1000)"),
        ("--quota", "2", "add a unit"),
        ("--history", "1 month", "is not a duration"),
        ("--history", "nan", "history"),
    ):
        assert cause in refused("namespace", "set", "shop", option, text)
    assert "give --replicas" in refused("namespace", "set", "shop")


def test_drop_needs_the_name_again_or_an_option(
    store: OpenStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "give --yes" in refused("namespace", "drop", "shop", stdin="shop\n")
    monkeypatch.setattr("typer.testing._NamedTextIOWrapper.isatty", lambda _: True)
    assert "nothing was dropped" in refused("namespace", "drop", "shop", stdin="y\n")

    def replace_meanwhile(*_: object) -> None:
        store.run(lambda kv: kv.namespaces.drop("shop"))
        store.run(lambda kv: kv.namespaces.create("shop"))

    with monkeypatch.context() as patch:
        patch.setattr(commands, "_confirm", replace_meanwhile)
        assert "created again" in refused("namespace", "drop", "shop")
    assert "dropped shop" in ok("namespace", "drop", "shop", stdin="shop\n")
    assert "no namespace 'shop'" in refused("namespace", "drop", "shop", "--yes")


def test_each_command_for_a_store_has_the_option() -> None:
    def without(command: Any, path: str) -> Iterator[str]:
        for name, one in getattr(command, "commands", {}).items():
            yield from without(one, f"{path} {name}")
        names = {parameter.name for parameter in command.params}
        if "target" in names and "namespace" not in names:
            yield path.split(maxsplit=1)[0]

    of_the_cluster = {"namespace", "member", "snapshot", "init", "auth", "role", "user", "token"}
    assert set(without(typer.main.get_command(app), "")) <= {*of_the_cluster, "apply"}


@pytest.mark.usefixtures("store")
def test_the_option_or_the_variable_selects_the_namespace() -> None:
    ok("put", "k", "1", "--namespace", "shop")
    assert ok("get", "k", env={"KVORUM_NAMESPACE": "shop"}) == "1"
    assert "no key" in refused("get", "k")
    assert "is not the name of a namespace" in refused("get", "k", "--namespace", "")
    conflict = refused("get", "k", "-t", "kvorum://127.0.0.1:1/shop", "--namespace", "other")
    assert "names the namespace 'shop', but --namespace" in conflict


def test_a_shell_keeps_its_namespace_after_a_worker_in_another_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    seen: list[str] = []
    monkeypatch.setattr(
        "kvorum._programs.cli.patterns.work._import",
        lambda _: seen.append(os.environ["KVORUM_NAMESPACE"]) or print,
    )
    lines = "put k 7", "queue work q a:b --until-empty --namespace default", "get k"
    out = ok("shell", "-t", "memory:", "--namespace", "shop", stdin="\n".join(lines))
    assert (out[-1], seen) == ("7", ["default"])


def test_a_partitioned_namespace_round_trips(store: OpenStore, tmp_path: Path) -> None:
    async def fill(kv: KV) -> None:
        for name, partitions in (("cache", 3), ("copy", 3), ("other", 2)):
            await kv.namespaces.create(name, partitions=partitions)
        for number in range(20):
            await kv.namespace("cache").put(f"k{number}", number)
        for number in range(3):
            unique = [IndexEntry("mail", "a", unique=True)]
            await kv.namespace(f"cache/{number}").put("same", number, index_entries=unique)
            await kv.namespace(f"cache/{number}").put("k1x", number)

    store.run(fill)
    exported = ok("export", "--namespace", "cache")
    assert (exported.count("\n"), exported.count('"partition"')) == (26, 5)
    (file := tmp_path / "cache.jsonl").write_text(exported)
    ok("import", str(file), "--namespace", "copy", "--foreign")
    assert ok("export", "--namespace", "copy") == exported
    assert "this namespace has 2" in refused("import", str(file), "--namespace", "other")
    assert ok("export", "--namespace", "other") == ""

    several = kvorum("get", "k0", "k2", "k3", "k4", "--namespace", "cache")
    assert (several.out.count("\n"), "not read at one revision" in several.err) == (4, True)
    earlier = "--revision", "1", "--namespace", "cache"
    assert "its own revisions" in refused("get", "k0", "k2", "k3", "k4", *earlier)
    [group] = json.loads(ok("namespace", "show", "cache", "--key", "k7", "--json"))["groups"]
    assert ok("get", "k7", "--namespace", group["name"]) == "7"


def test_a_recovered_node_shows_the_replicas_that_exist() -> None:
    group = GroupInfo(2, "shop", "n1", (ReplicaInfo("n1", "h1:7100", "active"),), 1, 0)
    shop = NamespaceInfo("shop", 2, 3, 0, None, None, (group,))
    overview = Overview((shop,), (NodeInfo("n1", "h1:7100", "h1", "", True, False),), False, ())
    out = StringIO()
    for part in namespace_view.summary(ClusterState(Survey({}), overview=overview), is_brief=True):
        Console(file=out, width=80).print(part)
    assert out.getvalue().splitlines() == [
        "1 namespace in 1 group",
        "fewer replicas than set, because the cluster has only 1 node: shop",
    ]
    Console(file=out, width=80).print(namespace_view.namespaces_table(overview))
    assert " 1 of 3 " in out.getvalue()
    assert namespace_view.settings_text(shop, overview).startswith("1 of 3 replicas,")


def test_the_summary_of_a_hundred_groups_is_short() -> None:
    def group(number: int) -> GroupInfo:
        nodes = ("n1", "n2", "n3" if number < 50 else "n4")
        states = ("active", "active", "active", "joining")
        held = zip((*nodes, "n3") if number == 99 else nodes, states, strict=False)
        replicas = tuple(ReplicaInfo(node, "", state) for node, state in held)
        return GroupInfo(number, f"c/{number}", "n1" if number else None, replicas, 1, 0)

    nodes = tuple(NodeInfo(f"n{one}", "", "h", "[b]z", one != 3, False) for one in range(1, 5))
    namespace = NamespaceInfo("c", 2, 3, 100, None, None, tuple(map(group, range(100))))
    waiting = WaitingMoves(tuple(f"c/{one}" for one in range(1, 50)), "n4 is [b]full")
    look = ClusterState(Survey({}), overview=Overview((namespace,), nodes, True, (waiting,)))
    out = StringIO()
    for part in namespace_view.summary(look):
        Console(file=out, width=80).print(part)
    assert [" ".join(line.split()) for line in out.getvalue().splitlines()[2:]] == [
        "n1 h [b]z 100 99 up",
        "n2 h [b]z 100 0 up",
        "n3 h [b]z 51 0 down",
        "n4 h [b]z 50 0 up",
        "1 namespace in 100 groups",
        "no leader: c/0",
        "too few replicas: c/1, c/2, c/3, c/4, c/5 and 44 more",
        "moving: c/99",
        "moves of c/1, c/2, c/3, c/4, c/5 and 44 more wait: n4 is [b]full",
        namespace_view.PAUSED,
    ]
