"""The clients, watchers and programs of one group, with the checkers of this group."""

from collections import Counter
from collections.abc import Callable, Container
from random import Random
from typing import Protocol

from kvorum_node.group.group import Group
from kvorum_node.machine import ContentHash
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.quorum import is_quorum
from kvorum_node.raft.types import DEFAULT_GROUP, Entry, GroupId, NodeId, node_name, node_of
from tools.linearizability.search import Outcome
from tools.sim.actors.clients import Client, Operated
from tools.sim.actors.key_leases import WITH_LEASES
from tools.sim.actors.near_cache import WITH_NEAR_CACHES, NearProgram
from tools.sim.actors.programs import Program, judge_programs
from tools.sim.actors.streams import WITH_STREAMS
from tools.sim.actors.watchers import Watcher
from tools.sim.actors.writers import WITH_WRITERS, Writer
from tools.sim.checks.history import judge
from tools.sim.checks.inspector import Inspector
from tools.sim.checks.oracle import Oracle
from tools.sim.plan import Plan
from tools.sim.world.host import Host
from tools.sim.world.network import Network
from tools.sim.world.scheduler import Scheduler

SEARCHED = 0.05
"""The share of groups whose history is also checked by history.py. Their clients make only calls
that history.py supports."""
WITH_PROGRAMS = 0.3
"""The share of the other groups in which programs use locks, elections or job queues."""
PATTERNS = ("lock", "election", "queue")


def kind_of_programs(random: Random) -> str | None:
    """Draw what the programs of a group do: one of PATTERNS, "near" or "writes", if it has any."""
    draw = random.random()
    if draw <= WITH_PROGRAMS:
        return random.choice(PATTERNS)
    if draw <= WITH_PROGRAMS + WITH_NEAR_CACHES:
        return "near"
    return "writes" if draw > 1 - WITH_WRITERS else None


class Surroundings(Protocol):
    plan: Plan
    scheduler: Scheduler
    network: Network
    hosts: dict[NodeId, Host]
    tick_us: int

    def failed(self, what: str) -> None: ...
    def note(self, *what: object) -> None: ...


