"""What the Helm chart renders, and that it agrees with the overlays of Kustomize."""

import base64
import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

import kvorum
from kvorum_node.process.certificates import NodeCertificate
from tests.support.deploy.manifests import (
    ALL_FEATURES,
    CHART,
    CHART_PAGE,
    RUNBOOKS,
    Object,
    find,
    pod_specs,
    program,
    read,
    render,
    render_chart,
)
from tests.support.deploy.pods import node_settings, started
from tests.support.deploy.sandbox import PATH

pytestmark = pytest.mark.slow

CERT_MANAGER: Object = {"tls": {"certManager": {"enabled": True}}}


def node_pod(objects: list[Object]) -> Object:
    return find(objects, "StatefulSet", "kvorum")["spec"]["template"]["spec"]


def job_names(values: Object) -> set[str]:
    return {item["metadata"]["name"] for item in render_chart(values) if item["kind"] == "Job"}


def without(value: Any, *keys: str) -> Any:
    """A copy without these keys at any depth, and without the label of the release."""
    if isinstance(value, dict):
        skipped = {*keys, "app.kubernetes.io/instance"}
        return {key: without(inner, *keys) for key, inner in value.items() if key not in skipped}
    return [without(inner, *keys) for inner in value] if isinstance(value, list) else value


def test_helm_lint_finds_nothing() -> None:
    subprocess.run([program("helm"), "lint", "--strict", CHART], check=True)
    assert f"\nversion: {kvorum.__version__}\n" in (CHART / "Chart.yaml").read_text()


def test_the_documented_values_are_valid() -> None:
    pages = CHART_PAGE.read_text() + RUNBOOKS.read_text()
    examples = re.findall(r"^```yaml\n(.*?)^```", pages, re.M | re.S)
    objects = render_chart(yaml.safe_load("".join(examples)))
    dashboard = find(objects, "ConfigMap", "kvorum-dashboard")["data"]["kvorum.json"]
    assert json.loads(dashboard)["panels"]


def test_the_options_of_a_restore_reach_the_nodes() -> None:
    restore = {"file": "a", "claim": "b", "firstRevision": 10**12, "resetClock": True}
    variables = node_pod(render_chart({"restore": restore}))["containers"][0]["env"]
    assert {"name": "KVORUM_BOOTSTRAP_FIRST_REVISION", "value": str(10**12)} in variables
    assert {"name": "KVORUM_BOOTSTRAP_RESET_CLOCK", "value": "true"} in variables


@pytest.mark.parametrize(("given", "seconds"), [(2_000_000, 2_000_000), (None, 7200)])
def test_the_deadlines_of_backup_and_restore_are_values(given: int | None, seconds: int) -> None:
    """None removes a value, as `--reuse-values` of an older release does."""
    objects = render_chart(
        {"backup": {"activeDeadlineSeconds": given}, "restore": {"progressDeadlineSeconds": given}}
    )
    job = find(objects, "CronJob", "kvorum-backup")["spec"]["jobTemplate"]
    assert job["spec"]["activeDeadlineSeconds"] == seconds
    assert "backup.activeDeadlineSeconds" in str(job["metadata"]["annotations"])
    assert find(objects, "Deployment", "kvorum-apply")["spec"]["progressDeadlineSeconds"] == seconds


def test_the_chart_agrees_with_the_overlay_prod() -> None:
    like_prod = {"oneNodePerMachine": True, "resources": {"cpu": 1, "memory": "4Gi"}}
    chart = render_chart(like_prod | CERT_MANAGER | {"monitoring": {"enabled": True}})
    prod = render("prod-monitored") + read("components/cert-manager/certificates.yaml")
    # The Jobs of the chart use the certificate of the nodes instead of a token.
    for rule in find(prod, "NetworkPolicy", "kvorum")["spec"]["ingress"][:2]:
        del rule["from"][-1]["podSelector"]["matchLabels"]["app.kubernetes.io/component"]
    different = {
        "StatefulSet": ("args", "env", "envFrom", "initContainers", "optional", "annotations"),
        "CronJob": ("command", "env", "initContainers", "volumes", "volumeMounts", "kvorum-client"),
        "PrometheusRule": ("expr", "kvorum_cluster"),
    }
    for item in prod:
        kind, name = item["kind"], item["metadata"]["name"]
        if kind != "ConfigMap" and name != "kvorum-etcd":
            keys = different.get(kind, ())
            assert without(find(chart, kind, name)["spec"], *keys) == without(item["spec"], *keys)

    def settings(objects: list[Object]) -> Object:
        [container] = node_pod(objects)["containers"]
        config = node_settings(started(objects, container, pod="kvorum-0", namespace="kvorum"))
        return config.model_dump(
            exclude={"bootstrap_nodes", "bootstrap_access_control", "creation_permit"}
        )

    assert settings(chart) == settings(prod)


