"""A real API server keeps its objects in kvorum, through two gateways for etcd's API."""

from collections.abc import Iterator
from contextlib import ExitStack

import pytest
import yaml

from tests.kubernetes.control_plane import ControlPlane
from tests.support.deploy.manifests import program, render
from tests.support.etcd.gateways import GatewayProcess, Served, served_cluster
from tests.support.polling import wait_for
from tools.support.plain_http import ask_now

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    program("kube-apiserver")
    with served_cluster(tmp_path_factory.mktemp("nodes")) as running:
        yield running


@pytest.fixture(scope="module")
def plane(served: Served, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with ExitStack() as stack:
        plane = ControlPlane(tmp_path_factory.mktemp("kubernetes"), (), stack)
        plane.start_api_server("--etcd-compaction-interval=2s", store=served.endpoints)
        yield plane


def test_it_stores_the_manifests_of_kvorum(plane: ControlPlane) -> None:
    objects = render("prod-etcd")
    plane.must("kubectl create namespace kvorum")
    manifests = yaml.safe_dump_all(objects)
    created = plane.must("kubectl apply -n kvorum --server-side -f -", manifests)
    assert len(plane.must("kubectl get -n kvorum -o name -f -", manifests).split()) == len(objects)
    assert created.count("serverside-applied") == len(objects)
    roles = "kubectl get clusterroles -o name"
    assert plane.must(f"{roles} --chunk-size=7") == plane.must(roles)


def test_a_watch_continues_after_a_failover(served: Served, plane: ControlPlane) -> None:
    log = plane.directory / "watch.log"
    plane.must("kubectl create namespace shop; kubectl create -n shop configmap before")
    plane.start(
        *("watch", program("kubectl"), f"--kubeconfig={plane.config}", "--namespace=shop"),
        *(f"--cache-dir={plane.directory}/cache", "get", "configmaps", "--watch"),
        *("--output-watch-events", r'--output=jsonpath={.type} {.object.metadata.name}{"\n"}'),
    )
    wait_for(log.read_text)
    with served.leader_killed():
        plane.must("kubectl create -n shop configmap during")
        plane.must("kubectl label -n shop configmap during colour=blue")
    plane.must("kubectl delete -n shop configmap before")
    wait_for(lambda: "DELETED before\n" in log.read_text())
    events = ["ADDED before", "ADDED during", "MODIFIED during", "DELETED before"]
    assert log.read_text().splitlines() == events
    assert plane.must("kubectl get -n shop configmaps -o name") == "configmap/during\n"
    # The API server lists from its cache only if the progress of its watches works.
    metrics = plane.must("kubectl get --raw /metrics").splitlines()
    reads = [line for line in metrics if line.startswith("apiserver_watch_cache_consistent_read")]
    assert any('resource="configmaps",success="true"' in line for line in reads), reads


def test_it_compacts_the_history(served: Served, plane: ControlPlane) -> None:
    def has_compacted(gateway: GatewayProcess) -> bool:
        metrics = ask_now(gateway.http.removeprefix("http://"), "/metrics").body
        return 'code="OK",method="Compact"' in metrics

    wait_for(lambda: any(map(has_compacted, served.gateways)))
    plane.must("kubectl get --raw /readyz")
