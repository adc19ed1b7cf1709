"""Several nodes with real storage and real gRPC connections, in the process of the test.

    async with NodeGroup(3) as group:         n1, n2, n3
        leader = await group.leader()
        await leader.put(b"k", b"v")
        await group[3].stop()                 `start` continues with the data on its disk
        await group[3].link.cut()             interrupts messages to n3 until `heal`

All messages to a node pass through a link that the test can interrupt. Storage engines in memory
keep their data when the node stops.
"""

import asyncio
import shutil
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import ExitStack, suppress
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Self
from unittest import mock

import grpc
import grpc.aio
import pytest

from kvorum._programs.local_cluster.processes import free_ports
from kvorum.errors import KvorumError, MembershipChangeRefused, Unavailable
from kvorum_node.group.feature_level import Report
from kvorum_node.group.timing import Timing
from kvorum_node.machine import ContentHash
from kvorum_node.namespaces.nodes import PlacementSettings
from kvorum_node.node import Node
from kvorum_node.peers.transport import Transport
from kvorum_node.raft.leader import Leader
from kvorum_node.raft.types import DEFAULT_GROUP, NodeId
from kvorum_node.replica import Environment
from kvorum_node.requests.message import Answer
from kvorum_node.services.cluster import ClusterService
from kvorum_node.services.kv import KvService
from kvorum_node.services.options import SERVER_OPTIONS
from kvorum_node.services.peers import RaftService
from kvorum_node.services.watch import WatchService
from kvorum_node.storage.data_directory import Identity, Storage
from kvorumpb.v1.command_pb2 import Command, CommandBatch, Operation, Transaction
from kvorumpb.v1.kv_pb2 import Call, Reply
from kvorumpb.v1.namespace_pb2 import NamespaceInfo, NamespaceSettings
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.calls import create_replies, error_of
from tests.support.node.snapshots import hash_of
from tools.support.commands import put
from tools.support.port_forwards import Link

LOG_MAX_BYTES = 1 << 20
TIMING = Timing(tick_seconds=0.05, election_timeout_seconds=1.5)
HELD = Report.of_this_version(max_level=1)
"""The leader does not raise the feature level, so the log has only the entries of the test."""
NEWEST = Report.of_this_version()