@pytest.mark.parametrize(
    ("values", "told"),
    [
        ({"replica": 5}, "replica"),
        ({"replicas": 0}, "replicas"),
        ({"replicas": None}, "replicas"),
        ({"image": {"repository": "registry:5000/kvorum:1"}}, "repository"),
        ({"storage": {"size": "20GB"}}, "size"),
        ({"settings": {"tick_millis": 1}}, "tick_millis"),
        ({"settings": {"data_dir": "/elsewhere"}}, "data_dir"),
        ({"roles": {"web": {"namespaces": {"shop": {"writes": [""]}}}}}, "writes"),
        ({"backup": {"s3Path": "s3://bucket"}}, "s3Path"),
        ({"restore": {"claim": "backups"}}, "needs restore.file"),
        ({"restore": {"file": "a"}}, "either restore.claim or restore.s3Path"),
        ({"tls": CERT_MANAGER["tls"] | {"existingSecret": "own"}}, "only one of"),
    ],
)
def test_a_mistake_in_the_values_is_named(values: Object, told: str) -> None:
    with pytest.raises(ValueError, match=told):
        render_chart(values)


@pytest.mark.parametrize("tls", [CERT_MANAGER, {"tls": {"existingSecret": "own"}}])
def test_the_output_is_the_same_each_time(tls: Object) -> None:
    assert render_chart(ALL_FEATURES | tls) == render_chart(ALL_FEATURES | tls)


def test_a_changed_job_has_another_name() -> None:
    """Kubernetes would refuse the change, or would not run the Job again."""
    assert not job_names(ALL_FEATURES) & job_names(ALL_FEATURES | {"image": {"tag": "next"}})


@pytest.mark.parametrize(
    ("values", "permits"),
    [
        ({}, True),
        ({"newCluster": None}, True),
        ({"newCluster": False}, False),
        ({"newCluster": True, "restore": {"file": "a", "claim": "b"}}, False),
    ],
)
def test_only_the_job_permits_an_empty_cluster(values: Object, *, permits: bool) -> None:
    objects = render_chart(values)
    [container] = node_pod(objects)["containers"]
    config = node_settings(started(objects, container, pod="kvorum-0", namespace="kvorum"))
    assert config.creation_permit == "kvorum-permit.kvorum.svc"
    selector = find(objects, "Service", "kvorum-permit")["spec"]["selector"]
    selected = [
        pod for _, about, pod in pod_specs(objects) if selector.items() <= about["labels"].items()
    ]
    assert [pod["containers"][0]["args"] for pod in selected] == permits * [
        ["kvorum-ready.kvorum.svc"]
    ]


def test_argo_cd_needs_no_pruning_and_only_issuers_come_first() -> None:
    hooks, waves = [], {}
    for item in render_chart(ALL_FEATURES | CERT_MANAGER):
        name, notes = item["metadata"]["name"], item["metadata"].get("annotations", {})
        if "helm.sh/hook" in notes:
            hooks.append(name.rpartition("-")[0])
        elif item["kind"] == "Job":
            assert notes["argocd.argoproj.io/compare-options"] == "IgnoreExtraneous"
        if wave := notes.get("argocd.argoproj.io/sync-wave"):
            waves[f"{item['kind']}/{name}"] = int(wave)
    assert hooks == ["kvorum-check"]
    assert waves == {"Issuer/kvorum-root": -3, "Certificate/kvorum-ca": -2, "Issuer/kvorum-ca": -1}


def test_istio_passes_tls_through() -> None:
    for item in render_chart({}) + render("prod-etcd"):
        for port in item["spec"]["ports"] if item["kind"] == "Service" else ():
            assert port["appProtocol"] == ("http" if port["name"] == "admin" else "tcp")


