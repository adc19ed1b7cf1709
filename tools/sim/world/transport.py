"""The transport of a simulated process. It replaces peers/transport.py and services/peers.py."""

from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from kvorum.errors import FeatureUnavailable
from kvorum_node.group.feature_level import Report
from kvorum_node.group.members import removed_from_cluster
from kvorum_node.group.snapshots.stream import Chunk, Header, Incomplete
from kvorum_node.peers import wire
from kvorum_node.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    Message,
)
from kvorum_node.raft.types import GroupId, Index, NodeId, node_of
from kvorumpb.v1.namespace_pb2 import NodeReport
from kvorumpb.v1.raft_pb2 import PeerNotice, RaftMessage

if TYPE_CHECKING:
    from tools.sim.world.host import Host
    from tools.sim.world.process import Process

ENCODED: Final = 0.02
"""The share of the messages that are encoded and decoded on their way."""


@dataclass(frozen=True, slots=True)
class Letter:
    """Messages or a report for a peer."""

    sender: NodeId
    messages: Sequence[tuple[GroupId, Message]]
    report: NodeReport | None
    notice: PeerNotice | None
    sent_us: int
    version: Report


class Transport:
    def __init__(self, process: Process, notice: Callable[[], PeerNotice]) -> None:
        self.lag_us = 0
        """The age of the last letter when the process took it."""
        self._process = process
        self._host = process.host
        self._around = process.host.around
        self._notice = notice
        self._members: list[NodeId] = []
        self._held: dict[tuple[NodeId, int], list[tuple[GroupId, Message]]] = {}
        """The messages that wait for `flush`, by peer and letter."""
        self._waiting: dict[NodeId, list[tuple[GroupId, Message]]] = {}
        """The replies that wait for `flush_all`."""

    # Called by the node.

    def send(self, group: GroupId, messages: Iterable[Message]) -> None:
        process = self._process
        if process.dead:
            return
        for message in messages:
            self._around.groups.sends(self._host, group, message)
            # With one group, each message travels alone, so that it can be lost or late alone.
            is_combined = self._around.plan.has_namespaces
            letter = isinstance(message, AppendEntries) if is_combined else len(self._held)
            if isinstance(message, HeartbeatReply | AppendEntriesReply) and message.may_wait:
                held = self._waiting.setdefault(node_of(message.recipient), [])
            else:
                held = self._held.setdefault((node_of(message.recipient), letter), [])
            held.append((group, self._on_wire(group, message)))
            if (old := self._host.reads.repeat_for(group, message)) is not None:
                process.loop.call_soon(process.node.driver.receive, group, old)

    def flush(self) -> None:
        held, self._held = self._held, {}
        for (peer, _), messages in held.items():
            self._post(peer, messages)

    def flush_all(self) -> None:
        waiting, self._waiting = self._waiting, {}
        for peer, messages in waiting.items():
            self._post(peer, messages)

    def send_report(self, report: NodeReport, **_: bool) -> None:
        for peer in self._members:
            if peer != self._host.node:
                self._post(peer, (), report)

    async def send_snapshot(
        self, peer: NodeId, header: Header, chunks: AsyncIterator[Chunk]
    ) -> Index | Incomplete:
        return await self._around.streams.carry(self._process, node_of(peer), header, chunks)

    def set_members(self, members: Mapping[NodeId, str]) -> None:
        self._members = sorted(members)

    def _ignore(self, *_: object) -> None:
        """There are no connections, and no round trips are measured."""

    start = forget_removed = receive_notice = _ignore

    async def stop(self) -> None:
        pass

    # Called by the network.

    def hears(self, letter: Letter) -> None:
        self._around.note(
            "hears", self._host, "from", letter.sender, letter.report or letter.messages
        )
        if not self._process.node.has_removed(letter.sender):
            self._process.call(self._take, letter)
        elif (removed := self._around.hosts.get(letter.sender)) is not None:
            self._around.network.send((self._host.node, removed.node), removed, _tell_of_removal)

    def _take(self, letter: Letter) -> None:
        """Like RaftService._receive."""
        node, sender = self._process.node, letter.sender
        node.replica.feature_level.receive(sender, letter.version)
        try:
            node.replica.feature_level.admit(sender)
        except FeatureUnavailable:
            return
        self.lag_us = self._around.scheduler.now_us - letter.sent_us
        if letter.notice is not None:
            node.receive_notice(sender, letter.notice)
        if letter.report is not None:
            node.reports.receive(sender, letter.report)
        for number, (group, message) in enumerate(letter.messages, start=1):
            self._host.reads.provoke(self._process, group, message)
            self._repeat_earlier(group, message)
            node.driver.receive(group, message, is_last=number == len(letter.messages))

    def _repeat_earlier(self, group: GroupId, message: Message) -> None:
        """When a node has returned to a group, a heartbeat for its earlier ID arrives very late."""
        earlier = self._host.heartbeats.get(group)
        if earlier is not None and earlier.recipient < message.recipient:
            replica = self._process.groups.get(group)
            if replica is None or replica.raft.node != message.recipient:
                return
            self._process.node.driver.receive(group, self._host.heartbeats.pop(group))
        if isinstance(message, Heartbeat):
            self._host.heartbeats[group] = message

    def _post(
        self,
        peer: NodeId,
        messages: Sequence[tuple[GroupId, Message]],
        report: NodeReport | None = None,
    ) -> None:
        host, around = self._host, self._around
        recipient = around.hosts.get(peer)
        if recipient is None or self._process.dead:
            return

        def lost(_: Letter) -> None:
            if host.random.random() < 0.3 and host.process is not None:
                host.process.call(host.process.node.driver.report_unreachable, peer)

        beats = any(isinstance(message, Heartbeat | HeartbeatReply) for _, message in messages)
        notice = self._notice() if beats else None
        letter = Letter(host.node, messages, report, notice, around.scheduler.now_us, host.version)
        around.network.send((host.node, peer), letter, recipient.hears, lost)

    def _on_wire(self, group: GroupId, message: Message) -> Message:
        if self._host.random.random() >= ENCODED:
            return message
        data = wire.encode(group, message).SerializeToString()
        decoded = wire.decode(RaftMessage.FromString(data))
        if decoded != message:
            self._around.failed(f"wire: {message} becomes {decoded}")
        return decoded or message


def _tell_of_removal(host: Host) -> None:
    if host.process is not None:
        host.process.call(host.process.node.driver.fail, removed_from_cluster(host.node))
