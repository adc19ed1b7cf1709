"""`kvorum node` combines flags, variables and a file, and prints one line for each problem."""

import json
import os
import socket
import subprocess
import sys
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import typer

from kvorum._base.security.certificates import CertificateDirectory, Kind
from kvorum._programs.cli import app
from kvorum_node.commands.settings import OTHER_VARIABLES
from kvorum_node.config import NodeConfig
from kvorum_node.process import server
from tests.support.command_line import Ran, kvorum

pytestmark = pytest.mark.slow

CLUSTER = "n1=127.0.0.1:7101,n2=127.0.0.1:7102"
REQUIRED = ["n1", "--data-dir", "d", "--listen", "127.0.0.1:7101", "--cluster", CLUSTER]


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[NodeConfig]:
    """Collects the configurations instead of starting nodes."""
    configurations: list[NodeConfig] = []

    def run(config: NodeConfig, warnings: Sequence[str]) -> int:
        assert not warnings
        configurations.append(config)
        return 3

    monkeypatch.setattr(server, "run", run)
    return configurations


def test_the_node_gets_what_was_given_and_its_status_is_the_exit_status(
    started: list[NodeConfig],
) -> None:
    ran = kvorum("node", *REQUIRED, "--fsync", "off", "--election-timeout-ms", "500")
    assert ran.status == 3
    [config] = started
    assert config == NodeConfig(
        name="n1",
        data_dir=Path("d"),
        listen="127.0.0.1:7101",
        cluster={"n1": "127.0.0.1:7101", "n2": "127.0.0.1:7102"},
        fsync=False,
        election_timeout_ms=500,
    )


def test_there_is_a_flag_for_every_setting(started: list[NodeConfig]) -> None:
    values = {
        "name": "n1",
        "data_dir": "d",
        "listen": "0.0.0.0:7101",
        "admin_listen": "127.0.0.1:7180",
        "peer_port": "7102",
        "insecure": "on",
        "tls": "required",
        "tls_cert": "n1.crt",
        "tls_key": "n1.key",
        "tls_ca": "ca.crt",
        "tls_client_certificates": "on",
        "audit_log": "audit.log",
        "snapshot_rate_bytes": "1048576",
        "audit_data": "on",
        "advertise": "127.0.0.1:7101",
        "cluster": CLUSTER,
        "cluster_name": "test",
        "host": "h1",
        "zone": "eu-west-1a",
        "rebuild_after_seconds": "5m",
        "fsync": "off",
        "tick_ms": "20",
        "election_timeout_ms": "300",
        "log_max_bytes": "1000000",
        "log_max_entries": "50000",
        "verify_interval_seconds": "3600",
        "history_seconds": "60.5",
        "quota_bytes": "9000000",
        "min_free_bytes": "0",
        "memory_bytes": "1000000000",
        "max_feature_level": "9",
        "log_level": "debug",
        "log_format": "json",
    }
    # Test both settings that exclude each other.
    without_cluster = {name for name in NodeConfig.model_fields if "bootstrap" in name}
    without_cluster |= {"join", "creation_permit"}
    assert {*values, *without_cluster} == set(NodeConfig.model_fields)
    flags = [
        part
        for name, value in values.items()
        if name != "name"
        for part in (f"--{name.replace('_', '-')}", value)
    ]
    assert kvorum("node", "n1", *flags).err == ""
    assert all(name in started[0].model_fields_set for name in values)


def test_a_node_that_joins_is_told_some_members(started: list[NodeConfig]) -> None:
    own = ["n4", "--data-dir", "d", "--listen", "127.0.0.1:7104"]
    kvorum("node", *own, "--join", "127.0.0.1:7101, 127.0.0.1:7102")
    [config] = started
    assert config.join == ("127.0.0.1:7101", "127.0.0.1:7102")
    assert config.cluster == {}


def test_a_flag_wins_over_a_variable_and_a_variable_over_the_file(
    started: list[NodeConfig], tmp_path: Path
) -> None:
    file = tmp_path / "node.toml"
    file.write_text(
        """
        name = "n2"
        data_dir = "of the file"
        listen = "127.0.0.1:7101"
        tick_ms = 10
        election_timeout_ms = 400
        log_level = "debug"
        [cluster]
        n1 = "127.0.0.1:7101"
        n2 = "127.0.0.1:7102"
        """
    )
    variables = {
        "KVORUM_CONFIG": str(file),
        "KVORUM_TICK_MS": "20",
        "KVORUM_ELECTION_TIMEOUT_MS": "500",
        "KVORUM_NAME": "n1",
    }
    kvorum("node", "--election-timeout-ms", "600", env=variables)
    [config] = started
    assert config.name == "n1"
    assert config.data_dir == Path("of the file")
    assert (config.log_level, config.tick_ms, config.election_timeout_ms) == ("debug", 20, 600)


