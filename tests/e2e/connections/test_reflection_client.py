"""Tests a gRPC client that knows only the reflected descriptors, on every node."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum._programs.local_cluster.cluster import LocalCluster

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

PROGRAM = Path(__file__).with_name("reflection_program.py")


def test_it_puts_gets_and_lists_wherever_it_asks(three_nodes: LocalCluster) -> None:
    last = 0
    for node in three_nodes.nodes:  # followers forward calls to the leader
        ran = subprocess.run(
            [sys.executable, str(PROGRAM), node.address, f"by {node.name}", "value"],
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert ran.returncode == 0, ran.stderr
        answer = json.loads(ran.stdout)
        revision = answer["put"]
        assert answer["modules"] == []
        assert revision > last
        assert answer["got"] == ["value", revision]
        assert answer["listed"] == [[f"by {node.name}", "value"]]
        last = revision
