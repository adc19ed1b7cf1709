"""A real API server accepts the manifests, under the Pod Security level `restricted`."""

import json
import subprocess
from collections import Counter
from collections.abc import Iterator

import pytest
import yaml

from tests.kubernetes.control_plane import ZONE, ControlPlane, control_plane, machines
from tests.support.deploy.manifests import (
    ALL_FEATURES,
    CHART,
    KUBERNETES,
    OVERLAYS,
    Object,
    documented,
    find,
    program,
    read,
    render,
    render_chart,
)
from tests.support.polling import wait_for
from tests.support.releases import PREVIOUS, extract

pytestmark = pytest.mark.slow

OF_OPERATORS = ("monitoring.coreos.com/v1", "cert-manager.io/v1")
"""The API server knows these kinds only if their operators are installed."""
ZONE_LABELS = "--feature-gates=PodTopologyLabelsAdmission=true"
"""The default from Kubernetes 1.35 on."""


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with control_plane(tmp_path_factory.mktemp("kubernetes"), options=[ZONE_LABELS]) as plane:
        plane.must("kubectl create namespace kvorum")
        # `enforce` would only check pods. `warn` also checks their templates.
        plane.must("kubectl label namespace kvorum pod-security.kubernetes.io/warn=restricted")
        yield plane


def apply(plane: ControlPlane, objects: list[Object]) -> subprocess.CompletedProcess[str]:
    return plane.run(
        "kubectl apply -n kvorum --dry-run=server --validate=strict --warnings-as-errors -f -",
        yaml.safe_dump_all(item for item in objects if item["apiVersion"] not in OF_OPERATORS),
    )


@pytest.mark.parametrize("overlay", OVERLAYS)
def test_an_overlay_is_accepted(plane: ControlPlane, overlay: str) -> None:
    ran = apply(plane, [*render(overlay), *read("volume-shell.yaml")])
    assert ran.returncode == 0, ran.stderr


@pytest.mark.parametrize(
    ("release", "values"),
    [
        ("kvorum", {}),
        ("1." + "x" * 51, ALL_FEATURES),
        ("x" * 33, {"tls": {"existingSecret": "1"}, "restore": {"claim": "1", "file": "1"}}),
    ],
)
def test_the_chart_is_accepted(plane: ControlPlane, release: str, values: Object) -> None:
    ran = apply(plane, render_chart(values, release))
    assert ran.returncode == 0, ran.stderr


@pytest.mark.parametrize(
    ("change", "told"),
    [({"hostPID": True}, "would violate PodSecurity"), ({"hostPid": True}, "unknown field")],
)
def test_a_mistake_is_refused(plane: ControlPlane, change: Object, told: str) -> None:
    [stateful_set] = read("base/statefulset.yaml")
    stateful_set["spec"]["template"]["spec"] |= change
    ran = apply(plane, [stateful_set])
    assert ran.returncode != 0
    assert told in ran.stderr


def test_only_an_installation_permits_an_empty_cluster(plane: ControlPlane) -> None:
    """No controller runs, so no node is ever ready, as after the loss of all volumes."""

    def running_permits(options: str = "") -> list[str]:
        release = f"kvorum {CHART} --namespace permits --create-namespace --no-hooks"
        plane.must(f"helm upgrade --install {release} {options}")
        selector = "labelSelector=app.kubernetes.io/component=permit"
        jobs = plane.get(f"/apis/batch/v1/namespaces/permits/jobs?{selector}")["items"]
        return [job["metadata"]["name"] for job in jobs if "succeeded" not in job["status"]]

    def finish(job: str) -> None:
        patch = json.dumps({"status": {"succeeded": 1}})
        plane.must(f"kubectl patch -n permits job/{job} --subresource status --patch '{patch}'")

    [first] = running_permits("--set image.tag=typo")
    [second] = running_permits()
    assert first != second
    finish(second)
    assert running_permits("--set image.tag=next") == []
    [explicit] = running_permits("--set newCluster=true")
    finish(explicit)
    assert running_permits("--reset-values") == []


def test_older_volumes_need_not_spread(plane: ControlPlane) -> None:
    """They cannot move, so their pods could stay Pending."""
    template = f"helm template kvorum {CHART} --namespace older --dry-run=server"
    plane.must("kubectl create namespace older")
    assert "nodeTaintsPolicy" in plane.must(template)
    [claim] = find(render_chart({}), "StatefulSet", "kvorum")["spec"]["volumeClaimTemplates"]
    claim |= {"apiVersion": "v1", "kind": "PersistentVolumeClaim"}
    claim["metadata"]["name"] = "data-kvorum-0"
    claim["spec"]["storageClassName"] = "none"  # It must not take the volume of a later test.
    plane.must("kubectl create --namespace older -f -", json.dumps(claim))
    assert "nodeTaintsPolicy" not in plane.must(template)