TLS_FILES = {"ca": "ca.crt", "cert": "n1.crt", "key": "n1.key"}


def refuse(*arguments: str) -> Ran:
    ran = kvorum("node", *arguments)
    assert ran.status == 2
    assert "Traceback" not in ran.err
    return ran


def test_each_problem_is_one_line(started: list[NodeConfig]) -> None:
    assert refuse("n1").err.splitlines() == [
        "error: data_dir: is required: --data-dir, KVORUM_DATA_DIR, or in a file",
        "error: listen: is required: --listen, KVORUM_LISTEN, or in a file",
    ]
    assert started == []


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--tick-ms", "0"], "error: --tick-ms 0: Input should be greater than or equal to 1"),
        (["--listen", "nonsense"], "error: --listen nonsense: 'nonsense' is not an address"),
        (["--log-level", "loud"], "error: --log-level loud: "),
        (["--fsync", "perhaps"], "error: --fsync perhaps: "),
        (["--election-timeout-ms", "60"], "error: election_timeout_ms (60) must be"),
        (["--tick-ms", "soon"], "error: --tick-ms soon: Input should be a valid integer"),
        pytest.param(["--no-such-flag"], "No such option: --no-such-flag", id="unknown-option"),
        (["--cluster", "n1"], "error: --cluster n1: 'n1' is not of the form name=host:port"),
        (["--cluster", "n1=a:1,n1=b:1"], "error: --cluster n1=a:1,n1=b:1: n1 is given twice"),
        (
            ["--tick-ms", "200", "--election-timeout-ms", "900"],
            (
                "one may be lost (tick_ms is from --tick-ms, election_timeout_ms is from"
                " --election-timeout-ms)"
            ),
        ),
        (["--memory-bytes", "1000"], "memory_bytes (1000) must be at least 402653184, or 0"),
        (["--cluster", "n2=127.0.0.1:7102"], "error: n1 is not among the members: n2"),
        (["--join", "127.0.0.1:7102"], "error: cluster and join cannot be combined"),
        (["--join", "nonsense"], "error: --join nonsense: 'nonsense' is not an address"),
    ],
)
def test_an_invalid_setting_is_explained(
    started: list[NodeConfig], arguments: list[str], message: str
) -> None:
    assert message in refuse(*REQUIRED, *arguments).err
    assert started == []


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("no_such_setting = 1", "node.toml: no_such_setting: is not a setting of a node\n"),
        ("tick_mss = 1", "node.toml: tick_mss: is not a setting of a node; did you mean tick_ms?"),
        ("[clusters]", "node.toml: clusters: is not a setting of a node; did you mean cluster?"),
        ("tick_ms = ", "node.toml is not TOML: "),
        ('log_max_bytes = "256M"', "'256M' is ambiguous: write MiB (1024) or MB (1000)"),
        ('tick_ms = "soon"', 'node.toml: tick_ms = "soon": Input should be a valid integer'),
        ("tick_ms = [1]", "node.toml: tick_ms = [1]: Input should be a valid integer"),
        ("cluster_name = 7", "node.toml: cluster_name = 7: must be text in quotes"),
        (
            '[cluster]\nn1 = "h1:7100"\nadmin_listen = "127.0.0.1:7180"',
            "admin_listen is not a member: write settings above the line [cluster]",
        ),
        (
            '[cluster]\nn1 = "h1:7100"\ntick_ms = 20',
            "tick_ms is not a member: write settings above",
        ),
        ('cluster = ["n1=h1:7100"]', "must be a table: the line [cluster], and then n1 = "),
        ('listen = "x"', "node.toml: listen = \"x\": 'x' is not an address"),
    ],
)
def test_an_invalid_setting_in_the_file_is_explained(
    tmp_path: Path, content: str, message: str
) -> None:
    file = tmp_path / "node.toml"
    file.write_text(content)
    # No flag overrides the value in the file.
    rest = REQUIRED[:3] + REQUIRED[5:] if content.startswith("listen") else REQUIRED
    if "cluster]" in content or content.startswith("cluster ="):
        rest = REQUIRED[:-2]
    assert message in refuse(*rest, "--config", str(file)).err


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_break", ["\n", "\r\n", "\r"])
def test_a_file_is_read_as_editors_and_powershell_write_it(
    started: list[NodeConfig], tmp_path: Path, encoding: str, line_break: str
) -> None:
    file = tmp_path / "node.toml"
    text = f'cluster_name = "Küche"\ntick_ms = 20\ncluster = "{CLUSTER}"\n'
    file.write_bytes(text.replace("\n", line_break).encode(encoding))
    assert kvorum("node", *REQUIRED[:-2], "--config", str(file)).err == ""
    [config] = started
    assert (config.cluster_name, config.tick_ms, len(config.cluster)) == ("Küche", 20, 2)