def test_the_values_for_a_platform_reach_all_pods_and_containers() -> None:
    variable, mount = {"name": "A", "value": "b"}, {"name": "extra", "mountPath": "/extra"}
    required, apart = "requiredDuringSchedulingIgnoredDuringExecution", {"topologyKey": "rack"}
    machines = {required: {"nodeSelectorTerms": [{}]}}
    values = {
        "resources": {"limits": {"cpu": 2, "memory": "2Gi"}},
        "toolResources": {"limits": {"cpu": 2}, "requests": {"memory": "2Gi"}},
        "podSecurityContext": {"supplementalGroups": [1000680000]},
        "containerSecurityContext": {"readOnlyRootFilesystem": False},
        "affinity": {"nodeAffinity": machines, "podAntiAffinity": {required: [apart]}},
        "serviceAccountName": "own",
        "serviceAnnotations": {"a": "b"},
        "extraEnv": [variable],
        "extraVolumes": [{"name": "extra"}],
        "extraVolumeMounts": [mount],
    }
    objects = render_chart(ALL_FEATURES | values)
    for name, _, pod in pod_specs(objects):
        assert pod["securityContext"].keys().isdisjoint({"runAsUser", "runAsGroup", "fsGroup"})
        assert pod["securityContext"]["supplementalGroups"] == [1000680000]
        assert pod["affinity"]["nodeAffinity"] == machines
        assert ("podAntiAffinity" in pod["affinity"]) == (name == "StatefulSet/kvorum")
        assert pod["serviceAccountName"] == ("s3" if re.search("backup|restore", name) else "own")
        assert {"name": "extra"} in pod["volumes"]
        for container in pod.get("initContainers", []) + pod["containers"]:
            assert container["resources"]["limits"] == {"cpu": 2, "memory": "2Gi"}
            assert container["resources"]["requests"]["memory"] == "2Gi"
            assert container["securityContext"]["readOnlyRootFilesystem"] is False
            assert (container["env"][-1], container["volumeMounts"][-1]) == (variable, mount)
    rules = node_pod(objects)["affinity"]["podAntiAffinity"][required]
    assert [rule["topologyKey"] for rule in rules] == ["rack", "kubernetes.io/hostname"]
    assert find(objects, "Service", "kvorum")["metadata"]["annotations"] == {"a": "b"}


def test_zones_can_be_required() -> None:
    rule, _ = node_pod(render_chart({"requiredZones": 3}))["topologySpreadConstraints"]
    assert (rule["whenUnsatisfiable"], rule["minDomains"]) == ("DoNotSchedule", 3)
    own = render_chart({"topologySpreadConstraints": [without(rule, "labelSelector")]})
    assert node_pod(own)["topologySpreadConstraints"] == [rule]


def test_a_second_alias_needs_its_own_name(tmp_path: Path) -> None:
    shutil.copytree(CHART, tmp_path / "charts/kvorum")
    aliases = [{"name": "kvorum", "version": "*", "alias": name} for name in ("cache", "orders")]
    parent = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": aliases}
    (tmp_path / "Chart.yaml").write_text(yaml.safe_dump(parent))
    for taken in ("", "shop", "shop-kvorum"):
        with pytest.raises(ValueError, match="its own fullnameOverride"):
            render_chart({"cache": {"fullnameOverride": taken}}, "shop", tmp_path)
    objects = render_chart({"cache": {"fullnameOverride": "cache"}}, "shop", tmp_path)
    assert len({(item["kind"], item["metadata"]["name"]) for item in objects}) == len(objects)
    first, second = (find(objects, "Service", name) for name in ("cache", "shop-kvorum"))
    assert first["spec"]["selector"] != second["spec"]["selector"]


@pytest.mark.parametrize("role", ["operator", "undeclared"])
def test_the_printed_pod_has_its_namespace_and_is_no_administrator(
    role: str, tmp_path: Path
) -> None:
    """`helm template` prints no notes, so a copy of the chart has them in an object."""
    web = {"namespaces": {"default": {"read": [""]}, "orders": {"write": [""]}}}
    users = {
        name: {"roles": roles, "tokenSecrets": [{"name": f"{name}-token"}]}
        for name, roles in {"ann": ["web", role], "shop": ["web"], "sre": [role, "web"]}.items()
    }
    values = {"roles": {"web": web, "operator": {"admin": True}}, "users": users}
    chart = shutil.copytree(CHART, tmp_path / "kvorum")
    (chart / "templates/notes.yaml").write_text(
        'notes: {{ include "kvorum/templates/NOTES.txt" . | toJson }}'
    )
    [notes] = [item["notes"] for item in render_chart(values, chart=chart) if "notes" in item]
    assert re.findall(r"\w+-token", notes) == ["shop-token"]
    assert ':7100/orders"' in notes
    assert "dns:///kvorum-peers.kvorum.svc:7100" in notes


def test_the_check_looks_up_a_name_that_only_ready_nodes_have() -> None:
    objects = render_chart({})
    ready, clients = (find(objects, "Service", name)["spec"] for name in ("kvorum-ready", "kvorum"))
    assert ready == clients | {"clusterIP": "None"}
    arguments = [pod["containers"][0].get("args") for _, _, pod in pod_specs(objects)]
    assert ["kvorum-peers.kvorum.svc", "kvorum-ready.kvorum.svc", "3"] in arguments


@pytest.mark.parametrize(
    ("values", "restarts"),
    [({"replicas": 5, "users": ALL_FEATURES["users"]}, False), ({"image": {"tag": "next"}}, True)],
)
def test_the_check_knows_whether_the_nodes_restart(values: Object, *, restarts: bool) -> None:
    [check] = [pod for name, _, pod in pod_specs(render_chart(values)) if "check" in name]
    variables = started(render_chart({}), check["containers"][0], pod="check").environment
    assert (variables["NEW_CHECKSUM"] != variables["CURRENT_CHECKSUM"]) == restarts