def test_nine_pods_get_their_own_machines_and_learn_their_zones(plane: ControlPlane) -> None:
    """With the real scheduler. The pods do not run, and have no volumes."""
    template = find(render("prod"), "StatefulSet", "kvorum")["spec"]["template"]
    [container] = template["spec"]["containers"]
    del container["volumeMounts"]
    pods = [
        {**template, "apiVersion": "v1", "kind": "Pod"}
        | {"metadata": {**template["metadata"], "name": f"kvorum-{ordinal}"}}
        for ordinal in range(10)
    ]
    room = {"allocatable": {"cpu": "8", "memory": "32Gi", "pods": "10"}}
    plane.must("kubectl create -n kvorum -f -", yaml.safe_dump_all([*machines(room), *pods]))
    plane.start_scheduler()

    def decided() -> list[Object]:
        found = json.loads(plane.must("kubectl get pods -n kvorum --output json"))["items"]
        return found if all("conditions" in pod["status"] for pod in found) else []

    placed = [pod for pod in wait_for(decided) if "nodeName" in pod["spec"]]
    assert len({pod["spec"]["nodeName"] for pod in placed}) == len(placed) == 9
    assert Counter(pod["metadata"]["labels"][ZONE] for pod in placed) == {
        f"zone-{number}": 3 for number in range(3)
    }
    [zone] = [variable for variable in container["env"] if variable["name"] == "KUBERNETES_ZONE"]
    assert zone["valueFrom"]["fieldRef"]["fieldPath"] == f"metadata.labels['{ZONE}']"

    # By default, pods of the chart share a machine only if there is no other. Two here are full.
    plane.must("kubectl delete pods -n kvorum --all --force --grace-period 0")
    for release, label, value, full, expected in (
        ("one", "kubernetes.io/hostname", "machine-1", (), 3),
        ("three", ZONE, "zone-0", ("machine-3", "machine-6"), 1),
    ):
        for name in full:
            patch = json.dumps({"status": {"allocatable": {"cpu": "100m"}}})
            plane.must(f"kubectl patch node {name} --subresource status --patch '{patch}'")
        objects = render_chart({"nodeSelector": {label: value}}, release)
        template = find(objects, "StatefulSet", f"{release}-kvorum")["spec"]["template"]
        pods = [
            {**template, "apiVersion": "v1", "kind": "Pod"}
            | {"metadata": {**template["metadata"], "name": f"{release}-{ordinal}"}}
            for ordinal in range(3)
        ]
        template["spec"]["volumes"].append({"name": "data", "emptyDir": {}})
        plane.must("kubectl create -n kvorum -f -", yaml.safe_dump_all(pods))
        own = [pod for pod in wait_for(decided) if pod["metadata"]["name"].startswith(release)]
        assert sum("nodeName" in pod["spec"] for pod in own) == expected


def test_the_backups_survive_pruning_and_the_deletion_of_the_overlay(plane: ControlPlane) -> None:
    """This test is last, because it starts controllers."""

    def claim() -> Object:
        return plane.get("/api/v1/namespaces/kvorum/persistentvolumeclaims/kvorum-backups")

    def until_bound() -> None:
        wait_for(lambda: claim()["status"]["phase"] == "Bound")
        assert claim()["spec"]["volumeName"] == "backups"
        assert "deletionTimestamp" not in claim()["metadata"]

    spec = {
        "capacity": {"storage": "100Gi"},
        "accessModes": ["ReadWriteOnce"],
        "persistentVolumeReclaimPolicy": "Delete",
        "csi": {"driver": "disks.example.org", "volumeHandle": "1"},
    }
    volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "backups"}}
    plane.must("kubectl create -f -", json.dumps(volume | {"spec": spec}))
    options = (f"--kubeconfig={plane.config}", "--leader-elect=false", "--secure-port=0")
    controllers = "--controllers=persistentvolume-binder,pvc-protection"
    plane.start("controllers", program("kube-controller-manager"), controllers, *options)
    earlier = extract(PREVIOUS, plane.directory, "deploy/kubernetes") / "deploy/kubernetes"
    plane.must(f"kubectl apply -n kvorum -k {earlier}/overlays/prod")
    until_bound()

    overlay = f"-n kvorum -k {KUBERNETES}/overlays/prod"
    plane.must(f"kubectl apply {overlay} --prune --all")
    until_bound()

    plane.must(f"kubectl delete {overlay} --wait=false")
    wait_for(lambda: claim()["metadata"]["finalizers"] == ["kvorum/keep-backups"])
    plane.must(documented("persistentVolumeReclaimPolicy"))
    plane.must(f"kubectl apply {overlay}")
    until_bound()
