"""The data commands on a directory, a cluster, a namespace and a partitioned namespace."""

import json
import os
import signal
import subprocess
import sys

import pytest

import kvorum
from kvorum._calls import ranges
from kvorum.toolkit import partition_of
from tests.support.command_line import Store

pytestmark = pytest.mark.slow

KEYS = [f"a:{number:02}" for number in range(12)]
"""They are in all of four partitions."""


def started(place, *arguments):
    return subprocess.Popen(
        [sys.executable, "-m", "kvorum", *arguments],
        env=os.environ | place.environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def test_keys_are_written_read_and_deleted(place):
    def ok(*arguments, stdin=""):
        ran = place(*arguments, stdin=stdin)
        assert ran.status == 0, ran.err
        return ran.out

    ok("shell", stdin="".join(f"put {key} 1\n" for key in [*KEYS, "b"]))
    assert ok("add", "b", "4") == "5\n"
    assert ok("get", "b") == "5"
    assert ok("get", *KEYS[:4]) == "".join(f"{key}\t1\n" for key in KEYS[:4])
    assert [json.loads(line)["value"] for line in ok("history", "b", "--json").splitlines()][
        :2
    ] == [5, 1]
    ok("touch", "b", "1h")
    assert 3000 < float(ok("ttl", "b")) <= 3600
    ok("persist", "b")
    assert ok("ttl", "b") == "never\n"
    assert ok("list", "a:", "--keys").split() == KEYS
    assert ok("delete", "--prefix", "a:", "--limit", "5") == "deleted 5\n"
    assert ok("list", "a:", "--keys").split() == KEYS[5:]
    assert ok("delete", "--prefix", "a:") == "deleted 7\n"
    assert ok("delete", "b", "--if-value", "5") == "deleted\n"
    assert ok("list") == ""
    ok("status")


@pytest.mark.slow
def test_a_prefix_is_watched(place):
    with started(place, "watch", "a:", "--json") as watch:
        try:
            assert watch.stderr.readline().startswith("watching 'a:' ")
            for key in ["b", *KEYS]:
                place.kv.put(key, 1)
            changes = [json.loads(watch.stdout.readline()) for _ in KEYS]
        finally:
            watch.send_signal(signal.SIGINT)
    assert watch.returncode == 130
    assert sorted((change["key"], change.get("partition")) for change in changes) == [
        (key, partition_of(key, 4) if place.partitions else None) for key in KEYS
    ]


@pytest.mark.slow
def test_a_script_gets_a_value_without_the_slow_libraries(place, monkeypatch):
    place.kv.put("k", b"\x00raw", type="bytes")
    monkeypatch.setenv("PYTHONPROFILEIMPORTTIME", "1")
    value, imports = started(place, "get", "k").communicate()
    assert value == "\x00raw"
    assert {"asyncio"} == {"asyncio", "typer", "rich", "pydantic"} & set(imports.split())
    monkeypatch.delenv("PYTHONPROFILEIMPORTTIME")
    for arguments in (("get", "absent"), ("get", "k", "--namespace", "absent")):
        with started(place, *arguments) as quick:
            printed = quick.communicate()
        usual = place(*arguments)
        assert (quick.returncode, *printed) == (1, usual.out, usual.err)


@pytest.fixture
def partitioned(tmp_path):
    with kvorum.open_sync(tmp_path) as kv:
        kv.namespaces.create("cache", partitions=4)
        yield Store(tmp_path)


@pytest.mark.parametrize("command", [("put", "f", "1"), ("add", "f")])
def test_a_key_of_another_partition_needs_an_option(partitioned, command):
    refused = partitioned(*command, "--namespace", "cache/1")
    assert (refused.status, "belongs to the partition cache/0" in refused.err) == (1, True)
    assert partitioned("list", "--namespace", "cache").out == ""
    assert partitioned(*command, "--namespace", "cache/0").status == 0
    assert partitioned(*command, "--namespace", "cache/1", "--foreign").status == 0

    assert "with --namespace NAME/1." in partitioned("list", "--namespace", "cache").err
    assert partitioned("delete", "--prefix", "f", "--namespace", "cache").out == "deleted 2\n"


@pytest.mark.parametrize("command", ["list --revision 1", "watch --since 1"])
def test_errors_advise_options_and_not_python(partitioned, command):
    refused = partitioned(*command.split(), "--namespace", "cache")
    assert (refused.status, "/NUMBER" in refused.err, "kv." in refused.err) == (1, True, False)


@pytest.mark.parametrize("command", ["list", "delete --prefix"])
def test_a_pattern_that_finds_nothing_gets_a_hint(tmp_path, command, caplog):
    ranges._warn_of_wildcard.cache_clear()
    store = Store(tmp_path)
    store("put", "customer:1", "1")
    store("put", "star*", "1")
    assert "is a prefix, in which * is an ordinary character: try customer:\n" in (
        store(*command.split(), "customer:*").err
    )
    assert store(*command.split(), "star*").err == ""
    assert "wildcard" not in caplog.text  # The hint replaces the warning of the library.
