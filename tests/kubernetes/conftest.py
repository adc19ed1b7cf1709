"""Fixtures with a Kubernetes that runs pods. It has its own network, which needs root."""

import shutil
import sys
from collections.abc import Callable, Iterator
from functools import partial

import pytest

from tests.kubernetes.cluster import PROD, Cluster
from tests.kubernetes.control_plane import control_plane
from tests.support.deploy.manifests import KUBERNETES, cannot_run, documented
from tests.support.polling import wait_for
from tools.chaos import netns

TIMING = "KVORUM_TICK_MS=100\nKVORUM_ELECTION_TIMEOUT_MS=1500\n"
"""Idle nodes need little processor time, and a node that stalls for a second stays the leader."""


@pytest.fixture(scope="module")
def in_namespace(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], Cluster]]:
    """Returns a Cluster for the name of a namespace, without creating any objects.

    Commands run in a directory with a copy of deploy/kubernetes, in which waits are shorter, and
    the overlay prod has the component `zones`.
    """
    if reason := netns.missing():
        cannot_run(f"no network namespaces: {reason}")
    directory = tmp_path_factory.mktemp("kubernetes")
    base = shutil.copytree(KUBERNETES, directory / "deploy/kubernetes") / "base/statefulset.yaml"
    base.write_text(base.read_text().replace("minReadySeconds: 10", "minReadySeconds: 1"))
    with (directory / PROD / "settings.env").open("a") as settings:
        settings.write(TIMING)
    overlay = directory / PROD / "kustomization.yaml"
    components = "components:\n  - ../../components/zones\n"
    overlay.write_text(overlay.read_text().replace("components:\n", components))
    with (
        netns.hub(0) as (network, _),
        control_plane(directory, netns.enter(f"{network}-hub")) as plane,
    ):
        plane.start_controllers()
        kubelet = (sys.executable, "-m", "tests.kubernetes.kubelet", str(directory), network)
        plane.start("kubelet", *kubelet)
        wait_for(lambda: len(plane.get("/api/v1/nodes")["items"]) == 9)
        yield partial(Cluster, plane, network)


@pytest.fixture(scope="module")
def first_start(in_namespace: Callable[[str], Cluster]) -> tuple[Cluster, str]:
    """The overlay prod after the documented first start, with a namespace. Also its output."""
    cluster = in_namespace("kvorum")
    create, *commands = documented("deploy/kubernetes/init.sh").splitlines()
    cluster.plane.must(f"{create}\n{documented('kvorum-zones')}")
    said = cluster.plane.must("\n".join(commands))
    cluster.kubectl("exec kvorum-0 -- kvorum namespace create cache --partitions 6")
    return cluster, said


@pytest.fixture
def cluster(first_start: tuple[Cluster, str]) -> Cluster:
    """Three nodes, shared by the tests of a file. Each test must leave three working nodes."""
    cluster, _ = first_start
    wait_for(lambda: cluster.ready() == [0, 1, 2])
    return cluster
