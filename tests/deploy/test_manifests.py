"""Rules for the manifests that neither an API server nor running pods would show."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

import kvorum
from kvorum import limits
from kvorum._base.security.certificates import Kind
from kvorum._programs.etcd.server.running import GRACE_SECONDS
from kvorum_node.process.termination import DRAIN_SECONDS
from tests.support.deploy.manifests import (
    KUBERNETES,
    NODE_USER,
    OVERLAYS,
    PAGE,
    README,
    Object,
    documented_hosts,
    find,
    pod_specs,
    read,
    render,
)
from tests.support.deploy.pods import node_settings, quantity, read_variables, started
from tests.support.releases import PREVIOUS, python_of

pytestmark = pytest.mark.slow

NODE = {"app.kubernetes.io/name": "kvorum", "app.kubernetes.io/component": "node"}
CLIENT = {"kvorum-client": "true"}


@pytest.fixture(scope="module", params=OVERLAYS)
def objects(request: pytest.FixtureRequest) -> list[Object]:
    return render(request.param)


@pytest.fixture(scope="module")
def prod() -> list[Object]:
    return render("prod-monitored")


def nodes(objects: list[Object]) -> tuple[Object, Object, Object]:
    """The spec of the StatefulSet, the spec of its pods, and their container."""
    spec = find(objects, "StatefulSet", "kvorum")["spec"]
    [container] = spec["template"]["spec"]["containers"]
    return spec, spec["template"]["spec"], container


def test_the_rules_for_all_pods(objects: list[Object]) -> None:
    for workload, _, pod in pod_specs([*objects, *read("volume-shell.yaml")]):
        [container] = pod["containers"]
        assert container["image"] == f"kvorum:{kvorum.__version__}"
        assert container["securityContext"]["readOnlyRootFilesystem"]
        owners = {pod["securityContext"][key] for key in ("runAsUser", "runAsGroup", "fsGroup")}
        assert owners == {NODE_USER}
        assert pod["automountServiceAccountToken"] is False
        assert pod["enableServiceLinks"] is False  # KVORUM_PORT would look like a setting
        resources = container["resources"]
        assert resources["requests"]["memory"] == resources["limits"]["memory"]
        variables = started(objects, container, pod="kvorum-0").environment
        assert {name for name in variables if name.startswith("KVORUM_")} <= read_variables()
        if workload not in (
            "StatefulSet/kvorum",
            "Deployment/kvorum-etcd",
        ):  # their programs ignore SIGTERM
            assert pod["terminationGracePeriodSeconds"] == 1


def test_the_settings_fit_the_pod(objects: list[Object]) -> None:
    spec, _, container = nodes(objects)
    settings = node_settings(started(objects, container, pod="kvorum-0"))
    assert settings.memory_bytes == quantity(container["resources"]["limits"]["memory"])
    # A node keeps its state while it receives another one.
    [claim] = spec["volumeClaimTemplates"]
    size = quantity(claim["spec"]["resources"]["requests"]["storage"])
    assert size >= 2 * settings.quota_bytes + settings.min_free_bytes
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    assert ports == {
        "grpc": int(settings.listen.rpartition(":")[2]),
        "peer": settings.peer_port,
        "admin": int(settings.admin_listen.rpartition(":")[2]),
    }
    for service in ("kvorum", "kvorum-peers"):
        for port in find(objects, "Service", service)["spec"]["ports"]:
            assert port["port"] == ports[port["targetPort"]] == ports[port["name"]]


def test_the_previous_image_accepts_the_settings_of_the_pod(tmp_path: Path) -> None:
    """The manifests may be applied before the image changes, or stay during a rollback."""
    python = python_of(PREVIOUS, tmp_path)
    objects = render(KUBERNETES / "base")
    start = started(objects, nodes(objects)[2], pod="kvorum-0")
    command = [python, "-P", "-m", "kvorum", *start.command[1:], "--check-config"]
    # The base has no TLS, so an overlay would set this variable.
    subprocess.run(command, env=start.environment | {"KVORUM_INSECURE": "on"}, check=True)


def test_kubernetes_stops_nodes_carefully(objects: list[Object]) -> None:
    spec, pod, container = nodes(objects)
    assert spec["updateStrategy"] == {"type": "RollingUpdate"}
    assert spec["minReadySeconds"] > 0
    assert set(spec["persistentVolumeClaimRetentionPolicy"].values()) == {"Retain"}
    sleep = container["lifecycle"]["preStop"]["sleep"]["seconds"]
    assert 0 < sleep <= pod["terminationGracePeriodSeconds"] - DRAIN_SECONDS
    # A restart does not bring back a majority, so only readiness may depend on the cluster.
    assert container["readinessProbe"]["httpGet"]["path"] == "/readyz"
    for name, seconds in (("startupProbe", 300), ("livenessProbe", 60)):
        assert container[name]["httpGet"]["path"] == "/livez"
        assert container[name]["failureThreshold"] * container[name]["periodSeconds"] >= seconds


def test_the_loss_of_one_machine_leaves_a_majority(prod: list[Object]) -> None:
    spec, pod, _ = nodes(prod)
    budget = find(prod, "PodDisruptionBudget", "kvorum")["spec"]
    assert 0 < budget["maxUnavailable"] < min(spec["replicas"], limits.DEFAULT_REPLICAS) / 2
    [apart] = pod["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert apart["topologyKey"] == "kubernetes.io/hostname"
    # After scale-down.sh, the volume of a pod can be in a zone that has more nodes than the others.
    [zones] = pod["topologySpreadConstraints"]
    assert (zones["maxSkew"], zones["whenUnsatisfiable"]) == (1, "ScheduleAnyway")
    for selector in (budget["selector"], apart["labelSelector"], zones["labelSelector"]):
        assert selector == spec["selector"]


def test_the_network_policy_admits_only_the_necessary_connections(prod: list[Object]) -> None:
    policy = find(prod, "NetworkPolicy", "kvorum")["spec"]
    member, client = ({"podSelector": {"matchLabels": labels}} for labels in (NODE, CLIENT))
    monitoring = {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}

    def peers(rules: str, side: str) -> list[tuple[object, object]]:
        return [(port["port"], rule.get(side)) for rule in policy[rules] for port in rule["ports"]]

    assert policy["podSelector"] == nodes(prod)[0]["selector"] == {"matchLabels": NODE}
    assert peers("ingress", "from") == [
        ("grpc", [client, member]),
        ("peer", [member]),
        ("admin", [{"namespaceSelector": monitoring}]),
    ]
    dns = [(53, None), (53, None), (5353, None), (5353, None)]
    assert peers("egress", "to") == [("grpc", [member]), ("peer", [member]), *dns]


def test_the_backup_job_has_access_and_room(prod: list[Object]) -> None:
    cron = find(prod, "CronJob", "kvorum-backup")["spec"]
    job = cron["jobTemplate"]["spec"]
    assert CLIENT.items() <= job["template"]["metadata"]["labels"].items()
    # Two backups would write to the same volume, so a backup that hangs must end before the next.
    assert cron["concurrencyPolicy"] == "Forbid"
    assert job["activeDeadlineSeconds"] <= 12 * 3600
    [container] = job["template"]["spec"]["containers"]
    keep = int(started(prod, container, pod="backup").environment["KEEP"])
    quota = node_settings(started(prod, nodes(prod)[2], pod="kvorum-0")).quota_bytes
    claim = find(prod, "PersistentVolumeClaim", "kvorum-backups")["spec"]
    assert quantity(claim["resources"]["requests"]["storage"]) >= (keep + 1) * quota


def test_prometheus_finds_nodes_that_are_not_ready(prod: list[Object]) -> None:
    monitor = find(prod, "ServiceMonitor", "kvorum")["spec"]
    peers = find(prod, "Service", "kvorum-peers")
    assert monitor["selector"] == {"matchLabels": peers["metadata"]["labels"]}
    assert monitor["endpoints"][0]["port"] in [port["name"] for port in peers["spec"]["ports"]]


def test_the_gateways_are_reachable_and_lack_the_key_of_the_nodes(prod: list[Object]) -> None:
    objects = render("prod-etcd")
    spec = find(objects, "Deployment", "kvorum-etcd")["spec"]
    pod, service = spec["template"]["spec"], find(objects, "Service", "kvorum-etcd")
    [container] = pod["containers"]
    assert nodes(objects) == nodes(prod)
    assert CLIENT.items() <= spec["template"]["metadata"]["labels"].items()
    assert pod["volumes"][0]["secret"]["items"] == [{"key": "ca.crt", "path": "ca.crt"}]
    sleep = container["lifecycle"]["preStop"]["sleep"]["seconds"]
    assert sleep + 2 * GRACE_SECONDS < pod["terminationGracePeriodSeconds"]
    assert container["livenessProbe"]["httpGet"] == {"path": "/livez", "port": "admin"}
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    assert {port["targetPort"]: port["port"] for port in service["spec"]["ports"]} == ports
    policy = find(objects, "NetworkPolicy", "kvorum-etcd")["spec"]
    assert [port["port"] for rule in policy["ingress"] for port in rule["ports"]] == list(ports)
    for selector in (
        policy["podSelector"],
        find(objects, "PodDisruptionBudget", "kvorum-etcd")["spec"]["selector"],
        find(prod, "ServiceMonitor", "kvorum-etcd")["spec"]["selector"],
        {"matchLabels": service["spec"]["selector"]},
        {"matchLabels": service["metadata"]["labels"]},
    ):
        assert selector == spec["selector"]


def documented_overlay(word: str, directory: Path) -> list[Object]:
    """The objects of the overlay in the documentation that contains this word."""
    pages = PAGE.read_text() + README.read_text()
    examples = re.findall(r"^```yaml\n(.*?)^```", pages, re.M | re.S)
    own = shutil.copytree(KUBERNETES, directory / "kubernetes") / "overlays/own"
    own.mkdir()
    (own / "kustomization.yaml").write_text(next(text for text in examples if word in text))
    return render(own)


def test_cert_manager_creates_the_documented_certificate(tmp_path: Path) -> None:
    objects = documented_overlay("cert-manager", tmp_path)
    spec = find(objects, "Certificate", "kvorum")["spec"]
    assert spec["dnsNames"] == documented_hosts("kvorum")
    assert spec["uris"] == [Kind.NODE.value]
    assert spec["secretName"] == nodes(objects)[1]["volumes"][0]["secret"]["secretName"]
    ca = find(objects, "Certificate", "kvorum-ca")["spec"]
    issuer = find(objects, "Issuer", spec["issuerRef"]["name"])["spec"]
    assert issuer == {"ca": {"secretName": ca["secretName"]}}
    assert find(objects, "Issuer", ca["issuerRef"]["name"])["spec"] == {"selfSigned": {}}


def test_the_documented_overlay_permits_no_further_cluster(tmp_path: Path) -> None:
    objects = documented_overlay("kvorum-permit", tmp_path)
    assert "Pod" not in {item["kind"] for item in objects}
    assert "KVORUM_CREATION_PERMIT" in {variable["name"] for variable in nodes(objects)[2]["env"]}


def test_the_documented_overlay_adds_the_label_for_prometheus(
    prod: list[Object], tmp_path: Path
) -> None:
    """Only the objects get the label, because a changed pod template would restart the nodes."""
    objects = documented_overlay("release: prometheus", tmp_path)
    for kind in ("ServiceMonitor", "PrometheusRule"):
        assert find(objects, kind, "kvorum")["metadata"]["labels"]["release"]
    assert nodes(objects) == nodes(prod)
