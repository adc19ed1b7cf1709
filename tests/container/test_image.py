"""The contents of the image, and the container of the manual."""

import re
import shlex
from typing import Final

import pytest
import yaml

import kvorum
from tests.container.images import IMAGE
from tests.container.podman import Podman
from tests.support.deploy.manifests import documented_files
from tests.support.deploy.sandbox import ROOT
from tests.support.polling import wait_for

pytestmark = pytest.mark.timeout(3600)

PAGE: Final = ROOT / "docs/operations/local.md"
README: Final = ROOT / "deploy/docker/README.md"
PACKAGES: Final = """
import importlib.metadata
for package in importlib.metadata.distributions():
    print(f"{package.name}=={package.version}")
"""


def test_the_image_has_the_locked_versions_and_no_installer(podman: Podman) -> None:
    def pins(text: str) -> set[str]:
        return set(re.findall(r"^[\w-]+==[\w-]+", re.sub("[_.]", "-", text.lower()), re.M))

    python = ("run", "--rm", "--network", "none", "--entrypoint", "python", IMAGE)
    installed = pins(podman(*python, "-I", "-c", PACKAGES))
    locked = pins((ROOT / "constraints.txt").read_text())
    assert installed - locked == pins(f"kvorum=={kvorum.__version__}")
    assert {"rocksdict", "pytest"} & {pin.partition("==")[0] for pin in installed} == {"rocksdict"}


def test_the_documented_container_serves(podman: Podman) -> None:
    """Without the published port, which may be in use on this machine."""
    start, *commands = documented_commands("## One node in a container")
    podman(*re.sub(r"--publish \S+", "--network none", start).split())
    wait_for(lambda: podman.succeeds("healthcheck", "run", "kvorum"))
    printed = [podman(*shlex.split(command)) for command in commands]
    assert '"hello"' in printed


@pytest.mark.slow
def test_the_documented_service_for_compose_serves_the_application(podman: Podman) -> None:
    """An entry in /etc/hosts replaces the network of Compose."""
    services = yaml.safe_load(documented_files(PAGE)["compose.yaml"])["services"]
    node, application = services["kvorum"], services["web"]
    podman(
        *("run", "--detach", "--name=service", "--network=none", "--add-host=kvorum:127.0.0.1"),
        *(f"--volume={volume}" for volume in node["volumes"]),
        *(f"--env={name}={value}" for name, value in node["environment"].items()),
        *(node["image"], *node["command"]),
    )
    wait_for(lambda: podman.succeeds("healthcheck", "run", "service"))
    target = application["environment"]["KVORUM_TARGET"]
    podman("exec", "service", "kvorum", "put", "answer", "42", "--target", target)
    assert podman("exec", "service", "kvorum", "get", "answer") == "42"


def documented_commands(heading: str) -> list[str]:
    """The arguments of each `docker` command in a section of the documentation."""
    section = README.read_text().split(f"{heading}\n")[1].split("\n## ")[0].replace("\\\n", " ")
    return re.findall(r"^    docker (.*)$", section, re.M)
