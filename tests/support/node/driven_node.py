"""One node with its real driver. The test controls the network, the other members and the clock.

    async with DrivenNode() as n1:           n1 of n1, n2, n3
        await n1.lead()                      n2 votes for n1
        write = n1.submit(put(b"k", b"v"))
        await n1.said(AppendEntries)         all messages that n1 has sent are in `sent`
        n1.hear(accepted(1, 2))              a message of n2 arrives
        await write

The time advances only with `tick`.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import Any, Self

from kvorum_node.group.driver import LOG_MAX_ENTRIES, Driver
from kvorum_node.group.group import Group, GroupListener
from kvorum_node.group.log_clock import LogClock, last_logged_ms
from kvorum_node.group.read_queue import Read
from kvorum_node.group.snapshots.stream import Chunk, Header, SnapshotFailed, Stream
from kvorum_node.group.submissions import Write
from kvorum_node.machine import Machine
from kvorum_node.prefetch.prefetcher import Prefetcher
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.core import Raft
from kvorum_node.raft.leader import Leader
from kvorum_node.raft.messages import Message, RequestVote
from kvorum_node.raft.types import GroupId, Index, NodeId, Settings
from kvorum_node.storage.data_directory import Identity, Storage
from kvorum_node.storage.engine import Batch, Engine
from kvorum_node.storage.raft_log import RaftLogStore
from kvorum_node.storage.state_database import MemoryDatabases
from kvorumpb.v1.command_pb2 import Command, CommandBatch, Operation, Transaction
from tests.support.eventually import eventually
from tests.support.node.scripted_disk import ScriptedDisk
from tests.support.raft.raft_messages import accepted, vote

GROUP = GroupId(1)
NEVER_SECONDS = 3600.0


async def no_way(peer: NodeId, header: Header, chunks: AsyncIterator[Chunk]) -> Index:
    """A stream for snapshots that always fails."""
    raise SnapshotFailed(f"the test gives no way to n{peer}")


class DrivenNode(GroupListener):
    """The node n1, with storage in memory by default. It ignores the events of its groups."""

    def __init__(
        self,
        *,
        voters: int = 3,
        log: Engine | None = None,
        state: Engine | None = None,
        storage: Storage | None = None,
        settings: Settings | None = None,
        tick_seconds: float = NEVER_SECONDS,
        log_max_bytes: int = 1 << 30,
        log_max_entries: int = LOG_MAX_ENTRIES,
        stream: Stream | None = None,
        clock_ms: int = 1_000,
        prefetcher: Prefetcher | None = None,
    ) -> None:
        self._prefetcher = prefetcher
        storage = storage or Storage.memory(Identity("test", NodeId(1)))
        databases = storage.databases if state is None else MemoryDatabases({GROUP: state})
        self.storage = replace(storage, log=log or storage.log, databases=databases)
        self.sent: list[Message] = []
        self.clock_ms = clock_ms
        self.ticks = 0
        self.driver = Driver(
            self.storage,
            send=lambda _, messages: self.sent.extend(messages),
            stream=stream or no_way,
            tick_seconds=tick_seconds,
            log_max_bytes=log_max_bytes,
            log_max_entries=log_max_entries,
        )
        members = [NodeId(number) for number in range(1, voters + 1)]
        self.group = self.add_group(GROUP, members, settings)
        self._count_ticks()
        self._running: asyncio.Task[None] | None = None

    def add_group(
        self, group: GroupId, members: list[NodeId], settings: Settings | None = None
    ) -> Group:
        log = RaftLogStore(self.storage.log, group)
        if log.is_new() and members:
            batch = Batch()
            log.bootstrap(
                batch, Configuration.of({member: f"host{member}:7100" for member in members})
            )
            disk = self.storage.log  # this write must not appear in the events of the disk
            (disk.engine if isinstance(disk, ScriptedDisk) else disk).write(batch)
        state = self.storage.state_of(group)
        machine = Machine(state.engine, group)
        raft = Raft(
            NodeId(1),
            log,
            hard_state=log.hard_state(),
            applied=machine.applied,
            randint=lambda _, high: high,
            settings=settings,
        )
        added = Group(
            group,
            raft,
            machine,
            log,
            state,
            clock=LogClock(
                wall_ms=lambda: self.clock_ms,
                steady_ns=lambda: self.clock_ms * 1_000_000,
                stored=machine.clock,
                logged_ms=last_logged_ms(raft.log, machine),
            ),
            wake=self.driver.wake,
            listener=self,
            tick_seconds=self.driver._tick_seconds,
            prefetcher=self._prefetcher,
        )
        self.driver.add_group(added)
        return added

    async def __aenter__(self) -> Self:
        if len(self.raft.configuration.voters) == 1:
            self.raft.campaign()
        self._running = asyncio.create_task(self.driver.run())
        await eventually(lambda: not self.driver._tick_due)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.driver.stop()
        await self.ended()
        self.driver.close()

    async def ended(self) -> BaseException | None:
        """Wait until the driver has ended. Return the exception that has ended it, if any."""
        assert self._running is not None
        return (await asyncio.gather(self._running, return_exceptions=True))[0]

    def has_watches(self) -> bool:
        """Tests observe each entry, so the node must not wait for a tick to apply it."""
        return True

    def _count_ticks(self) -> None:
        tick = self.group.tick

        def counted(now: float) -> None:
            self.ticks += 1
            tick(now)

        self.group.tick = counted  # type: ignore[method-assign]  # a spy

    @property
    def raft(self) -> Raft:
        return self.group.raft

    @property
    def leads(self) -> bool:
        return isinstance(self.raft.role, Leader)

    @property
    def now(self) -> float:
        return asyncio.get_running_loop().time()

    # The clients.

    def submit(
        self, *operations: Operation, deadline: float | None = None, group: Group | None = None
    ) -> Write:
        """Submit one transaction for each operation, all in one submission.

        The test does not have to await the result.
        """
        commands = CommandBatch(
            commands=[Command(transaction=Transaction(operations=[one])) for one in operations]
        )
        write = (group or self.group).submit(
            commands.SerializeToString(),
            len(operations),
            deadline=self.now + NEVER_SECONDS if deadline is None else deadline,
        )
        may_fail(write)
        return write

    def read(self, *, deadline: float | None = None) -> Read:
        return self.group.read(deadline=self.now + NEVER_SECONDS if deadline is None else deadline)

    # The clock and the network.

    async def tick(self, count: int = 1) -> None:
        for _ in range(count):
            await eventually(lambda: not self._sync_will_finish())  # a group that pauses misses it
            self.driver._on_timer()
            await eventually(lambda: not self.driver._tick_due)
        await self.settle()

    async def settle(self) -> None:
        """Let the driver complete everything that needs no further input."""
        for _ in range(20):
            await asyncio.sleep(0)
            await eventually(lambda: not self._sync_will_finish())

    async def finish_truncation(self) -> None:
        """Wait for a truncation of the log that has begun. Its thread can lag behind the writes."""
        if self.driver._cutting is not None:
            await self.driver._cutting

    def _sync_will_finish(self) -> bool:
        """Whether a sync is running, and the test does not block the disk."""
        disk = self.storage.log
        is_held = isinstance(disk, ScriptedDisk) and disk.is_held
        return bool(self.driver._syncing) and not is_held and not self.driver._ended.done()

    def hear(self, *messages: Message) -> None:
        for message in messages:
            self.driver.receive(GROUP, message)

    async def said[MessageT: Message](
        self, kind: type[MessageT], where: Callable[[MessageT], bool] = lambda _: True
    ) -> MessageT:
        """Wait until a message of this kind was sent, and return the first one."""
        await eventually(lambda: self.has_said(kind, where))
        return next(one for one in self.sent if isinstance(one, kind) and where(one))

    def has_said[MessageT: Message](
        self, kind: type[MessageT], where: Callable[[MessageT], bool] = lambda _: True
    ) -> bool:
        return any(isinstance(one, kind) and where(one) for one in self.sent)

    async def lead(self) -> None:
        """Become the leader with the vote of n2, and commit an entry of the new term."""
        await self.win_election()
        await self.accept()

    async def win_election(self) -> None:
        """Become the leader with the vote of n2, without committing anything."""
        term = self.raft.term + 1
        self.raft.campaign()
        self.driver.wake()
        await self.said(RequestVote, lambda one: one.pre and one.term == term)
        self.hear(vote(term, pre=True))
        await self.said(RequestVote, lambda one: not one.pre and one.term == term)
        self.hear(vote(term))
        await eventually(lambda: self.leads)

    async def accept(self, index: int | None = None) -> None:
        """Let n2 acknowledge the log up to the index, or by default up to its end."""
        through = self.raft.log.last_index if index is None else index
        self.hear(accepted(self.raft.term, through))
        await eventually(lambda: self.group.machine.applied >= through)


def may_fail(future: asyncio.Future[Any]) -> None:
    """Prevent the warning of asyncio if the future fails and no test reads its exception."""
    future.add_done_callback(lambda one: one.cancelled() or one.exception())