def test_more_nodes_and_users_restart_no_pod() -> None:
    grown = render_chart({"replicas": 5, "users": ALL_FEATURES["users"]})
    assert node_pod(grown) == node_pod(render_chart({}))
    [container] = node_pod(grown)["containers"]
    pods = [started(grown, container, pod=f"kvorum-{ordinal}").environment for ordinal in range(5)]
    assert pods[0]["KVORUM_BOOTSTRAP_NODES"] == ",".join(pod["KVORUM_ADVERTISE"] for pod in pods)


def test_numbers_and_text_arrive_unchanged() -> None:
    text = "$(POD_NAME) $$ {{ . }} \"a\": 'ü' <&> #\\\n---\n"
    declared = {
        "namespaces": {"no": {"quota": 10**12}},
        "roles": {"1": {"namespaces": {"no": {"write": [text, ""]}}}},
    }
    settings = {"zone": text, "log_max_bytes": 10**10, "quota_bytes": 0, "fsync": False}
    objects = render_chart(declared | {"settings": settings, "image": {"tag": 20260101}})
    [container] = node_pod(objects)["containers"]
    variables = started(objects, container, pod="kvorum-0").environment
    found = [variables[f"KVORUM_{name.upper()}"] for name in settings]
    assert found == [text, "10000000000", "0", "false"]
    assert container["image"] == "kvorum:20260101"
    file = find(objects, "ConfigMap", "kvorum-apply")["data"]["cluster.json"]
    assert json.loads(file, parse_float=str) == declared | {"owner": "helm", "users": {}}


@pytest.mark.parametrize("releases", [("kvorum", "shop"), ("x" * 52 + "a", "x" * 52 + "b")])
@pytest.mark.parametrize("tls", [{}, CERT_MANAGER])
def test_two_releases_share_no_names_and_selectors(releases: tuple[str, str], tls: Object) -> None:
    first, second = (render_chart(ALL_FEATURES | tls, release) for release in releases)
    names = [(item["kind"], item["metadata"]["name"]) for item in first + second]
    assert len(set(names)) == len(names)
    selectors = re.findall(r'\{[^{}]*"app.kubernetes.io/name"[^{}]*\}', json.dumps(second))
    assert {json.loads(text)["app.kubernetes.io/instance"] for text in selectors} == {releases[1]}


def test_the_alerts_see_only_their_release() -> None:
    alerts = find(render_chart(ALL_FEATURES, "a"), "PrometheusRule", "a-kvorum")
    assert alerts["metadata"]["labels"]["release"] == "prometheus"
    for group in alerts["spec"]["groups"]:
        for rule in group["rules"]:
            rest = re.sub(r'\w+\{namespace="kvorum",\w+="a-kvorum.*?\}', "", rule["expr"])
            assert set(re.findall(r"\b(?:up|kube_|kvorum_)\w*", rest)) <= {"kvorum_namespace"}


def test_a_client_namespace_gets_only_the_ca_and_is_admitted() -> None:
    objects = render_chart({"clientNamespaces": ["shop"]})
    [shared] = [item for item in objects if item["metadata"]["namespace"] == "shop"]
    ca = find(objects, "Secret", "kvorum-chart-ca")["data"]["ca.crt"]
    assert shared["data"] == {"ca.crt": base64.b64decode(ca).decode()}
    assert find(objects, "NetworkPolicy", "kvorum")["spec"]["ingress"][0]["from"][-1] == {
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "shop"}},
        "podSelector": {"matchLabels": {"kvorum-client": "true"}},
    }
    for _, _, pod in pod_specs(objects):
        assert "ca" not in [mount["name"] for mount in pod["containers"][0]["volumeMounts"]]


def test_a_pod_gets_a_valid_certificate_from_the_ca_of_helm(tmp_path: Path) -> None:
    objects, certs = render_chart({}), tmp_path / "certs"
    certs.mkdir()
    for name, data in find(objects, "Secret", "kvorum-chart-ca")["data"].items():
        (tmp_path / name).write_bytes(base64.b64decode(data))
    command = [
        word.replace(" /ca/", f" {tmp_path}/").replace(" /certs", f" {certs}")
        for word in node_pod(objects)["initContainers"][0]["command"]
    ]
    subprocess.run(command, env={"PATH": PATH}, check=True)
    tls = kvorum.TLS(ca=certs / "ca.crt", cert=certs / "tls.crt", key=certs / "tls.key")
    for host in (
        "kvorum-7.kvorum-peers.kvorum.svc",
        "kvorum-peers.kvorum.svc.cluster.local",
        "kvorum.kvorum",
        "kvorum.kvorum.svc.cluster.local",
    ):
        assert NodeCertificate(tls, f"{host}:7100").warning == ""
