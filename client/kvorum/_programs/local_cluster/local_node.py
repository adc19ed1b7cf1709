"""The files, ports and status of the nodes of a local cluster.

Rule of this module: it does not start, signal or change anything.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvorum._programs.admin.cluster import ClusterAdmin, Survey
from kvorum._programs.local_cluster import processes
from kvorum._programs.local_cluster.cluster_file import LocalClusterError, ProcessIdentity
from kvorum._programs.local_cluster.processes import ProcessState
from kvorum.errors import KvorumError
from kvorumpb.v1 import cluster_pb2

DEFAULT_NODES: Final = 3
DEFAULT_BASE_PORT: Final = 7101
ADMIN_OFFSET: Final = 80
"""The distance from the port of a node to its admin port, as with 7100 and 7180 in containers."""
MAX_PORT: Final = 65_535
HOST: Final = "127.0.0.1"

ANSWER_SECONDS: Final = 2.0
"""The timeout for a status request."""

IDENTITY_FILE: Final = "kvorum.json"
"""A file that every data directory contains after the first start."""


class UnknownNode(LocalClusterError):
    """The cluster has no node with this name."""


class PortTaken(LocalClusterError):
    """Another process uses the port of a node."""


class NodeFailed(LocalClusterError):
    """A node process ended, or did not answer in time."""


class NodeRemoved(NodeFailed):
    """A node process ended because the node is no longer a member of the cluster."""


class DataLost(LocalClusterError):
    """A node that ran before has lost its data directory, and must not be started again."""


@dataclass(frozen=True, slots=True)
class LocalNode:
    """A node of the cluster, its addresses and its files."""

    name: str
    address: str
    admin: str
    """host:port of the HTTP server for probes and metrics."""
    data_dir: Path
    log_file: Path
    process: ProcessIdentity | None

    @property
    def port(self) -> int:
        return int(self.address.rpartition(":")[2])

    @property
    def admin_port(self) -> int:
        return int(self.admin.rpartition(":")[2])


@dataclass(frozen=True, slots=True)
class NodeReport:
    """The state of the process, and the status that the node reports."""

    node: LocalNode
    state: ProcessState
    status: cluster_pb2.GetStatusResponse | None = None
    """None if the node is not running or does not answer."""
    problem: str = ""
    """Why a running node did not report its status."""

    @property
    def pid(self) -> int | None:
        process = self.node.process
        return None if process is None or self.state is ProcessState.DEAD else process.pid

    @property
    def leads(self) -> bool:
        return self.status is not None and self.status.role == cluster_pb2.LEADER


async def ask(admin: ClusterAdmin, node: LocalNode) -> NodeReport:
    """Ask a node for its status. If this fails, the report contains the problem."""
    state = processes.state(node.process)
    if state is not ProcessState.RUNNING:
        return NodeReport(node, state)
    try:
        status = await admin.status(node.address, timeout=ANSWER_SECONDS)
    except KvorumError as error:
        return NodeReport(node, state, problem=str(error))
    return NodeReport(node, state, status)


def survey_of(reports: Sequence[NodeReport]) -> Survey:
    """Return the answers of the nodes, with their names in place of addresses."""
    return Survey({one.node.name: one.status for one in reports if one.status is not None})


def leader_of(reports: Sequence[NodeReport]) -> str | None:
    """Return the leader with the highest term, because an isolated node may still report to
    lead."""
    return survey_of(reports).leader


def are_members(reports: Sequence[NodeReport], names: Collection[str]) -> bool:
    """Return whether there is a leader, and the nodes are members according to it."""
    led = survey_of(reports).led_view
    members = () if led is None else led.members
    return {member.name for member in members}.issuperset(names)


def explain_refused_writes(reports: Sequence[NodeReport], *, seconds: float) -> str:
    """Explain why a started cluster does not accept writes."""
    views = "; ".join(
        f"{report.node.name} {report.state.value}"
        + (f", {report.problem}" if report.problem else "")
        for report in reports
    )
    return (
        f"the cluster does not accept writes after {seconds:g} s: {views}. If the nodes have much"
        " data, use a longer --start-timeout"
    )


def refuse_lost(names: Sequence[str]) -> None:
    """Raise DataLost if there are names."""
    if names:
        raise DataLost(
            f"the data directory of {', '.join(names)} is lost, including votes and acknowledged"
            " writes, so the node must not start again. Replace it with `kvorum cluster add` and"
            f" then `kvorum cluster remove {names[0]}`"
        )


def refuse_taken_ports(nodes: Sequence[LocalNode]) -> None:
    """Raise PortTaken if another process uses the port of a node."""
    for node in nodes:
        if not processes.is_port_free(HOST, node.port):
            holder = processes.port_holder(node.port) or "another process"
            raise PortTaken(
                f"port {node.port} of {node.name} is in use by {holder}:"
                " end this process, or choose other ports with --base-port"
            )


def choose_ports(nodes: int | None, base_port: int | None) -> Sequence[int]:
    """Choose ports for the nodes of a new cluster. If `base_port` is 0, choose free ports."""
    count = DEFAULT_NODES if nodes is None else nodes
    if base_port == 0:
        return processes.free_ports(count)
    first = DEFAULT_BASE_PORT if base_port is None else base_port
    if first + count - 1 > MAX_PORT:
        raise LocalClusterError(
            f"{count} nodes need ports above {MAX_PORT}: choose a lower --base-port than {first}"
        )
    return range(first, first + count)


def choose_admin_addresses(ports: Sequence[int], known: Sequence[LocalNode] = ()) -> list[str]:
    """Choose addresses for the HTTP servers of nodes on these ports: ADMIN_OFFSET above each port,
    or else any free port. Ports of known nodes are excluded, because these nodes may be stopped."""
    taken = {*ports, *(node.port for node in known), *(node.admin_port for node in known)}
    addresses = []
    for port in ports:
        admin = port + ADMIN_OFFSET
        if admin > MAX_PORT or admin in taken or not processes.try_to_choose(admin):
            [admin] = processes.free_ports(1, besides=taken)
        taken.add(admin)
        addresses.append(f"{HOST}:{admin}")
    return addresses


def choose_port(known: Sequence[LocalNode]) -> int:
    """Choose a port for an additional node: the next port if it is free, or else any free port."""
    following = max(node.port for node in known) + 1
    if following < processes.FREE_PORTS.stop and processes.try_to_choose(following):
        return following
    [port] = processes.free_ports(1)
    return port
