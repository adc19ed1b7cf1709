"""`status`, `top`, `verify` and `compact` on a cluster with namespaces."""

import asyncio
import json

import pytest

from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support.command_line import Ran, kvorum
from tests.support.polling import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.disk]


def test_the_commands_report_each_group(empty_cluster: LocalCluster) -> None:
    asyncio.run(empty_cluster.up(nodes=3, base_port=0))

    def run(*arguments: str, path: str = "") -> Ran:
        return kvorum(*arguments, "--target", empty_cluster.target + path)

    assert "namespace" not in run("status").out + run("status", "--json").out
    assert run("namespace", "create", "cache", "--partitions", "2").status == 0
    solo = json.loads(run("namespace", "create", "solo", "--replicas", "1", "--json").out)
    holder = solo["groups"][0]["leader"]
    revision = json.loads(run("put", "k", "1", "--json", path="/solo").out)["revision"]

    rows = json.loads(run("status", "--json", path="/solo").out)["nodes"]
    assert sorted(row["role"] for row in rows) == ["leader", "no replica", "no replica"]
    assert (
        "3 namespaces in 4 groups" in run("top", "--once", "--interval", "0.1", path="/cache").out
    )
    assert "no namespace 'nope'" in run("status", path="/nope").err
    assert "not the name of a namespace" in run("namespace", "recover", "", "--yes").err
    assert "is a partition" in run("namespace", "show", "cache/1").err
    assert f"revision {revision} is" in run("compact", str(revision), path="/solo").out
    verified = json.loads(run("verify", "--json").out)
    counts = {name: found["record_count"] for name, found in verified["groups"].items()}
    assert counts == {"cache/0": 0, "cache/1": 0, "default": 0, "solo": 1}
    assert (verified["sound"], verified["record_count"]) == (True, 0)

    empty_cluster.kill(holder)
    problems = "no leader: solo\ntoo few replicas: cache/0, cache/1, default"
    wait_for(lambda: problems in run("status").out)
    assert json.loads(run("namespace", "show", "solo", "--json").out)["size_bytes"] is None
    ran = run("verify", "--timeout", "2")
    assert (ran.status, ran.out.split()[-3:]) == (1, ["solo", "not", "verified"])
    assert run("verify", path="/cache").status == 0
