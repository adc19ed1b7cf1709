"""Each environment variable of the client and the commands has its effect.

The surface only shows that a name occurs somewhere in the source. Each test here compares
the results with and without its variables.
"""

import asyncio
import json
import re
import secrets
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.processes import free_ports
from kvorum._transport.cluster import blocking_sessions
from tests.support.client.backends import backend_of, has_blocking_session
from tests.support.client.fake_server import FakeNode
from tests.support.command_line import Store
from tests.support.command_line import kvorum as run
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.secured import SecuredNode, create_certificates, secured_node
from tools.releases import promises, surface

pytestmark = pytest.mark.slow

TESTED: set[str] = set()


def effect_of(*names: str) -> Callable[[Callable[..., object]], Callable[..., object]]:
    TESTED.update(names)
    return lambda test: test


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[SecuredNode]:
    async with secured_node(tmp_path) as one:
        yield one


async def attempt(address: str, variables: dict[str, str], *, succeeds: bool) -> None:
    """Write with the Python client. It repeats a failed handshake until the timeout."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        try:
            async with kvorum.open(address, timeout=DEADLINE_SECONDS if succeeds else 0.3) as kv:
                await kv.put("a:1", 1)
        except kvorum.KvorumError:
            if succeeds:
                raise
        else:
            assert succeeds, variables


async def each_is_needed(address: str, variables: dict[str, str]) -> None:
    await attempt(address, variables, succeeds=True)
    for name in variables:
        await attempt(address, variables | {name: ""}, succeeds=False)


@effect_of("KVORUM_TLS_CA", "KVORUM_TOKEN", "KVORUM_TOKEN_FILE", "KVORUM_TLS")
async def test_tokens(node: SecuredNode, tmp_path: Path) -> None:
    trust, token = {"KVORUM_TLS_CA": str(node.certificates.tls().ca)}, node.tokens["writer"]
    (tmp_path / "token").write_text(token)
    await each_is_needed(node.address, trust | {"KVORUM_TOKEN_FILE": str(tmp_path / "token")})
    await each_is_needed(node.address, variables := trust | {"KVORUM_TOKEN": token})
    await attempt(node.address, variables | {"KVORUM_TLS": "off"}, succeeds=False)


def as_node(node: SecuredNode) -> dict[str, str]:
    settings = node.certificates.settings() | {"peer_port": str(node.config.peer_port)}
    return {f"KVORUM_{name.upper()}": value for name, value in settings.items()}


@effect_of("KVORUM_TLS_CERT", "KVORUM_TLS_KEY", "KVORUM_PEER_PORT")
async def test_certificates(node: SecuredNode) -> None:
    await each_is_needed(node.address, as_node(node))


@effect_of("KVORUM_TLS_SERVER_NAME")
async def test_the_server_name(node: SecuredNode) -> None:
    """The certificate of the node has the name "kvorum"."""
    for name, succeeds in ("kvorum", True), ("another", False):
        variables = as_node(node) | {"KVORUM_TLS_SERVER_NAME": name}
        await attempt(node.address, variables, succeeds=succeeds)


@effect_of("KVORUM_APPLY_REVISION", "KVORUM_APPLY_REVOKE_UNUSABLE", "KVORUM_APPLY_GRACE")
async def test_apply(node: SecuredNode, tmp_path: Path) -> None:
    async def command(*words: str, **variables: str) -> str:
        variables |= as_node(node) | {"KVORUM_TARGET": node.address}
        return (await asyncio.to_thread(run, *words, env=variables)).out

    file, token = tmp_path / "file.json", tmp_path / "token"
    users = {"shop": {"roles": ["web"], "token_files": ["token"]}}
    file.write_text(json.dumps({"owner": "ops", "roles": {"web": {}}, "users": users}))
    token.write_text(secrets.token_hex(32))
    apply = ("apply", str(file))
    assert "set role web" in await command(*apply, KVORUM_APPLY_REVISION="1")
    await command("role", "set", "web", "--read", "a:")
    assert "set role web" not in await command(*apply, KVORUM_APPLY_REVISION="1")
    assert "set role web" in await command(*apply)

    token.unlink()
    revoking = {"KVORUM_APPLY_REVOKE_UNUSABLE": "true"}
    assert "revoked" not in await command(*apply)
    assert "revoked" not in await command(*apply, **revoking, KVORUM_APPLY_GRACE="1h")
    assert "revoked" in await command(*apply, **revoking)


@effect_of("KVORUM_TARGET", "KVORUM_NAMESPACE")
def test_the_target_and_the_namespace(tmp_path: Path) -> None:
    variables = {"KVORUM_TARGET": str(tmp_path)}
    assert run("namespace", "create", "shop", env=variables).status == 0
    assert run("put", "a", "1", env=variables | {"KVORUM_NAMESPACE": "shop"}).status == 0
    with kvorum.open_sync(tmp_path, timeout=DEADLINE_SECONDS) as kv:
        assert (kv.exists("a"), kv.namespace("shop").exists("a")) == (False, True)


@effect_of("KVORUM_HELPER")
def test_the_helper(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for value, argument in ("1", False), ("0", True):
        monkeypatch.setenv("KVORUM_HELPER", value)
        with kvorum.open_sync(tmp_path / value, helper=argument, timeout=DEADLINE_SECONDS) as kv:
            kv.put("a", 1)
            status = json.loads(Store(tmp_path / value)("status", "--json").out)
        assert status["owner"]["is_helper"] is not argument


@effect_of("KVORUM_BLOCKING_SESSIONS")
@pytest.mark.parametrize(("value", "streams"), [("0", 1), ("1", 2)])
async def test_blocking_sessions(monkeypatch: pytest.MonkeyPatch, value: str, streams: int) -> None:
    monkeypatch.setattr(blocking_sessions, "START_SECONDS", 0.0)
    monkeypatch.setenv("KVORUM_BLOCKING_SESSIONS", value)
    async with FakeNode("n1") as fake:
        fake.follow(fake, term=1)
        with kvorum.open_sync(fake.address, timeout=DEADLINE_SECONDS) as kv:
            for number in range(10):
                await asyncio.to_thread(kv.put, "a", number)
            assert has_blocking_session(backend_of(kv)) == (streams == 2)
            await eventually(lambda: fake.open_streams == streams)


@effect_of("KVORUM_LOCK", "KVORUM_FENCING_TOKEN")
def test_the_variables_of_a_locked_command() -> None:
    words = ["lock", "run", "backup", "--json", "--target", "memory:", "--", "sh", "-c"]
    command = [sys.executable, "-m", "kvorum", *words, "echo $KVORUM_LOCK $KVORUM_FENCING_TOKEN"]
    ran = subprocess.run(command, capture_output=True, text=True, check=True)
    assert ran.stdout == f"backup {json.loads(ran.stderr.splitlines()[-1])['fencing_token']}\n"


@effect_of("KVORUM_CERTS_DIR")
def test_the_directory_of_certificates(tmp_path: Path) -> None:
    create_certificates(tmp_path)
    assert "reader" in run("certs", "list", env={"KVORUM_CERTS_DIR": str(tmp_path)}).out


@effect_of("KVORUM_CLUSTER_DIR", "KVORUM_CLUSTER_BASE_PORT")
@pytest.mark.cluster
def test_the_local_cluster(empty_cluster: LocalCluster) -> None:
    [port], variables = free_ports(1), {"KVORUM_CLUSTER_DIR": str(empty_cluster.directory)}
    run("cluster", "up", "--nodes", "1", env=variables | {"KVORUM_CLUSTER_BASE_PORT": str(port)})
    assert [one.port for one in empty_cluster.nodes] == [port]
    assert f"127.0.0.1:{port}" in run("status", "--json", env=variables).out


@effect_of("KVORUM_CONFIG")
def test_the_file_of_settings(tmp_path: Path) -> None:
    (file := tmp_path / "kvorum.toml").write_text(
        f'listen = "127.0.0.1:{free_ports(1)[0]}"\ntick_ms = 37\n'
    )
    words = ("node", "n1", "--data-dir", str(tmp_path / "data"), "--print-config")
    assert re.search(r"tick_ms = 37\b", run(*words, env={"KVORUM_CONFIG": str(file)}).out)


def test_each_variable_of_the_surface_is_tested() -> None:
    lines = promises.read(surface.FILE)
    assert {line.split()[1] for line in lines if line.startswith("variable ")} - TESTED == set()
