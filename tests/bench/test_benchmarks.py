"""Each benchmark runs, and prints the results that the manual explains.

`snapshot` and `density` have no test, because they take long. No test uses load.go, whose build
takes minutes.
"""

import asyncio
import json
import shutil
import sys
from importlib.util import find_spec
from subprocess import PIPE

import pytest

from tests.support.deploy.manifests import program
from tools.bench import cgroups
from tools.bench.features.cases import GROUPS
from tools.bench.scenarios import datacenter

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

CALLS = {"per_second", "p50_ms", "p99_ms", "errors"}
BENCHMARKS = {
    "throughput --seconds 0.2": CALLS | {"call", "in_flight", "cpu_us"},
    "backlog --calls 40 --clients 2 --seconds 0.5": CALLS | {"largest_node_mib", "elections"},
    "growth --records 12000 --seconds 0.2 --pause 0": {
        "records",
        "loaded_per_second",
        "put_p50_ms_after_load",
        "put_p99_ms_after_load",
        "put_p50_ms_later",
        "put_p99_ms_later",
        "largest_node_mib",
        "snapshot_seconds",
        "snapshot_mib",
        "new_member_seconds",
        "new_member_mib",
        "restart_seconds",
    },
    "security --seconds 0.1 --rounds 1": CALLS | {"case", "store"},
    "concurrent --seconds 0.1 --rounds 1": CALLS | {"case", "store"},
    "steady-disk --megabytes 1 --rounds 4 --history 1 --idle 0.1": {"phase", "most_disk_mb"},
    "repeated-use --uses 20 --records 1 --history 5": {"pattern", "ratio", "worst"},
    "repeated-use --uses 20 --records 1 --only lock --node": {"ratio", "killed_start_seconds"},
    "flushes --uses 20 --megabytes 1 --only put": {"written_kb_per_use", "killed_start_seconds"},
    "steady-expiry --minutes 0.01 --interval 0.3 --ttl 0.1": {"expiry_lag_seconds", "disk_mib"},
    "mass-expiry --records 200 --ttl 0.5": {"phase", "seconds", "call", "p99_ms"},
    "cold-reads --megabytes 4 --seconds 0.05": {"reads_per_get", "per_second", "load"},
    "large-store --gigabytes 0.01 --memory-mib 0 --seconds 0.1": {
        "start_seconds",
        "cold_gets_per_second",
        "backup_seconds",
        "new_member_seconds",
        "peak_memory_mib",
    },
    "watches --watches 40 --seconds 0.1 --tokens 1": {"case", "client"},
    "streams --rounds 1 --seconds 0.05 --readers 3 --length 200": {"case", "servers_cpu_us"},
    "celery-tasks --rounds 1 --seconds 0.1": {"per_second", "worker_cpu_ms", "result_p50_ms"},
    "celery-idle --workers 2 --seconds 0.4": {"workers", "idle_cores"},
    "group-send --rounds 1 --seconds 0.05 --sockets 3": {"case", "servers_cpu_us"},
    "stalls --scale 0.005": {"case", "longest_ms", "total_ms", "errors"},
    "job-workers --workers 2 --jobs 2": {"calls", "nodes_cpu_ms", "start_p50_ms"},
    "job-groups --rounds 1 --jobs 5 --size 5": {"per_second"},
    "soak --minutes 0.02 --megabytes 1 --clients 2 --rate 10": {"open_files", "visits"},
}


async def results_of(name: str, *options: str) -> list[dict]:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "tools.bench", name, *options, "--json", stdout=PIPE
    )
    output, _ = await process.communicate()
    assert process.returncode == 0
    return json.loads(output.splitlines()[0])["results"]


@pytest.mark.parametrize("command", BENCHMARKS)
async def test_a_benchmark_prints_its_results(command: str) -> None:
    results = await results_of(*command.split())
    assert results
    for row in results:
        assert BENCHMARKS[command] <= row.keys()
        assert all(isinstance(value, str) or value >= 0 for value in row.values()), row


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("command", "peer", "cases"),
    [
        ("blocking --records=5", "diskcache", ["put", "get"]),
        ("pages --entries=5 --visitors=4", "diskcache", ["page that reads", "page that writes"]),
        ("jobs", "RQ SimpleWorker", ["jobs"]),
    ],
)
async def test_peers_are_compared(command: str, peer: str, cases: list[str]) -> None:
    if command == "jobs" and not (find_spec("rq") and shutil.which("redis-server")):
        pytest.skip("RQ or Redis is not installed")
    rows = await results_of(*command.split(), "--rounds=1", "--seconds=0.05")
    assert all(row["per_second"] > 0 for row in rows)
    for store in ("directory", "cluster"):
        assert [r["case"] for r in rows if r["store"] == store and f"to_{peer}" in r] == cases


