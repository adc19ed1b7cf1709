"""Executes one run: a cluster of real processes, clients, faults one after the other, and checks.

    start       start the nodes, create the namespaces, and start the clients
    harm        inject a fault, wait, repair it, and wait for a successful write to each group.
                Repeat this, while replicas move and namespaces are created and dropped
    heal        repair everything, and start all nodes
    look        read all keys and the ledger, wait until all keys with a TTL have expired and all
                watches have ended, and compare the replicas

The seed determines the order of the faults, their targets and their durations. It does not
determine what the processes do, so a second run with the same seed can have another result.
"""

import asyncio
import contextlib
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from random import Random
from signal import SIGKILL, SIGTERM
from typing import Final

import kvorum
from kvorum import KV
from kvorum._programs.local_cluster import processes
from kvorum._programs.local_cluster.cluster import PROBE_KEY, tail
from kvorum._programs.local_cluster.cluster_file import ProcessIdentity
from kvorum._programs.local_cluster.processes import ProcessState
from kvorum.errors import KvorumError
from tools.chaos import changes, near_cache
from tools.chaos.changes import Changes
from tools.chaos.disks import Disks
from tools.chaos.faults import FAULTS, Arena, find_fake_time
from tools.chaos.groups import ALL_GROUPS, DEFAULT_GROUP, PARTITIONS, Group, to_argument
from tools.chaos.inspection import WATCHER, Inspection
from tools.chaos.judge import Event, Evidence
from tools.chaos.network import Network
from tools.chaos.nodes import PATIENCE_SECONDS, Nodes, TooLateError, dies_with_us, until

QUIET_SECONDS: Final = (0.3, 1.5)
"""The minimum and the maximum pause between two faults."""
MOVES: Final = "moves completed"
LOG_LINES: Final = {
    MOVES: "has moved a replica of",
    "snapshots taken over": "has switched to the snapshot at",
    "snapshots sent as files": "bytes of files)",
    "tracebacks": "Traceback (most recent call last)",
}
PROBE_SECONDS: Final = 2.0
CONFINED: Final = "c3"
"""This client reaches only the first member, which is never replaced and mostly a follower."""
ON_TOP: Final = ("kill-leader", "kill-follower", "pause-leader")
UNDERNEATH: Final = (
    *("isolate-leader", "partition", "bridge", "one-way", "loss", "delay"),
    *("slow-disk", "slow-disks", "add-and-remove"),
)
ON_TOP_CHANCE: Final = 0.3
"""The probability that a fault of ON_TOP is injected during a fault of UNDERNEATH."""


@dataclass(frozen=True, slots=True)
class Options:
    """The options of a run."""

    seconds: float
    nodes: int
    faults: tuple[str, ...]
    seed: int
    directory: Path
    clients: int
    calls_per_second: float
    """The calls of all clients together."""
    node_flags: tuple[str, ...]
    has_namespaces: bool
    """False: the cluster has only `default`."""

    @property
    def groups(self) -> tuple[Group, ...]:
        return ALL_GROUPS if self.has_namespaces else (DEFAULT_GROUP,)


@dataclass(frozen=True, slots=True)
class Outcome:
    """The results of a run, for the checks and the report."""

    evidence: dict[str, Evidence]
    """By the name of the group. That of `default` has the accidents of the whole run."""
    events: Sequence[Event]
    changes: Changes
    started: float
    """The start of the run on the clock of the histories."""
    left_out: dict[str, str]
    """The faults that this machine does not support, with the reasons."""
    network: str
    log_lines: dict[str, int]
    """How often the logs of the nodes and the clients contain each line of LOG_LINES."""


