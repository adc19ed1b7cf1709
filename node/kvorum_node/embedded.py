"""Embedded mode: a store inside the process of its only client, in memory or on disk.

Each of its groups has one voter. It has the same log and the same state machine as a cluster, but
no network. In memory, the data lasts as long as the process. On disk, acknowledged writes
are durable, and writes are refused before the disk is full. There is no quota unless a namespace
has one: the program decides how much disk space its store may use.
"""

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from functools import partial
from pathlib import Path

from kvorum import limits
from kvorum._base.platform import clocks
from kvorum._base.platform.system import steady_ns
from kvorum._base.protocol.declined import DECLINED, Declined
from kvorum._base.protocol.namespaces import group_reference
from kvorum.errors import Closed, DataDirectoryMismatch, KvorumError, StorageError
from kvorum_node.group.snapshots.export import refuse_incomplete
from kvorum_node.group.timing import Timing
from kvorum_node.machine import levels
from kvorum_node.namespaces.view import not_found
from kvorum_node.node import Node
from kvorum_node.observability.clocks import ClockWarning
from kvorum_node.pacing import Pacer
from kvorum_node.raft.types import GroupId, NodeId
from kvorum_node.replica import Environment, Replica, format_members
from kvorum_node.requests.direct_reads import DirectReads
from kvorum_node.requests.space import MIN_FREE_BYTES, Bounds
from kvorum_node.requests.write_replies import deliver_replies
from kvorum_node.storage.data_directory import Identity, Storage
from kvorum_node.storage.raft_log import stored_members
from kvorum_node.watches import WatchStream
from kvorumpb.v1.cluster_pb2 import SaveSnapshotResponse
from kvorumpb.v1.kv_pb2 import Call, Reply

_LOG_MAX_BYTES = 16 << 20
"""The log can be short, because an embedded store has no followers that could need old entries."""

_APPLYING_SECONDS = 60.0
"""The timeout for applying the entries that a crash has left in the log."""
_DELETING_SECONDS = 10.0
"""How long `close` waits until dropped namespaces are deleted. The next start deletes the rest."""
_LOOK_SECONDS = 0.005

logger = logging.getLogger("kvorum.node")


class _WallClock:
    """The clock of the system, until a test moves the time. Then it counts from the moved time."""

    def __init__(self, *, is_in_memory: bool) -> None:
        # A store in memory begins at the date that a test has frozen. A directory would take that
        # date for the end of a long downtime, and its records would expire.
        self._clock = time if is_in_memory else clocks
        self.epoch_ns: int | None = None
        """The moved time when `steady_ns` was 0."""

    def read_ms(self) -> int:
        now_ns: int = (
            self._clock.time_ns() if self.epoch_ns is None else self.epoch_ns + steady_ns()
        )
        return now_ns // 1_000_000


class EmbeddedGroup:
    """One group of an embedded node. The node is its only member, and thus its leader."""

    def __init__(self, node: Node, replica: Replica, replies: Pacer) -> None:
        self._node = node
        self._replica = replica
        self._replies = replies
        self.reads = replica.direct_reads or DirectReads(
            replica.group, replica.dispatcher, node.storage.check_place
        )
        replica.direct_reads = self.reads

    def check_place(self) -> None:
        """Raise StorageError if the directory was deleted, moved or replaced."""
        self._node.storage.check_place()

    def dispatch(self, calls: Iterable[Call], answer: Callable[[Sequence[Reply]], None]) -> None:
        """Execute calls. `answer` gets their replies, in one or several parts.

        Errors of a call are in its reply.
        """
        emit = partial(deliver_replies, self._replies, answer)
        # The client has the same version, so its calls have no unknown fields.
        self._node.router.dispatch(self._replica.group.id, tuple(calls), emit, known=True)

    def write_alone(self, call: Call) -> Reply | Declined:
        """Execute a write at once, while the event loop waits for the disk.

        If this declines, `dispatch` executes or refuses the call.

        Raises:
            OutcomeUnknown, StorageError: see `Driver.commit_alone`.
        """
        if not self._node.router.serves(self._replica.group.id):
            return DECLINED
        return self._replica.dispatcher.write_alone(call, self._node.driver.commit_alone)

    def revision(self) -> int:
        """The newest revision. It includes all acknowledged writes."""
        return self._replica.group.machine.revision

    def open_watches(self) -> WatchStream:
        """Open a stream for watches. Raises ShuttingDown once the node is closed."""
        self.check_place()
        return self._replica.watches.open_stream()

    def when_dropped(self, listener: Callable[[KvorumError], None]) -> Callable[[], None]:
        """Call the listener when the group is dropped. Returns a function that removes it."""
        namespace_map, reference = self._node.namespace_map, group_reference(self._replica.group.id)

        def check() -> None:
            if namespace_map.current.was_dropped(reference):
                listener(not_found(reference))

        return namespace_map.changes.add(check)


