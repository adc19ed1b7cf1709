"""The queries of the Grafana dashboard, with a real Prometheus that scrapes real nodes."""

import asyncio
import json
import math
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from string import Template

import httpx
import pytest

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.processes import free_ports
from tests.support.eventually import DEADLINE_SECONDS
from tests.support.sources import ROOT

DASHBOARD = ROOT / "deploy/kubernetes/components/monitoring/dashboard.json"
VARIABLES = {"namespace": "production", "job": "kvorum-peers", "__rate_interval": "1m"}


@contextmanager
def prometheus(cluster: LocalCluster, folder: Path) -> Iterator[httpx.Client]:
    """Scrapes the nodes with the labels in docs/operations/monitoring.md."""
    targets = [
        {"targets": [node.admin], "labels": {"namespace": VARIABLES["namespace"], "pod": node.name}}
        for node in cluster.nodes
    ]
    job = {"job_name": VARIABLES["job"], "scrape_interval": "2s", "static_configs": targets}
    (folder / "config").write_text(json.dumps({"scrape_configs": [job]}))
    address = f"127.0.0.1:{free_ports(1)[0]}"
    options = ["--config.file=config", "--storage.tsdb.path=db", f"--web.listen-address={address}"]
    with (
        subprocess.Popen(["prometheus", *options], cwd=folder) as process,
        httpx.Client(base_url=f"http://{address}", trust_env=False, timeout=30) as client,
    ):
        try:
            yield client
        finally:
            process.kill()


def has_data(client: httpx.Client, query: str, labels: list[str], **variables: str) -> bool:
    """Whether the query returns a number, in a series that has these labels."""
    filled = Template(query).substitute(VARIABLES, **variables)
    try:
        response = client.get("/api/v1/query", params={"query": filled})
    except httpx.ConnectError:
        return False
    if response.status_code == 503:  # Prometheus is starting.
        return False
    assert response.is_success, (query, response.text)
    return any(
        math.isfinite(float(series["value"][1])) and series["metric"].keys() >= {*labels}
        for series in response.json()["data"]["result"]
    )


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("prometheus"), reason="the package prometheus is missing")
async def test_each_query_has_data_of_only_the_selected_cluster(
    empty_cluster: LocalCluster, tmp_path: Path
) -> None:
    dashboard = json.loads(DASHBOARD.read_text())
    panels = {
        target["expr"]: re.findall(r"{{(\w+)}}", target.get("legendFormat", ""))
        for panel in dashboard["panels"]
        for target in panel["targets"]
    }
    missing = dict(panels)
    for variable in dashboard["templating"]["list"][1:]:
        [(query, label)] = re.findall(r"label_values\((.+), (\w+)\)", variable["query"])
        missing[query] = [label]

    await empty_cluster.up(nodes=3, base_port=0, flags=["--quota-bytes", "4GiB"])
    with prometheus(empty_cluster, tmp_path) as client:
        async with kvorum.open(empty_cluster.target, timeout=DEADLINE_SECONDS) as kv:
            await kv.namespaces.create("shop", partitions=2, quota=2**30)
            deadline = time.monotonic() + DEADLINE_SECONDS
            while missing and time.monotonic() < deadline:
                await kv.put("key", 1)
                await asyncio.sleep(0.5)
                missing = dict(one for one in missing.items() if not has_data(client, *one))
        assert missing == {}
        for other in ({"namespace": "other"}, {"job": "other"}):
            assert [query for query in panels if has_data(client, query, [], **other)] == []
