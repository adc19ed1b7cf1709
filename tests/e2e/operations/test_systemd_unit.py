"""The unit of deploy/systemd is valid, and its command starts a node that can be stopped.

The test does not need a running systemd. It executes the command of the unit, with other
directories instead of /opt, /etc and /var.
"""

import asyncio
import configparser
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import kvorum
from kvorum._base.security.certificates import CertificateDirectory, Kind
from kvorum._programs.local_cluster import processes
from kvorum_node.commands.node import USAGE
from kvorum_node.config import NodeConfig
from kvorum_node.process.server import NOT_TO_BE_RESTARTED
from kvorum_node.process.termination import DRAIN_SECONDS
from tools.chaos import netns

pytestmark = pytest.mark.slow

DIRECTORY = Path(__file__).parents[3] / "deploy/systemd"
UNIT = DIRECTORY / "kvorum.service"
TEMPLATE = DIRECTORY / "kvorum@.service"
BIN = Path(sys.executable).parent


@pytest.fixture(scope="module")
def unit() -> configparser.ConfigParser:
    parser = configparser.ConfigParser(strict=True, interpolation=None, delimiters=("=",))
    parser.optionxform = str  # type: ignore[assignment,method-assign]  # its documented use
    parser.read_string(UNIT.read_text())
    return parser


