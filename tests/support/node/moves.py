"""Observes and causes moves of replicas in a NodeGroup, and writes meanwhile."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager, suppress
from itertools import count

from kvorum.errors import KvorumError, OutcomeUnknown, Unavailable
from kvorum_node.machine import Machine
from kvorum_node.namespaces.placement import nodes_of
from kvorum_node.namespaces.view import View
from kvorum_node.raft.types import GroupId, NodeId
from kvorumpb.v1.kv_pb2 import Call
from kvorumpb.v1.namespace_pb2 import (
    Catalogue,
    CatalogueNode,
    ChangeNamespacesRequest,
    DropNamespace,
    NamespaceSettings,
    SetNamespace,
)
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.node_group import Member, NodeGroup
from tools.support.commands import add
from tools.support.ledger import Ledger


def running(nodes: NodeGroup) -> list[Member]:
    return [member for member in nodes.members.values() if member.is_up]


def namespace_map_of(nodes: NodeGroup) -> View:
    """The newest namespace map of any node."""
    views = [member.node.namespace_map.current for member in running(nodes)]
    return max(views, key=lambda view: view.message.version)


def leader_of(nodes: NodeGroup, group: int) -> Member | None:
    for member in running(nodes):
        replica = member.node.replicas.get(GroupId(group))
        if replica is not None and replica.group.leads:
            return member
    return None


def holders(nodes: NodeGroup, group: int) -> list[int]:
    """The nodes with a replica. Empty unless the namespace map, the leader and the nodes agree."""
    entry, leader = namespace_map_of(nodes).groups[GroupId(group)].entry, leader_of(nodes, group)
    if leader is None or entry.joining or entry.leaving:
        return []
    configuration = leader.node.replicas[GroupId(group)].group.raft.committed_configuration
    listed = sorted(nodes_of(entry.active))
    agree = configuration.members == configuration.voters == {*map(NodeId, entry.active)} and all(
        (group in member.node.replicas) == (member.id in listed) for member in running(nodes)
    )
    return [*listed] if agree else []


async def result_of[T](function: Callable[[], T | None]) -> T:
    """Wait until the function returns a true value, and return it."""
    await eventually(function)
    result = function()
    assert result
    return result


async def set_replicas(nodes: NodeGroup, name: str, replicas: int) -> None:
    change = SetNamespace(name=name, settings=NamespaceSettings(replicas=replicas))
    await nodes.call(Call(change_namespaces=ChangeNamespacesRequest(set=change)))


async def drop(nodes: NodeGroup, name: str) -> None:
    await nodes.call(Call(change_namespaces=ChangeNamespacesRequest(drop=DropNamespace(name=name))))


async def pause_moves(nodes: NodeGroup, *, paused: bool) -> None:
    await nodes.call(Call(change_namespaces=ChangeNamespacesRequest(pause_moves=paused)))


async def join(nodes: NodeGroup, number: int) -> Member:
    """Add a node to the cluster, and start it."""
    member = await nodes.make(number)
    changes = (await nodes.leader()).node.replica.member_changes
    await changes.add(member.address, member.id, learner=False)
    await member.start(None)
    return member


class Writes(Ledger):
    """Each write adds 1 to its own key, and is repeated whenever it is refused."""

    async def more(self) -> None:
        """Wait for further writes."""
        before = len(self.acknowledged)
        await eventually(lambda: len(self.acknowledged) > before + 3)


@asynccontextmanager
async def writing(nodes: NodeGroup, group: int) -> AsyncGenerator[Writes]:
    """Write to a group. At the end, check that no replica has lost or repeated a write."""
    writes, numbers, ended = Writes(), count(), asyncio.Event()

    async def write() -> None:
        while not ended.is_set():
            key, call = f"write {next(numbers)}", Call()
            call.txn.namespace = f"@{group}"
            call.txn.transaction.operations.append(add(key.encode()))
            try:
                await nodes.call(call)
                writes.acknowledged[key] = b"1"
            except KvorumError as error:
                if not error.maybe_applied:
                    raise
                writes.unknown[key] = b"1"
            await asyncio.sleep(0.01)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(2):
            tasks.create_task(write())
        await writes.more()
        yield writes
        await writes.more()
        ended.set()
    await eventually(lambda: holders(nodes, group))
    for member in running(nodes):
        if (replica := member.node.replicas.get(GroupId(group))) is not None:
            await _check(replica.group.machine, writes)


async def _check(machine: Machine, writes: Writes) -> None:
    last = [key.encode() for key in writes.acknowledged][-2:]
    await eventually(lambda: all(map(machine.get, last)))
    records = {key: machine.get(key.encode()) for key in writes.acknowledged | writes.unknown}
    writes.assert_matches({key: record.value for key, record in records.items() if record})


async def set_draining(nodes: NodeGroup, *numbers: int) -> None:
    """Mark exactly these nodes, without removing them afterwards."""

    def mark(namespace_map: Catalogue) -> None:
        del namespace_map.nodes[:]
        namespace_map.nodes.extend(CatalogueNode(id=number, draining=True) for number in numbers)

    deadline = asyncio.get_running_loop().time() + DEADLINE_SECONDS
    async with asyncio.timeout_at(deadline):
        while True:
            with suppress(Unavailable, OutcomeUnknown):
                return await (await nodes.leader()).node.namespace_map.update(
                    mark, deadline=deadline
                )
            await asyncio.sleep(0.01)
