"""Passes each call to the replica of its group, or names a node that has the group.

A call belongs to the group of its stream, unless its request names a namespace. The router removes
that name, so a dispatcher never sees one.

Rules:

- The gate is asked before any answer that depends on a namespace, including a redirect.
- A call waits in a task only if this node may lack the namespace or the permission for it.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from typing import Any, Final, Protocol

from kvorum._base.protocol import namespaces
from kvorum._base.protocol.namespaces import MAP_REQUESTS
from kvorum._base.protocol.partitions import partition_of_call
from kvorum.errors import (
    CrossPartition,
    KvorumError,
    NoLeader,
    NotLeader,
    ShuttingDown,
)
from kvorum_node.access.audit import Audit
from kvorum_node.access.authorizer import Caller
from kvorum_node.group.group import Group
from kvorum_node.namespaces.calls import NamespaceCalls
from kvorum_node.namespaces.gate import Gate
from kvorum_node.namespaces.reports import Reports
from kvorum_node.namespaces.store import NamespaceMapStore
from kvorum_node.namespaces.view import not_found
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId, NodeId, node_name, node_of
from kvorum_node.requests.dispatch import Dispatcher
from kvorum_node.requests.message import Emit
from kvorum_node.requests.write_replies import refusals
from kvorum_node.watches import WatchHub
from kvorumpb.v1.kv_pb2 import Call


class Served(Protocol):
    """The parts of a replica that the router uses."""

    @property
    def group(self) -> Group: ...
    @property
    def dispatcher(self) -> Dispatcher: ...
    @property
    def watches(self) -> WatchHub: ...


class Router:
    def __init__(
        self,
        replicas: Mapping[GroupId, Served],
        namespace_map: NamespaceMapStore,
        reports: Reports,
        gate: Gate,
        audit: Audit | None,
        *,
        refusal: Callable[[GroupId], KvorumError | None],
    ) -> None:
        """The caller keeps `replicas` up to date with the open replicas.

        `refusal` says why a replica of this node remains closed (`Hosting.refusal`).
        """
        self.refusal: Final = refusal
        self.gate: Final = gate
        self.is_draining = False
        self._replicas = replicas
        self._map = namespace_map
        self._reports = reports
        self._calls = NamespaceCalls(namespace_map, reports, gate, audit)
        self._default = namespace_map.group
        self._name = node_name(self._default.raft.node)
        self._tasks: dict[asyncio.Task[None], None] = {}

    def drain(self) -> None:
        """Refuse new calls of all groups. Calls in progress continue."""
        self.is_draining = True
        for replica in self._replicas.values():
            replica.dispatcher.drain()

    async def close(self) -> None:
        """Answer the calls that still wait. Requires that the default group is closed."""
        self.is_draining = True
        await asyncio.gather(*self._tasks)

    async def resolve(self, reference: str) -> tuple[GroupId, ...]:
        """Like Gate.resolve, for a caller that may use every namespace."""
        return await self.gate.resolve(reference, None)

    # Replicas and leaders.

    def serves(self, group: GroupId) -> bool:
        """Whether this node has a replica for clients.

        One that joins lacks data until it votes. One that leaves may never learn of its removal
        from its leader, so it serves only while it leads.
        """
        if group == DEFAULT_GROUP:
            return True
        replica, placed = self._replicas.get(group), self._map.current.groups.get(group)
        if replica is None or placed is None:
            return False
        raft, entry = replica.group.raft, placed.entry
        if replica.group.leads:
            return raft.node in entry.active or raft.node in placed.members
        is_listed = raft.node in entry.active or raft.node in entry.joining
        return is_listed and raft.node in raft.configuration.all_voters

    def end_stray_watches(self) -> None:
        """End the watches of replicas that do not serve any more, and say where to continue."""
        for group, replica in self._replicas.items():
            if replica.watches.stream_count and not self.serves(group):
                replica.watches.end_streams(self.redirect(group))

    def leader_of(self, group: GroupId) -> tuple[int, NodeId | None]:
        """The newest term of the group that this node knows, and the node that leads in it."""
        if self.serves(group):
            raft = self._replicas[group].group.raft
            return raft.term, None if raft.leader is None else node_of(raft.leader)
        leading = self._reports.leader_of(group)
        return (0, None) if leading is None else (leading.report.term, leading.node)

    def other_replicas(self, group: GroupId) -> list[str]:
        """The addresses of the other nodes that are up and should have a replica of the group."""
        placed, addresses = self._map.current.groups.get(group), self._default.addresses
        return [
            addresses[node]
            for node in map(node_of, () if placed is None else placed.members)
            if node in addresses and node != self._default.raft.node and self._reports.is_up(node)
        ]

    def redirect(self, group: GroupId) -> KvorumError:
        """The error for a call to a group that this node does not serve."""
        reference, view = namespaces.group_reference(group), self._map.current
        if view.was_dropped(reference):
            return not_found(reference)
        if (refusal := self.refusal(group)) is not None and not self.other_replicas(group):
            return refusal
        _, leader = self.leader_of(group)
        address = None if leader is None else self._default.addresses.get(leader)
        if leader is None or address is None or leader == self._default.raft.node:
            return NoLeader(f"{self._name} knows no leader of {view.name_of(group)} now")
        return NotLeader(
            f"{self._name} is not the leader of {view.name_of(group)}; {node_name(leader)} is",
            leader=node_name(leader),
            address=address,
        )

    # Calls.

    def dispatch(
        self,
        group: GroupId,
        calls: Sequence[Call],
        emit: Emit,
        *,
        known: bool = False,
        caller: Caller | None = None,
    ) -> None:
        """Like Dispatcher.dispatch, for the calls of a stream that belongs to `group`."""
        for call in calls:
            request = call.WhichOneof("request")
            if request in MAP_REQUESTS or (request and getattr(call, request).namespace):
                self._sort(group, calls, emit, known, caller)
                return
        if caller is None or not self._map.current.has_had_groups:
            self._pass_on(group, calls, emit, known, caller)
        else:
            self._admit(group, calls, emit, known, caller)

    def _sort(
        self, group: GroupId, calls: Iterable[Call], emit: Emit, known: bool, caller: Caller | None
    ) -> None:
        """Pass on calls of several namespaces."""
        by_reference: defaultdict[str, list[Call]] = defaultdict(list)
        for call in calls:
            request = call.WhichOneof("request")
            if request in MAP_REQUESTS:
                self._start([call], self._answer(call, emit, caller), emit)
            else:
                by_reference[getattr(call, request).namespace if request else ""].append(call)
        for reference, some in by_reference.items():
            if not reference:
                self._admit(group, some, emit, known, caller)
                continue
            try:
                groups = self.gate.look_up(reference, caller)
            except KvorumError:
                groups = ()
            if groups and (caller is None or self.gate.is_current):
                self._distribute(groups, some, emit, known, caller)
            else:
                self._start(some, self._resolve_first(reference, some, emit, caller), emit)

    def _admit(
        self, group: GroupId, calls: Sequence[Call], emit: Emit, known: bool, caller: Caller | None
    ) -> None:
        """Pass on calls of one group, if the gate admits their caller."""
        if group == DEFAULT_GROUP:
            is_admitted = self.gate.admits(caller, namespaces.DEFAULT)
        else:
            placed = self._map.current.groups.get(group)
            is_admitted = placed is not None and self.gate.admits(caller, placed.namespace.name)
            is_admitted &= caller is None or self.gate.is_current
        if is_admitted:
            self._pass_on(group, calls, emit, known, caller)
        else:
            reference = namespaces.group_reference(group)
            self._start(calls, self._resolve_first(reference, calls, emit, caller), emit)

    async def _resolve_first(
        self, reference: str, calls: Sequence[Call], emit: Emit, caller: Caller | None
    ) -> None:
        groups = await self.gate.resolve(reference, caller, calls)
        self._distribute(groups, calls, emit, False, caller)

    def _distribute(
        self,
        groups: Sequence[GroupId],
        calls: Iterable[Call],
        emit: Emit,
        known: bool,
        caller: Caller | None,
    ) -> None:
        """Pass each call to its partition, without the name of the namespace."""
        by_group: defaultdict[GroupId, list[Call]] = defaultdict(list)
        for call in calls:
            try:
                by_group[_select(groups, call)].append(call)
            except CrossPartition as error:
                emit(refusals([call.id], error))
        for group, some in by_group.items():
            self._pass_on(group, some, emit, known, caller)

    def _pass_on(
        self, group: GroupId, calls: Sequence[Call], emit: Emit, known: bool, caller: Caller | None
    ) -> None:
        if group != DEFAULT_GROUP:
            if self.is_draining or not self.serves(group):
                error = _shutting_down() if self.is_draining else self.redirect(group)
                emit(refusals([call.id for call in calls], error))
                return
            if caller is not None:
                caller = caller.within(self._map.current.groups[group].namespace.name)
        self._replicas[group].dispatcher.dispatch(calls, emit, known=known, caller=caller)

    async def _answer(self, call: Call, emit: Emit, caller: Caller | None) -> None:
        if self.is_draining or self._default.is_closed:
            raise _shutting_down()
        emit([await self._calls.answer(call, caller)])

    def _start(self, calls: Sequence[Call], work: Coroutine[Any, Any, None], emit: Emit) -> None:
        """Do the work for calls in a task. If it fails, its error is their answer."""
        ids = [call.id for call in calls]

        async def run() -> None:
            try:
                await work
            except KvorumError as error:
                emit(refusals(ids, error))

        task = asyncio.create_task(run(), name="kvorum call that waits for the namespace map")
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)


def _select(groups: Sequence[GroupId], call: Call) -> GroupId:
    """Choose the group of a call among those of its namespace, and remove the name."""
    partition = partition_of_call(call, len(groups))
    if partition is None:
        raise CrossPartition(
            "the call needs all partitions, and a session does not forward calls: use the unary"
            " method, or send it to each partition, as in the namespace 'NAME/0'"
        )
    if request := call.WhichOneof("request"):
        getattr(call, request).namespace = ""
    return groups[partition]


def _shutting_down() -> ShuttingDown:
    return ShuttingDown("the node is shutting down")
