"""Sends snapshots over the simulated network: one connection for each stream, chunk by chunk.

The sender uses `Streams.carry`, and the recipient `Snapshots.receive`, as with gRPC. The sender
sends the next chunk when the recipient has taken the previous one. A connection breaks if a message
on it is lost, or if one of the two processes dies. Both sides notice this at different times. The
sender gets an error. The call of the recipient is cancelled, or the chunks end.
"""

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable
from functools import partial
from random import Random
from typing import Any

from kvorum_node.group.members import removed_from_cluster
from kvorum_node.group.snapshots.stream import (
    Chunk,
    Header,
    Incomplete,
    Interrupted,
    SnapshotFailed,
)
from kvorum_node.peers import wire
from kvorum_node.raft.types import GroupId, Index, NodeId, node_of
from kvorumpb.v1.raft_pb2 import PeerHello, SnapshotMessage
from tools.sim.world.host import Host
from tools.sim.world.network import Network
from tools.sim.world.process import Process
from tools.sim.world.scheduler import Scheduler


class Streams:
    def __init__(
        self,
        scheduler: Scheduler,
        network: Network,
        hosts: dict[NodeId, Host],
        random: Random,
        note: Callable[..., None],
    ) -> None:
        self.counts: Counter[str] = Counter()
        self.scheduler = scheduler
        self.network = network
        self.random = random
        self.note = note
        self.at_last_chunk: Callable[[Host], None] | None = None
        """Called once, with the next host that takes the last chunk of a snapshot."""
        self.begun: Callable[[GroupId, NodeId], None] = lambda group, node: None
        """Called for the first stream of each snapshot, with its recipient."""
        self._hosts = hosts
        self._open: list[_Connection] = []

    async def carry(
        self, sender: Process, peer: NodeId, header: Header, chunks: AsyncIterator[Chunk]
    ) -> Index | Incomplete:
        """Send a snapshot. This is the `Stream` of the sender."""
        host = self._hosts.get(peer)
        if host is None:
            raise SnapshotFailed(f"n{peer} does not exist")
        connection = _Connection(self, sender, host)
        self._open.append(connection)
        self.counts["begun"] += 1
        if not header.continues:
            self.begun(header.group, peer)
        self.note("stream", sender.host, host, header.last)
        try:
            connection.send(connection.accept, _through_wire(header))
            is_empty = True
            async for chunk in chunks:
                is_empty = False
                if not await connection.put(chunk):
                    break
            if is_empty:  # the recipient of any other stream stops reading at the last chunk
                connection.send(connection.end, None)
            answer = await connection.outcome()
        except SnapshotFailed as failure:
            self.counts[type(failure).__name__] += 1
            raise
        else:
            if not isinstance(answer, Incomplete):
                self.counts["completed"] += 1
                self.counts["completed with files"] += bool(header.files_bytes)
                self.counts["completed after an interruption"] += header.continues
            return answer
        finally:
            self._open.remove(connection)
            connection.hang_up()

    @property
    def under_way(self) -> int:
        """The number of open streams, except for those that wait for a hanging disk."""
        return sum(not stream._host.disk_hangs for stream in self._open)

    def died(self, process: Process) -> None:
        """Break all connections of a process that has died."""
        for connection in tuple(self._open):
            if process in (connection.sender, connection.recipient):
                connection.broke()

    def after_a_while(self, action: Callable[[], None]) -> None:
        self.scheduler.after(self.random.randint(0, self.network.late_us), action)


