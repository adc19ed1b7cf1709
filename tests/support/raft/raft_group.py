"""Runs Raft cores with disks and messages in memory, and without a clock.

    Host    one member: a `Raft` and its disk. It follows the rules of raft/effects.py
    Group   several hosts, and the messages between them

Tests are deterministic: nothing waits, hosts and messages are processed in a fixed order, and
random numbers come from a seed.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from random import Random

from kvorum_node.raft.candidate import Candidate
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.core import Raft
from kvorum_node.raft.effects import LogWrite, Ready
from kvorum_node.raft.follower import Follower
from kvorum_node.raft.leader import Leader
from kvorum_node.raft.log import Snapshot
from kvorum_node.raft.messages import (
    Heartbeat,
    Message,
)
from kvorum_node.raft.read_index import ReadState
from kvorum_node.raft.types import (
    Entry,
    HardState,
    Index,
    NodeId,
    Position,
    Settings,
    Term,
)
from tests.support.raft.raft_disk import Disk
from tests.support.raft.raft_messages import accepted, entries, heartbeat, timeout_now, vote

ELECTION_TICKS = 10
HEARTBEAT_TICKS = 2
SETTINGS = Settings(election_ticks=ELECTION_TICKS, heartbeat_ticks=HEARTBEAT_TICKS)
NO_EFFECTS = Ready(messages=(), committed=(), reads=(), snapshots_to=())


def lowest(low: int, high: int) -> int:
    """A `randint` that always returns the lowest number."""
    del high
    return low


class Host:
    """One member. `take` is a turn of the driver, and `complete` is the end of an fsync."""

    def __init__(
        self,
        node: int = 1,
        voters: int | Iterable[int] = 3,
        *,
        log: str | Sequence[Entry] = (),
        start: str = "0@0",
        term: int = 0,
        vote: int | None = None,
        commit: int = 0,
        applied: int = 0,
        settings: Settings = SETTINGS,
        randint: Callable[[int, int], int] = lowest,
    ) -> None:
        members = range(1, voters + 1) if isinstance(voters, int) else voters
        self.node = NodeId(node)
        initial = Configuration.of({NodeId(member): "" for member in members})
        self.settings = settings
        self.randint = randint
        hard_state = HardState(Term(term), None if vote is None else NodeId(vote), Index(commit))
        self.disk = Disk(entries(log) if isinstance(log, str) else log, hard_state, start, initial)
        self.up = True
        self.ready = NO_EFFECTS
        """The Ready of the last turn."""
        self.pending: LogWrite | None = None
        """The write whose fsync is running."""
        self.applied: list[Entry] = []
        """The entries that were passed to the state machine since the process started, in order."""
        self.reads: list[ReadState] = []
        self.installed: list[Snapshot] = []
        """The snapshots that have replaced the state since the process started."""
        self.snapshots_to: list[NodeId] = []
        """Members that need a snapshot. The test has not reported the result of a transfer yet."""
        self.raft = self._load(applied)

    @property
    def others(self) -> list[NodeId]:
        return sorted(self.raft.configuration.members - {self.node})

    @property
    def leads(self) -> bool:
        return self.up and isinstance(self.raft.role, Leader)

    @property
    def has_work(self) -> bool:
        return self.raft.has_ready() or (self.pending is None and not self.raft.is_stable)

    def take(self) -> tuple[Message, ...]:
        """Execute a Ready, and write unless an fsync is running. Returns the messages."""
        self.ready = NO_EFFECTS
        if self.raft.has_ready():
            self.ready = ready = self.raft.ready()
            self.snapshots_to.extend(ready.snapshots_to)
            self.applied.extend(ready.committed)
            self.reads.extend(ready.reads)
            self.raft.advance(ready)
        if self.pending is None and not self.raft.is_stable:
            self.pending = write = self.raft.take_write()
            self.disk.write(write.entries, write.hard_state, write.snapshot)
        return self.ready.messages

    def complete(self) -> tuple[Message, ...]:
        """Finish the fsync, if one is running. Returns the messages that had to wait for it."""
        write, self.pending = self.pending, None
        if write is None:
            return ()
        self.disk.sync()
        if write.snapshot is not None:
            self.installed.append(write.snapshot)
        self.raft.synced(write)
        return write.promises

    def write(self) -> LogWrite | None:
        """Execute one turn with its fsync, and return what was written."""
        self.take()
        write = self.pending
        self.complete()
        return write

    def cycle(self) -> Ready:
        """Like `write`, but returns the Ready."""
        self.write()
        return self.ready

    def drain(self) -> list[Message]:
        """Execute all effects of the core. Returns all messages that it has sent."""
        said: list[Message] = []
        for _ in range(1000):
            if not self.has_work:
                return said
            said += self.take()
            said += self.complete()
        raise AssertionError(f"n{self.node} always has something more to do")

    def crash(self, *, surviving: int = 0) -> None:
        self.disk.crash(surviving=surviving)
        self.up, self.pending = False, None
        self.applied, self.reads = [], []
        self.installed, self.snapshots_to = [], []

    def restart(self, *, applied: int = 0) -> None:
        """Restart from the disk, with a state machine that has applied the entries to `applied`."""
        self.raft = self._load(applied, restarted=self.disk.hard_state != HardState())
        self.up = True

    def _load(self, applied: int, *, restarted: bool = False) -> Raft:
        return Raft(
            self.node,
            self.disk,
            hard_state=self.disk.hard_state,
            applied=Index(applied),
            randint=self.randint,
            settings=self.settings,
            restarted=restarted,
        )

    # Short ways to change the role.

    def step(self, *messages: Message) -> None:
        for message in messages:
            self.raft.step(message)

    def ask(self, *messages: Message) -> list[Message]:
        """Pass these messages to the member, and return its replies."""
        self.step(*messages)
        return self.drain()

    def tick(self, count: int = 1) -> None:
        for _ in range(count):
            self.raft.tick()

    def follow(self, leader: int, term: int) -> None:
        """Become a follower of the leader, because of a heartbeat."""
        self.ask(heartbeat(term, sender=leader, to=self.node))

    def stand(self) -> None:
        """Become a candidate immediately, in the next term."""
        self.ask(timeout_now(self.raft.term, sender=self.others[0], to=self.node))

    def lead(self) -> list[Message]:
        """Become the leader of the next term with all votes. Returns its first messages."""
        if self.others:
            self.stand()
            for other in self.others:
                self.step(vote(self.raft.term, sender=other, to=self.node))
        else:
            while not self.leads:
                self.raft.tick()
        return self.drain()

    def accept(self, index: int | None = None, *, by: Iterable[int] | None = None) -> None:
        """Let other members (by default all) acknowledge the log of the leader up to the index."""
        through = self.raft.log.last_index if index is None else index
        for other in self.others if by is None else by:
            self.step(accepted(self.raft.term, through, sender=other, to=self.node))

    def lead_established(self) -> None:
        """Become the leader, and replicate and commit an entry of the new term."""
        self.lead()
        self.accept()
        self.drain()


@dataclass
class Group:
    """Several members, and the messages between them in the order in which they were sent."""

    hosts: dict[NodeId, Host]
    queue: list[Message] = field(default_factory=list)
    blocked: set[tuple[NodeId, NodeId]] = field(default_factory=set)
    """Pairs of (sender, recipient) whose messages are lost."""
    lost: Callable[[Message], bool] = lambda message: False
    """Selects other messages that are lost."""

    @classmethod
    def of(
        cls,
        voters: int = 3,
        *,
        logs: Mapping[int, str | Sequence[Entry]] | None = None,
        term: int = 0,
        settings: Settings = SETTINGS,
        seed: int = 0,
    ) -> Group:
        randint = Random(seed).randint
        return cls(
            {
                NodeId(node): Host(
                    node,
                    voters,
                    log=(logs or {}).get(node, ()),
                    term=term,
                    settings=settings,
                    randint=randint,
                )
                for node in range(1, voters + 1)
            }
        )

    def __getitem__(self, node: int) -> Host:
        return self.hosts[NodeId(node)]

    @property
    def leaders(self) -> list[int]:
        return [node for node, host in self.hosts.items() if host.leads]

    @property
    def terms(self) -> list[int]:
        return [host.raft.term for host in self.hosts.values()]

    def run(self) -> int:
        """Deliver messages until there are none. Returns how often the queue was emptied."""
        rounds = 0
        while True:
            for host in self.hosts.values():
                if host.up:
                    self.queue += host.drain()
            if not self.queue:
                return rounds
            rounds += 1
            if rounds > 1000:
                raise AssertionError("the members never fall silent")
            arriving, self.queue = self.queue, []
            for message in arriving:
                self.deliver(message)

    def deliver(self, message: Message) -> None:
        host = self.hosts[message.recipient]
        if host.up and (message.sender, message.recipient) not in self.blocked:
            if self.lost(message):
                return
            host.raft.step(message)

    def tick(self, count: int = 1, *nodes: int) -> None:
        """Send ticks to the members (by default all), and deliver messages after each tick."""
        for _ in range(count):
            for node, host in self.hosts.items():
                if host.up and (not nodes or node in nodes):
                    host.raft.tick()
            self.run()

    def stand(self, node: int) -> None:
        """Start an election now, as if a leader had transferred leadership to the member."""
        host = self[node]
        host.step(timeout_now(max(self.terms), sender=host.others[0], to=node))
        self.run()

    def elect(self, node: int) -> None:
        """Make the member the only leader."""
        self.stand(node)
        if self.leaders != [node]:
            raise AssertionError(f"leaders are {self.leaders}")

    def propose(self, node: int, data: bytes = b"x") -> Position:
        where = self[node].raft.propose(data)
        self.run()
        return where

    def block(self, sender: int, recipient: int) -> None:
        self.blocked.add((NodeId(sender), NodeId(recipient)))

    def isolate(self, *nodes: int) -> None:
        """Disconnect these members from all others, but not from each other."""
        for inside in nodes:
            for outside in self.hosts.keys() - set(nodes):
                self.block(inside, outside)
                self.block(outside, inside)

    def heal(self) -> None:
        self.blocked.clear()
        self.lost = lambda message: False


# Checks of the role.


def is_follower(raft: Raft, leader: int | None = None) -> bool:
    return isinstance(raft.role, Follower) and raft.role.leader == leader


def is_candidate(raft: Raft, *, pre: bool = False) -> bool:
    return isinstance(raft.role, Candidate) and raft.role.pre is pre


def is_leader(raft: Raft) -> bool:
    return isinstance(raft.role, Leader)


def as_leader(raft: Raft) -> Leader:
    assert isinstance(raft.role, Leader)
    return raft.role


def rounds_asked(host: Host) -> list[int]:
    """The read rounds in the heartbeats to n2 that are sent now."""
    return [
        message.read_round
        for message in host.drain()
        if isinstance(message, Heartbeat) and message.recipient == 2
    ]