class Workload:
    def __init__(
        self,
        around: Surroundings,
        group: GroupId,
        founders: Configuration,
        commits: Callable[[Entry], None],
        quota_bytes: int = 0,
    ) -> None:
        """Start the clients. `commits` gets each committed entry. A group with a quota evicts."""
        self.quota_bytes = quota_bytes
        self.opened: list[Group] = []
        """All replicas so far, also those of processes that have ended."""
        self.group = group
        self.is_dropped = False
        self._around = around
        self.oracle = Oracle(self.failed, group)
        self.inspector = Inspector(
            self.failed,
            self.oracle,
            founders,
            now_us=lambda: around.scheduler.now_us,
            commits=commits,
        )
        self._history: list[Operated] = []
        self._verdicts: Counter[str] = Counter()
        self._first = 1000 * (group - 1) + 1
        """The first number of its clients, watchers and programs."""
        self._searched = self._random("history").random() < SEARCHED and not quota_bytes
        self.clients = self._draw_clients(self._random("clients"))
        self.watchers = self._draw_watchers(self._random("watchers"))
        # Programs need their keys.
        self._programs = [] if quota_bytes else self._draw_programs(self._random("programs"))

    def failed(self, what: str) -> None:
        self._around.failed(what if self.group == DEFAULT_GROUP else f"{what} (group {self.group})")

    def kill_programs(self) -> None:
        for program in self._programs:
            program.kill()

    def stop(self) -> None:
        """Begin no further calls and watches."""
        self.kill_programs()
        for client in self.clients:
            client.active = False
        for watcher in self.watchers:
            watcher.active = False

    def survives(self, gone: Container[NodeId]) -> bool:
        """Whether each configuration that a member may use has a majority without these nodes."""
        return not any(
            sum(node_of(voter) in gone for voter in voters) > (len(voters) - 1) // 2
            for config in self.inspector.configurations()
            # A joining learner can become a voter before any node notices the loss.
            for voters in (config.voters, config.outgoing, config.voters | config.joining)
            if voters
        )

    def has_majority(self, gone: Container[NodeId]) -> bool:
        """Like `survives`, but only for the present voters."""
        return all(
            is_quorum(config, {one for one in config.members if node_of(one) not in gone})
            for config in self.inspector.configurations()
            if config.voters
        )

    def replicas(self, gone: Container[NodeId]) -> list[Group | None]:
        """The replica of each member, except on these nodes. None if it is not open."""
        found: list[Group | None] = []
        for member in sorted(self.inspector.configuration.members):
            host = self._around.hosts.get(node_of(member))
            if host is not None and host.node not in gone:
                group = None if host.process is None else host.process.groups.get(self.group)
                found.append(group if group is not None and group.raft.node == member else None)
        return found

    def has_leader(self, gone: Container[NodeId]) -> bool:
        return any(group is not None and group.leads for group in self.replicas(gone))

    def has_converged(self, gone: Container[NodeId]) -> bool:
        """Whether the other members have applied all committed entries."""
        last = self.inspector.committed.last
        return not self.inspector.configuration.is_joint and all(
            group is not None and group.machine.applied == last for group in self.replicas(gone)
        )

    def compare_contents(self, gone: Container[NodeId]) -> None:
        """Compare all records. The checkers have only compared digests."""
        expected = self.oracle.content()
        hashes: set[ContentHash] = set()
        for group in filter(None, self.replicas(gone)):
            hasher = group.machine.content_hash()
            while (content := hasher.step()) is None:
                pass
            hashes.add(content)
            held = {key: group.machine.get(key) for key in expected}
            there = {
                key: cell.record(key) if self.oracle.is_live(cell) else None
                for key, cell in expected.items()
            }
            if content.record_count != len(expected) or held != there:
                self.failed(f"content: {node_name(group.raft.node)} holds {held}, not {there}")
        if len(hashes) > 1:
            self.failed(f"content: the nodes differ: {hashes}")

    def judge(self) -> None:
        """Check the writes of the programs and the history of the clients, at the end of a run."""
        judge_programs(self.oracle.model, self.failed)
        for program in self._programs:
            program.judge()
        if self._searched:
            verdict = judge(self._history)
            self._verdicts[f"history {verdict.outcome.value}"] += 1
            if verdict.outcome is Outcome.VIOLATION:
                self.failed(f"linearizability: {verdict.explanation}")

    def counts(self) -> Counter[str]:
        counts, inspector = self._verdicts.copy(), self.inspector
        for name, some in (
            ("client", self.clients),
            ("watcher", self.watchers),
            ("program", self._programs),
        ):
            for one in some:
                counts.update({f"{name} {kind}": n for kind, n in one.counts.items()})
        counts["terms"] = len(inspector.one_leader.leaders)
        counts["terms won by late votes"] = inspector.elected_by_late_votes
        counts["committed"] = inspector.committed.last
        counts["leases expired with keys"] = self.oracle.expired_leases
        evicted = [group.evicted for group in self.opened if group.evicted]
        counts["evicted"] = sum(evicted)
        counts["evicted after a failover"] = sum(evicted[1:])
        counts["revision"] = self.oracle.revision
        counts["log times compared"] = inspector.log_time.checked
        counts["log times compared at takeovers"] = inspector.log_time.takeovers
        return counts

    def _random(self, what: str) -> Random:
        is_default = self.group == DEFAULT_GROUP
        return self._around.plan.random(what if is_default else f"{what} of {self.group}")

    def _draw_clients(self, random: Random) -> list[Client]:
        count = random.choice((1, 2, 2) if self._around.plan.has_namespaces else (3, 4, 6))
        think_us = int(random.choice((0.2, 1, 3)) * self._around.tick_us)
        return [
            Client(
                number,
                scheduler=self._around.scheduler,
                network=self._around.network,
                hosts=self._around.hosts,
                oracle=self.oracle,
                random=self._random(f"client {number}"),
                think_us=think_us,
                tick_us=self._around.tick_us,
                plain=self._searched,
                with_leases=self._random("leases").random() < WITH_LEASES,
                with_streams=self._random("streams").random() < WITH_STREAMS,
                history=self._history,
                note=self._around.note,
            )
            for number in range(self._first, self._first + count)
        ]

    def _draw_watchers(self, random: Random) -> list[Watcher]:
        return [
            Watcher(
                number,
                scheduler=self._around.scheduler,
                network=self._around.network,
                hosts=self._around.hosts,
                oracle=self.oracle,
                random=self._random(f"watcher {number}"),
                tick_us=self._around.tick_us,
                note=self._around.note,
                asks=self._random("leases").random() < WITH_LEASES,
            )
            for number in range(self._first, self._first + random.choice((0, 1, 2)))
        ]

    def _draw_programs(self, random: Random) -> list[Program]:
        if self._searched or (kind := kind_of_programs(random)) is None:
            return []
        return [
            {"near": NearProgram, "writes": Writer}.get(kind, Program)(
                number,
                around=self._around,
                oracle=self.oracle,
                random=self._random(f"program {number}"),
                kind=kind,
            )
            for number in range(self._first, self._first + random.choice((2, 3, 5)))
        ]