class Member:
    """One node, which can be stopped and started several times."""

    def __init__(
        self,
        number: int,
        directory: Path | None,
        *,
        ports: list[int],
        log_max_bytes: int,
        timing: Timing,
    ) -> None:
        self.id = NodeId(number)
        self.cluster_id = "test"
        self._log_max_bytes = log_max_bytes
        self._timing = timing
        self._directory = directory and directory / f"n{number}"
        self._memory = Storage.memory(Identity(self.cluster_id, self.id))
        port, self._port = ports
        self.address = f"127.0.0.1:{port}"
        self.link = Link(port, self._port)
        self.report = HELD
        """What the node reports about its feature level after its next start."""
        self.placement = PlacementSettings()
        self.environment = Environment()
        self._node: Node | None = None
        self._server: grpc.aio.Server | None = None

    @property
    def node(self) -> Node:
        assert self._node is not None, f"n{self.id} is stopped"
        return self._node

    @property
    def is_up(self) -> bool:
        return self._node is not None

    @property
    def leads(self) -> bool:
        return self.is_up and isinstance(self.node.replica.group.raft.role, Leader)

    async def start(self, addresses: Mapping[NodeId, str] | None) -> None:
        """Start with these members. None: with the members that are stored on the disk."""
        if self._directory is None:  # the engines stay open when the node stops
            storage = replace(self._memory, _resources=ExitStack())
        else:
            storage = Storage.open(self._directory, Identity(self.cluster_id, self.id), fsync=False)
        with mock.patch.object(Report, "of_this_version", return_value=self.report):
            self._node = node = Node(
                storage,
                addresses,
                timing=self._timing,
                log_max_bytes=self._log_max_bytes,
                placement=self.placement,
                environment=self.environment,
            )
        self._server = grpc.aio.server(options=[*SERVER_OPTIONS, ("grpc.so_reuseport", 0)])
        self._kv = KvService(node)
        cluster = ClusterService(node, self._kv.samples)
        services = RaftService(node), cluster, self._kv, WatchService(node)
        self._server.add_generic_rpc_handlers([service.handler() for service in services])
        self._server.add_insecure_port(f"127.0.0.1:{self._port}")
        await self._server.start()
        node.start()

    async def stop(self) -> None:
        if self._node is not None and self._server is not None:
            node, self._node = self._node, None
            await self._server.stop(None)
            await self._kv.close()
            await node.stop()

    def lose_disk(self) -> None:
        """Delete all data of a stopped node."""
        if self._directory is None:
            self._memory.close()
            self._memory = Storage.memory(Identity(self.cluster_id, self.id))
        else:
            shutil.rmtree(self._directory)

    async def close(self) -> None:
        await self.stop()
        self._memory.close()

    async def failure(self) -> KvorumError:
        """Wait until the node fails, and return its error."""
        with pytest.raises(KvorumError) as caught:
            async with asyncio.timeout(DEADLINE_SECONDS):
                await self.node.wait_failed()
        return caught.value

    # Reads and writes of tests.

    async def call(self, call: Call) -> Reply:
        """Pass a call to the router of this node. Raises the error of its reply."""
        answered: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()

        def emit(answers: Iterable[Answer]) -> None:
            for reply in create_replies(answers):
                answered.set_result(reply)

        self.node.router.dispatch(DEFAULT_GROUP, [call], emit)
        if (await answered).HasField("error"):
            raise error_of(answered.result())
        return answered.result()

    async def put(self, key: bytes, value: bytes = b"") -> int:
        """Write to the leader. Returns the revision."""
        return (await self.write([put(key, value)]))[0]

    async def write(self, operations: Iterable[Operation]) -> list[int]:
        return await self.propose(
            Command(transaction=Transaction(operations=[one])) for one in operations
        )

    async def propose(self, wanted: Iterable[Command]) -> list[int]:
        """Apply the commands as one log entry. Requires the leader. Returns the revisions."""
        commands = CommandBatch(commands=wanted)
        results = await self.node.replica.group.submit(
            commands.SerializeToString(),
            len(commands.commands),
            deadline=asyncio.get_running_loop().time() + DEADLINE_SECONDS,
        )
        return [one.revision for one in results]

    async def fill(self, count: int, size_bytes: int = 1000, *, first: int = 0) -> None:
        """Write this number of records, 20 in each entry."""
        for start in range(first, first + count, 20):
            keys = range(start, min(start + 20, first + count))
            await self.write([put(b"%08d" % key, bytes(size_bytes)) for key in keys])

    @property
    def applied(self) -> int:
        return self.node.replica.group.machine.applied

    @property
    def first_index(self) -> int:
        return self.node.replica.group.log.first_index()

    @property
    def members(self) -> set[int]:
        return set(self.node.replica.group.raft.configuration.members)

    def get(self, key: bytes) -> bytes | None:
        """Read the value from the state of this node."""
        record = self.node.replica.group.machine.get(key)
        return None if record is None else record.value

    def content(self) -> ContentHash:
        return hash_of(self.node.replica.group.machine)


