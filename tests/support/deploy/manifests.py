"""The Kubernetes objects of deploy/kubernetes, and the programs of Kubernetes that tests need."""

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NoReturn

import pytest
import yaml

from tests.support.pages import joined

type Object = dict[str, Any]
"""A Kubernetes object, as read from YAML."""

KUBERNETES: Final = Path(__file__).parents[3] / "deploy/kubernetes"
PAGE: Final = KUBERNETES.parents[1] / "docs/operations/kustomize.md"
CHART_PAGE: Final = PAGE.with_name("kubernetes.md")
RUNBOOKS: Final = PAGE.with_name("kubernetes-runbooks.md")
CHART: Final = KUBERNETES.parent / "helm/kvorum"
README: Final = KUBERNETES / "README.md"
CHART_README: Final = CHART / "README.md"
SECURITY: Final = KUBERNETES.parents[1] / "docs/reference/security.md"
OVERLAYS: Final = tuple(sorted(path.name for path in (KUBERNETES / "overlays").iterdir()))

ALL_FEATURES: Final[Object] = {
    "users": {"shop": {"tokenSecrets": [{"name": "shop-token"}]}},
    "backup": {"s3Path": "bucket/new"},
    "restore": {"s3Path": "bucket/old", "file": "a.snapshot"},
    "s3": {"existingSecret": "s3", "endpoint": "http://s3:9000", "serviceAccountName": "s3"},
    "monitoring": {"enabled": True, "dashboard": True, "labels": {"release": "prometheus"}},
    "oneNodePerMachine": True,
    "requiredZones": 3,
    "platformAssignsUser": True,
    "tolerations": [{"operator": "Exists"}],
    "podAnnotations": {"note": "a: b"},
}
"""Values with which the chart has its optional objects and containers."""

NODE_USER: Final = 7100
"""The owner of the data, as defined by the image."""

PROGRAMS: Final = os.environ.get("KUBERNETES_PROGRAMS")
"""The directory with kubectl, kube-apiserver, kube-controller-manager and etcd. Default: PATH."""


def cannot_run(reason: str) -> NoReturn:
    """Skip the test. If KUBERNETES_PROGRAMS is set, the test was meant to run, so it fails."""
    if PROGRAMS:
        pytest.fail(reason)
    pytest.skip(reason)


def program(name: str) -> str:
    """The path of a program of Kubernetes."""
    path = shutil.which(name, path=PROGRAMS)
    return path or cannot_run(f"{name} is missing: tests/README.md explains how to install it")


def render(overlay: str | Path) -> list[Object]:
    """All objects of an overlay, which is given by its name or its absolute path."""
    command = [program("kubectl"), "kustomize", str(KUBERNETES / "overlays" / overlay)]
    return list(yaml.safe_load_all(subprocess.check_output(command)))


def render_chart(values: Object, release: str = "kvorum", chart: Path = CHART) -> list[Object]:
    """All objects of the Helm chart in the namespace kvorum. Raises ValueError if Helm refuses."""
    command = [program("helm"), "template", release, str(chart), "--namespace=kvorum", "--values=-"]
    ran = subprocess.run(
        command, input=json.dumps(values), capture_output=True, text=True, check=False
    )
    if ran.returncode != 0:
        raise ValueError(ran.stderr)
    return list(filter(None, yaml.safe_load_all(ran.stdout)))


def read(name: str) -> list[Object]:
    """The objects of a file in deploy/kubernetes."""
    return list(yaml.safe_load_all((KUBERNETES / name).read_text("utf-8")))


def find(objects: list[Object], kind: str, name: str) -> Object:
    """The object with this kind and name."""
    [found] = [item for item in objects if (item["kind"], item["metadata"]["name"]) == (kind, name)]
    return found


def pod_specs(objects: list[Object]) -> Iterator[tuple[str, Object, Object]]:
    """For each workload: its name (`StatefulSet/kvorum`), and the metadata and spec of its pods."""
    for item in objects:
        match item:
            case (
                {"spec": {"template": pod}}
                | {"spec": {"jobTemplate": {"spec": {"template": pod}}}}
                | ({"kind": "Pod"} as pod)
            ):
                yield f"{item['kind']}/{item['metadata']['name']}", pod["metadata"], pod["spec"]


def documented(words: str) -> str:
    """The first indented block of commands with these words in the pages about Kubernetes.

    A block that uses the function of another one begins with its definition.
    """
    pages = (PAGE, CHART_PAGE, RUNBOOKS, README, SECURITY)
    text = joined("".join(page.read_text("utf-8") for page in pages))
    blocks: list[str] = re.findall(r"(?<=\n\n)(?: {4}.*\n)+", text)
    block = next(block for block in blocks if words in block)
    needs_function = "$(host_names " in block and _host_names() not in block
    return _host_names() + block if needs_function else block


def _host_names() -> str:
    """The definition of the shell function that lists the names in the certificate of the nodes."""
    [function] = re.findall(r"(?s) {4}host_names\(\) \{.*?\}\n", joined(PAGE.read_text("utf-8")))
    return str(function)


def documented_files(page: Path) -> dict[str, str]:
    """The YAML blocks of a page that have a file name as their title."""
    return dict(re.findall(r'^```yaml title="(.*?)"\n(.*?)^```', page.read_text(), re.M | re.S))


def documented_hosts(namespace: str) -> list[str]:
    """The host names in the documented certificate of the nodes."""
    script = f"{_host_names()}host_names {namespace}"
    return subprocess.check_output(["sh", "-c", script], text=True).split()
