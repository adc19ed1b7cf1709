"""Simulates network partitions between the nodes of a local cluster, with nftables.

All nodes run on 127.0.0.1, so their addresses do not distinguish them. Instead, nftables selects
packets by the node that opened the connection:

    new connections    each node runs in its own control group, to which all its new sockets belong
    old connections    are identified by their two ports at the start of the partition

Packets between the two sides are dropped in both directions, without an error for the sender.
Clients belong to neither side and reach all nodes. Other traffic is not affected.

Rules of this module: the names of all control groups and tables contain an ID of the cluster's
directory. `heal` finds them in the kernel by this name, even if the process that created them has
ended. Partitions need Linux, root permissions, `nft` and a mounted cgroup2. If something is
missing, the error names it.
"""

import contextlib
import errno
import hashlib
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from kvorum._base.platform import system
from kvorum._programs.local_cluster.cluster_file import LocalClusterError
from kvorum._programs.local_cluster.local_node import HOST, LocalNode
from kvorum._programs.local_cluster.processes import SIGNAL_POLL_SECONDS, ProcessState, state

MOUNTS: Final = Path("/proc/self/mounts")
NFT_ROOT: Final = Path("/sys/fs/cgroup")
"""nft expects paths of control groups relative to this directory, wherever cgroup2 is mounted."""

REMOVE_SECONDS: Final = 2.0

CUT_OFF: Final = "cut"
OTHERS: Final = "rest"

PROBE: Final = "import socket; socket.socket(type=socket.SOCK_DGRAM).sendto(b'', ('127.0.0.1', 9))"
"""Sends a datagram. If the packet filter drops an outgoing datagram, the sender gets an error."""

_ENTER: Final = 'echo $$ > "$1" && shift && exec "$@"'
"""A shell command that moves itself into a control group and then executes its arguments. Its first
argument is the path of cgroup.procs."""


class CannotPartition(LocalClusterError):
    """This system does not support partitions. The message names what is missing."""


@dataclass(frozen=True, slots=True)
class _ControlGroup:
    """The control group of a node during a partition."""

    name: str
    side: str
    path: Path


class Partition:
    """The network partition of the cluster in a directory, if there is one."""

    def __init__(self, directory: Path) -> None:
        name = hashlib.sha256(os.fsencode(directory.resolve())).hexdigest()[:12]
        self._id: Final = f"kvorum-{name}"
        """The name of the nftables table, and the prefix of the control groups' names."""

    def cut_off(self) -> list[str]:
        """Return the names of the nodes that are separated from the others."""
        return sorted(group.name for group in self._groups() if group.side == CUT_OFF)

    def check_support(self) -> Path:
        """Test whether nftables can drop packets of a control group. Some kernels and containers do
        not support this.

        Returns:
            The mount point of cgroup2.

        Raises:
            CannotPartition: the test packet was not dropped, or a requirement is missing.
        """
        mount = _check_requirements()
        path = _group_of(mount, os.getpid()) / f"{self._id}-probe"
        try:
            path.mkdir()
        except OSError as error:
            raise CannotPartition(f"{path}: {error.strerror}") from error
        try:
            _nft(_table(self._id, [f"{_socket_in(mount, path)} meta l4proto udp drop"], []))
            command = ["sh", "-c", _ENTER, "sh", str(path / "cgroup.procs")]
            ran = subprocess.run(  # noqa: S603 - no shell parses anything of it
                [*command, sys.executable, "-ISc", PROBE],
                capture_output=True,
                text=True,
                check=False,
            )
        finally:
            self.heal()
        if "PermissionError" not in ran.stderr:
            raise CannotPartition("nftables cannot filter by control group on this system")
        return mount

    def cut(self, cut_off: Sequence[LocalNode], others: Sequence[LocalNode]) -> None:
        """Drop all packets between the two sides. This replaces an existing partition.

        Raises:
            CannotPartition: there is no partition then.
        """
        self.heal()
        mount = self.check_support()
        try:
            for side, nodes in ((CUT_OFF, cut_off), (OTHERS, others)):
                for node in nodes:
                    self._create_group(mount, node, side)
            _nft(self._ruleset(mount, cut_off, others))
        except BaseException:
            self.heal()
            raise

    def heal(self) -> bool:
        """End the partition. Returns whether there was one. The call can be repeated."""
        groups = list(self._groups())
        if not groups:
            return False  # control groups are created before the rules, and removed after them
        _require_root("end a partition")
        _nft(f"table inet {self._id}\ndelete table inet {self._id}\n")
        for group in groups:
            _remove_group(group.path)
        return True

    def add_to_command(self, name: str, command: Sequence[str]) -> list[str]:
        """Return the command that starts a node in its control group, so that a partition remains.

        Raises:
            CannotPartition: only root can start the node during a partition.
        """
        path = next((group.path for group in self._groups() if group.name == name), None)
        if path is None:
            return list(command)
        _require_root("start a node during a partition")
        return ["sh", "-c", _ENTER, "sh", str(path / "cgroup.procs"), *command]

    def _groups(self) -> Iterator[_ControlGroup]:
        if (mount := _mount()) is None:
            return
        for folder, children, _ in os.walk(mount):
            for child in children:
                if child.startswith(f"{self._id}-"):
                    side, _, name = child.removeprefix(f"{self._id}-").partition("-")
                    yield _ControlGroup(name, side, Path(folder, child))

    def _create_group(self, mount: Path, node: LocalNode, side: str) -> None:
        """Move the process of a node into its own control group.

        The new group is below the previous group of the process, so that its limits still apply.
        For a dead node, the group is created for its next start.
        """
        process = node.process
        is_dead = process is None or state(process) is ProcessState.DEAD
        parent = _group_of(mount, os.getpid() if process is None or is_dead else process.pid)
        path = parent / f"{self._id}-{side}-{node.name}"
        try:
            path.mkdir()
            if process is not None and not is_dead:
                (path / "cgroup.procs").write_text(str(process.pid))
        except OSError as error:
            raise CannotPartition(f"{path}: {error.strerror}") from error

    def _ruleset(
        self, mount: Path, cut_off: Sequence[LocalNode], others: Sequence[LocalNode]
    ) -> str:
        """Return the rules for nft, which applies them atomically."""
        ports = {CUT_OFF: _ports(cut_off), OTHERS: _ports(others)}
        outputs, inputs = [], []
        for group in self._groups():
            other_ports = _set(map(str, ports[OTHERS if group.side == CUT_OFF else CUT_OFF]))
            outputs.append(f"{_socket_in(mount, group.path)} tcp dport {other_ports} drop")
            inputs.append(f"{_socket_in(mount, group.path)} tcp sport {other_ports} drop")
        # At this point, new sockets belong to the control groups. Therefore, the list of older
        # connections is complete.
        older = [*_connections(cut_off, ports[OTHERS]), *_connections(others, ports[CUT_OFF])]
        if older:
            both = [*older, *((there, here) for here, there in older)]
            pairs = _set(f"{source} . {destination}" for source, destination in both)
            outputs.append(f"tcp sport . tcp dport {pairs} drop")
        return _table(self._id, outputs, inputs)


