"""Each script of deploy/local runs the command with its name, and is valid shell code."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.command_line import kvorum

pytestmark = [pytest.mark.slow, pytest.mark.disk]

ROOT = Path(__file__).parents[4]
LOCAL = ROOT / "deploy/local"
SCRIPTS = sorted(LOCAL.glob("*.sh"))

COMMANDS = {
    *("up", "status", "kill", "partition", "heal", "add", "remove", "restart"),
    *("rolling-restart", "down"),
}


def test_there_is_a_script_for_each_command() -> None:
    assert {script.stem for script in SCRIPTS} == COMMANDS


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.stem)
def test_a_script_runs_the_command_with_its_name(script: Path, tmp_path: Path) -> None:
    stub = tmp_path / "a kvorum"
    stub.write_text('#!/bin/sh\nprintf "%s\\n" "$@"\nexit 7\n')
    stub.chmod(0o755)
    ran = subprocess.run(
        [script, "n1", "two words"],
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, "KVORUM": str(stub)},
        cwd=tmp_path,
    )
    assert ran.stdout.splitlines() == ["cluster", script.stem, "n1", "two words"]
    assert (ran.returncode, ran.stderr) == (7, "")


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.stem)
def test_a_script_documents_its_usage(script: Path) -> None:
    assert f"`{script.name}" in script.read_text().splitlines()[1]
    helped = kvorum("cluster", script.stem, "--help")
    assert f"Usage: kvorum cluster {script.stem} " in helped.out


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.stem)
def test_a_script_uses_the_checkout_unless_the_path_has_kvorum(
    script: Path, tmp_path: Path
) -> None:
    checkout, programs = tmp_path / "a checkout", tmp_path / "bin"
    copy = shutil.copytree(LOCAL, checkout / "deploy/local") / script.name
    programs.mkdir()
    (programs / "dirname").symlink_to(str(shutil.which("dirname")))
    for stub in checkout / ".venv/bin/kvorum", programs / "kvorum":
        stub.parent.mkdir(parents=True, exist_ok=True)
        stub.write_text(f"#!/bin/sh\necho '{stub}'\n")
        stub.chmod(0o755)
        output = subprocess.check_output([copy], text=True, env={"PATH": programs}, cwd=tmp_path)
        assert output == f"{stub}\n"
