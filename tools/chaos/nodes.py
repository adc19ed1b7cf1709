"""Runs the nodes as processes, with the same command that users run.

Rule of this file: if a node ends although this program has not ended it, its last lines are
recorded, and the run fails.
"""

import asyncio
import contextlib
import shutil
import signal
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from kvorum._base.protocol.namespaces import DEFAULT
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster import processes
from kvorum._programs.local_cluster.cluster import tail
from kvorum._programs.local_cluster.cluster_file import ProcessIdentity
from kvorum._programs.local_cluster.processes import ProcessState
from kvorum.errors import KvorumError
from kvorumpb.v1 import cluster_pb2
from tools.chaos.disks import Disks
from tools.chaos.network import Place

PATIENCE_SECONDS: Final = 60.0
"""The timeout for every expected event. It is long, because the machine may be busy."""
STATUS_SECONDS: Final = 1.0
POLL_SECONDS: Final = 0.05
ONLY_THE_WALL_CLOCK: Final = (
    "FAKETIME_DONT_FAKE_MONOTONIC=1",
    # Otherwise, a thread that waits for the GIL uses the processor all the time.
    "FAKETIME_FORCE_MONOTONIC_FIX=0",
    # With wrong times of files, Python compiles all modules again. It also overwrites the compiled
    # files, so the next process with a correct clock has to do the same.
    "NO_FAKE_STAT=1",
)
"""Environment variables for libfaketime."""


class TooLateError(Exception):
    """An expected event has not happened in time."""


async def until(
    what: str, condition: Callable[[], Awaitable[object]], seconds: float = PATIENCE_SECONDS
) -> None:
    """Wait until the condition is true. `what` describes it in the message of TooLateError."""
    try:
        async with asyncio.timeout(seconds):
            while not await condition():  # noqa: ASYNC110 - the condition has no event
                await asyncio.sleep(POLL_SECONDS)
    except TimeoutError:
        raise TooLateError(f"{what}, not within {seconds:.0f} s") from None


@dataclass(slots=True)
class Node:
    """One node, which may be running or not."""

    place: Place
    log_file: Path
    process: ProcessIdentity | None = None
    may_be_down: bool = True
    """Whether the node may have ended. False while it is expected to run."""
    clock_offset_seconds: int = 0
    joins: bool = False
    """Whether the node was added to an existing cluster."""
    is_leaving: bool = False
    """Whether the node is being removed, after which it ends by itself."""

    @property
    def state(self) -> ProcessState:
        return processes.state(self.process)


