"""Starts and observes kvorum and the other stores. All of them are new, and sync their writes."""

import asyncio
import random
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import psutil

import kvorum
from kvorum import TLS
from kvorum._base.security.connection import Security
from kvorum._programs.admin.access import AccessAdmin
from kvorum._programs.local_cluster.cluster import LocalCluster, LocalNode
from kvorum._programs.local_cluster.local_tls import create_certificates, tls_of
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.limits import MIB
from tools.bench import cgroups
from tools.support.plain_http import ask, until

PATIENCE_SECONDS: Final = 120
HOST: Final = "127.0.0.1"


@dataclass(frozen=True, slots=True)
class Nodes:
    """A cluster of kvorum or of etcd."""

    addresses: Sequence[str]
    processes: Sequence[psutil.Process]
    metrics_addresses: Sequence[str]
    election_metric: str
    """A metric that grows with each election."""

    @classmethod
    def of(cls, cluster: LocalCluster) -> Nodes:
        addresses = [node.address for node in cluster.nodes]
        admins = [node.admin for node in cluster.nodes]
        return cls(addresses, processes_of(cluster), admins, "kvorum_raft_term")

    def targets(self, count: int) -> Iterator[str]:
        for _ in range(count):
            yield "kvorum://" + ",".join(random.sample(self.addresses, len(self.addresses)))

    @contextmanager
    def limited(self, cores: float) -> Iterator[None]:
        with ExitStack() as stack:
            for process in self.processes:
                stack.enter_context(cgroups.limited_cpu(process.pid, cores))
            yield

    @contextmanager
    def cpu_percents(self, cores: float) -> Iterator[list[int]]:
        """After the block, the list has each node's use of this limit, the largest first."""
        before = {node: cpu_seconds_of([node]) for node in self.processes}
        began, percents = time.perf_counter(), list[int]()
        yield percents
        allowed = (time.perf_counter() - began) * cores
        used = (cpu_seconds_of([node]) - then for node, then in before.items())
        percents.extend(round(100 * seconds / allowed) for seconds in sorted(used, reverse=True))

    async def elections(self) -> int:
        pages = "".join([(await ask(one, "/metrics")).body for one in self.metrics_addresses])
        values = re.findall(rf"^{self.election_metric}\b.* (\S+)$", pages, re.MULTILINE)
        return round(max(map(float, values)))

    def peak_mib(self) -> int:
        pages = "".join(Path(f"/proc/{one.pid}/status").read_text() for one in self.processes)
        return max(map(int, re.findall(r"VmHWM:\s*(\d+) kB", pages))) // 1024


@asynccontextmanager
async def local_cluster(
    nodes: int = 3, *, tls: bool = False, flags: Sequence[str] = ()
) -> AsyncIterator[LocalCluster]:
    """Run new nodes on free ports, with fsync, and delete their data at the end."""
    with tempfile.TemporaryDirectory(prefix="kvorum-bench-") as directory:
        cluster = LocalCluster(Path(directory))
        tls_flags = create_certificates(cluster.directory) if tls else ()
        try:
            await cluster.up(nodes=nodes, base_port=0, flags=(*tls_flags, *flags))
            yield cluster
        finally:
            await cluster.down(wipe=True)


