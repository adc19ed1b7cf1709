"""etcd's Go client keeps the guarantees of its mutex, election, STM and watch during failovers."""

import subprocess
from pathlib import Path
from subprocess import PIPE

import pytest

from tests.support.etcd.gateways import Served
from tests.support.polling import wait_for
from tools.support.go import ETCD_CLIENT, build

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1200)]


def test_the_package_concurrency_works_while_leaders_are_killed(
    served: Served, tmp_path: Path
) -> None:
    program = build(tmp_path / "go", ETCD_CLIENT, Path(__file__).with_name("concurrency.go"))
    output = tmp_path / "output"

    def until_more_rounds() -> None:
        wanted = output.read_text().count("round") + 3
        wait_for(lambda: process.poll() or output.read_text().count("round") >= wanted)
        assert process.poll() is None

    with (
        output.open("w") as file,
        subprocess.Popen([program, served.endpoints], stdin=PIPE, stdout=file) as process,
    ):
        try:
            for _ in range(3):
                until_more_rounds()
                with served.leader_killed():
                    until_more_rounds()
            process.communicate(timeout=120)
        finally:
            process.kill()
    assert (process.returncode, output.read_text().split()[-1]) == (0, "done")
