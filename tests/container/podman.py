"""Podman with its own storage, networks and configuration, below one directory.

The containers, images and networks of the machine are neither visible to it nor changed by it.
"""

import os
import resource
import shutil
import subprocess
from pathlib import Path
from typing import Final

PACKAGES: Final = ("podman", "runc", "netavark", "catatonit", "iptables", "mmdebstrap")
"""Debian packages. apt-get does not select all of them without recommended packages."""

COMMAND_SECONDS: Final = 1200
"""The longest command is the build of the image, which downloads packages."""


def install_packages(*packages: str) -> None:
    """Install the Debian packages that are missing.

    Raises:
        RuntimeError: this user or this machine cannot install or run them.
    """
    needed = f"the container tests need the Debian packages {', '.join(packages)}"
    if os.geteuid() != 0:
        raise RuntimeError(f"{needed}, and must run as root")
    if shutil.which("apt-get") is None or shutil.which("dpkg") is None:
        raise RuntimeError(f"{needed}, but this machine has no apt-get")
    if subprocess.run(["dpkg", "--status", *packages], capture_output=True, check=False).returncode:
        environment = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
        run("apt-get", "update", env=environment)
        run("apt-get", "install", "--yes", "--no-install-recommends", *packages, env=environment)


def run(*command: str | Path, env: dict[str, str] | None = None) -> str:
    """Run a command and return its standard output.

    Raises:
        RuntimeError: the command failed. The message has the end of its output.
    """
    ran = subprocess.run(
        command,
        env=env,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
        timeout=COMMAND_SECONDS,
    )
    if ran.returncode != 0:
        output = (ran.stdout + ran.stderr)[-4000:]
        raise RuntimeError(f"{' '.join(map(str, command))}: status {ran.returncode}\n{output}")
    return ran.stdout


class Podman:
    """Runs podman commands. `remove_all` removes everything that they have created."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        networks = directory / "networks"
        networks.mkdir()
        # By default, podman raises the limits of containers, which a sandbox may not permit.
        _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
        processes = int(Path("/proc/sys/kernel/pid_max").read_text())  # podman's own limit
        configuration = directory / "containers.conf"
        configuration.write_text(
            f"""
            [containers]
            default_ulimits = ["nofile={files}:{files}", "nproc={processes}:{processes}"]
            [engine]
            runtime = "runc"  # crun 1.8 does not support machines with both versions of cgroups
            cgroup_manager = "cgroupfs"
            events_logger = "file"
            """
        )
        self._environment = os.environ | {"CONTAINERS_CONF": str(configuration)}
        self._command = (
            "podman",
            *("--root", str(directory / "storage")),
            *("--runroot", str(directory / "run")),
            *("--network-config-dir", str(networks)),
        )

    def __call__(self, *arguments: str | Path) -> str:
        """Run `podman` with these arguments and return its standard output."""
        return run(*self._command, *arguments, env=self._environment)

    def succeeds(self, *arguments: str | Path) -> bool:
        """Whether `podman` exits with status 0."""
        try:
            self(*arguments)
        except RuntimeError:
            return False
        return True

    def remove_all(self) -> None:
        """Remove containers, volumes, images and all files."""
        self("rm", "--all", "--force", "--time", "1")
        self("volume", "prune", "--force")
        self("rmi", "--all", "--force")
        shutil.rmtree(self._directory)
