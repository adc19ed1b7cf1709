"""Runs the shell commands of a page as they stand, in a shell and an empty directory."""

import os
import re
import subprocess
import sys
from functools import partial
from pathlib import Path

from tests.support import ports
from tests.support.cluster.node_processes import nodes_of
from tests.support.pages import joined

ROOT = Path(__file__).parents[2]


def commands_below(heading: str, page: str) -> str:
    """The first indented block after a heading, with each command in one line."""
    text = joined((ROOT / page).read_text())
    [block] = re.findall(rf"^## {heading}\n.*?\n\n((?:    \S[^\n]*\n)+)", text, re.M | re.S)
    return str(block)


def run_commands(commands: str, directory: Path, environment: Path = Path(sys.prefix)) -> str:
    """Return what the commands print. Every one must succeed, and they must stop their cluster.

    `environment` is the virtual environment that has `kvorum`. The nodes get free ports, because
    the documented ones may be in use on this machine.
    """
    shell = partial(
        subprocess.run,
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=110,
        env={
            "PATH": f"{environment / 'bin'}:{os.defpath}",
            "KVORUM_CLUSTER_BASE_PORT": "0",
            "LANG": "C.UTF-8",
            **ports.inherited(),
        },
    )
    try:
        ran = shell(["sh", "-eu", "-c", commands])
        assert ran.returncode == 0, ran.stdout + ran.stderr
        assert nodes_of(directory) == []
    except BaseException:
        shell(["kvorum", "cluster", "down", "--wipe"])
        raise
    return ran.stdout


def assert_in_order(output: str, *steps: str) -> None:
    places = [output.find(step) for step in steps]
    assert -1 not in places, output
    assert places == sorted(places)
