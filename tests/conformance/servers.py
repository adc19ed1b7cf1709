"""The processes behind the kinds of stores. The tests of the tools use them too."""

import asyncio
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path

from kvorum._programs.local_cluster.cluster import LocalCluster

OWNER = """
import sys, kvorum
with kvorum.open_sync(sys.argv[1]):
    print("open", flush=True)
    sys.stdin.read()
"""


class Servers:
    """Provides the targets. Starts the cluster and the owner process when they are first needed."""

    def __init__(self, resources: ExitStack) -> None:
        self._resources = resources
        memory = "/dev/shm" if Path("/dev/shm").is_dir() else None  # Syncs cost no time there.
        self._directory = Path(resources.enter_context(tempfile.TemporaryDirectory(dir=memory)))

    def target(self, kind: str) -> str:
        match kind:
            case "memory":
                return "memory:"
            case "owner" | "heir":
                return tempfile.mkdtemp(dir=self._directory)
            case "guest":
                return self._owned_directory
            case _:
                return self._cluster.target

    @cached_property
    def _owned_directory(self) -> str:
        directory = str(self._directory / "owned")
        command = [sys.executable, "-c", OWNER, directory]
        owner = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._resources.enter_context(owner)
        self._resources.callback(owner.kill)
        assert owner.stdout is not None
        assert owner.stdout.readline() == "open\n"
        return directory

    @cached_property
    def _cluster(self) -> LocalCluster:
        cluster = LocalCluster(self._directory / "cluster", start_seconds=300)  # for emulators
        self._resources.callback(cluster.kill_all)
        asyncio.run(cluster.up(nodes=3, base_port=0))
        return cluster