@dataclass(slots=True)
class Nodes:
    """All nodes by name. `members` are the current members of the cluster."""

    directory: Path
    places: Mapping[str, Place]
    members: list[str]
    disks: Disks
    flags: Sequence[str] = ()
    fake_time_library: Path | None = None
    admin: ClusterAdmin = field(default_factory=ClusterAdmin)
    accidents: list[str] = field(default_factory=list)
    """The last lines of nodes that ended by themselves."""
    first_members: tuple[str, ...] = ()
    nodes: dict[str, Node] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.first_members = tuple(self.members)
        self.nodes = {
            name: Node(place, self.directory / f"{name}.log") for name, place in self.places.items()
        }

    def pid_of(self, name: str) -> int | None:
        process = self.nodes[name].process
        return None if process is None else process.pid

    @property
    def running(self) -> list[str]:
        return [name for name in self.members if self.nodes[name].state is ProcessState.RUNNING]

    @property
    def target(self) -> str:
        return "kvorum://" + ",".join(self.places[name].address for name in self.members)

    # Starting and ending.

    def start(self, name: str) -> None:
        node = self.nodes[name]
        node.process = processes.start(self._command(node), node.log_file)
        node.may_be_down = False

    def kill(self, name: str) -> None:
        self.look_for_accidents()
        self.nodes[name].may_be_down = True
        self._signal(name, signal.SIGKILL, ProcessState.DEAD)

    def pause(self, name: str) -> None:
        if self.nodes[name].is_leaving:  # it may end at any time
            processes.send(self.nodes[name].process, signal.SIGSTOP)
        else:
            self._signal(name, signal.SIGSTOP, ProcessState.PAUSED)

    def resume(self, name: str) -> None:
        processes.send(self.nodes[name].process, signal.SIGCONT)

    async def stop(self, name: str) -> None:
        """Shut down the node with SIGTERM."""
        self.look_for_accidents()
        node = self.nodes[name]
        node.may_be_down = True
        processes.send(node.process, signal.SIGTERM)

        async def has_ended() -> bool:
            return node.state is ProcessState.DEAD

        await until(f"{name} ends after SIGTERM", has_ended)

    async def restart(self, name: str) -> None:
        await self.stop(name)
        self.start(name)
        await self.answers(name)

    async def revive(self) -> None:
        """Resume or restart all members, and wait until they answer."""
        self.look_for_accidents()
        for name in self.members:
            self.resume(name)
            if self.nodes[name].state is ProcessState.DEAD:
                self.start(name)
        for name in self.members:
            await self.answers(name)

    def kill_all(self) -> None:
        for name, node in self.nodes.items():
            if node.state is not ProcessState.DEAD:
                self.kill(name)

    def look_for_accidents(self) -> None:
        for name, node in self.nodes.items():
            if not node.may_be_down and node.state is ProcessState.DEAD:
                node.may_be_down = True
                last_words = "\n".join(f"    {line}" for line in tail(node.log_file, 15))
                if not (node.is_leaving and f"{name} was removed from the cluster" in last_words):
                    self.accidents.append(f"{name} ended by itself:\n{last_words}")

    # Asking.

    async def status(self, name: str, group: str = "") -> cluster_pb2.GetStatusResponse | None:
        """The status that the node reports. None if it does not answer."""
        with contextlib.suppress(KvorumError):
            return await self.admin.status(
                self.places[name].listen, namespace=group, timeout=STATUS_SECONDS
            )
        return None

    async def answers(self, name: str) -> None:
        """Wait until the node answers or has ended."""

        async def does() -> bool:
            if self.nodes[name].state is ProcessState.DEAD:
                return True
            return await self.status(name) is not None

        await until(f"{name} answers", does)

    async def leader(self, group: str = "") -> str:
        """Wait for a leader. If several nodes lead, return the one of the highest term."""
        found: list[tuple[int, str]] = []

        async def is_found() -> bool:
            names = self.running
            statuses = await asyncio.gather(*(self.status(name, group) for name in names))
            for name, status in zip(names, statuses, strict=True):
                if status is not None and status.role == cluster_pb2.LEADER:
                    found.append((status.term, name))
            return bool(found)

        await until(f"a node leads {group or DEFAULT}", is_found)
        return max(found)[1]

    async def replicas(self, group: str = "") -> list[str]:
        """The nodes that have a replica of the group, according to its leader."""
        found: list[str] = []

        async def are_found() -> bool:
            status = await self.status(await self.leader(group), group)
            listed = {member.name for member in status.members} if status else set[str]()
            found.extend(name for name in self.members if name in listed)
            return bool(found)

        await until(f"the leader of {group or DEFAULT} answers", are_found)
        return found

    async def followers(self, group: str = "") -> list[str]:
        replicas, leader = await self.replicas(group), await self.leader(group)
        return [name for name in replicas if name != leader]

    def _command(self, node: Node) -> list[str]:
        name, place = node.place.name, node.place
        members = ",".join(
            f"{member}={self.places[member].address}" for member in self.first_members
        )
        known = ",".join(self.places[member].address for member in self.members if member != name)
        return [
            *place.prefix,
            *dies_with_us(),
            *self.disks.prefix(name),
            *self._clock(node),
            *(sys.executable, "-P", "-m", "kvorum", "node", name),
            *("--data-dir", str(self.disks.data_dir(name)), "--listen", place.listen),
            *(
                ("--join", known, "--advertise", place.address)
                if node.joins
                else ("--cluster", members)
            ),
            *("--host", name, "--insecure", "on"),
            *("--min-free-bytes", "0"),  # tests fill the disks, which are small
            *self.flags,
        ]

    def _clock(self, node: Node) -> Sequence[str]:
        if not node.clock_offset_seconds:
            return ()
        assert self.fake_time_library is not None
        return (
            *("env", f"LD_PRELOAD={self.fake_time_library}", *ONLY_THE_WALL_CLOCK),
            f"FAKETIME={node.clock_offset_seconds:+d}s",
        )

    def _signal(self, name: str, number: signal.Signals, state: ProcessState) -> None:
        process = self.nodes[name].process
        processes.send(process, number)
        if not processes.wait_for_state(process, state, PATIENCE_SECONDS):
            raise TooLateError(f"{name} is {state.value} after {number.name}")


def dies_with_us() -> Sequence[str]:
    """The beginning of a command whose process must end together with this one."""
    return () if shutil.which("setpriv") is None else ("setpriv", "--pdeathsig", "KILL", "--")