async def create_namespace(cluster: LocalCluster, name: str, partitions: int) -> None:
    """Return when no node leads more groups than necessary."""
    most = -(-max(partitions, 1) // len(cluster.nodes))
    opening = kvorum.open(cluster.target, timeout=60, tls=tls_of(cluster.directory) or False)
    async with opening as kv, asyncio.timeout(PATIENCE_SECONDS):
        await kv.namespaces.create(name, partitions=partitions)
        while True:
            leaders = [group.leader for group in (await kv.namespaces.get(name)).groups]
            if all(leader and leaders.count(leader) <= most for leader in leaders):
                return
            await asyncio.sleep(0.2)


async def create_user(
    addresses: Sequence[str], tls: TLS, prefix: str, namespace: str | None = None
) -> str:
    """Enable access control. Returns the token of a user who may only use keys with the prefix."""
    async with AccessAdmin(addresses, security=Security(tls)) as admin:
        await admin.put_role("administrator", administrator=True)
        await admin.put_user("admin", roles=["administrator"])
        await admin.add_token("admin")
        await admin.put_role("bench", write=[prefix], namespace=namespace)
        await admin.put_user("bench", roles=["bench"])
        token = await admin.add_token("bench")
        await admin.enable()
    return token


def processes_of(cluster: LocalCluster) -> list[psutil.Process]:
    return [psutil.Process(node.process.pid) for node in cluster.nodes if node.process is not None]


def cpu_seconds_of(processes: Collection[psutil.Process]) -> float:
    """CPU time that the processes have used since their start."""
    return sum(sum(process.cpu_times()[:2]) for process in processes)


def largest_node_mib(cluster: LocalCluster) -> int:
    """Resident memory of the node that has the most."""
    return max(int(process.memory_info().rss) for process in processes_of(cluster)) // MIB


async def metrics_of(node: LocalNode) -> dict[str, float]:
    """The values by the name of the metric. Of several samples with labels, the last one counts."""
    text = (await ask(node.admin, "/metrics")).body
    # The parser of prometheus_client is slow, and would delay the calls that are being measured.
    samples = re.findall(r"^(\w+).* (\S+)$", text, re.MULTILINE)
    return {name: float(value) for name, value in samples}


async def newest_term(cluster: LocalCluster) -> int:
    """The term grows with every election."""
    reports = await cluster.status()
    return max(report.status.term for report in reports if report.status is not None)


def new_directory(stack: AsyncExitStack) -> Path:
    return Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvorum-bench-")))


def launch(
    stack: AsyncExitStack | ExitStack, command: Sequence[str], **settings: Any
) -> subprocess.Popen[bytes]:
    """Run a process until the stack ends. It is killed, or a leader would wait for a successor."""
    process = stack.enter_context(subprocess.Popen(command, **settings))
    stack.callback(process.kill)
    return process


def etcd_command(
    program: Path, number: int, ports: Sequence[int], listen: str = HOST, advertise: str = HOST
) -> list[str]:
    """`ports` has the port for clients of each node, followed by those for the other nodes."""
    peers = ports[len(ports) // 2 :]
    members = (f"e{other}=http://{advertise}:{port}" for other, port in enumerate(peers))
    return [
        *(str(program), f"--name=e{number}", "--log-level=fatal"),
        f"--listen-client-urls=http://{listen}:{ports[number]}",
        f"--advertise-client-urls=http://{advertise}:{ports[number]}",
        f"--listen-peer-urls=http://{listen}:{peers[number]}",
        f"--initial-advertise-peer-urls=http://{advertise}:{peers[number]}",
        f"--initial-cluster={','.join(members)}",
    ]


async def start_etcd(
    stack: AsyncExitStack, program: Path | None, count: int = 3, flags: Sequence[str] = ()
) -> Nodes:
    assert program is not None
    ports, directory = free_ports(2 * count), new_directory(stack)
    commands = ([*etcd_command(program, number, ports), *flags] for number in range(count))
    processes = [psutil.Process(launch(stack, one, cwd=directory).pid) for one in commands]
    await etcd_leader(addresses := [f"{HOST}:{port}" for port in ports[:count]])
    return Nodes(addresses, processes, addresses, "etcd_server_leader_changes_seen_total")


async def etcd_leader(addresses: Sequence[str]) -> str:
    """Wait until one of the etcd nodes leads."""

    async def wait(address: str) -> str:
        await until(address, "/metrics", 200, "etcd_server_is_leader 1")
        return address

    waiting = [asyncio.create_task(wait(address)) for address in addresses]
    done, others = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    for task in others:
        task.cancel()
    return done.pop().result()


def start_redis(stack: AsyncExitStack) -> str:
    [port], log = free_ports(1), ""
    address = ("--bind", HOST, "--port", str(port))
    command = ("redis-server", *address, "--appendonly", "yes", "--appendfsync", "always")
    server = launch(stack, command, cwd=new_directory(stack), stdout=subprocess.PIPE)
    for line in server.stdout or ():
        if "Ready to accept connections" in (log := log + line.decode()):
            return f"redis://{HOST}:{port}"
    sys.exit(f"redis-server has ended:\n{log}")


async def start(stack: AsyncExitStack, name: str, etcd: Path | None = None) -> str:
    """Return the address of a new store. That of etcd is the address of its leader."""
    if name == "cluster":
        return (await stack.enter_async_context(local_cluster())).target
    if name == "etcd":
        return await etcd_leader((await start_etcd(stack, etcd)).addresses)
    return start_redis(stack) if name == "Redis" else str(new_directory(stack) / "data")


def available(
    names: Iterable[str], needs: Mapping[str, Sequence[str]], **programs: Path | None
) -> list[str]:
    """Leave out and name each store that needs a missing option, package or program."""

    def is_there(need: str) -> object:
        return programs[need[2:]] if need[:2] == "--" else find_spec(need) or shutil.which(need)

    found = []
    for name in names:
        if missing := [need for need in needs.get(name, ()) if not is_there(need)]:
            print(f"{name} is left out: it needs {' and '.join(missing)}", file=sys.stderr)
        else:
            found.append(name)
    return found or sys.exit("there is nothing to measure")