@pytest.mark.timeout(300)
async def test_features_are_compared_with_another_version_and_with_peers() -> None:
    options = ("features", "--rounds=1", "--scale=0.01")
    rows = await results_of(*options, "--mode=directory", "--only=^(?!start|transfer|key: .* MB)")
    measured = {row["case"] for row in rows if row["this"] > 0}
    assert {f"{group}: peak memory" for group in GROUPS.keys() - {"start", "transfer"}} < measured
    assert {"SQLite", "diskcache"} < {row.get("peer") for row in rows}
    options += ("--mode=cluster", f"--other={sys.executable}", "--no-peers", "--only=get_by$")
    rows = {row["case"]: row for row in reversed(await results_of(*options))}
    get_by = rows["collection: get_by"]
    assert get_by["to_other"] == get_by["this"] / get_by["other"]
    assert rows["basic cases"]["to_other"] == pytest.approx(get_by["to_other"], rel=0.02)
    assert rows["three nodes: peak memory"]["other"] > 0


async def test_a_worker_is_compared_with_another_version() -> None:
    options = (
        "--rounds=1",
        "--seconds=0.1",
        "--rate=50",
        "--no-peers",
        "--only=blocking: request$",
    )
    callers = ("--callers=threads", "--callers=gevent")
    rows = await results_of("worker", f"--other={sys.executable}", *options, *callers)
    assert [row["client"] for row in rows] == ["this", "other"] * 2
    assert all(row["cpu_us"] > 0 < row["nodes_cpu_us"] for row in rows)
    assert rows[0]["to_other"] == rows[0]["cpu_us"] / rows[1]["cpu_us"]


@pytest.mark.timeout(300)
async def test_both_stores_get_the_delays_of_a_data_center() -> None:
    if reason := datacenter.missing():
        pytest.skip(reason)
    rows = await results_of(
        *("datacenter", f"--etcd={program('etcd')}", "--rounds=1", "--seconds=0.1"),
        *("--round-trip-ms=20", "--fsync-ms=30", "--only=alone", "--only=expiry", "--only=bulk"),
    )
    put, get, *others = rows
    assert (put["case"], get["case"], len(others)) == ("put alone", "get alone", 6)
    # A call needs one round trip to the leader and one to a follower.
    assert min(get["kvorum_ms"], get["etcd_ms"]) >= 2 * 20
    assert min(put["kvorum_ms"], put["etcd_ms"]) >= 2 * 20 + 30
    assert put["ratio"] == put["etcd_ms"] / put["kvorum_ms"]


async def test_a_fleet_calls_nodes_that_have_a_cpu_limit() -> None:
    if reason := cgroups.missing("cpu"):
        pytest.skip(reason)
    rows = await results_of(
        *("fleet", "--rounds=1", "--seconds=0.2", "--workers=4"),
        *("--hot-share=0.2", "--partitions=2", "--secured"),
    )
    assert [(row["case"], row["errors"]) for row in rows] == [("put", 0), ("request", 0)]
    assert all(row["cpu_1_percent"] >= row["cpu_3_percent"] for row in rows)


@pytest.mark.timeout(300)
async def test_the_layouts_of_namespaces_are_compared() -> None:
    if reason := cgroups.missing("cpu"):
        pytest.skip(reason)
    clusters = ["1:patterns", "1:2"]
    rows = await results_of(
        *("scale", "--rounds=1", "--seconds=0.2", "--workers=4"),
        *(f"--cluster={one}" for one in clusters),
    )
    assert [(row["cluster"], row["errors"]) for row in rows] == [(one, 0) for one in clusters]
    assert all(row["per_second"] > 0 for row in rows)


async def test_spikes_are_offered_by_both_kinds_of_stores() -> None:
    if reason := cgroups.missing("cpu"):
        pytest.skip(reason)
    rows = await results_of(
        *("overload", "--factor=3", "--workers=2", "--threads=4", "--cpu=0.5"),
        *("--timeout=0.2", "--spike=0.4", "--recovery=0"),
    )
    assert [(row["client"], row["factor"]) for row in rows] == [("asyncio", 3), ("blocking", 3)]
    assert all(row["node_mib"] > 0 <= row["served"] for row in rows)
