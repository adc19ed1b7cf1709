"""Follows the quick start on this platform. `make test-windows` runs it under Wine."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support.cluster import clusters
from tests.support.pages import LOCAL_CLUSTER, blocks_of, commands_of
from tests.support.platforms import IS_WINDOWS

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not IS_WINDOWS, reason="run `make test-windows`"),
]

PAGE = "docs/quick-start.md"


def output_of(*command: str) -> str:
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout


def run_line(line: str) -> str:
    """Run a command of the page with the installed program. `watch` ends at the key `session`."""
    command = [str(Path(sys.executable).with_name("kvorum")), *shlex.split(line)]
    if line.startswith(("cluster up", "cluster add")):
        command += ["--start-timeout", "300"]  # for an emulator on a busy machine
    if not line.startswith("watch"):
        return output_of(*command)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watch:
        try:
            assert watch.stdout is not None
            return next(change for change in watch.stdout if "session" in change)
        finally:
            watch.kill()


def check_program(program: str) -> None:
    printed = output_of(sys.executable, "-c", program).splitlines()
    comments = re.findall(r"print\(.*\)  # (.*)$", program, re.M)
    for line, comment in zip(printed, comments, strict=True):
        assert f"{comment}: ".startswith(f"{line}: ")


@pytest.mark.cluster
def test_the_quick_start_runs_from_its_first_line_to_its_last(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KVORUM_CLUSTER_BASE_PORT", "0")
    *on_a_directory, on_a_cluster = blocks_of(PAGE)
    up, put, get, kill, *others = (line.strip() for line in commands_of(PAGE))
    check_program("".join(on_a_directory))
    cluster = LocalCluster(tmp_path / ".kvorum")
    try:
        assert "started n1, n2, n3" in run_line(up)
        run_line(put)
        assert run_line(get).strip() == '"hello"'
        check_program("import kvorum\n" + on_a_cluster.replace(LOCAL_CLUSTER, cluster.target))
        [leader] = re.findall(r"killed (n\d)", run_line(kill))
        printed = {line: run_line(line) for line in others}
    finally:
        clusters.end(cluster)
    assert printed[get].strip() == '"hello"'
    assert re.search(rf"{leader} .* dead", printed["cluster status"])
    assert f"started {leader}\n" in printed["cluster up"]
    assert re.findall(r"^\W*(n\d)", printed["member list"], re.M) == ["n2", "n3", "n4"]
    assert list(tmp_path.iterdir()) == [tmp_path / "data"]
