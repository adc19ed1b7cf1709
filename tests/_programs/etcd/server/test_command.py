"""`kvorum etcd`: its errors, and its process with the systemd unit."""

import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from kvorum import open_sync
from kvorum._programs.etcd.server.running import GRACE_SECONDS
from tests.support.command_line import kvorum
from tests.support.etcd.gateways import b64, gateway_process
from tests.support.pages import joined
from tests.support.sources import ROOT

FREE = ("--listen=127.0.0.1:0", "--http-listen=127.0.0.1:0")
UNIT = ROOT / "deploy/systemd/kvorum-etcd.service"


def refusal(*options: str) -> tuple[int, str]:
    ran = kvorum("etcd", "--target=memory:", *FREE, *options)
    return ran.status, " ".join(ran.err.replace("│", "").split())


@pytest.mark.parametrize(
    ("options", "status", "words"),
    [
        (["--listen=2379"], 2, "is not HOST:PORT"),
        (["--http-advertise=http://g1:2381"], 2, "is not HOST:PORT"),
        (["--allow-host=g1:2381", "--cert=a", "--key=a"], 2, "without a port"),
        (["--memory-bytes=1024"], 2, "at least 256MiB"),
        (["--listen=0.0.0.0:0"], 1, "Either add --cert and --key"),
        (["--http-listen=[::]:0"], 1, "or accept this with --insecure"),
        (["--cert=a.crt"], 2, "both --cert and --key"),
        (["--client-ca=ca.crt"], 2, "both --cert and --key"),
        (["--client-tokens=."], 2, "needs --client-ca"),
        (["--cert=missing.crt", "--key=missing.key"], 1, "missing.crt: No such file"),
    ],
)
def test_a_wrong_option_is_explained(options: list[str], status: int, words: str) -> None:
    ended, said = refusal(*options)
    assert (ended, words in said) == (status, True), said


@pytest.mark.parametrize("option", ["--listen", "--http-listen", "--admin-listen"])
def test_a_port_that_is_in_use_is_named(option: str) -> None:
    with socket.create_server(("127.0.0.1", 0), reuse_port=True) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        assert (
            f"cannot listen on {address}: the port is in use" in refusal(f"{option}={address}")[1]
        )


def test_a_missing_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("running", "http_port"):
        monkeypatch.delitem(sys.modules, f"kvorum._programs.etcd.server.{name}")
    monkeypatch.setitem(sys.modules, "uvicorn", None)
    assert re.search(r"needs uvicorn: .*\[etcd\]", refusal()[1])


@pytest.mark.slow
def test_it_shares_a_directory_and_warns_about_its_history(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with gateway_process(str(tmp_path)) as running, open_sync(tmp_path) as kv:
        put = {"key": b64("greeting"), "value": b64('"hello"')}
        httpx.post(f"{running.http}/v3/kv/put", json=put, trust_env=False).raise_for_status()
        assert kv.get("greeting").value == "hello"
        running.process.send_signal(signal.SIGINT)
        assert running.process.wait() == 0
    [advice] = re.findall("run: kvorum (.*)", capfd.readouterr().err)
    assert kvorum(*shlex.split(advice)).status == 0
    with gateway_process(str(tmp_path)):
        assert "WARNING" not in capfd.readouterr().err


def settings_of(path: Path) -> dict[str, str]:
    return dict(re.findall(r"^(\w+)=(.*)", path.read_text(), re.M))


@pytest.mark.slow
def test_the_unit_is_valid_and_as_confined_as_that_of_a_node(tmp_path: Path) -> None:
    unit, node = settings_of(UNIT), settings_of(UNIT.with_name("kvorum.service"))
    confinement = list(node.items())[list(node).index("CapabilityBoundingSet") :]
    assert dict(confinement).items() <= unit.items()
    assert f"\nu {unit['User']} " in UNIT.with_name("sysusers.conf").read_text()
    assert int(unit["TimeoutStopSec"].removesuffix("s")) > 2 * GRACE_SECONDS
    assert refusal("--colour")[0] == int(unit["RestartPreventExitStatus"])
    analyze = shutil.which("systemd-analyze") or pytest.skip("there is no systemd-analyze")
    copy = tmp_path / UNIT.name
    copy.write_text(UNIT.read_text().replace("/opt/kvorum/bin", str(Path(sys.executable).parent)))
    command = [analyze, "verify", "--man=no", copy]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (ran.returncode, ran.stderr) == (0, "")


@pytest.mark.slow
def test_the_command_of_the_unit_serves_the_example_of_the_documentation() -> None:
    unit, variables = settings_of(UNIT), settings_of(UNIT.with_suffix(".env"))
    assert unit["ExecStart"] == "/opt/kvorum/bin/kvorum etcd $OPTIONS"
    options = re.sub(r":\d+", ":0", variables["OPTIONS"]).split()
    page = joined((ROOT / "docs/other-languages.md").read_text())
    with gateway_process("memory:", *options) as running:
        *_, last = (
            httpx.post(f"{running.http}{path}", content=body, trust_env=False).raise_for_status()
            for path, body in re.findall(r"curl http://127.0.0.1:2381(/v3/kv/\w+) -d '(.*)'", page)
        )
        [record] = re.findall(r'^    ("kvs".*)\n    (.*)', page, re.M)
        assert "".join(record) in last.text
        running.process.send_signal(getattr(signal, unit["KillSignal"]))
        assert running.process.wait() == 0
