"""The shell commands of the documentation, run as they stand in a shell and an empty directory."""

from pathlib import Path

import pytest

from tests.support.page_commands import assert_in_order, commands_below, run_commands

ROOT = Path(__file__).parents[3]

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


def test_the_workload_survives_a_killed_leader_and_a_rolling_restart(tmp_path: Path) -> None:
    commands = commands_below("Watch it work", "docs/operations/local.md")
    assert commands.count("\n") == 8
    (tmp_path / "deploy").symlink_to(ROOT / "deploy")
    output = run_commands(commands, tmp_path)
    assert_in_order(
        output,
        "started n1, n2, n3",
        "killed n",
        "was already running",
        "and it has caught up",
        "No acknowledged write is lost",
        "stopped, data removed",
    )
    assert output.count("and it has caught up") == 3
    assert [path.name for path in tmp_path.iterdir()] == ["deploy"]
