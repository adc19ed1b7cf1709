"""Starts, finds and signals the processes of a local cluster.

Rules of this module: a process is identified by its process ID and its start time, because the
system reuses process IDs. Only a process that matches both receives signals. A zombie process
counts as dead.
"""

import asyncio
import itertools
import os
import subprocess
import time
from collections.abc import Callable, Collection, Sequence
from enum import Enum
from pathlib import Path
from random import SystemRandom
from typing import Final

import psutil

from kvorum._base.network.port_claim import try_to_bind
from kvorum._base.platform import system
from kvorum._programs.local_cluster._port_reservation import owner_ports, reserve
from kvorum._programs.local_cluster.cluster_file import ProcessIdentity

CREATED_TOLERANCE_SECONDS: Final = 1.0
"""psutil adds the boot time, which changes slightly when the system clock is corrected."""

POLL_SECONDS: Final = 0.02
SIGNAL_POLL_SECONDS: Final = 0.002
STATUS_POLL_SECONDS: Final = 0.1
"""Asking all nodes takes milliseconds of processor time, which nodes need while they start."""

FREE_PORTS: Final = range(20_000, 32_768)
"""Linux, BSD and macOS use higher ports for outgoing connections."""

_children: Final[list[subprocess.Popen[bytes]]] = []
"""All processes that this process started. Only the parent can reap them."""


class ProcessState(Enum):
    RUNNING = "running"
    PAUSED = "paused"
    DEAD = "dead"


def start(command: Sequence[str], log_file: Path) -> ProcessIdentity:
    """Start a process in its own session, so that it continues after this process ends. Its output
    is appended to the log file.

    The process does not inherit variables for clients, because some of them are also settings of
    nodes. It does not inherit the cluster or the address of another node either.
    """
    client = ("KVORUM_TLS", "KVORUM_TOKEN", "KVORUM_PEER_PORT")
    place = ("KVORUM_ADVERTISE", "KVORUM_CLUSTER", "KVORUM_JOIN")
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(client) and name not in place
    }
    log_file.touch(0o600)
    with log_file.open("ab") as log:
        child = system.start_detached(
            command, environment, stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT
        )
    _children.append(child)
    return _identify(child.pid)


def state(identity: ProcessIdentity | None) -> ProcessState:
    """Return the state of the process, or DEAD if there is no process."""
    process = _find(identity)
    if process is None:
        return ProcessState.DEAD
    try:
        match process.status():
            case psutil.STATUS_STOPPED | psutil.STATUS_TRACING_STOP:
                return ProcessState.PAUSED
            case psutil.STATUS_ZOMBIE | psutil.STATUS_DEAD:
                # The threads of a process end one after the other. The ports are in use until the
                # last one has ended.
                ended = process.num_threads() <= 1
                return ProcessState.DEAD if ended else ProcessState.RUNNING
            case _:
                return ProcessState.RUNNING
    except psutil.NoSuchProcess:
        return ProcessState.DEAD


def send(identity: ProcessIdentity | None, number: int) -> bool:
    """Send a signal. Returns False if the process has ended.

    Raises:
        PermissionError: the process belongs to another user.
    """
    process = _find(identity)
    if process is None or state(identity) is ProcessState.DEAD:  # for example a zombie process
        return False
    try:
        system.send_signal(process, number)
    except psutil.NoSuchProcess:
        return False
    except psutil.AccessDenied:
        raise PermissionError(
            f"process {process.pid} belongs to {process.username()}: only this user and root can"
            " stop it"
        ) from None
    return True


def wait_for_state(
    identity: ProcessIdentity | None, wanted: ProcessState, within_seconds: float
) -> bool:
    """Block until a signal has taken effect, usually for milliseconds. Returns False on timeout."""
    deadline = time.monotonic() + within_seconds
    while state(identity) is not wanted:
        if time.monotonic() >= deadline:
            return False
        time.sleep(SIGNAL_POLL_SECONDS)
    return True


async def wait_until(condition: Callable[[], bool], within_seconds: float) -> bool:
    """Poll until the condition is true. Returns False after a timeout."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + within_seconds
    while not condition():
        if loop.time() >= deadline:
            return False
        await asyncio.sleep(POLL_SECONDS)
    return True


def is_port_free(host: str, port: int) -> bool:
    """Return whether a server can listen on this port now."""
    try:
        try_to_bind(host, port)
    except OSError as error:
        if error.errno in system.PORT_IS_TAKEN:
            return False
        raise
    return True


def try_to_choose(port: int) -> bool:
    """Return whether a new server may get this port of 127.0.0.1. In tests, this reserves it."""
    # The check binds the port for a moment, so it must not touch the port of another test.
    return reserve(port) and is_port_free("127.0.0.1", port)


def port_holder(port: int) -> str | None:
    """Return the process that uses the port as `name (pid 123)`, or None if it is unknown."""
    try:
        for connection in psutil.net_connections("tcp"):
            local, pid = connection.laddr, connection.pid
            if local and local.port == port and pid is not None:
                return f"{psutil.Process(pid).name()} (pid {pid})"
    except psutil.Error, OSError:
        return None
    return None


def free_ports(count: int, *, besides: Collection[int] = ()) -> list[int]:
    """Return free ports of 127.0.0.1 that are not in `besides`.

    Ports that the system uses for outgoing connections are excluded: such a connection could take
    the port of a node while the node is stopped.
    """
    candidates = set(owner_ports() or FREE_PORTS).difference(besides)
    shuffled = SystemRandom().sample(sorted(candidates), len(candidates))
    return list(itertools.islice(filter(try_to_choose, shuffled), count))


def _identify(pid: int) -> ProcessIdentity:
    # Some versions of psutil add the boot time that they have read last, so it is read first.
    boot, booted = system.boot_id(), psutil.boot_time()
    created = psutil.Process(pid).create_time()
    return ProcessIdentity(pid, created, boot and f"{boot} {created - booted:.2f}")


def _find(identity: ProcessIdentity | None) -> psutil.Process | None:
    _children[:] = [child for child in _children if child.poll() is None]
    if identity is None:
        return None
    try:
        process = psutil.Process(identity.pid)
        found = _identify(identity.pid)
    except psutil.NoSuchProcess:
        return None
    if identity.since_boot and identity.since_boot == found.since_boot:
        return process
    return process if abs(found.created - identity.created) <= CREATED_TOLERANCE_SECONDS else None