def test_systemd_accepts_it(tmp_path: Path) -> None:
    """Uses the path of the installed program."""
    analyze = shutil.which("systemd-analyze")
    if analyze is None:
        pytest.skip("there is no systemd-analyze")
    for path in (UNIT, TEMPLATE):
        (tmp_path / path.name).write_text(path.read_text().replace("/opt/kvorum/bin", str(BIN)))
    ran = subprocess.run(
        [analyze, "verify", "--man=no", tmp_path / UNIT.name, tmp_path / "kvorum@n1.service"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert (ran.returncode, ran.stderr) == (0, "")


def test_it_has_what_a_node_needs(unit: configparser.ConfigParser) -> None:
    assert unit.sections() == ["Unit", "Service", "Install"]
    service = unit["Service"]
    expected = {
        "Type": "exec",
        "User": "kvorum",
        "StateDirectory": "kvorum",
        "ProtectSystem": "strict",
        "NoNewPrivileges": "yes",
        "KillSignal": "SIGTERM",
        "Restart": "on-failure",
        "RestartPreventExitStatus": f"{USAGE} {NOT_TO_BE_RESTARTED}",
    }
    assert {name: service[name] for name in expected} == expected
    assert int(service["LimitNOFILE"]) >= 65_536
    stop_seconds = int(service["TimeoutStopSec"].removesuffix("s"))
    assert stop_seconds > DRAIN_SECONDS


def test_the_template_only_has_another_settings_file() -> None:
    single, template = (re.findall(r"^[^#\n].*", one.read_text(), re.M) for one in (UNIT, TEMPLATE))
    assert [line.replace(" %i", "").replace("%i.", "kvorum.") for line in template] == single
    assert sum("%i" in line for line in template) == 2


def test_its_settings_are_valid(unit: configparser.ConfigParser) -> None:
    text = (DIRECTORY / "kvorum.toml").read_text()
    config = NodeConfig.model_validate(tomllib.loads(text))
    assert config.data_dir.parent == Path("/var/lib") / unit["Service"]["StateDirectory"]
    assert config.advertise in config.bootstrap_nodes == config.join


def prepare(unit: configparser.ConfigParser, root: Path, settings: str) -> list[str]:
    """The command of the unit, with other directories instead of /opt and /etc."""
    (root / "etc").mkdir()
    (root / "etc/kvorum.toml").write_text(settings)
    command = unit["Service"]["ExecStart"]
    for prefix, here in (("/opt/kvorum/bin", BIN), ("/etc/kvorum", root / "etc")):
        assert prefix in command
        command = command.replace(prefix, str(here))
    return shlex.split(command)


@pytest.mark.cluster
async def test_its_command_starts_a_node_that_can_be_stopped(
    unit: configparser.ConfigParser, tmp_path: Path
) -> None:
    port, peer_port, probes = processes.free_ports(3)
    settings = (DIRECTORY / "kvorum.toml").read_text()
    for given, here in (
        ("/var/lib/kvorum/node", str(tmp_path / "var/node")),
        ("0.0.0.0:7100", f"127.0.0.1:{port}"),
        (', "h2:7100", "h3:7100"', ""),
        ("h1:7100", f"127.0.0.1:{port}"),
        ("127.0.0.1:7180", f"127.0.0.1:{probes}"),
        ("7101", str(peer_port)),
        ("/etc/kvorum", str(tmp_path / "certs")),
    ):
        assert given in settings
        settings = settings.replace(given, here)
    certificates = CertificateDirectory(tmp_path / "certs")
    certificates.create_ca()
    certificates.issue("node", Kind.NODE, ["127.0.0.1"])
    (tmp_path / "var").mkdir()
    process = await asyncio.create_subprocess_exec(
        *prepare(unit, tmp_path, settings),
        cwd="/",
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env={"PATH": os.defpath, "LANG": "C.UTF-8"},
    )
    try:
        files = (tmp_path / "certs" / name for name in ("ca.crt", "node.crt", "node.key"))
        tls = kvorum.TLS(*files, port=peer_port)
        async with kvorum.open(f"kvorum://127.0.0.1:{port}", tls=tls, timeout=30) as kv:
            assert await kv.put("k", "v") == 1
        assert (tmp_path / "var/node/kvorum.json").exists()
        process.send_signal(getattr(signal, unit["Service"]["KillSignal"]))
        said, _ = await asyncio.wait_for(process.communicate(), 60)
        assert process.returncode == 0, said.decode()
        assert b"has stopped" in said
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()


@pytest.mark.cluster
@pytest.mark.parametrize("left_out", ["", "bootstrap_access_control = true"])
def test_its_settings_refuse_another_machine(
    unit: configparser.ConfigParser, tmp_path: Path, left_out: str
) -> None:
    if reason := netns.missing():
        pytest.skip(reason)
    settings, host = (DIRECTORY / "kvorum.toml").read_text(), "10.213.0.1"
    for given, here in (
        ("/var/lib/kvorum", str(tmp_path)),
        (', "h2:7100", "h3:7100"', ""),
        ("h1:", f"{host}:"),
        ("/etc/kvorum", str(tmp_path / "certs")),
        (left_out, ""),
    ):
        settings = settings.replace(given, here)
    certificates = CertificateDirectory(tmp_path / "certs")
    certificates.create_ca()
    certificates.issue("node", Kind.NODE, [host])
    variables = {"KVORUM_TARGET": f"{host}:7100", "KVORUM_TLS_CA": f"{tmp_path}/certs/ca.crt"}
    with netns.hub(2) as (network, _):

        def from_outside(*arguments: str) -> str:
            command = [*netns.enter(f"{network}-n2"), str(BIN / "kvorum"), *arguments]
            environment = os.environ | variables
            ran = subprocess.run(command, env=environment, capture_output=True, check=False)
            return ran.stderr.decode()

        command = [*netns.enter(f"{network}-n1"), *prepare(unit, tmp_path, settings)]
        with subprocess.Popen(command) as node:
            try:
                assert "requires a token" in from_outside("get", "key", "--timeout", "60")
                assert "requires a token" in from_outside("auth", "enable", "--admin", "mine")
            finally:
                node.kill()


def test_wrong_settings_end_it_with_a_status_that_prevents_a_restart(
    unit: configparser.ConfigParser, tmp_path: Path
) -> None:
    for settings in ('colour = "blue"', "no toml"):
        shutil.rmtree(tmp_path / "etc", ignore_errors=True)
        command = prepare(unit, tmp_path, settings)
        ran = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
        assert str(ran.returncode) in unit["Service"]["RestartPreventExitStatus"].split()
        assert ran.stderr.startswith("error: ")
