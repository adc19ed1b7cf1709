"""Starts, changes and stops the nodes of a local cluster.

    cluster = LocalCluster(Path(".kvorum"))
    await cluster.up(nodes=3)               # returns after a successful write
    kv = await kvorum.open(cluster.target)
    cluster.kill(await cluster.leader())    # SIGKILL
    await cluster.down(wipe=True)

The directory contains the complete cluster:

    DIR/cluster.json    the nodes and their processes
    DIR/lock            held by the command that starts or stops nodes
    DIR/n1/, ...        data directories
    DIR/n1.log, ...     the output of the nodes since their first start

Rules of this module: each node runs in its own session and continues after the command ends. Later
commands find the nodes only through cluster.json. If a start fails, all processes that it started
are killed.
"""

import asyncio
import contextlib
import shutil
import signal
import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import IO, Final

import kvorum
from kvorum._base.platform import system
from kvorum._base.security.connection import Security
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster import processes
from kvorum._programs.local_cluster.cluster_file import (
    DEFAULT_DIRECTORY,
    ClusterFile,
    LocalClusterError,
    NoClusterHere,
    NodeRecord,
)
from kvorum._programs.local_cluster.local_node import (
    ANSWER_SECONDS,
    HOST,
    IDENTITY_FILE,
    DataLost,
    LocalNode,
    NodeFailed,
    NodeRemoved,
    NodeReport,
    PortTaken,
    UnknownNode,
    are_members,
    ask,
    choose_admin_addresses,
    choose_port,
    choose_ports,
    explain_refused_writes,
    leader_of,
    refuse_lost,
    refuse_taken_ports,
)
from kvorum._programs.local_cluster.local_tls import certificates_of, tls_of
from kvorum._programs.local_cluster.partition import Partition, require_linux
from kvorum._programs.local_cluster.processes import ProcessState
from kvorum.errors import KvorumError
from kvorumpb.v1 import cluster_pb2

__all__ = [
    "PROBE_KEY",
    "DataLost",
    "LocalCluster",
    "LocalNode",
    "NodeFailed",
    "NodeRemoved",
    "NodeReport",
    "PortTaken",
    "UnknownNode",
    "tail",
]

START_SECONDS: Final = 30.0
"""The timeout until all started nodes answer and a write succeeds."""
STOP_SECONDS: Final = 25.0
"""The timeout for a shutdown, after which the node is killed. It is longer than the limit of the
node itself (kvorum_node/process/termination.py)."""
SIGNAL_SECONDS: Final = 5.0
LOG_LINES: Final = 15

PROBE_KEY: Final = "kvorum/local-cluster/probe"
"""A key that never exists. Deleting it tests whether writes succeed, and changes no data."""


