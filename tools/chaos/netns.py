"""Network namespaces: each node has its own, and a bridge connects them.

    kvorum-chaos-<pid>-hub      the bridge, the clients, and the program that injects the faults
    kvorum-chaos-<pid>-n1, ...  a node, with one interface

The network of the machine is not changed. `hub` creates the namespaces and removes them. It runs in
a process outside of them, and the program runs inside, with the prefix in the variable `INSIDE`.
nftables drops packets at the recipient, so the sender does not notice. netem delays packets at the
sender, if the kernel supports it. This needs root, and the commands in COMMANDS.

Rule of this file: every name contains the process ID of its owner. If the owner has ended, the next
run removes its namespaces.
"""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import psutil

from tools.chaos.network import Place, Qualities, Quality

INSIDE: Final = "KVORUM_CHAOS_INSIDE"
COMMANDS: Final = ("ip", "nft", "nsenter", "unshare", "setpriv")
RUN: Final = Path("/run/netns")
PORT: Final = 7100
HUB_ADDRESS: Final = "10.213.0.254"
INTERFACE: Final = "eth0"


class CommandFailedError(Exception):
    """A command that changes the network has failed."""


def missing() -> str:
    """The reason why this machine does not support namespaces. "" if it does."""
    if os.geteuid() != 0:
        return "only root may make network namespaces"
    absent = [command for command in COMMANDS if shutil.which(command) is None]
    if absent:
        return f"there is no {', '.join(absent)}"
    try:
        with hub(1) as (prefix, _):
            _nft(f"{prefix}-n1", _ruleset("n1", {("n2", "n1"): Quality(loss=0.5)}))
    except CommandFailedError as error:
        return str(error)
    return ""


def node_names(count: int) -> list[str]:
    return [f"n{number}" for number in range(1, count + 1)]