class NodeGroup:
    def __init__(
        self,
        size: int,
        directory: Path | None = None,
        *,
        log_max_bytes: int = LOG_MAX_BYTES,
        timing: Timing = TIMING,
        reports: Mapping[int, Report] | None = None,
        report: Report = HELD,
        placement: Mapping[int, PlacementSettings] | None = None,
    ) -> None:
        """`report` is for the nodes that `reports` does not list."""
        self._report = report
        self._reports = reports or {}
        self._placement = placement or {}
        self._size = size
        self._directory = directory
        self._log_max_bytes = log_max_bytes
        self._timing = timing
        self.members: dict[int, Member] = {}
        self._has_hastened = False
        self._has_started = False

    def __getitem__(self, number: int) -> Member:
        return self.members[number]

    async def __aenter__(self) -> Self:
        for number in range(1, self._size + 1):
            await self.make(number)
        addresses = {member.id: member.address for member in self.members.values()}
        await asyncio.gather(*(member.start(addresses) for member in self.members.values()))
        return self

    async def __aexit__(self, *_: object) -> None:
        await asyncio.gather(*(member.close() for member in self.members.values()))
        for member in self.members.values():
            await member.link.__aexit__(None, None, None)

    async def make(self, number: int) -> Member:
        """Create a node that is not started and that no other node knows."""
        member = self.members[number] = Member(
            number,
            self._directory,
            ports=free_ports(2),
            log_max_bytes=self._log_max_bytes,
            timing=self._timing,
        )
        member.report = self._reports.get(number, self._report)
        member.placement = self._placement.get(number, member.placement)
        await member.link.__aenter__()
        return member

    async def leader(self) -> Member:
        """Wait for a leader that has committed an entry of its term, and return it.

        The first call also waits until all running nodes know the leader, and until the feature
        level has risen. The leader would wait only one election timeout for a slow node.
        """

        def leading() -> list[Member]:
            self._hasten_first_election()
            return [
                one
                for one in self.members.values()
                if one.leads
                and isinstance(role := one.node.replica.group.raft.role, Leader)
                and role.established
            ]

        def has_started() -> bool:
            members = self.members.values()
            level = min(one.report.allowed if one.is_up else 0 for one in members)
            groups = [one.node.replica.group for one in members if one.is_up]
            return all(one.raft.leader and one.feature_level >= level for one in groups)

        await eventually(lambda: leading() and (self._has_started or has_started()))
        self._has_started = True
        return max(leading(), key=lambda one: one.node.replica.group.raft.term)

    async def connected(self) -> None:
        """Wait until all nodes have all their connections. Messages without one are dropped."""
        transports = [one.node._transport for one in self.members.values()]
        await eventually(lambda: all(map(is_connected, transports)))

    def _hasten_first_election(self) -> None:
        """Once all nodes are connected, end the election timeout that would end first anyway."""
        nodes = [one.node for one in self.members.values() if one.is_up]
        if not self._has_hastened and nodes and not any(node.missing_members for node in nodes):
            self._has_hastened = True
            cores = [node.replica.group.raft for node in nodes]
            if all(raft.term == 0 for raft in cores):
                min(cores, key=lambda raft: raft.election_timeout).election_timeout = 0

    async def call(self, call: Call) -> Reply:
        """Send a call to one node after the other, until one of them executes it."""
        if not self._has_started:
            await self.leader()
        async with asyncio.timeout(DEADLINE_SECONDS):
            while True:
                for member in tuple(self.members.values()):  # a node may be added meanwhile
                    with suppress(Unavailable):
                        if member.is_up:
                            return await member.call(deepcopy(call))
                await asyncio.sleep(0.01)

    async def create(self, name: str, *, partitions: int = 0, **settings: int) -> NamespaceInfo:
        """Create a namespace."""
        call = Call()
        create = call.change_namespaces.create
        create.name, create.partitions = name, partitions
        create.settings.CopyFrom(NamespaceSettings(**settings))
        return (await self.call(call)).change_namespaces.namespace

    async def followers(self) -> list[Member]:
        """All nodes except the leader, including stopped ones."""
        leader = await self.leader()
        return [one for one in self.members.values() if one is not leader]

    async def same(self, *numbers: int) -> None:
        """Wait until the nodes have applied the same entries, and compare their data.

        Without numbers, this includes all nodes.
        """
        members = [self[number] for number in numbers or sorted(self.members)]
        await eventually(lambda: len({one.applied for one in members}) == 1)
        contents = [one.content() for one in members]
        assert len({one.digest for one in contents}) == 1, contents


def is_connected(transport: Transport) -> bool:
    return all(lane.is_connected for lane in transport._lanes.values())


async def until_accepted(change: Callable[[], Awaitable[None]]) -> None:
    """Retry a change of the members until the leader accepts it.

    The leader refuses it until the previous change is complete, and until a learner has caught up.
    """
    async with asyncio.timeout(DEADLINE_SECONDS):
        while True:
            try:
                return await change()
            except MembershipChangeRefused:
                await asyncio.sleep(0.01)