class LocalCluster:
    """The cluster in a directory, running or not. The constructor does not access the directory.

    All methods except `up` raise NoClusterHere if the directory contains no cluster, and
    UnknownNode if there is no node with the given name.
    """

    def __init__(
        self, directory: Path = DEFAULT_DIRECTORY, *, start_seconds: float = START_SECONDS
    ) -> None:
        """Nodes that are not usable `start_seconds` after their start are killed."""
        self._start_seconds = start_seconds
        self.directory = directory
        self._lock_path = directory / "lock"
        self._partition = Partition(directory)

    # State.

    @property
    def nodes(self) -> tuple[LocalNode, ...]:
        return tuple(self._locate(record) for record in self._file().nodes)

    @property
    def target(self) -> str:
        """The target for `kvorum.open`."""
        return self._file().target

    def node(self, name: str) -> LocalNode:
        nodes = {node.name: node for node in self.nodes}
        if name not in nodes:
            raise UnknownNode(f"there is no node {name}; the nodes are {', '.join(nodes)}")
        return nodes[name]

    def state(self, name: str) -> ProcessState:
        return processes.state(self.node(name).process)

    async def status(self) -> list[NodeReport]:
        """Return the state of each node, in the order of cluster.json."""
        async with self._admin() as admin:
            return await self._ask_all(admin)

    async def leader(self) -> str:
        """Return the name of the leader.

        Raises:
            LocalClusterError: there is no leader at the moment.
        """
        leader = leader_of(await self.status())
        if leader is None:
            raise LocalClusterError("there is no leader at the moment")
        return leader

    @property
    def cut_off(self) -> list[str]:
        """The names of the nodes that a network partition separates from the others."""
        return self._partition.cut_off()

    def log_tail(self, name: str, lines: int = LOG_LINES) -> list[str]:
        """Return the last lines of the node's log file."""
        return tail(self.node(name).log_file, lines)

    # Start and change the cluster.

    async def up(
        self,
        *,
        nodes: int | None = None,
        base_port: int | None = None,
        flags: Sequence[str] = (),
    ) -> list[str]:
        """Start all nodes that are not running, and wait until a write succeeds.

        A new cluster gets `nodes` nodes (default: 3) on consecutive ports from `base_port`
        (default: 7101). 0 selects free ports. `flags` are additional arguments of `kvorum node`. An
        existing cluster keeps its nodes, ports and flags. Running and paused nodes are not changed.

        Returns:
            The names of the nodes that were started.

        Raises:
            LocalClusterError: the existing cluster has other nodes or ports, or no write succeeded
                in time.
            PortTaken: a port is in use. No node was started.
            NodeFailed: a node ended during its start. The message contains its last log lines.
            NodeRemoved, DataLost: the named nodes cannot be started. The others are running.
        """
        with self._exclusively(create=True):
            try:
                known = self.nodes
            except NoClusterHere:
                return await self._create(choose_ports(nodes, base_port), tuple(flags))
            self._refuse_change(known, nodes, base_port)
            dead = [node for node in known if processes.state(node.process) is ProcessState.DEAD]
            refuse_taken_ports(dead)
            lost = self._without_data(dead)
            whole = [node.name for node in dead if node.name not in lost]
            await self._start(whole, write=not lost)  # the other nodes may not have a majority
            refuse_lost(lost)
            return [node.name for node in dead]

    async def add(self, report: Callable[[cluster_pb2.Member, int], None]) -> str:
        """Add a node, and return its name when it is a voter.

        If this call is interrupted while the node catches up, the node continues and becomes a
        voter.

        Args:
            report: as for ClusterAdmin.wait_until_voter.

        Raises:
            MembershipChangeRefused: the leader refused the change. No node was started.
            NodeFailed: the new node ended. It is a member, and must be restarted or removed.
        """
        with self._exclusively():
            known = self.nodes
            port = choose_port(known)
            address = f"{HOST}:{port}"
            async with self._admin() as admin:
                name = await admin.add_member(address)
                members = ",".join(node.address for node in known)
                [probes] = choose_admin_addresses([port], known)
                record = NodeRecord(name, address, probes, introduction=("--join", members))
                self._save_record(record)
                started = {name: _size(self.node(name).log_file)}
                try:
                    await self._start([name], write=False)
                except NodeFailed as error:
                    raise NodeFailed(
                        f"{error}\n{name} is already a member: retry with `kvorum cluster"
                        f" restart {name}`, or remove it with `kvorum cluster remove {name}`"
                    ) from error

                def look(member: cluster_pb2.Member, lag: int) -> None:
                    self._raise_if_ended(started)
                    report(member, lag)

                await admin.wait_until_voter(name, look)
        return name

    async def remove(
        self,
        name: str,
        *,
        force: bool = False,
        keep_data: bool = False,
        report: Callable[[int], None] = lambda _: None,
    ) -> bool:
        """Remove a member, wait until its process ends, and delete its files.

        The call can be repeated. Of a former member, only the process and the files are removed.

        Args:
            force: also remove the member if the cluster may lose its majority.
            keep_data: keep the data directory and the log file.
            report: is called with the number of replicas that must still move to other nodes.

        Returns:
            True if the process ended without a signal or was already dead, False if it was stopped.

        Raises:
            MembershipChangeRefused: the leader refused the change. Nothing was changed.
            UnknownNode: the node is neither local nor a member.
        """
        with self._exclusively():
            if all(node.name != name for node in self.nodes):
                async with self._admin() as admin:  # it runs elsewhere, or was never started
                    view = (await admin.survey()).best
                    if view is None or all(member.name != name for member in view.members):
                        self.node(name)  # raises an error with the existing names
                    await admin.remove_member(name, force=force, report=report)
                return True
            node = self.node(name)
            async with self._admin() as admin:
                view = await admin.status(await admin.find_leader())
                if any(member.name == name for member in view.members):
                    await admin.remove_member(name, force=force, report=report)
            # A paused node cannot notice its removal.
            await processes.wait_until(
                lambda: processes.state(node.process) is not ProcessState.RUNNING, STOP_SECONDS
            )
            obeyed = processes.state(node.process) is ProcessState.DEAD
            if not obeyed:
                await self._stop([node])
            file = self._file()
            others = tuple(record for record in file.nodes if record.name != name)
            replace(file, nodes=others).write(self.directory)
            if not keep_data:
                _delete_files(node)
        return obeyed

    async def restart(self, name: str) -> None:
        """Stop the node with SIGTERM if it is alive, start it, and wait until it answers.

        Raises:
            NodeFailed, NodeRemoved, DataLost: as for `up`.
        """
        with self._exclusively():
            node = self.node(name)
            refuse_lost(self._without_data([node]))
            await self._stop([node])
            refuse_taken_ports([node])
            await self._start([name], write=False)

    # Stop nodes and simulate failures.

    def kill(self, name: str) -> None:
        """Kill the node with SIGKILL, like a crash, and wait until it is dead."""
        self._signal(name, system.SIGKILL)
        self._await_state([self.node(name)], ProcessState.DEAD)

    def kill_all(self) -> None:
        """Kill all nodes with SIGKILL. Tests and the demo use this for cleanup."""
        self._kill_now(self.nodes)

    def pause(self, name: str) -> None:
        """Pause the node with SIGSTOP. To the other nodes, this looks like a network failure."""
        self._signal(name, system.SIGSTOP)
        self._await_state([self.node(name)], ProcessState.PAUSED)

    def resume(self, name: str) -> None:
        """Resume a paused node with SIGCONT."""
        self._signal(name, system.SIGCONT)

    def partition(self, names: Sequence[str]) -> list[str]:
        """Separate the given nodes from the others. Clients still reach all nodes.

        This replaces an existing partition.

        Returns:
            The names of the other nodes. Nodes that are added later can reach both sides.

        Raises:
            CannotPartition: the system or the permissions do not allow it. There is no partition.
        """
        require_linux()
        with self._exclusively():
            cut_off = [self.node(name) for name in dict.fromkeys(names)]
            others = [node for node in self.nodes if node not in cut_off]
            if not (cut_off and others):
                raise LocalClusterError(
                    "a partition has two sides: give at least one node, but not all"
                )
            self._partition.cut(cut_off, others)
        return [node.name for node in others]

    def heal(self) -> list[str]:
        """End the partition. Returns the names of the nodes that were separated."""
        with self._exclusively():
            cut_off = self.cut_off
            self._partition.heal()
        return cut_off

    async def down(self, *, wipe: bool = False) -> list[str]:
        """End a partition and stop all nodes with SIGTERM. After a timeout, use SIGKILL.

        Args:
            wipe: also delete the data, the logs and the cluster itself.

        Returns:
            The names of the nodes that had to be killed.
        """
        with self._exclusively() as lock:
            nodes = self.nodes
            self._partition.heal()  # first, so that the leader can transfer leadership
            killed = await self._stop(nodes)
            if wipe:
                self._wipe(nodes, lock)
        return killed

    # Internal steps.

    async def _create(self, ports: Sequence[int], flags: tuple[str, ...]) -> list[str]:
        addresses = {f"n{number}": f"{HOST}:{port}" for number, port in enumerate(ports, 1)}
        members = ",".join(f"{name}={address}" for name, address in addresses.items())
        records = tuple(
            NodeRecord(name, address, probes, introduction=("--cluster", members))
            for (name, address), probes in zip(
                addresses.items(), choose_admin_addresses(ports), strict=True
            )
        )
        nodes = [self._locate(record) for record in records]
        refuse_taken_ports(nodes)
        new = [node for node in nodes if not node.data_dir.exists()]
        ClusterFile(records, flags).write(self.directory)
        try:
            await self._start([node.name for node in nodes])
        except BaseException:
            # Clean up after every error, including Ctrl-C. Otherwise, a cluster that never worked
            # would block the next attempt. The logs are kept for analysis.
            for node in new:
                shutil.rmtree(node.data_dir, ignore_errors=True)
            ClusterFile.remove(self.directory)
            raise
        return [node.name for node in nodes]

    async def _start(self, names: Sequence[str], *, write: bool = True) -> None:
        nodes = [self.node(name) for name in names]
        logged = {node.name: _size(node.log_file) for node in nodes}
        try:
            for name in names:
                self._spawn(name)
            await self._wait_until_usable(logged, write=write)
        except NodeRemoved:
            raise  # the other nodes can continue
        except BaseException:
            self._kill_now([self.node(name) for name in names])
            raise
        for record in self._file().nodes:
            if record.name in names:
                self._save_record(replace(record, introduction=()))

    def _spawn(self, name: str) -> None:
        file = self._file()
        record = next(record for record in file.nodes if record.name == name)
        node = self._locate(record)
        probes = node.admin
        if not processes.is_port_free(HOST, node.admin_port):  # another process uses it
            [probes] = choose_admin_addresses([node.port], self.nodes)
        command = [
            # -P: do not import modules from the current directory.
            *(sys.executable, "-P", "-m", "kvorum", "node", name),
            *("--data-dir", str(node.data_dir.absolute())),
            *("--listen", node.address),
            *("--admin-listen", probes),
            *record.introduction,
            *file.flags,
        ]
        identity = processes.start(self._partition.add_to_command(name, command), node.log_file)
        self._save_record(replace(record, admin=probes, process=identity))

    async def _wait_until_usable(self, started: Mapping[str, int], *, write: bool) -> None:
        """Wait until the started nodes answer and, if `write` is true, a write has succeeded.

        `started` maps the name of each node to the size of its log file before the start.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._start_seconds
        async with self._admin() as admin:
            while True:
                self._raise_if_ended(started)
                reports = await self._ask_all(admin)
                answered = {report.node.name for report in reports if report.status is not None}
                # A removed node can answer before it notices its removal and ends.
                if answered.issuperset(started) and (
                    not write or (are_members(reports, started) and await self._write_succeeds())
                ):
                    return
                if loop.time() >= deadline:
                    raise NodeFailed(explain_refused_writes(reports, seconds=self._start_seconds))
                await asyncio.sleep(processes.STATUS_POLL_SECONDS)

    async def _write_succeeds(self) -> bool:
        try:
            tls = tls_of(self.directory) or False
            async with kvorum.open(self.target, timeout=ANSWER_SECONDS, tls=tls) as kv:
                await kv.delete(PROBE_KEY)
        except KvorumError:
            return False
        return True

    def _raise_if_ended(self, started: Mapping[str, int]) -> None:
        for node in map(self.node, started):
            if processes.state(node.process) is ProcessState.DEAD:
                lines = tail(node.log_file, LOG_LINES, skip_bytes=started[node.name])
                if any(f"{node.name} was removed from the cluster" in line for line in lines):
                    raise NodeRemoved(
                        f"{node.name} was removed from the cluster and cannot start again: delete"
                        f" it with `kvorum cluster remove {node.name}`"
                    )
                last_words = "\n".join(f"  {line}" for line in lines)
                raise NodeFailed(
                    f"{node.name} ended during its start. The last lines of {node.log_file}:\n"
                    f"{last_words}"
                )

    def _without_data(self, nodes: Sequence[LocalNode]) -> list[str]:
        """Return the nodes that ran before, but have no data directory anymore."""
        new = {record.name for record in self._file().nodes if record.introduction}
        return [
            node.name
            for node in nodes
            if node.name not in new and not (node.data_dir / IDENTITY_FILE).exists()
        ]

    async def _ask_all(self, admin: ClusterAdmin) -> list[NodeReport]:
        return list(await asyncio.gather(*(ask(admin, node) for node in self.nodes)))

    async def _stop(self, nodes: Sequence[LocalNode]) -> list[str]:
        """Stop the nodes. Returns the names of the nodes that had to be killed."""
        for node in nodes:
            processes.send(node.process, signal.SIGTERM)
            processes.send(node.process, system.SIGCONT)  # a paused process cannot handle SIGTERM

        def living() -> list[LocalNode]:
            return [
                node for node in nodes if processes.state(node.process) is not ProcessState.DEAD
            ]

        await processes.wait_until(lambda: not living(), STOP_SECONDS)
        stubborn = living()
        self._kill_now(stubborn)
        return [node.name for node in stubborn]

    def _kill_now(self, nodes: Sequence[LocalNode]) -> None:
        for node in nodes:
            processes.send(node.process, system.SIGKILL)
        self._await_state(nodes, ProcessState.DEAD)

    def _await_state(self, nodes: Sequence[LocalNode], state: ProcessState) -> None:
        for node in nodes:
            if not processes.wait_for_state(node.process, state, SIGNAL_SECONDS):
                raise LocalClusterError(f"{node.name} is not {state.value}, despite a signal")

    def _signal(self, name: str, number: int) -> None:
        if not processes.send(self.node(name).process, number):
            raise LocalClusterError(f"{name} is not running: `kvorum cluster restart {name}`")

    def _wipe(self, nodes: Sequence[LocalNode], lock: IO[str]) -> None:
        """Delete all files of the cluster, and the directory if it is empty then."""
        for node in nodes:
            _delete_files(node)
        ClusterFile.remove(self.directory)
        shutil.rmtree(certificates_of(self.directory), ignore_errors=True)
        system.allow_removal(lock.close)
        self._lock_path.unlink(missing_ok=True)
        with contextlib.suppress(OSError):
            self.directory.rmdir()

    def _admin(self) -> ClusterAdmin:
        security = Security(tls_of(self.directory))
        return ClusterAdmin([node.address for node in self.nodes], security=security)

    def _file(self) -> ClusterFile:
        return ClusterFile.read(self.directory)

    def _save_record(self, record: NodeRecord) -> None:
        """Add the record to cluster.json, or replace the one with its name."""
        file = self._file()
        records = {one.name: one for one in (*file.nodes, record)}
        replace(file, nodes=tuple(records.values())).write(self.directory)

    def _locate(self, record: NodeRecord) -> LocalNode:
        return LocalNode(
            name=record.name,
            address=record.address,
            admin=record.admin,
            data_dir=self.directory / record.name,
            log_file=self.directory / f"{record.name}.log",
            process=record.process,
        )

    def _refuse_change(
        self, known: Sequence[LocalNode], nodes: int | None, base_port: int | None
    ) -> None:
        if nodes not in (None, len(known)):
            difference = f"has {len(known)} nodes, not {nodes}"
        elif base_port not in (None, 0, known[0].port):
            difference = f"uses the ports from {known[0].port}, not from {base_port}"
        else:
            return
        raise LocalClusterError(
            f"the cluster in {self.directory} {difference}; remove it with"
            " `kvorum cluster down --wipe`, or start another one with --dir"
        )

    @contextlib.contextmanager
    def _exclusively(self, *, create: bool = False) -> Iterator[IO[str]]:
        """Hold the lock. Two commands that start nodes at the same time would lose processes."""
        if create:
            self.directory.mkdir(0o700, parents=True, exist_ok=True)
        else:
            self._file()  # raises an error before it creates a lock file without a cluster
        with self._lock_path.open("w") as lock:
            if not system.try_lock(lock.fileno()):
                raise LocalClusterError(
                    f"another command is starting or stopping nodes of {self.directory};"
                    " try again when it has finished"
                )
            yield lock


def tail(path: Path, lines: int, *, skip_bytes: int = 0) -> list[str]:
    """Return the last lines after the skipped bytes, or no lines if the file does not exist."""
    try:
        with path.open("rb") as file:
            file.seek(skip_bytes)
            last = deque(file, maxlen=lines)
    except FileNotFoundError:
        return []
    return [line.decode("utf-8", "replace").rstrip("\r\n") for line in last]


def _delete_files(node: LocalNode) -> None:
    shutil.rmtree(node.data_dir, ignore_errors=True)
    node.log_file.unlink(missing_ok=True)


def _size(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0