def test_a_file_in_a_code_page_is_refused_with_its_line(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_bytes('tick_ms = 20\ncluster_name = "Küche"\n'.encode("cp1252"))
    assert "is not UTF-8 on line 2: save it" in refuse(*REQUIRED, "--config", str(file)).err


def test_settings_are_printed_in_any_locale() -> None:
    """TOML is always UTF-8, independent of the terminal."""
    command = [sys.executable, "-m", "kvorum", "node", *REQUIRED, "--cluster-name", "Küche"]
    environment = {**os.environ, "PYTHONIOENCODING": "ascii"}
    ran = subprocess.run(
        [*command, "--print-config"], capture_output=True, check=True, env=environment
    )
    assert 'cluster_name = "Küche"' in ran.stdout.decode()


def test_sizes_and_lengths_of_time_may_have_a_unit(started: list[NodeConfig]) -> None:
    flags = {
        "--log-max-bytes": "256MiB",
        "--quota-bytes": "2 GB",
        "--min-free-bytes": "1.5GiB",
        "--memory-bytes": "1Gi",
        "--tick-ms": "100ms",
        "--election-timeout-ms": "2s",
        "--history-seconds": "1h30m",
        "--verify-interval-seconds": "7D",
        "--log-level": "INFO",
        "--log-format": "Json",
        "--fsync": "OFF",
    }
    given = [part for flag in flags.items() for part in flag]
    assert kvorum("node", *REQUIRED, *given, env={"KVORUM_CLUSTER_NAME": "shop\r"}).err == ""
    [config] = started
    assert (config.log_max_bytes, config.quota_bytes) == (256 << 20, 2_000_000_000)
    assert (config.min_free_bytes, config.memory_bytes) == (3 << 29, 1 << 30)
    assert (config.tick_ms, config.election_timeout_ms) == (100, 2000)
    assert (config.history_seconds, config.verify_interval_seconds) == (5400, 7 * 86_400)
    assert (config.log_level, config.log_format, config.fsync) == ("info", "json", False)
    assert config.cluster_name == "shop"


def test_a_missing_file_is_reported(tmp_path: Path) -> None:
    assert "nothing: No such file" in refuse(*REQUIRED, "--config", str(tmp_path / "nothing")).err


# Variables.


@pytest.mark.parametrize(
    ("variable", "value", "message"),
    [
        ("KVORUM_TICK_MS", "abc", "error: KVORUM_TICK_MS=abc: Input should be a valid integer"),
        ("KVORUM_JOIN", "h1", "error: KVORUM_JOIN=h1: 'h1' is not an address"),
        (
            "KVORUM_TICKMS",
            "20",
            "KVORUM_TICKMS: is not a setting of a node; did you mean KVORUM_TICK",
        ),
        ("KVORUM_ELECTION_TIMEOUT", "1", "did you mean KVORUM_ELECTION_TIMEOUT_MS?"),
        ("KVORUM_DATADIR", "d", "did you mean KVORUM_DATA_DIR?"),
        ("KVORUM_PEER_PORT", "tcp://10.0.0.1:7101", "error: KVORUM_PEER_PORT=tcp://10.0.0.1:7101"),
    ],
)
def test_a_variable_that_is_wrong_does_not_go_unnoticed(
    started: list[NodeConfig], variable: str, value: str, message: str
) -> None:
    ran = kvorum("node", *REQUIRED, env={variable: value})
    assert ran.status == 2
    assert message in ran.err
    assert started == []


def test_service_variables_of_kubernetes_are_ignored(started: list[NodeConfig]) -> None:
    """Kubernetes sets such variables in each container, for example for a Service named kvorum."""
    links = {
        "KVORUM_SERVICE_HOST": "10.0.0.1",
        "KVORUM_SERVICE_PORT": "7100",
        "KVORUM_SERVICE_PORT_GRPC": "7100",
        "KVORUM_PORT": "tcp://10.0.0.1:7100",
        "KVORUM_PORT_7100_TCP": "tcp://10.0.0.1:7100",
        "KVORUM_PORT_7100_TCP_PROTO": "tcp",
        "KVORUM_PORT_7100_TCP_PORT": "7100",
        "KVORUM_PORT_7100_TCP_ADDR": "10.0.0.1",
        "KVORUM_CLIENTS_SERVICE_HOST": "10.0.0.2",
        "KVORUM_TARGET": "kvorum://h1:7100",
        "KVORUM_CLUSTER_DIR": "d",
    }
    assert kvorum("node", *REQUIRED, env=links).err == ""
    assert len(started) == 1


def test_other_variables_that_begin_alike_are_warned_of(monkeypatch: pytest.MonkeyPatch) -> None:
    heard: list[str] = []

    def run(_: NodeConfig, warnings: Sequence[str]) -> int:
        heard.extend(warnings)
        return 0

    monkeypatch.setattr(server, "run", run)
    assert kvorum("node", *REQUIRED, env={"KVORUM_SHOP_URL": "x"}).status == 0
    assert heard == ["KVORUM_SHOP_URL is not a setting of a node, and is ignored"]


def test_the_variables_of_all_commands_are_known() -> None:
    def variables(command: Any) -> set[str]:
        found = {one.envvar for one in command.params if getattr(one, "envvar", None)}
        for sub in getattr(command, "commands", {}).values():
            found |= variables(sub)
        return found

    found = variables(typer.main.get_command(app.app))
    assert "KVORUM_TICK_MS" in found
    settings = {f"KVORUM_{setting.upper()}" for setting in NodeConfig.model_fields}
    assert found - settings <= OTHER_VARIABLES


# Checking and printing the configuration.


def test_a_configuration_is_checked_and_nothing_started(started: list[NodeConfig]) -> None:
    ran = kvorum("node", *REQUIRED, "--check-config")
    assert (ran.status, ran.out, ran.err) == (0, "the configuration is valid\n", "")
    wrong = refuse(*REQUIRED, "--check-config", "--tick-ms", "0", "--log-level", "loud")
    assert len(wrong.err.splitlines()) == 2
    assert wrong.out == ""
    assert started == []


def test_a_checked_configuration_has_a_usable_certificate(tmp_path: Path) -> None:
    files = CertificateDirectory(tmp_path)
    files.create_ca()
    files.issue("n1", Kind.ADMINISTRATOR)
    flags = [f"--tls-{name}={tmp_path / file}" for name, file in TLS_FILES.items()]
    ran = kvorum("node", *REQUIRED, "--check-config", *flags)
    assert (ran.status, ran.out) == (0, "the configuration is valid\n")
    assert "other nodes reject it" in ran.err
    (tmp_path / "n1.crt").write_text("")
    assert "n1.crt" in refuse(*REQUIRED, "--check-config", *flags).err


def test_printed_settings_have_their_origin_and_can_be_read_back(
    started: list[NodeConfig], tmp_path: Path
) -> None:
    file, printed = tmp_path / "node.toml", tmp_path / "printed.toml"
    file.write_text('history_seconds = 60\nadvertise = "127.0.0.1:7101"\n')
    settings = [*REQUIRED, "--config", str(file), "--fsync", "off"]
    variables = {"KVORUM_TICK_MS": "20"}
    ran = kvorum("node", *settings, "--print-config", env=variables)
    assert (ran.status, ran.err) == (0, "")
    assert started == []
    lines = ran.out.splitlines()
    for line in (
        'name = "n1" # NAME',
        "fsync = false # --fsync",
        "tick_ms = 20 # KVORUM_TICK_MS",
        f"history_seconds = 60.0 # {file}",
        "election_timeout_ms = 1000 # default",
        "[cluster] # --cluster",
        'n2 = "127.0.0.1:7102"',
    ):
        assert line in lines
    printed.write_text(ran.out)
    kvorum("node", *settings, env=variables)
    assert kvorum("node", "--config", str(printed)).err == ""
    assert started[0] == started[1]


def test_every_setting_is_printed() -> None:
    ran = kvorum("node", *REQUIRED, "--print-config")
    assert set(tomllib.loads(ran.out)) == set(NodeConfig.model_fields)


def test_a_taken_port_is_one_line_of_the_log(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        command = [sys.executable, "-m", "kvorum", "node", "n1", "--data-dir", str(tmp_path)]
        ran = subprocess.run(
            [*command, "--listen", address, "--cluster", f"n1={address}", "--log-format", "json"],
            capture_output=True,
            text=True,
            check=False,
            timeout=60,
        )
    assert ran.returncode == 1
    [line] = ran.stderr.splitlines()  # gRPC prints no lines of its own
    assert f"cannot listen on {address}" in json.dumps(json.loads(line))
