"""Lints the Dockerfile and compose.yaml, and runs the services of Compose in sandboxes.

tests/container builds and runs the real image.
"""

import json
import os
import re
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
import yaml

import kvorum
from kvorum_node.process.termination import DRAIN_SECONDS
from tests.support.deploy.image import DOCKERFILE, instruction, pairs
from tests.support.deploy.manifests import NODE_USER, cannot_run
from tests.support.deploy.pods import ENTRYPOINT, Started, node_settings, read_variables
from tests.support.deploy.sandbox import PATH, ROOT, Mount, sandbox, write_hosts
from tests.support.polling import wait_for
from tools.chaos import netns

pytestmark = pytest.mark.slow

COMPOSE = ROOT / "deploy/docker/compose.yaml"
PAGE = ROOT / "deploy/docker/README.md"
NODES = ("n1", "n2", "n3", "n4")


def services() -> dict[str, dict[str, Any]]:
    """The services of compose.yaml, and `n4` from the documentation, which replaces a lost node."""
    [example] = re.findall(r"^ *```yaml\n(.*?)^ *```", PAGE.read_text(), re.M | re.S)
    replacement = textwrap.indent(textwrap.dedent(example), "  ")
    text = COMPOSE.read_text().replace("\nservices:\n", f"\nservices:\n{replacement}")
    return dict(yaml.safe_load(text)["services"])


def started(name: str) -> Started:
    service = services()[name]
    command = [*service.get("entrypoint", [ENTRYPOINT]), *service["command"]]
    return Started(command, pairs("ENV") | service.get("environment", {}) | {"PATH": PATH})


def test_the_linters_find_nothing() -> None:
    for command in (
        ("hadolint", DOCKERFILE),
        ("check-jsonschema", "--builtin-schema", "vendor.compose-spec", COMPOSE),
    ):
        subprocess.run(command, env=os.environ | {"PATH": PATH}, check=True)


def test_the_image_fits_the_manifests() -> None:
    assert json.loads(instruction("ENTRYPOINT")) == [ENTRYPOINT]
    assert instruction("USER") == f"{NODE_USER}:{NODE_USER}"
    assert "KVORUM_INSECURE" not in pairs("ENV")
    assert instruction("EXPOSE") == "7100 7101 7180"
    assert instruction("VOLUME") == str(Path(pairs("ENV")["KVORUM_DATA_DIR"]).parent)
    assert instruction("VOLUME") == pairs("ENV")["TMPDIR"], "the root of a pod is read-only"
    assert pairs("LABEL")["org.opencontainers.image.version"] == kvorum.__version__


def test_one_service_builds_the_image_and_all_are_confined() -> None:
    """Parallel builds of a tag can fail, and the other services must not use a registry."""
    assert [name for name, service in services().items() if "build" in service] == ["certificates"]
    for service in services().values():
        assert (service["image"], service["pull_policy"]) == (
            f"kvorum:{kvorum.__version__}",
            "never",
        )
        assert (service["read_only"], service["cap_drop"]) == (True, ["ALL"])
        assert service["security_opt"] == ["no-new-privileges:true"]


@pytest.mark.parametrize("name", NODES)
def test_the_settings_fit_the_service(name: str) -> None:
    service, settings = services()[name], node_settings(started(name))
    assert started(name).environment.keys() - read_variables() == {"PATH", "TMPDIR"}
    port = settings.listen.rpartition(":")[2]
    assert settings.address == f"{name}:{port}"
    assert settings.bootstrap_nodes == settings.join != ()
    assert service["ports"] == [f"127.0.0.1:{port}:{port}"]
    assert (service["mem_limit"], settings.memory_bytes) == ("1g", 1 << 30)
    assert int(service["stop_grace_period"].removesuffix("s")) > DRAIN_SECONDS


