"""A group whose events are printed line by line.

A command (commands.py) changes a member or the messages in flight. Then every member handles its
Ready (raft_group.py). Messages wait until they are delivered, in the order in which they were sent.

Two leaders in the same term, or different entries applied at the same index, always raise an error.
"""

from collections.abc import Callable, Sequence

from kvorum_node.raft.effects import LogWrite
from kvorum_node.raft.messages import Message
from kvorum_node.raft.types import (
    Entry,
    HardState,
    Index,
    NodeId,
    Settings,
    Term,
    node_name,
)
from tests.node.raft.scenarios import wording
from tests.node.raft.scenarios.arguments import Arguments
from tests.node.raft.scenarios.golden import ScriptError
from tests.support.raft.raft_group import Group, Host

MAX_ROUNDS = 200


class Story:
    def __init__(self) -> None:
        self.group = Group({})
        self.settings = Settings()
        self.held: list[Message] = []
        self.slow: set[NodeId] = set()
        """Members whose fsyncs wait for `sync`."""
        self._lines: list[str] = []
        self._quiet = False
        self._told: dict[NodeId, tuple[str, Index]] = {}
        """The last printed role and commit index of each member."""
        self._leaders: dict[Term, NodeId] = {}
        self._applied: dict[Index, Entry] = {}

    def listen(self, *, quietly: bool) -> list[str]:
        """Start a new output list, and return it."""
        self._quiet, self._lines = quietly, []
        return self._lines

    def silently(self, act: Callable[[], None]) -> None:
        """Call a function without printing its effects."""
        kept, self._lines = self._lines, []
        act()
        self._lines = kept

    def tell(self, text: str, *, detail: bool = False) -> None:
        if not (detail and self._quiet):
            self._lines.append(text)

    def host(self, node: NodeId) -> Host:
        if node not in self.group.hosts:
            raise ScriptError(f"there is no {node_name(node)}")
        return self.group.hosts[node]

    def up(self, node: NodeId) -> Host:
        host = self.host(node)
        if not host.up:
            raise ScriptError(f"{node_name(node)} is down")
        return host

    def all_up(self) -> list[Host]:
        return [host for host in self.group.hosts.values() if host.up]

    def join(self, host: Host) -> None:
        """Add a member to the group. Members are ordered by id."""
        self.group.hosts[host.node] = host
        self.group.hosts = dict(sorted(self.group.hosts.items()))
        self._told[host.node] = (wording.role(host.raft), host.raft.log.committed)

    # Members.

    def settle(self) -> None:
        """Let all members handle their Ready until there is nothing left to do."""
        for host in self.all_up():
            self.look(host)
            while host.has_work:
                self._take(host)

    def look(self, host: Host) -> None:
        """Print the changes of a member."""
        role, committed = wording.role(host.raft), host.raft.log.committed
        told_role, told_committed = self._told[host.node]
        if role != told_role:
            self.tell(role)
        if committed != told_committed:
            self.tell(
                f"{node_name(host.node)} commits {committed}@{host.raft.log.term(committed)}",
                detail=True,
            )
        self._told[host.node] = (role, committed)
        if host.leads and self._leaders.setdefault(host.raft.term, host.node) != host.node:
            raise AssertionError(f"two leaders of term {host.raft.term}")

    def _take(self, host: Host) -> None:
        """Write and send. Then sync, unless the disk is slow."""
        before, log, was_syncing = host.disk.hard_state, host.disk.log, host.pending is not None
        said = host.take()
        waits = host.node in self.slow
        if host.pending is not None and not was_syncing:
            self._tell_write(host.node, host.pending, before, log, ", not synced" if waits else "")
        self.send(said)
        for node in host.ready.snapshots_to:
            self.tell(f"{node_name(host.node)}: {node_name(node)} needs a snapshot")
        if not waits:
            self.send(host.complete())
        self._tell_applied(host)

    def _tell_write(
        self, node: NodeId, write: LogWrite, before: HardState, log: Sequence[Entry], unsynced: str
    ) -> None:
        words = []
        after = write.hard_state
        if (after.term, after.vote) != (before.term, before.vote):
            vote = "nobody" if after.vote is None else node_name(after.vote)
            words.append(f"term {after.term} vote {vote}")
        if write.snapshot is not None:
            words.append(f"snapshot {write.snapshot.last} {{{write.snapshot.configuration}}}")
        if write.entries:
            words.append(wording.entries(write.entries))
            replaced = [one for one in log if one.index >= write.entries[0].index]
            if replaced and write.snapshot is None:
                words.append(f"in place of {wording.entries(replaced)}")
        self.tell(f"{node_name(node)} writes {' '.join(words)}{unsynced}", detail=True)

    def _tell_applied(self, host: Host) -> None:
        ready = host.ready
        if ready.committed:
            self.tell(f"{node_name(host.node)} applies {wording.entries(ready.committed)}")
        for entry in ready.committed:
            if self._applied.setdefault(entry.index, entry) != entry:
                raise AssertionError(f"{entry} applied where {self._applied[entry.index]} was")
        for read in ready.reads:
            numbers = ", ".join(map(str, read.requests))
            self.tell(f"{node_name(host.node)} answers read {numbers} at {read.index}")
        self.look(host)

    # Messages in flight.

    def send(self, messages: Sequence[Message]) -> None:
        """Print and queue messages. The same message to several members is printed once."""
        together: dict[tuple[NodeId, str, bool], list[str]] = {}
        for message in messages:
            lost = not self._connected(message)
            key = (message.sender, wording.message(message), lost)
            together.setdefault(key, []).append(node_name(message.recipient))
            if not lost:
                self.group.queue.append(message)
        for (sender, text, lost), to in together.items():
            arrow = "✗" if lost else "→"
            self.tell(f"{node_name(sender)} {arrow} {' '.join(to)} {text}", detail=True)

    def deliver(self, messages: Sequence[Message]) -> None:
        for message in messages:
            if self._connected(message):
                host = self.group.hosts[message.recipient]
                host.raft.step(message)
                self.look(host)
            else:
                text = f"✗ {node_name(message.recipient)} {wording.message(message)}"
                self.tell(f"{node_name(message.sender)} {text}", detail=True)
        self.settle()

    def run(self) -> None:
        for _ in range(MAX_ROUNDS):
            self.settle()
            if not self.group.queue:
                return
            arriving, self.group.queue = self.group.queue, []
            self.deliver(arriving)
        raise AssertionError("the members never fall silent")

    def chosen(self, arguments: Arguments) -> list[Message]:
        """The messages in flight that match the options. Without options, all of them."""
        sender, recipient = arguments.node_option("from"), arguments.node_option("to")
        kind, first = arguments.text_option("kind"), arguments.option("first", 1 << 30)
        arguments.end()
        found = [
            message
            for message in self.group.queue
            if sender in (None, message.sender)
            and recipient in (None, message.recipient)
            and kind in (None, type(message).__name__)
        ][:first]
        if not found:
            raise ScriptError("no such message is on its way")
        return found

    def take_out(self, messages: Sequence[Message]) -> None:
        for message in messages:
            self.group.queue.remove(message)

    def _connected(self, message: Message) -> bool:
        host = self.group.hosts.get(message.recipient)
        link = (message.sender, message.recipient)
        return host is not None and host.up and link not in self.group.blocked