class Run:
    """The state of one run."""

    def __init__(self, options: Options, network: Network, nodes: Nodes, disks: Disks) -> None:
        self._options = options
        self._chance = Random(options.seed)
        self._arena = Arena(nodes, network, disks, options.groups)
        self._nodes = nodes
        self._clients: dict[str, ProcessIdentity] = {}
        self._watcher: ProcessIdentity | None = None
        self._events: list[Event] = []
        self._accidents: list[str] = []
        self._changes = Changes()
        self._names = [f"c{number}" for number in range(1, options.clients + 1)]
        self._inspections = [
            Inspection(group, options.directory, self._names) for group in options.groups
        ]

    async def carry_out(self, progress: Callable[[str], None]) -> Outcome:
        started = time.monotonic()
        left_out = {
            name: reason
            for name in self._options.faults
            if (reason := FAULTS[name].lacks(self._arena))
        }
        try:
            for name in self._nodes.members:
                self._nodes.start(name)
            async with kvorum.open(self._nodes.target, timeout=PROBE_SECONDS) as kv:
                await self._gather(kv, set(left_out), progress)
        finally:
            self._nodes.look_for_accidents()
            self._nodes.kill_all()
            await self._end_clients()
            processes.send(self._watcher, SIGKILL)
        logs = [node.log_file for node in self._nodes.nodes.values() if node.log_file.exists()]
        logs += self._options.directory.glob("c[0-9]*.log")
        text = "".join(log.read_text("utf-8", "replace") for log in logs)
        log_lines = {what: text.count(line) for what, line in LOG_LINES.items()}
        accidents = [*self._accidents, *self._nodes.accidents, *self._changes.findings]
        if self._options.has_namespaces and len(self._nodes.members) > 3 and not log_lines[MOVES]:
            accidents.append("no replica has moved: the run shows nothing")
        evidence = {
            one.group.name: one.evidence(
                self._events, accidents if one.group == DEFAULT_GROUP else ()
            )
            for one in self._inspections
        }
        network = self._arena.network.kind
        return Outcome(evidence, self._events, self._changes, started, left_out, network, log_lines)

    async def _gather(self, kv: KV, left_out: set[str], progress: Callable[[str], None]) -> None:
        """Run all steps. An error or a timeout ends only its own step."""
        possible = [name for name in self._options.faults if name not in left_out]
        options = self._options

        async def start() -> None:
            if options.has_namespaces:
                async with asyncio.timeout(PATIENCE_SECONDS):
                    for name, partitions in PARTITIONS.items():
                        await changes.create(kv, name, partitions)
            await self._writable(kv)
            self._start_watcher()
            self._start_clients()
            await self._clients_succeed()

        async def harm() -> None:
            target, seed = self._nodes.target, options.seed
            async with AsyncExitStack() as beside:
                await beside.enter_async_context(
                    near_cache.reading(target, options.directory, seed, groups=options.groups)
                )
                if options.has_namespaces:
                    await beside.enter_async_context(changes.changing(target, self._changes, seed))
                await self._harm(kv, possible, progress)

        for step in (
            start,
            harm,
            lambda: self._heal(kv),
            self._clients_succeed,
            self._end_clients,
            lambda: asyncio.gather(*(one.read(kv) for one in self._inspections)),
            self._watcher_ends,
            lambda: self._compare(kv),
        ):
            try:
                await step()
            except (TooLateError, TimeoutError, KvorumError) as error:
                accident = f"{type(error).__name__}: {error}"
                self._accidents.append(accident)
                progress(accident)  # The report may follow only after further timeouts.

    # Clients.

    def _start_clients(self) -> None:
        options = self._options
        rate = options.calls_per_second / options.clients
        for name in self._names:
            target = self._nodes.target
            unreachable: list[str] = []
            if name == CONFINED:
                target, *unreachable = (place.address for place in self._nodes.places.values())
            command = [
                *dies_with_us(),
                *(sys.executable, "-m", "tools.chaos.client", target, name),
                *(str(options.directory), to_argument(options.groups), str(rate), *unreachable),
            ]
            self._clients[name] = processes.start(command, options.directory / f"{name}.log")

    async def _clients_succeed(self) -> None:
        """Wait until each client has called each group with success, also the confined one."""

        def successes() -> list[int]:
            return [count for one in self._inspections for count in one.successes()]

        before = successes()

        async def all_succeed() -> bool:
            return all(now > earlier for now, earlier in zip(successes(), before, strict=True))

        await until("every client succeeds", all_succeed)

    async def _end_clients(self) -> None:
        clients, self._clients = self._clients, {}
        for name, client in clients.items():
            if not processes.send(client, SIGTERM):
                lines = "\n".join(tail(self._options.directory / f"{name}.log", 10))
                self._accidents.append(f"client {name} ended by itself:\n{lines}")

        async def have_ended() -> bool:
            return all(
                processes.state(process) is ProcessState.DEAD for process in clients.values()
            )

        await until("the clients end", have_ended)

    # The watcher.

    def _start_watcher(self) -> None:
        directory = self._options.directory
        command = [
            *dies_with_us(),
            *(sys.executable, "-m", "tools.chaos.watcher"),
            *(self._nodes.target, WATCHER, str(directory), to_argument(self._options.groups)),
        ]
        self._watcher = processes.start(command, directory / f"{WATCHER}.log")

    async def _watcher_ends(self) -> None:
        async def has_ended() -> bool:
            return processes.state(self._watcher) is ProcessState.DEAD

        await until("the watches come to the end", has_ended)
        text = (self._options.directory / f"{WATCHER}.log").read_text("utf-8", "replace")
        if LOG_LINES["tracebacks"] in text:
            self._accidents.append(f"the watcher has ended by itself:\n{text}")

    # Harm.

    async def _harm(self, kv: KV, possible: Sequence[str], progress: Callable[[str], None]) -> None:
        """Inject faults until the time is over, but each fault at least once."""
        deadline = time.monotonic() + self._options.seconds
        order = self._chance.sample(possible, len(possible))
        is_first_round = True
        while order and (is_first_round or time.monotonic() < deadline):
            await asyncio.sleep(self._chance.uniform(*QUIET_SECONDS))
            names = [order.pop()]
            on_top = [name for name in ON_TOP if name in possible]
            if names[0] in UNDERNEATH and on_top and self._chance.random() < ON_TOP_CHANCE:
                names.append(self._chance.choice(on_top))
            if not any(FAULTS[name].lacks(self._arena) for name in names):
                event = await self._strike(kv, names)
                self._events.append(event)
                progress(f"{event.fault}: {event.what}")
            if not order:
                is_first_round = False
                left = [name for name in possible if not FAULTS[name].lacks(self._arena)]
                order = self._chance.sample(left, len(left))

    async def _strike(self, kv: KV, names: Sequence[str]) -> Event:
        struck = time.monotonic()
        async with AsyncExitStack() as harms:
            whats = [
                await harms.enter_async_context(FAULTS[name].strike(self._arena, self._chance))
                for name in names
            ]
            await asyncio.sleep(self._chance.uniform(*FAULTS[names[0]].seconds))
        repaired = time.monotonic()
        await self._writable(kv)
        return Event("+".join(names), "; ".join(whats), struck, repaired, time.monotonic())

    async def _writable(self, kv: KV) -> None:
        """Wait until a write to each group succeeds. It deletes a key that never exists."""
        for group in self._options.groups:

            async def succeeds(group: Group = group) -> bool:
                self._nodes.look_for_accidents()
                with contextlib.suppress(KvorumError):
                    await kv.namespace(group.name).delete(PROBE_KEY)
                    return True
                return False

            await until(f"a write to {group.name} succeeds", succeeds)

    # The end.

    async def _heal(self, kv: KV) -> None:
        await self._arena.network.set({})
        for name in self._nodes.members:
            self._arena.disks.set_delay(name, 0)
            self._arena.disks.free(name)
        await self._nodes.revive()
        await self._writable(kv)

    async def _compare(self, kv: KV) -> None:
        """Wait until the moves have ended and left nothing behind. Then compare the replicas."""
        placed: dict[str, set[str]] = {}

        async def have_ended() -> bool:
            placed.clear()
            placed.update({name: {"1"} for name in self._nodes.members})
            for namespace in await kv.namespaces.list():
                for group in namespace.groups:
                    wanted = min(namespace.replicas or len(placed), len(placed))
                    if [replica.state for replica in group.replicas] != ["active"] * wanted:
                        return False
                    for replica in group.replicas:
                        placed.setdefault(replica.node, set()).add(str(group.id))
            return placed.keys() == {*self._nodes.members}

        async def are_deleted() -> bool:
            states = {name: self._arena.disks.data_dir(name) / "states" for name in placed}
            return await have_ended() and all(
                {path.name for path in states[name].glob("*")} <= placed[name] for name in states
            )

        if self._options.has_namespaces:
            await until("all moves have ended", have_ended)
            await kv.namespaces.pause_moves()
            await until("the nodes have deleted the replicas that they have lost", are_deleted)
        await asyncio.gather(*(one.compare(self._nodes) for one in self._inspections))


async def run_on(
    options: Options,
    join: Callable[[Callable[[str], int | None]], AbstractAsyncContextManager[Network]],
    *,
    may_mount: bool,
    progress: Callable[[str], None],
) -> Outcome:
    """Execute a run. `join` creates the network. It needs a function that returns process IDs."""
    nodes: Nodes | None = None

    def pid_of(name: str) -> int | None:
        return None if nodes is None else nodes.pid_of(name)

    async with join(pid_of) as network:
        disks = Disks(options.directory / "nodes", network.places, may_mount=may_mount)
        nodes = Nodes(
            options.directory,
            network.places,
            list(network.places)[: options.nodes],
            disks,
            flags=options.node_flags,
            fake_time_library=find_fake_time(),
        )
        try:
            return await Run(options, network, nodes, disks).carry_out(progress)
        finally:
            await nodes.admin.close()
            disks.remove()
