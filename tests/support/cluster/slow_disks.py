"""Gives the nodes of a local cluster disks that a test can make slow."""

from collections.abc import Sequence
from pathlib import Path

import pytest

from kvorum._programs.local_cluster import processes
from kvorum._programs.local_cluster.cluster_file import ProcessIdentity
from tools.support import slow_disk
from tools.support.slow_disk import SlowDisk


def slow_disks(monkeypatch: pytest.MonkeyPatch, directory: Path) -> dict[str, SlowDisk]:
    """Return a dictionary that gets the disk of each node that starts from now on, by its name.

    A disk has no delay at first, and keeps its delay when the node restarts.
    """
    if reason := slow_disk.missing():
        pytest.skip(reason)
    disks: dict[str, SlowDisk] = {}
    start = processes.start

    def start_with_disk(command: Sequence[str], log_file: Path) -> ProcessIdentity:
        name = command[command.index("node") + 1]
        if name not in disks:
            disks[name] = SlowDisk(directory / f"{name}.delay")
        return start([*disks[name].prefix, *command], log_file)

    monkeypatch.setattr(processes, "start", start_with_disk)
    return disks
