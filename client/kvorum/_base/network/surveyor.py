"""Asks the nodes of a cluster for their status, and notes in the `ClusterView` how it reached them.

A survey asks the given addresses, and then the members that the answers name. If a member does not
answer soon at its own address, the nodes that have answered relay the question (relaying.py). The
survey reports such a member at its own address, and later calls to this address take the same way.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import NamedTuple

from kvorum._base.network.channels import Channels
from kvorum._base.network.cluster_view import ClusterView, Route
from kvorum._base.network.relaying import HEAD_START_SECONDS
from kvorum._base.network.survey import Status, Survey
from kvorum._base.security.connection import Security
from kvorum._base.security.diagnosis import find_reason
from kvorum.errors import KvorumError, NoNodeReachable

Outcome = Status | KvorumError


type Ask = Callable[[Route], Awaitable[Status]]


async def survey_nodes(
    addresses: Sequence[str], ask: Ask, cluster: ClusterView, security: Security, channels: Channels
) -> Survey:
    """Ask the nodes at the addresses, and the members that they name, for their status."""
    survey = await _Surveyor(ask, security, cluster.routes).run(addresses)
    members = {member.address for status in survey.answers.values() for member in status.members}
    if survey.leader is None or len(survey.answers) < len(members):
        for address in members:  # The connection to a missing member may lead to another node.
            channels.doubt(address)
    for address, outcome in survey.outcomes.items():
        if isinstance(outcome, KvorumError):
            cluster.routes.pop(address, None)
        elif address not in members:
            # A load balancer may send the next call to another node.
            cluster.routes[address] = Route(address, outcome.name)
        was_connected = not isinstance(outcome, NoNodeReachable)
        if survey.leader is None and address not in members and was_connected:
            # A new connection may reach a node that is not cut off from the leader.
            channels.forget(address)
    return survey


class _Member(NamedTuple):
    cluster_id: str
    name: str
    address: str


class _Surveyor:
    """One survey. It stores the way to each member that answers in `routes`."""

    def __init__(self, ask: Ask, security: Security, routes: dict[str, Route]) -> None:
        self._ask_node = ask
        self._security = security
        self._routes = routes
        self._given: dict[str, asyncio.Task[Outcome]] = {}
        self._found: dict[str, Outcome] = {}
        """The outcomes of the members that had not answered at a given address."""
        self._tasks: list[asyncio.Task[Outcome]] = []

    async def run(self, addresses: Sequence[str]) -> Survey:
        self._given = {address: self._start(self._ask(Route(address))) for address in addresses}
        try:
            while waiting := self._unanswered():
                await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
                if self._answers():
                    await asyncio.wait(waiting, timeout=HEAD_START_SECONDS)
                    await self._reach_members()
            return self._result()
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    def _unanswered(self) -> list[asyncio.Task[Outcome]]:
        given = self._given.items()
        return [task for address, task in given if not task.done() and address not in self._found]

    def _answers(self) -> dict[str, Status]:
        """Return the answers that have arrived from the given addresses."""
        answers = {address: _answer(task) for address, task in self._given.items()}
        return {address: status for address, status in answers.items() if status is not None}

    def _missing_members(self) -> dict[str, _Member]:
        """Return the members that have not answered at a given address, by their addresses."""
        answers = self._answers()
        known = {(status.cluster_id, status.name) for status in answers.values()}
        return {
            member.address: _Member(status.cluster_id, member.name, member.address)
            for status in answers.values()
            for member in status.members
            if (status.cluster_id, member.name) not in known and member.address not in answers
            if member.address  # a group can still list a node that the cluster has removed
        }

    def _result(self) -> Survey:
        answers = self._answers()
        self._routes.update({address: Route(address) for address in answers})
        given = [
            (address, answers.get(address) or self._found.get(address) or task.result())
            for address, task in self._given.items()
        ]
        others = sorted(self._missing_members().keys() - self._given.keys())
        return Survey.of([*given, *((address, self._found[address]) for address in others)])

    async def _reach_members(self) -> None:
        # Answers that arrive in the meantime can name further members.
        while new := [
            member
            for member in self._missing_members().values()
            if member.address not in self._found
        ]:
            outcomes = await asyncio.gather(*(self._start(self._reach(member)) for member in new))
            self._found.update(zip((member.address for member in new), outcomes, strict=True))

    async def _reach(self, member: _Member) -> Outcome:
        """Ask the member at its address, and through other nodes if it does not answer soon."""
        address = member.address
        direct = self._given.get(address) or self._start(self._ask_directly(member))
        if self._routes.get(address, Route(address)).address == address:
            await asyncio.wait([direct], timeout=HEAD_START_SECONDS)
        ways = {direct: Route(address)}
        for gateway, status in self._answers().items():
            if _answer(direct) is None and status.cluster_id == member.cluster_id:
                route = Route(gateway, member.name)
                ways[self._start(self._ask_member(route, member))] = route
        while not (answered := [task for task in ways if _answer(task) is not None]):
            waiting = [task for task in ways if not task.done()]
            if not waiting:
                return await self._explain(member, direct.result(), list(ways)[-1].result())
            done, _ = await asyncio.wait(
                waiting, timeout=HEAD_START_SECONDS, return_when=asyncio.FIRST_COMPLETED
            )
            # Otherwise, every command would wait for the timeout while one member is down.
            if not done and self._needs_relays():
                if waiting == [direct]:
                    return list(ways)[-1].result()
                if self._is_inactive(member):
                    return NoNodeReachable(f"{address} does not answer the leader", nodes=[address])
        self._routes[address] = ways[answered[0]]
        return answered[0].result()

    def _needs_relays(self) -> bool:
        return any(route.address != address for address, route in self._routes.items())

    def _is_inactive(self, member: _Member) -> bool:
        """Return whether the leader has reported that it hears nothing from the member."""
        answers = filter(None, map(_answer, self._tasks))
        leader = Survey.of((status.name, status) for status in answers).led_view
        members = () if leader is None else leader.members
        return any(other.name == member.name and not other.active for other in members)

    async def _ask_directly(self, member: _Member) -> Outcome:
        """Ask the member at its address, unless the TLS settings are only those for a proxy.

        gRPC would write each failed handshake to stderr.
        """
        address, answers = member.address, self._answers()
        members = {other.address for status in answers.values() for other in status.members}
        is_sure = members.issuperset(answers) or self._routes.get(address) == Route(address)
        if self._security.tls is not None and not is_sure:
            reason = await find_reason(address, self._security)
            if reason:
                return _NotAsked(f"{address} {reason}", nodes=[address])
        return await self._ask_member(Route(address), member)

    async def _explain(self, member: _Member, direct: Outcome, relayed: Outcome) -> Outcome:
        """Return the outcome for a member to which no way has worked."""
        if not isinstance(direct, _NotAsked):
            return direct
        if self._needs_relays():
            return relayed
        # gRPC may trust a certificate that Python does not.
        return await self._ask_member(Route(member.address), member)

    async def _ask_member(self, route: Route, member: _Member) -> Outcome:
        """Return the answer of the member, or an error if another node answers."""
        outcome = await self._ask(route)
        if isinstance(outcome, KvorumError):
            return outcome
        if outcome.cluster_id != member.cluster_id:
            problem = f"is {outcome.name} of another cluster, {outcome.cluster_id}"
        elif route.member not in ("", outcome.name):
            problem = f"is {outcome.name}, and has not relayed the call to {member.name}"
        else:
            return outcome
        return NoNodeReachable(f"{route.address} {problem}", nodes=[route.address])

    async def _ask(self, route: Route) -> Outcome:
        try:
            return await self._ask_node(route)
        except KvorumError as error:
            return error

    def _start(self, work: Coroutine[None, None, Outcome]) -> asyncio.Task[Outcome]:
        self._tasks.append(asyncio.create_task(work, name="kvorum survey"))
        return self._tasks[-1]


class _NotAsked(NoNodeReachable):
    """The TLS settings of the client do not work at the address of a member."""


def _answer(task: asyncio.Task[Outcome]) -> Status | None:
    outcome = task.result() if task.done() else None
    return outcome if isinstance(outcome, Status) else None