@contextlib.contextmanager
def hub(count: int) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Create a hub and this number of nodes. Yields their prefix, and a command prefix for the hub.

    At the end, all processes in the namespaces are killed.
    """
    remove_leftovers()
    prefix = f"kvorum-chaos-{os.getpid()}"
    center = f"{prefix}-hub"
    try:
        _ip("netns", "add", center)
        _ip("-n", center, "link", "set", "lo", "up")
        _ip("-n", center, "link", "add", "bridge", "type", "bridge")
        _ip("-n", center, "address", "add", f"{HUB_ADDRESS}/24", "dev", "bridge")
        _ip("-n", center, "link", "set", "bridge", "up")
        for number, name in enumerate(node_names(count), 1):
            add_place(center, f"{prefix}-{name}", f"10.213.0.{number}", f"port{number}")
        # The mount namespace is removed with its last process, and so are all mounts in it.
        inside = (
            *(*enter(center), "unshare", "--mount", "--propagation", "slave"),
            *("setpriv", "--pdeathsig", "KILL"),
        )
        yield prefix, inside
    finally:
        _remove(prefix)


def run_inside(module: str, arguments: Sequence[str], count: int) -> int:
    """Run a program in a new hub with this number of nodes, and return its exit status."""
    with hub(count) as (prefix, inside):
        command = [*inside, sys.executable, "-m", module, *arguments]
        return subprocess.run(command, env={**os.environ, INSIDE: prefix}, check=False).returncode


def remove_leftovers() -> None:
    """Remove the namespaces of owners that have ended, and kill the processes in them."""
    for path in RUN.glob("kvorum-chaos-*") if RUN.is_dir() else ():
        owner = re.match(r"kvorum-chaos-(\d+)-", path.name)
        if owner is not None and not psutil.pid_exists(int(owner[1])):
            _remove(owner[0].rstrip("-"))


def enter(namespace: str) -> tuple[str, ...]:
    return ("nsenter", f"--net={RUN / namespace}", "--")


class NetworkNamespaces:
    """The network, as used by the program inside the hub."""

    def __init__(self, prefix: str, count: int) -> None:
        self._prefix = prefix
        self.kind = "network namespaces"
        self.places: Mapping[str, Place] = {
            name: Place(
                name,
                f"10.213.0.{number}:{PORT}",
                f"10.213.0.{number}:{PORT}",
                enter(f"{prefix}-{name}"),
            )
            for number, name in enumerate(node_names(count), 1)
        }
        self.lacks_delay = self._probe_delay()
        self._delayed: set[str] = set()

    async def set(self, qualities: Qualities) -> None:
        for name in self.places:
            _nft(f"{self._prefix}-{name}", _ruleset(name, qualities))
            delay_ms = max(
                (quality.delay_ms for (sender, _), quality in qualities.items() if sender == name),
                default=0,
            )
            self._delay(name, delay_ms)

    def _delay(self, name: str, delay_ms: int) -> None:
        if delay_ms:
            verb = "change" if name in self._delayed else "add"
            delay = (f"{delay_ms}ms", f"{delay_ms // 4}ms")
            self._tc(name, verb, "netem", "delay", *delay)
            self._delayed.add(name)
        elif name in self._delayed:
            self._tc(name, "del")
            self._delayed.remove(name)

    def _tc(self, name: str, verb: str, *kind: str) -> None:
        run(("tc", "-n", f"{self._prefix}-{name}", "qdisc", verb, "dev", INTERFACE, "root", *kind))

    def _probe_delay(self) -> str:
        name = next(iter(self.places))
        try:
            self._tc(name, "add", "netem", "delay", "1ms")
            self._tc(name, "del")
        except CommandFailedError, FileNotFoundError:
            return "the kernel has no netem"
        return ""


def add_place(center: str, namespace: str, address: str, port: str) -> None:
    """Create a namespace with one interface, and connect it to the bridge of the hub."""
    _ip("netns", "add", namespace)
    _ip("-n", namespace, "link", "set", "lo", "up")
    peer = ("type", "veth", "peer", "name", INTERFACE, "netns", namespace)
    _ip("-n", center, "link", "add", port, *peer)
    _ip("-n", center, "link", "set", port, "master", "bridge", "up")
    _ip("-n", namespace, "address", "add", f"{address}/24", "dev", INTERFACE)
    _ip("-n", namespace, "link", "set", INTERFACE, "up")


def _remove(prefix: str) -> None:
    for path in sorted(RUN.glob(f"{prefix}-*")):
        with contextlib.suppress(CommandFailedError):  # the namespace may not exist any more
            for pid in run(("ip", "netns", "pids", path.name)).split():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
            _ip("netns", "del", path.name)
        path.unlink(missing_ok=True)


def _ruleset(recipient: str, qualities: Qualities) -> str:
    """The rules of a node for incoming packets, as a file for nft. They replace earlier rules."""
    rules = []
    for (sender, to), quality in sorted(qualities.items()):
        source = f"ip saddr 10.213.0.{sender.removeprefix('n')}"
        if to != recipient:
            continue
        if quality.blocked:
            rules.append(f"{source} drop")
        elif quality.loss:
            rules.append(f"{source} numgen random mod 1000 < {round(quality.loss * 1000)} drop")
    return "\n".join(
        [
            *("table inet chaos", "delete table inet chaos", "table inet chaos {"),
            *("chain arrivals {", "type filter hook input priority 0;", *rules, "}", "}", ""),
        ]
    )


def _nft(namespace: str, ruleset: str) -> None:
    run((*enter(namespace), "nft", "-f", "-"), given=ruleset)


def _ip(*arguments: str) -> None:
    run(("ip", *arguments))


def run(command: Sequence[str], *, given: str = "") -> str:
    """Run a command, and return its output. Raises CommandFailedError."""
    ran = subprocess.run(command, input=given, capture_output=True, text=True, check=False)
    if ran.returncode != 0:
        raise CommandFailedError(f"{' '.join(command)}: {ran.stderr.strip()}")
    return ran.stdout
