"""Simulated operators of a cluster with namespaces.

They create, change and drop namespaces with the calls of clients, and use the same few names again
and again. They do not wait for answers, so their requests overlap, and the network repeats some.
They add nodes, and remove them as `kvorum member remove` does.
"""

import asyncio
from collections.abc import Coroutine, Iterable
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any, Final

from kvorum.errors import KvorumError
from kvorum_node.raft.types import DEFAULT_GROUP, NodeId
from kvorumpb.v1.kv_pb2 import Call, Reply
from kvorumpb.v1.namespace_pb2 import (
    ChangeNamespacesRequest,
    CreateNamespace,
    DropNamespace,
    NamespaceSettings,
    SetNamespace,
)
from tools.sim.actors.operators import MOST_MEMBERS, Operators, new_learner
from tools.sim.namespaces.eviction import draw_eviction
from tools.sim.world.process import Process
from tools.sim.world.sessions import address_of

if TYPE_CHECKING:
    from tools.sim.simulation import Simulation

NAMES: Final = ("a", "b", "c")
REPLICAS: Final = (1, 2, 3, 3, 3, 3, 4)
MOST_GROUPS: Final = 3
"""With this many groups, no namespace is created. Each group makes a run slower."""
REPEAT_TICKS: Final = 15
"""The interval at which removals are repeated."""
LINK: Final = -500
"""The end of the operators on the network."""


class NamespaceOperators(Operators):
    def __init__(self, simulation: Simulation) -> None:
        super().__init__(simulation)
        self._simulation = simulation
        self._maps = simulation.groups.namespace_maps
        self._random = simulation.plan.random("namespaces")
        self._mean_gap_us = self._random.choice((10, 20, 40)) * simulation.tick_us
        simulation.scheduler.after(0, self._change_namespaces)
        simulation.scheduler.after(0, self._repeat)

    # Namespaces.

    def _change_namespaces(self) -> None:
        if self._at_work:
            self._send(self._draw_request())
            has_groups = bool(self._maps.current.groups)
            mean_us = self._mean_gap_us if has_groups else 3 * self._simulation.tick_us
            gap_us = int(self._random.expovariate(1.0) * mean_us * self._random.choice((0, 1, 2)))
            self._simulation.scheduler.after(gap_us, self._change_namespaces)

    def _draw_request(self) -> ChangeNamespacesRequest:
        random, view = self._random, self._maps.current
        name, draw = random.choice(NAMES), random.random()
        settings = NamespaceSettings(replicas=random.choice(REPLICAS))
        if view.message.moves_paused and draw < 0.6:
            return ChangeNamespacesRequest(pause_moves=False)
        if name not in view.namespaces and len(view.groups) < MOST_GROUPS:
            create = CreateNamespace(
                name=name,
                settings=settings,
                partitions=random.choice((0, 0, 0, 2)),
                request_id=random.getrandbits(64) | 1,
            )
            draw_eviction(create, self._simulation.plan.seed)
            return ChangeNamespacesRequest(create=create)
        if draw > 0.9:
            return ChangeNamespacesRequest(pause_moves=True)
        namespace = random.choice(view.message.namespaces)
        if draw < 0.25:
            drop = DropNamespace(name=namespace.name, id=namespace.groups[0].id)
            return ChangeNamespacesRequest(drop=drop)
        return ChangeNamespacesRequest(set=SetNamespace(name=namespace.name, settings=settings))

    def _send(self, request: ChangeNamespacesRequest) -> None:
        leader = self._leader()
        if leader is not None:
            self._simulation.note("operator asks", leader.host, request)
            calls = [Call(id=1, change_namespaces=request)]
            ask = partial(leader.host.asked, DEFAULT_GROUP, emit=partial(self._hears, request))
            self._simulation.network.send((LINK, leader.host.node), calls, ask)

    def _hears(self, request: ChangeNamespacesRequest, replies: Iterable[Reply]) -> None:
        [reply] = replies
        if not reply.HasField("error"):
            self.counts[f"namespace {request.WhichOneof('change')}"] += 1
            # The checkers see the commit only after the process has run.
            self._simulation.scheduler.after(0, self._require_done, request)

    def _require_done(self, request: ChangeNamespacesRequest) -> None:
        namespace_maps = self._maps
        is_lost = request.create.request_id not in {0, *namespace_maps.requests}
        if is_lost or request.drop.id in namespace_maps.current.groups:
            self._simulation.failed(f"acknowledged change is lost: {request}")

    def _leader(self) -> Process | None:
        """One of the processes that consider themselves the leader of the default group."""
        processes = [host.process for host in self._simulation.hosts.values()]
        leaders = [process for process in processes if process is not None and process.group.leads]
        return self._random.choice(leaders) if leaders else None

    # Nodes.

    def change_members(self, leader: Process, random: Random) -> None:
        """Add a node, begin to remove one, or cancel a removal."""
        configuration, removal = leader.group.raft.configuration, leader.node.removal
        lost = sorted(configuration.members & self._simulation.lost.keys())
        node, draw = random.choice(lost or sorted(configuration.members)), random.random()
        if draw > len(configuration.members) / MOST_MEMBERS:
            leader.call(self._ask, leader, [new_learner(configuration, join=True)], False)
        elif (draining := self._draining()) and random.random() < 0.7:
            if random.random() < 0.3:
                self._begin(leader, "cancelled removal", removal.promote(draining[0]))
        elif lost or random.random() < 0.1:
            self.removed_at_once.add(node)
            self.leaving.add(node)
            force = random.random() < 0.3
            removing = removal.remove(
                node, force=force, if_silent_at="" if force else address_of(node)
            )
            self._begin(leader, "removal at once", removing)
        else:
            self.leaving.add(node)
            self._begin(leader, "removal", removal.remove(node))

    def _draining(self) -> list[NodeId]:
        return [NodeId(node.id) for node in self._maps.current.message.nodes if node.draining]

    def _repeat(self) -> None:
        """Continue removals. After the faults, only let the moves continue."""
        if not self._at_work:
            if self._maps.current.message.moves_paused:
                self._send(ChangeNamespacesRequest(pause_moves=False))
        elif (leader := self._leader()) is not None:
            for node in self._draining():
                self._begin(leader, "removal", leader.node.removal.remove(node))
        self._simulation.scheduler.after(REPEAT_TICKS * self._simulation.tick_us, self._repeat)

    def _begin(self, leader: Process, what: str, work: Coroutine[Any, Any, None]) -> None:
        def ended(task: asyncio.Task[None]) -> None:
            error = None if task.cancelled() else task.exception()
            if isinstance(error, KvorumError):
                self._simulation.note(what, "is refused:", error)
            elif error is not None:
                leader.unhandled(what, error)
            elif not task.cancelled():
                self.counts[what] += 1

        self._simulation.note("operator asks", leader.host, "for a", what)
        leader.loop.create_task(work).add_done_callback(ended)
        leader.poke()