def require_linux() -> None:
    if not system.IS_LINUX:
        raise CannotPartition(
            "a partition needs Linux; `kvorum cluster pause` works on all systems"
        )


def _check_requirements() -> Path:
    """Check the requirements, and return the mount point of cgroup2."""
    require_linux()
    _require_root("start a partition")
    if shutil.which("nft") is None:
        raise CannotPartition("a partition needs `nft`: install nftables")
    mount = _mount()
    if mount is None:
        raise CannotPartition("a partition needs control groups, but cgroup2 is not mounted")
    return mount


def _require_root(to_do: str) -> None:
    if os.geteuid() != 0:
        raise CannotPartition(f"only root can {to_do}: use sudo")


def _mount() -> Path | None:
    try:
        mounts = [line.split() for line in MOUNTS.read_text("utf-8").splitlines()]
    except OSError:
        return None
    return next((Path(place) for _, place, kind, *_ in mounts if kind == "cgroup2"), None)


def _group_of(mount: Path, pid: int) -> Path:
    """Return the control group of a process."""
    try:
        lines = Path(f"/proc/{pid}/cgroup").read_text("utf-8").splitlines()
    except OSError as error:
        raise CannotPartition(f"process {pid}: {error.strerror}") from error
    [path] = [line.removeprefix("0::/") for line in lines if line.startswith("0::/")]
    return mount / path


def _remove_group(path: Path) -> None:
    """Move the processes of a control group to its parent, and remove the group."""
    deadline = time.monotonic() + REMOVE_SECONDS
    while True:
        try:
            for pid in (path / "cgroup.procs").read_text("utf-8").split():
                with contextlib.suppress(ProcessLookupError):  # the process has ended
                    (path.parent / "cgroup.procs").write_text(pid)
            path.rmdir()
        except OSError as error:
            # A process that is ending is no longer listed, but belongs to the group for a moment.
            if error.errno != errno.EBUSY or time.monotonic() >= deadline:
                raise CannotPartition(f"{path}: {error.strerror}") from error
            time.sleep(SIGNAL_POLL_SECONDS)
        else:
            return


def _ports(nodes: Sequence[LocalNode]) -> list[int]:
    return [node.port for node in nodes]


def _connections(nodes: Sequence[LocalNode], ports: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Return the connections from these nodes to these ports, as pairs of ports."""
    for node in nodes:
        if node.process is None or state(node.process) is ProcessState.DEAD:
            continue
        for connection in psutil.Process(node.process.pid).net_connections("tcp"):
            if connection.status != psutil.CONN_LISTEN and connection.raddr.port in ports:
                yield connection.laddr.port, connection.raddr.port


def _socket_in(mount: Path, path: Path) -> str:
    level = len(path.relative_to(mount).parts)
    return f'socket cgroupv2 level {level} "{os.path.relpath(path, NFT_ROOT)}"'


def _set(elements: Iterable[str]) -> str:
    return f"{{ {', '.join(elements)} }}"


def _table(name: str, outputs: Sequence[str], inputs: Sequence[str]) -> str:
    def chain(hook: str, rules: Sequence[str]) -> list[str]:
        here = [f"ip daddr {HOST} {rule}" for rule in rules]
        head = f"type filter hook {hook} priority filter; policy accept;"
        return [f"chain {hook} {{", head, *here, "}"]

    lines = [f"table inet {name}", f"delete table inet {name}", f"table inet {name} {{"]
    return "\n".join([*lines, *chain("output", outputs), *chain("input", inputs), "}", ""])


def _nft(ruleset: str) -> None:
    ran = subprocess.run(
        ["nft", "-f", "-"],  # noqa: S607 - where the system has it
        input=ruleset,
        capture_output=True,
        text=True,
        check=False,
    )
    if ran.returncode != 0:
        said = ran.stderr.strip().splitlines()
        raise CannotPartition(f"nft failed: {said[0] if said else ran.returncode}")
