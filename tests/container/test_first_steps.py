"""The first steps of the manual under a real kubelet: from an installation to a connected pod."""

import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvorum
from tests.container.images import IMAGE
from tests.kubernetes.control_plane import ControlPlane
from tests.support.deploy.manifests import (
    CHART_PAGE,
    CHART_README,
    PAGE,
    Object,
    documented,
    documented_files,
)
from tests.support.polling import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]

ON_ONE_MACHINE = """
resources: [../prod]
patches:
  - target: {kind: StatefulSet}
    patch: |
      - {op: remove, path: /spec/template/spec/affinity}
      - op: replace
        path: /spec/template/spec/containers/0/resources
        value: {requests: {cpu: 150m}, limits: {memory: 512Mi}}
"""

# Both DNS servers then remember for 30 s that the Service has no address, as if a pod had asked.
ASK_TOO_EARLY = r"""
import socket
name = b"\x0ckvorum-peers\x06kvorum\x03svc\x07cluster\x05local\0"
for server in ("198.51.100.2", "198.51.100.3"):
    with socket.socket(type=socket.SOCK_DGRAM) as dns:
        dns.settimeout(60)
        dns.sendto(b"id\1\0\0\1\0\0\0\0\0\0" + name + b"\0\1\0\1", (server, 53))
        assert dns.recv(512)[3] & 15 == 3, "the name already exists"
"""


@pytest.fixture(autouse=True, scope="module")
def _load_the_image(plane: ControlPlane) -> None:
    """The machine gets the image under its documented names, as with `kind load`."""
    for registry in ("docker.io/library", "registry.example.org"):
        name = f"{registry}/kvorum:{kvorum.__version__}"
        plane.must(f"ctr --namespace k8s.io images tag {IMAGE} {name}")


@pytest.fixture(autouse=True)
def _delete_the_namespaces(plane: ControlPlane, request: pytest.FixtureRequest) -> Iterator[None]:
    yield
    if not request.session.testsfailed:  # Otherwise, the diagnosis needs the pods.
        release = '{"metadata": {"finalizers": null}}'
        # Only the overlay prod has this finalizer, and the trial has no such claim.
        plane.run(f"kubectl patch -n kvorum pvc/kvorum-backups --patch '{release}'")
        plane.must("kubectl delete namespace kvorum shop --ignore-not-found --timeout 5m")


def test_the_trial_starts_three_nodes_and_survives_a_deleted_leader(plane: ControlPlane) -> None:
    def members(pod: str) -> Object:
        listed = plane.run(f"kubectl exec {pod} -- kvorum member list --json").stdout
        return dict(json.loads(listed or "{}"))

    def voters() -> dict[str, str]:
        """The pods of the voters, by the names of the members."""
        found = members("kvorum-0").get("members", ())
        return {
            one["name"]: one["address"].split(".")[0] for one in found if one["kind"] == "voter"
        }

    plane.must(documented("kubectl apply -k"))
    before = wait_for(lambda: len(found := voters()) == 3 and found)
    leader = wait_for(lambda: members("kvorum-0").get("leader"))
    deleted = before[leader]
    other = min(set(before.values()) - {deleted})

    # The new pod stays Pending, so the other two nodes have to serve without it.
    plane.must(f"kubectl cordon machine; kubectl delete pod {deleted}")
    assert '"hello"' in plane.must(f"kubectl exec {other} -- kvorum get greeting --timeout 2m")
    plane.must(f"kubectl exec {other} -- kvorum put missed 42 --timeout 2m")
    assert wait_for(lambda: members(other).get("leader")) != leader

    plane.must("kubectl uncordon machine; kubectl rollout status statefulset/kvorum --timeout 10m")
    assert wait_for(voters) == before
    get = "kvorum get missed --target kvorum://kvorum:7100 --timeout 2m"
    assert plane.run(f"kubectl exec {deleted} -- {get}").stdout == "42"
    plane.must(documented("kubectl delete -k"))
    assert not plane.get("/api/v1/namespaces/default/persistentvolumeclaims")["items"]


def test_the_documented_pod_connects_to_the_overlay_prod(plane: ControlPlane) -> None:
    overlay = plane.directory / "deploy/kubernetes/overlays/small"
    overlay.mkdir()
    (overlay / "kustomization.yaml").write_text(ON_ONE_MACHINE)
    plane.must(f"{sys.executable} -", ASK_TOO_EARLY)
    plane.must(documented("deploy/kubernetes/init.sh").replace("overlays/prod", "overlays/small"))
    plane.must(documented("kvorum user add shop"))
    plane.must(documented("kvorum token add shop"))
    assert_the_pod_connects(plane, PAGE)


def test_the_documented_pod_connects_to_the_chart(plane: ControlPlane) -> None:
    [values] = re.findall(r"^clientNamespaces:.*?(?=^```)", CHART_PAGE.read_text(), re.M | re.S)
    plane.must("kubectl create namespace kvorum")
    plane.must(documented("openssl rand"))
    plane.must(documented("helm upgrade --install").replace("values.yaml", "-"), values)
    assert_the_pod_connects(plane, CHART_README)


def assert_the_pod_connects(plane: ControlPlane, page: Path) -> None:
    plane.must("kubectl label namespace shop pod-security.kubernetes.io/enforce=restricted")
    files = {"shop.yaml": documented_files(CHART_PAGE)["shop.yaml"], **documented_files(page)}
    plane.must("kubectl apply --filename -", "---\n".join(files.values()))
    _apply, wait, logs = documented("pod/shop").splitlines()
    plane.must(wait)
    assert plane.must(logs) == "hello from the shop\n"

    # This machine does not enforce network policies, so the test reads them.
    pod = plane.get("/api/v1/namespaces/shop/pods/shop")
    node = plane.get("/api/v1/namespaces/kvorum/pods/kvorum-0")
    policies = plane.get("/apis/networking.k8s.io/v1/namespaces/kvorum/networkpolicies")["items"]
    client = {
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "shop"}},
        "podSelector": {"matchLabels": pod["metadata"]["labels"]},
    }
    assert any(
        client in rule["from"] and {"port": "grpc", "protocol": "TCP"} in rule["ports"]
        for policy in (item["spec"] for item in policies)
        if policy["podSelector"]["matchLabels"].items() <= node["metadata"]["labels"].items()
        for rule in policy["ingress"]
    )