class Compose:
    """Runs the services. The nodes have the addresses of `netns.hub`."""

    def __init__(self, directory: Path, network: str, stack: ExitStack) -> None:
        self._stack = stack
        self._sandboxes = {}
        hosts = directory / "hosts"
        write_hosts(hosts, {name: [f"10.213.0.{name.removeprefix('n')}"] for name in NODES})
        for name, service in services().items():
            mounts = []
            for volume, target, *options in (text.split(":") for text in service["volumes"]):
                (directory / volume).mkdir(exist_ok=True)
                mounts.append(Mount(directory / volume, target, read_only="ro" in options))
            place = f"{network}-{name if name in NODES else 'hub'}"
            self._sandboxes[name] = sandbox(directory / f"root-{name}", place, hosts, mounts)

    def up(self, name: str) -> subprocess.Popen[bytes]:
        start = started(name)
        process = subprocess.Popen([*self._sandboxes[name], *start.command], env=start.environment)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def execute(self, name: str, *command: str) -> subprocess.CompletedProcess[bytes]:
        inside, environment = [*self._sandboxes[name], *command], started(name).environment
        return subprocess.run(inside, env=environment, stdout=subprocess.PIPE, check=False)

    def is_healthy(self, name: str) -> bool:
        command = json.loads(instruction("HEALTHCHECK").partition("CMD ")[2])
        return self.execute(name, *command).returncode == 0

    def voters(self) -> dict[str, str]:
        """The names of the voters, by their services."""
        listed = json.loads(self.execute("n1", "kvorum", "member", "list", "--json").stdout or "{}")
        voters = [member for member in listed.get("members", ()) if member["kind"] == "voter"]
        return {member["address"].partition(":")[0]: member["name"] for member in voters}


@pytest.fixture
def compose(tmp_path: Path) -> Iterator[Compose]:
    if reason := netns.missing():
        cannot_run(f"no network namespaces: {reason}")
    with netns.hub(len(NODES)) as (network, _), ExitStack() as stack:
        yield Compose(tmp_path, network, stack)


@pytest.mark.cluster
@pytest.mark.timeout(600)
def test_the_services_form_a_cluster_and_a_node_is_replaced(compose: Compose) -> None:
    assert compose.up("certificates").wait() == 0
    nodes = {name: compose.up(name) for name in NODES[:3]}
    wait_for(lambda: all(map(compose.is_healthy, nodes)))
    wait_for(lambda: len(compose.voters()) == 3)
    stranger = "unset KVORUM_TLS_CERT KVORUM_TLS_KEY KVORUM_PEER_PORT; kvorum get key 2>&1"
    assert b"requires a token" in compose.execute("n4", "sh", "-c", stranger).stdout
    compose.execute("n1", "kvorum", "auth", "enable", "--admin", "admin").check_returncode()
    compose.execute("n2", "kvorum", "put", "key", "42").check_returncode()

    nodes["n2"].terminate()
    assert nodes["n2"].wait(DRAIN_SECONDS) == 0
    assert not compose.is_healthy("n2")
    compose.up("n4")
    wait_for(lambda: "n4" in compose.voters())
    compose.execute("n1", "kvorum", "member", "remove", compose.voters()["n2"]).check_returncode()
    assert compose.voters().keys() == {"n1", "n3", "n4"}
    assert compose.execute("n4", "kvorum", "get", "key").stdout.strip() == b"42"


def test_the_health_check_uses_no_proxy() -> None:
    class Healthy(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200 if self.path == "/livez" else 502)  # A proxy gets a whole URL.
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Healthy) as server:
        Thread(target=server.handle_request, daemon=True).start()
        address = f"127.0.0.1:{server.server_port}"
        check = instruction("HEALTHCHECK").partition("CMD ")[2].replace("127.0.0.1:7180", address)
        _, *arguments = json.loads(check)
        variables = {"http_proxy": f"http://{address}"}
        subprocess.run([sys.executable, *arguments], env=variables, check=True)