class _Connection:
    def __init__(self, streams: Streams, sender: Process, host: Host) -> None:
        self.sender = sender
        self.recipient: Process | None = None
        self._streams = streams
        self._host = host
        self._there = (sender.host.node, host.node)
        self._back = (host.node, sender.host.node)
        # The side of the sender.
        self._taken: asyncio.Future[None] | None = None
        self._outcome: Index | Incomplete | SnapshotFailed | None = None
        # The side of the recipient.
        self._arrived: deque[Chunk] = deque()
        self._ended = False
        self._waiting: asyncio.Future[None] | None = None
        self._receiving: asyncio.Task[Index | Incomplete] | None = None

    # The side of the sender.

    def send(self, deliver: Callable[[Any], None], what: object) -> None:
        lost = partial(self._lost, self._streams)
        self._streams.network.send(self._there, what, deliver, lost, once=True)

    async def put(self, chunk: Chunk) -> bool:
        """Send a chunk. Returns whether another one can follow."""
        if self._outcome is None:
            self._taken = asyncio.get_running_loop().create_future()
            self.send(self._arrive, _chunk_through_wire(chunk))
            await self._taken
        return self._outcome is None

    async def outcome(self) -> Index | Incomplete:
        if self._outcome is None:
            self._taken = asyncio.get_running_loop().create_future()
            await self._taken
        if isinstance(self._outcome, int | Incomplete):
            return self._outcome
        assert self._outcome is not None
        raise self._outcome

    def hang_up(self) -> None:
        """The sender has finished or has given up."""
        if not self._ended:
            self._streams.after_a_while(self._break_recipient)

    def _has_taken(self, _: object) -> None:
        self.sender.call(self._wake_sender)

    def _answered(self, outcome: Index | Incomplete | SnapshotFailed) -> None:
        if self._outcome is None:
            self._outcome = outcome
            self.sender.call(self._wake_sender)

    def _wake_sender(self) -> None:
        if self._taken is not None and not self._taken.done():
            self._taken.set_result(None)

    # The side of the recipient.

    def accept(self, header: Header) -> None:
        """The header has arrived."""
        process = self.recipient = self._host.process
        if process is None:
            self.broke()
        else:
            process.call(self._receive, process, header)

    def _receive(self, process: Process, header: Header) -> None:
        if process.node.has_removed(node_of(header.sender)):
            self._reply(SnapshotFailed(removed_from_cluster(header.sender)))
            return
        receiving = process.node.driver.snapshots.receive(header, self._chunks())
        self._receiving = process.loop.create_task(receiving)
        self._receiving.add_done_callback(self._received)

    def _received(self, task: asyncio.Task[Index | Incomplete]) -> None:
        if task.cancelled():
            self._reply(Interrupted("the recipient has given up"))
            return
        error = task.exception()
        if error is None:
            self._reply(task.result())
        elif isinstance(error, SnapshotFailed):
            self._reply(type(error)(str(error)))
        elif self.recipient is not None:
            self.recipient.unhandled("a snapshot could not be received", error)

    def _reply(self, outcome: Index | Incomplete | SnapshotFailed) -> None:
        self._ended = True
        if self.recipient is not None and not self.recipient.dead:
            lost = partial(self._lost, self._streams)
            self._streams.network.send(self._back, outcome, self._answered, lost, once=True)

    def end(self, _: object) -> None:
        """The end of the stream has arrived."""
        self._ended = True
        if self.recipient is not None:
            self.recipient.call(self._wake_recipient)

    def _arrive(self, chunk: Chunk) -> None:
        self._arrived.append(chunk)  # it may arrive before the header was processed
        if self.recipient is not None:
            self.recipient.call(self._wake_recipient)

    async def _chunks(self) -> AsyncIterator[Chunk]:
        lost = partial(self._lost, self._streams)
        while True:
            while not self._arrived:
                if self._ended:
                    return
                self._waiting = asyncio.get_running_loop().create_future()
                await self._waiting
            chunk = self._arrived.popleft()
            self._streams.network.send(self._back, None, self._has_taken, lost, once=True)
            if chunk.last and (action := self._streams.at_last_chunk) is not None:
                self._streams.at_last_chunk = None
                action(self._host)
            yield chunk

    def _wake_recipient(self) -> None:
        if self._waiting is not None and not self._waiting.done():
            self._waiting.set_result(None)

    # Failures.

    def _lost(self, streams: Streams, _: object) -> None:
        streams.counts["broken"] += 1
        self.broke()

    def broke(self) -> None:
        """Let both sides notice the broken connection, each after a random time."""
        self._streams.after_a_while(lambda: self._answered(Interrupted("the connection broke")))
        self._streams.after_a_while(self._break_recipient)

    def _break_recipient(self) -> None:
        process = self.recipient
        if self._ended or process is None or process.dead:
            return
        self._ended = True
        if self._streams.random.random() < 0.5:
            process.call(self._wake_recipient)
        elif self._receiving is not None:
            process.call(self._receiving.cancel)


def _through_wire(header: Header) -> Header:
    hello = PeerHello(sender=node_of(header.sender), recipient=node_of(header.recipient))
    message = wire.encode_header(header, hello)
    decoded = wire.decode_header(SnapshotMessage.FromString(message.SerializeToString()).header)
    if decoded != header:
        raise AssertionError(f"{header} becomes {decoded}")
    return decoded


def _chunk_through_wire(chunk: Chunk) -> Chunk:
    message = wire.encode_chunk(chunk)
    decoded = wire.decode_chunk(SnapshotMessage.FromString(message.SerializeToString()).chunk)
    if decoded != chunk:
        raise AssertionError(f"{chunk} becomes {decoded}")
    return decoded
