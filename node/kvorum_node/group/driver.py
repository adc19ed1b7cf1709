"""The driver: executes the effects of the Raft cores, in turns.

A *turn* is one pass of the driver over all Raft groups of the node that have input. A tick of the
clock counts as input, except for an idle group that *rests* between its heartbeats
(`Raft.rests_until`). The messages of all groups to one peer are sent together. A turn has four
phases:

    take in   messages, unreachable peers, ticks and queued requests are passed to the cores
    send      messages that depend on no unsynced data
    write     if no sync is running: one write to the log engine for all groups, and its sync begins
    apply     committed entries that are on disk are applied, and callers are answered

Turns continue during a sync. The entries that arrive meanwhile share the next one (group commit).
After a sync, `_promise` sends the votes and acknowledgements that were taken with its write, and
tells the cores what is durable. `_write` and `_promise` follow the rules of raft/effects.py.

Only this module writes and syncs the log of a running node. It does so in three places:

- `_write` stores the entries, terms and votes of a turn, as described above.
- `commit_alone` is a shortcut for one write of an embedded store. It follows the same rules, but
  waits for the sync in the event loop.
- `write_outside_turns` is for changes that no Raft message waits for: log compaction, and the
  creation, restore, recovery or deletion of a replica.

A group *pauses* while its term, its vote or a snapshot is not durable: it gets no ticks and has no
effects. All groups pause when a sync has lasted for an election timeout, because a leader whose
disk hangs must be replaced. They also pause during the last sync of a node that has failed.

Turns are callbacks of the event loop, because a task would cost each call one more iteration.
`_short_turn` is a shortcut for the messages of reads, which usually need no disk.

The driver stops when the disk fails. After a failed fsync, the next one may succeed although data
was lost, so the node cannot know what is on the disk. The driver also stops when the data directory
was moved, deleted or replaced, because a restarted node would not find the writes that are
acknowledged from then on.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from functools import partial

from kvorum._base.platform.os_threads import WorkerThread
from kvorum.errors import OutcomeUnknown, StorageError
from kvorum_node.group.group import Group
from kvorum_node.group.log_limits import Cut, LogSize, next_cut
from kvorum_node.group.members import log_diverged, removed_from_cluster
from kvorum_node.group.snapshots.received_files import ReceivedFiles
from kvorum_node.group.snapshots.stream import Stream
from kvorum_node.group.snapshots.transfer import FinishRewrite, Snapshots
from kvorum_node.group.sync_thread import SyncThread
from kvorum_node.group.sync_timer import Measurement
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.effects import LogWrite, Ready
from kvorum_node.raft.messages import (
    Heartbeat,
    HeartbeatReply,
    Message,
    ReadIndexReply,
    ReadIndexRequest,
)
from kvorum_node.raft.types import DEFAULT_GROUP, GroupId, LogDiverged, NodeId
from kvorum_node.stats import Stats
from kvorum_node.storage import layout
from kvorum_node.storage.checkpoint import Throttle
from kvorum_node.storage.data_directory import Storage
from kvorum_node.storage.engine import Batch, Family
from kvorum_node.storage.raft_log import RaftLogStore
from kvorumpb.v1.command_pb2 import CommandBatch, TransactionResult

LOG_MAX_ENTRIES = 1_000_000
"""The default limit for the number of log entries. Each one takes about 8 bytes of memory, however
small it is."""

SNAPSHOT_BYTES_PER_SECOND = 100 << 20
"""The default rate for the files of snapshots and backups. It leaves room on a link of 1 Gbit/s."""

SLOW_SYNC_SECONDS = 0.01
"""`commit_alone` declines if the last sync took longer than this. On a slow disk, the shortcut
would save only a small share of the time, and would block the event loop during the whole sync."""

_CROWDED_SECONDS = 2.0
_CROWDED_SHARE = 0.25

_OF_READS = (Heartbeat, HeartbeatReply, ReadIndexRequest, ReadIndexReply)

type Send = Callable[[GroupId, Iterable[Message]], None]


class Driver:
    """Runs the groups in turns. `run` returns after `stop`, or raises the error that ended it."""

    def __init__(
        self,
        storage: Storage,
        *,
        send: Send,
        stream: Stream,
        tick_seconds: float,
        log_max_bytes: int,
        log_max_entries: int = LOG_MAX_ENTRIES,
        throttle: Throttle | None = None,
        min_free_bytes: int = 0,
        spare_bytes: Callable[[], int | None] = lambda: None,
        finish_rewrite: FinishRewrite | None = None,
        stats: Stats | None = None,
        flush: Callable[[], None] = lambda: None,
        on_tick: Callable[[int], None] = lambda _: None,
        on_sync: Callable[[Measurement, int], None] = lambda *_: None,
    ) -> None:
        """Create a driver without groups.

        Args:
            send: sends messages to peers, or drops them. It may hold them until `flush` is called.
            on_tick: gets the clock in ticks, just before the turn of each tick.
            on_sync: gets the duration of the sync of each turn, and the bytes of its entries.
            stream: sends a snapshot to a peer.
            log_max_bytes, log_max_entries: the limits for all logs together: see log_limits.py.
            throttle: limits the rate at which the files of snapshots are sent.
            min_free_bytes: the disk space that the files of a snapshot must leave free.
            spare_bytes: how much the store may grow until writes are refused; None: no limit.
            finish_rewrite: waits for the rewrite of a state, before a snapshot is repeated.
        """
        self.groups: dict[GroupId, Group] = {}
        self._stats = stats or Stats()
        self.files = ReceivedFiles(storage.databases, min_free_bytes=min_free_bytes)
        throttle = throttle or Throttle(SNAPSHOT_BYTES_PER_SECOND)
        self.snapshots = Snapshots(
            self, stream, self.files, throttle, self._stats, finish_rewrite=finish_rewrite
        )
        self._storage = storage
        self._send, self._flush = send, flush
        self._tick_seconds, self._on_tick = tick_seconds, on_tick
        self._on_sync = on_sync
        self._log_limit = LogSize(log_max_bytes, log_max_entries)
        self._spare_bytes = spare_bytes
        self._awake: dict[Group, None] = {}
        """The groups with input or effects for the next turn. A dict keeps their order."""
        self._are_all_awake = False
        self._may_cut = False
        """Whether a tick has passed since the sizes of all logs were checked."""
        self._last_applier = DEFAULT_GROUP
        self._is_crowded_until = 0.0
        """Until this time, more than one group counts as busy."""
        self._rests_until: dict[Group, int] = {}
        self._serving: dict[Group, None] = {}
        """The groups of the current turn."""
        self._inbox: list[tuple[GroupId, Message]] = []
        self._lost: set[NodeId] = set()
        self._removing: dict[Group, asyncio.Future[None]] = {}
        self._delivered: dict[asyncio.Future[bool], GroupId] = {}
        self._failure: Exception | None = None
        self._stopping = False
        self._tick_due = True
        self._has_input = False
        """Whether another turn is needed."""
        self._busy = True
        """Whether a turn is scheduled or running. True until `run`, so that no turn starts
        before."""
        self._syncing: Mapping[Group, LogWrite] = {}
        """The writes whose sync is running."""
        self._served_during_sync: dict[Group, None] = {}
        """These groups may have work that waits for the disk, so they get a turn after the sync."""
        self._ticks_of_sync = 0
        self._cutting: asyncio.Task[None] | None = None
        # Log and state are synced independently, so each of them has its own thread.
        self._log_disk = SyncThread(storage.log.sync, synced=self._synced, failed=self._end)
        self._state_disk = WorkerThread("kvorum-state-disk")
        # These are set by `run`.
        self._loop: asyncio.AbstractEventLoop
        self._timer: asyncio.TimerHandle
        self._ended: asyncio.Future[None]

    def add_group(self, group: Group) -> None:
        """Serve the group in all further turns."""
        self.groups[group.id] = group
        self._share_cache()

    async def remove_group(self, group: Group) -> None:
        """Stop serving the group after the current sync, and end its work on the disk."""
        removed = self._removing[group] = self._loop.create_future()
        self.wake()
        await asyncio.shield(removed)
        await self.snapshots.cancel(group.id)
        if self._cutting is not None:
            await asyncio.wait([self._cutting])

    async def create_groups(
        self, groups: Iterable[tuple[GroupId, NodeId, Configuration | None]]
    ) -> None:
        """Create the logs of new replicas, and sync them.

        Each item has the group, the member ID of this node in it, and the initial configuration.
        The configuration is None if the replica will receive it from its leader.
        """
        batch = Batch()
        for group, member, first in groups:
            key = layout.member_key(group)
            batch.put(Family.LOG, key, layout.encode_number(key, member))
            if first is not None:
                RaftLogStore(self._storage.log, group).bootstrap(batch, first)
        if not batch.is_empty:
            await self.write_outside_turns(batch)

    async def delete_group(self, group: GroupId) -> None:
        """Delete the databases and then the log of a group that is not served."""
        await self._loop.run_in_executor(self._state_disk, int)  # follows all queued flushes
        self._storage.states.pop(group, None)
        await self.files.delete_group(group)
        batch = Batch()
        batch.delete_range(Family.LOG, *layout.log_range(group))
        await self.write_outside_turns(batch)

    def wake(self, group: GroupId | None = None) -> None:
        """Schedule a turn, because a group has new input. With None, the turn visits all groups."""
        if group is None:
            self._are_all_awake = True
        elif group in self.groups:
            self._awake[self.groups[group]] = None
        self._has_input = True
        if not self._busy:
            self._busy = True
            self._loop.call_soon(self._execute, self._turn)

    def receive(self, group: GroupId, message: Message, *, is_last: bool = True) -> None:
        """Take a message from a peer.

        If several messages arrive together, only the last one has `is_last`. Replies are held back
        until then, so that they are also sent together.
        """
        if not self._busy and isinstance(message, _OF_READS) and group in self.groups:
            self._execute(partial(self._short_turn, self.groups[group], message))
        else:
            self._inbox.append((group, message))
            self.wake(group)
        if is_last:
            self._flush()

    def deliver(self, group: GroupId, message: Message) -> asyncio.Future[bool]:
        """Like `receive`, but return a future that completes when the message has been handled.

        The result is True after the effects of the message were executed, and False if the node has
        stopped before that.
        """
        delivered: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._delivered[delivered] = group
        self.receive(group, message)
        return delivered

    def report_unreachable(self, node: NodeId) -> None:
        """Report that messages to a peer were lost."""
        if node not in self._lost:
            self._lost.add(node)
            self.wake()

    def fail(self, error: Exception) -> None:
        """Make `run` raise the error after the current sync. Only the first error counts."""
        self._failure = self._failure or error
        self.wake()

    def commit_alone(self, group: Group, commands: CommandBatch) -> list[TransactionResult] | None:
        """Commit and apply commands of the only member of a group, and return their results.

        This does the work of two turns, but the event loop waits for the sync. Returns None, and
        does nothing, if the driver has other work or has ended, or if the disk is slow.

        Raises:
            OutcomeUnknown: the disk has failed, which ends the driver.
            StorageError: the data directory was moved, deleted or replaced. Nothing was done.
        """
        self._storage.check_place()
        raft, disk = group.raft, self._log_disk
        has_work = self._busy or self._syncing
        if has_work or self._ended.done() or disk.last_seconds > SLOW_SYNC_SECONDS:
            return None
        try:
            group.propose_alone(commands)
            write, batch = raft.take_write(), Batch()
            group.save(batch, write)
            self._storage.log.write(batch)
            disk.sync_here()
            raft.synced(write)  # The entry is durable, so the core commits it.
            ready = raft.ready()
            results = group.apply_alone(ready)
            raft.advance(ready)
        except BaseException as error:  # includes panics of RocksDB
            self._end(error)
            raise OutcomeUnknown(f"outcome unknown: the store has failed: {error}") from error
        return results

    async def run(self) -> None:
        """Run until `stop`.

        Raises:
            StorageError: the disk has failed, or the log has an entry that this version cannot
                apply.
            StateCorrupt: the log contradicts the leader's log.
            RemovedFromCluster: this node was removed from the cluster.
        """
        self._loop = asyncio.get_running_loop()
        self._ended = self._loop.create_future()
        why_ended = "it was told to"
        self._busy = False
        self._on_timer()
        try:
            await self._ended
        except Exception as error:
            why_ended = str(error)
            raise
        finally:
            self._timer.cancel()
            # No further turn would answer these callers.
            for group in self.groups.values():
                group.close(why_ended)
            for delivered in self._delivered:
                delivered.set_result(False)
            await self.snapshots.close()
            if self._cutting is not None:
                await self._cutting

    def stop(self) -> None:
        """Make `run` return after the current sync."""
        self._stopping = True
        self.wake()

    def close(self) -> None:
        """Stop the disk threads. Requires that `run` has ended or was never called."""
        self._log_disk.close()
        self._state_disk.close()
        self.files.close()

    async def flush_state(self, group: Group) -> None:
        """Make applied entries and staged snapshots durable, so that a restart replays nothing."""
        await asyncio.get_running_loop().run_in_executor(self._state_disk, group.state.engine.sync)

    def _end(self, error: BaseException) -> None:
        try:
            if isinstance(error, StorageError):
                self._storage.check_place()
        except StorageError as cause:  # A moved or deleted directory is the clearer error.
            error = cause
        if not self._ended.done():
            self._ended.set_exception(error)

    def _on_timer(self) -> None:
        # Ticks do not accumulate while the process is suspended.
        self._timer = self._loop.call_later(self._tick_seconds, self._on_timer)
        self._tick_due = True
        self.wake(DEFAULT_GROUP)
        self._on_tick(int(self._loop.time() / self._tick_seconds))
        if self._syncing:
            self._ticks_of_sync += 1

    def _share_cache(self) -> None:
        for group in self.groups.values():
            group.log.share_cache(len(self.groups))

    def _execute(self, phase: Callable[[], None]) -> None:
        """Run a phase of a turn, unless the driver has ended. An error ends the driver."""
        if self._ended.done():
            return
        try:
            phase()
        except KeyboardInterrupt, SystemExit:
            raise
        except BaseException as error:  # noqa: BLE001 - includes panics of RocksDB; `run` raises it
            self._end(error)

    def _turn(self) -> None:
        """Take in new input, and execute the effects that need not wait for the disk."""
        is_ending = self._stopping or self._failure is not None
        may_write = not (self._syncing or is_ending)
        self._take_in(may_write=may_write)
        active = [group for group in self._serving if not self._pauses(group)]
        work = {group: group.raft.ready() for group in active if group.raft.has_ready()}
        for group, ready in work.items():  # first, because the followers need longer than the disk
            self._send(group.id, ready.messages)
        self._flush()
        if may_write:
            self._write()
        self._apply(work)
        self._finish(active)
        if self._syncing:
            self._served_during_sync.update(self._serving)
        elif is_ending:
            if self._failure is not None:
                raise self._failure
            self._storage.check_place()
            self._ended.set_result(None)
        self._schedule_next()

    def _short_turn(self, group: Group, message: Message) -> None:
        """Handle a message at once. Continue with a whole turn unless it causes only replies."""
        raft, leader = group.raft, group.raft.leader
        self._busy = True
        raft.set_clock(int(self._loop.time() / self._tick_seconds))
        self._step(group, message)
        if raft.leader != leader or raft.needs_ready() or self._pauses(group):
            self.wake(group.id)
            self._turn()
            return
        group.answer_reads(raft.take_reads())
        self._send(group.id, raft.take_messages())
        self._schedule_next()

    def _schedule_next(self) -> None:
        """Schedule the next turn if it is needed. Callers that were answered run before it.

        Unary and embedded reads therefore see the state for which they were answered.
        """
        self._busy = self._has_input
        if self._busy:
            self._loop.call_soon(self._execute, self._turn)

    def _pauses(self, group: Group) -> bool:
        hangs = self._ticks_of_sync >= group.raft.settings.election_ticks
        return group.raft.waits_for_disk or hangs or bool(self._failure and self._syncing)

    def _take_in(self, *, may_write: bool) -> None:
        """Pass the input since the last turn to the cores."""
        self._has_input = False
        while self._removing and not self._syncing:
            self._remove(*self._removing.popitem())
        self._serving = dict.fromkeys(self.groups.values()) if self._are_all_awake else self._awake
        self._awake, self._are_all_awake = {}, False
        now = self._loop.time()
        # The clock includes time without ticks, for example while the process was suspended.
        clock = int(now / self._tick_seconds)
        tick_due, self._tick_due = self._tick_due, False
        if tick_due:
            self._storage.check_place()
            self._wake_for_tick(clock, now)
            self._may_cut = True
        for group in self._serving:
            group.raft.set_clock(clock)
            if tick_due and not self._pauses(group):
                group.tick(now)
        self.snapshots.report()
        inbox, self._inbox = self._inbox, []
        for group_id, message in inbox:
            recipient = self.groups.get(group_id)
            if recipient is not None and recipient in self._serving:  # else it was opened later
                self._step(recipient, message)
        lost, self._lost = self._lost, set()
        for group in self._serving:
            for node in lost:
                group.raft.report_unreachable(group.members.member_on(node) or node)
            group.stage(with_writes=may_write)

    def _remove(self, group: Group, removed: asyncio.Future[None]) -> None:
        del self.groups[group.id]
        self._awake.pop(group, None)
        self._rests_until.pop(group, None)
        self._share_cache()
        group.close("its replica was moved or dropped")
        removed.set_result(None)

    def _wake_for_tick(self, clock: int, now: float) -> None:
        for group in self.groups.values():
            may_rest = self._rests_until.get(group, 0) > clock and group not in self._serving
            if may_rest and group.raft.rest():
                group.ticked_at = now
            else:
                self._serving[group] = None

    def _step(self, group: Group, message: Message) -> None:
        """Pass a message to the core.

        Raises:
            StateCorrupt: the log contradicts the leader's. The data directory is never used again,
                because this node could otherwise vote on the basis of entries it has lost.
        """
        if message.recipient != group.raft.node:
            return  # it is for an earlier or a later replica on this node
        try:
            group.raft.step(message)
        except LogDiverged as why:
            corrupt = log_diverged(group.raft.node, why)
            self._storage.mark_corrupt(str(corrupt))
            raise corrupt from why

    def _write(self) -> None:
        """Write everything that is not on disk yet, and start the sync."""
        unstable = [group for group in self._serving if not group.raft.is_stable]
        if not unstable:
            return
        self._storage.check_place()
        self._syncing = {group: group.raft.take_write() for group in unstable}
        batch, entries = Batch(), 0
        for group, write in self._syncing.items():
            group.save(batch, write)
            entries += len(write.entries)
        self._storage.log.write(batch)
        if entries:  # otherwise the batch has only a term or a vote
            self._stats.entries_per_sync.observe(entries)
        self._log_disk.begin()

    def _synced(self, duration: Measurement) -> None:
        self._stats.sync.observe(duration.at_most)
        sizes = [len(entry.data) for write in self._syncing.values() for entry in write.entries]
        self._on_sync(duration, sum(sizes))
        self._execute(self._promise)

    def _promise(self) -> None:
        """Send the messages that have waited for the sync, and tell the cores what is durable."""
        for group, write in self._syncing.items():
            group.install(write)  # first, because the log now starts after the old state
            self._send(group.id, write.promises)
            group.raft.synced(write)
        self._flush()
        for group in self._served_during_sync:
            self.wake(group.id)
        self._syncing, self._served_during_sync, self._ticks_of_sync = {}, {}, 0

    def _apply(self, work: Mapping[Group, Ready]) -> None:
        """Apply committed entries, answer callers, and begin to send snapshots."""
        share = 1.0 if len(self.groups) == 1 else self._share_of_applying(work)
        for group, ready in work.items():
            group.apply(ready, share=share)
            group.raft.advance(ready, applied=group.machine.applied)
            for node in ready.snapshots_to:
                self.snapshots.send(group, node)
            if group.raft.has_ready() and not group.entry_prefetch.is_loading:  # It wakes later.
                self.wake(group.id)
        if (self._may_cut and work) or len(self._serving) == len(self.groups):
            self._may_cut = False
            self._cut_logs()

    def _finish(self, active: Iterable[Group]) -> None:
        """Report the changes of this turn to the rest of the node."""
        for delivered, group_id in tuple(self._delivered.items()):
            if group_id not in self.groups or not self._pauses(self.groups[group_id]):
                del self._delivered[delivered]
                delivered.set_result(True)
        for group in active:
            group.observe()
            if group.id != DEFAULT_GROUP:
                self._rests_until[group] = group.raft.rests_until()
            self.snapshots.cancel_unneeded(group)
            if group.id == DEFAULT_GROUP and group.members.has_removed_this_node:
                self.fail(removed_from_cluster(group.raft.node))

    def _share_of_applying(self, work: Mapping[Group, Ready]) -> float:
        """The part of the time for applying that each group gets in this turn.

        A write needs several turns, so long turns of a busy group would delay the writes of all
        other groups. The time is therefore reduced if several groups have applied entries recently.
        """
        now, applying = self._loop.time(), 0
        for group, ready in work.items():
            if ready.committed:
                applying += 1
                if group.id != self._last_applier:
                    self._last_applier, self._is_crowded_until = group.id, now + _CROWDED_SECONDS
        return _CROWDED_SHARE / max(applying, 1) if now < self._is_crowded_until else 1.0

    def _cut_logs(self) -> None:
        """Start log compaction in a background task if a log exceeds its limits."""
        if self._cutting is not None:
            if not self._cutting.done():
                return
            self._cutting.result()
            self._cutting = None
        cut = next_cut(self.groups.values(), self._log_limit, self._spare_bytes, self._loop.time)
        if cut is not None:
            self._cutting = asyncio.create_task(self._cut_log(cut))

    async def _cut_log(self, cut: Cut) -> None:
        """Delete the older part of a log, once the state with its effects is durable."""
        group, through, obstacle = cut
        await self.flush_state(group)
        if through < group.log.first_index():
            return  # a snapshot has replaced the log in the meantime
        batch = Batch()
        group.log.cut(batch, through)
        if obstacle is not None:
            self.snapshots.end_useless(group, obstacle)
        # The log engine frees disk space after a sync, and an idle log has no other sync.
        await self.write_outside_turns(batch)
        group.logger.info("has cut the log through %d", through)

    async def write_outside_turns(self, batch: Batch) -> None:
        """Write a batch to the log engine and sync it, independently of the turns.

        The sync runs in the thread that flushes the states, because the thread of the log may be
        busy with the sync of a turn. The Raft cores are not told about it, so it releases no votes
        or acknowledgements.

        Other modules may only write the log of a group that the driver does not serve.
        """
        self._storage.log.write(batch)
        await asyncio.get_running_loop().run_in_executor(self._state_disk, self._storage.log.sync)