class EmbeddedNode(EmbeddedGroup):
    """The node, and its default group. Use `open` and `close` on the same event loop."""

    def __init__(self, node: Node, wall_clock: _WallClock) -> None:
        super().__init__(node, node.replica, Pacer())
        self._wall_clock = wall_clock
        self._closing: asyncio.Task[None] | None = None
        self._leaving = asyncio.create_task(self._leave_if_displaced(), name="kvorum directory")
        self._clock_warning = ClockWarning(node)

    @classmethod
    async def open(
        cls, directory: Path | None, *, history_seconds: float = limits.DEFAULT_HISTORY_SECONDS
    ) -> EmbeddedNode:
        """Open the store in the directory, or create one in memory if it is None.

        Old revisions can be read for `history_seconds`.
        """
        if directory is None:
            storage = Storage.memory(Identity(cluster_id="memory", node_id=NodeId(1)))
        else:
            storage = Storage.open(directory, None)
        try:
            alone, wall_clock = (
                {storage.identity.node_id: ""},
                _WallClock(is_in_memory=directory is None),
            )
            node = Node(
                storage,
                alone,
                timing=Timing(),
                log_max_bytes=_LOG_MAX_BYTES,
                history_seconds=history_seconds,
                is_history_binding=history_seconds != limits.DEFAULT_HISTORY_SECONDS,
                bounds=Bounds(min_free_bytes=MIN_FREE_BYTES),
                max_feature_level=levels.OLDEST,  # See Group.allows.
                environment=Environment(wall_ms=wall_clock.read_ms),
            )
            _refuse_members(node, alone)
        except BaseException:
            storage.close()
            raise
        node.start()
        try:
            await node.replica.wait_leader()
        except BaseException:  # including CancelledError
            await node.stop()
            raise
        return cls(node, wall_clock)

    async def open_group(self, group_id: int) -> EmbeddedGroup:
        """Wait until this node leads the group. Raises NamespaceNotFound, LimitExceeded, Closed."""
        node, group = self._node, GroupId(group_id)
        while self._closing is None:
            node.namespace_map.current.namespace_of(group)
            replica = node.replicas.get(group)
            if replica is not None and replica.group.leads:
                return EmbeddedGroup(node, replica, self._replies)
            if (refusal := node.router.refusal(group)) is not None:
                raise refusal
            await asyncio.sleep(_LOOK_SECONDS)
        self.check_place()
        raise Closed("the store was closed")

    async def advance(self, milliseconds: int) -> int:
        """Move the log time of all groups forward, and delete what has expired by then.

        Returns the new time, as the nanoseconds that have to be added to `steady_ns`.
        """
        replicas = tuple(self._node.replicas.values())
        for clock in (replica.group.clock for replica in replicas):
            clock.observe(clock.peek_ms() + milliseconds)
        # A new group begins with the wall clock, and the others are slewed towards it.
        epoch_ns = self._replica.group.clock.peek_ms() * 1_000_000 - steady_ns()
        self._wall_clock.epoch_ns = epoch_ns
        for replica in replicas:
            try:
                await replica.housekeeper.catch_up()
            except KvorumError:
                # The replicas of a dropped namespace are closed in the background.
                if replica.group.id in self._node.replicas:
                    raise
        return epoch_ns

    async def save_snapshot(
        self, max_format: int, namespace: str = ""
    ) -> AsyncGenerator[SaveSnapshotResponse]:
        """Export all acknowledged data of a group, including entries that a crash left in the log.

        Raises: see Backups.save; DeadlineExceeded if it takes too long to apply the log.
        """
        node, deadline = self._node, asyncio.get_running_loop().time() + _APPLYING_SECONDS
        await node.replica.group.read(deadline=deadline, lease=False)
        group = (await node.router.resolve(namespace))[0]
        if not node.router.serves(group):
            raise node.router.redirect(group)
        replica = node.replicas[group]
        await replica.group.read(deadline=deadline, lease=False)
        async with aclosing(replica.backups.save(max_format)) as parts:
            async for part in parts:
                refuse_incomplete(part, namespace)
                yield part

    async def close(self) -> None:
        """Finish calls in progress, flush the state, and release the directory."""
        self._leaving.cancel()
        await asyncio.shield(self._begin_closing())

    async def _leave_if_displaced(self) -> None:
        """Release a moved or deleted directory, so that other processes can open it."""
        with suppress(Exception):  # the calls report it
            await self._node.wait_failed()
        try:
            self.check_place()
        except StorageError as error:
            logger.error("%s", error)
            for replica in self._node.replicas.values():
                replica.watches.end_streams(error)
            self._begin_closing()

    def _begin_closing(self) -> asyncio.Task[None]:
        self._closing = self._closing or asyncio.create_task(self._close(), name="kvorum closing")
        return self._closing

    async def _close(self) -> None:
        self._clock_warning.close()
        await self.reads.close()
        try:
            with suppress(TimeoutError, KvorumError):
                async with asyncio.timeout(_DELETING_SECONDS):
                    while self._has_dropped_data():  # noqa: ASYNC110 - has no event
                        await asyncio.sleep(_LOOK_SECONDS)
        finally:
            await self._node.stop()

    def _has_dropped_data(self) -> bool:
        view = self._node.namespace_map.current
        if not view.message.last_group or self._node.replica.group.is_closed:
            return False
        stored = stored_members(self._node.storage.log)
        return any(view.was_dropped(group_reference(group)) for group in stored)


def _refuse_members(node: Node, alone: Mapping[NodeId, str]) -> None:
    """Raise DataDirectoryMismatch if the directory belongs to a node with peers."""
    members = node.replica.group.addresses
    if members != alone:
        raise DataDirectoryMismatch(
            f"the data directory belongs to {node} of a cluster with the members"
            f" {format_members(members)}: it cannot be opened as an embedded store"
        )
