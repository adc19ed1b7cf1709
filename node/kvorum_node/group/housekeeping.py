"""Background work: deletes expired records and old history, and stores the log clock.

The leader proposes the deletions as small commands, in rounds. Each node decides by log time what a
command deletes when it applies it, so a command of a former leader is harmless.

Rules:

- A round can delete more than the writes have added since the last round. Later writes wait behind
  it in the log, so the deletions keep up with every rate of writes.
- After a round, the leader pauses for several times as long as the round took to apply. Clients are
  therefore still served while a million records expire at once.
- The pause ends when new writes have added the work for a whole command. This keeps rounds short.
- History is deleted when it is old, or earlier when its space is needed (waste.py).

Every node stores its clock for its next start (log_clock.py). It also flushes its state when the
engine asks for it (storage/rocks/garbage.py).
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from kvorum import limits
from kvorum.errors import InvalidArgument, KvorumError, StorageError
from kvorum_node.group.group import Group
from kvorum_node.group.submissions import Write
from kvorum_node.group.waste import Waste
from kvorum_node.listeners import Listeners
from kvorum_node.machine import levels
from kvorum_node.raft.leader import Leader
from kvorum_node.raft.types import DEFAULT_GROUP
from kvorumpb.v1.command_pb2 import Command, CommandBatch, Compaction, Sweep

SWEEP_RECORDS: Final = 100
"""Expired records deleted by one command, which takes a few milliseconds to apply."""
_SWEEP: Final = Command(sweep=Sweep(limit=SWEEP_RECORDS))
_SWEEP_STREAMS_LAST: Final = Command(sweep=Sweep(limit=SWEEP_RECORDS, streams_last=True))
COMPACTION_EVENTS: Final = 300
CATCH_UP_FACTOR: Final = 2
"""How many rows a round may delete for each added row. With 1, a backlog would hardly shrink."""

PERIOD_SECONDS: Final = 0.1
"""How often to check for work."""
QUIET_PERIOD_SECONDS: Final = 0.5
"""How often a replica without urgent work checks for work.

This applies to a follower of the default group that has stored its clock. In another group, it
applies to a follower with writes, and to a leader without writes if work is due within
CLOCK_SECONDS. All other idle replicas of those groups check only every CLOCK_SECONDS.
"""
PAUSES: Final = 8.0
"""How many times longer a pause is than the work before it. Each node then spends a ninth of its
time on this work; several nodes may share a machine."""
LATE_PAUSES: Final = 2.0
"""Replaces PAUSES while deletions are late. A node then spends a third of its time on them."""
LATE_SECONDS: Final = 10.0
"""Deletions are late if a record expired this long ago, if an expired key lease still has its keys,
or if the next compaction is due while the last one is not complete."""
MIN_PAUSE_SECONDS: Final = 0.005

HISTORY_SHARE: Final = 20
"""Old history is deleted in steps of this fraction of `history_seconds`: a 20th."""
MIN_COMPACTION_SECONDS: Final = 1.0
MAX_COMPACTION_SECONDS: Final = 60.0
SPACE_SECONDS: Final = 0.25
"""How often to check whether the history must give way."""

CLOCK_SECONDS: Final = 5.0
"""How often to check whether the stored clock is still accurate."""
CLOCK_DRIFT_MS: Final = 250
"""The clock is stored again if it differs by more. Each time costs a flush of the state."""

COMMAND_SECONDS: Final = 10.0
"""The timeout for committing a command."""


class Housekeeper:
    """Does the background work of one group. `run` ends when it is cancelled."""

    def __init__(
        self,
        group: Group,
        *,
        history_seconds: float,
        flush: Callable[[], Awaitable[None]],
        guests_history_seconds: Callable[[], int] = lambda: 0,
        waste: Waste | None = None,
    ) -> None:
        """Prepare the work, which `run` starts.

        Args:
            history_seconds: how long old revisions remain readable.
            flush: makes the state durable.
            guests_history_seconds: the history that the guests of a shared directory need at
                present; 0 if there are none.
            waste: decides when the history gives way. None: never.
        """
        self._group = group
        self._guests_history_seconds = guests_history_seconds
        self._flush = flush
        self._waste = waste
        self._is_history_binding = False
        self._next_space_check = 0.0
        self.events: Final = Listeners()
        """The events that end a long pause: the leader has changed, or entries were applied."""
        self.quota_bytes = 0
        """The size of the state at which the group refuses writes; 0 is no limit."""
        self._history_ms, self._is_history_fixed = 0, False
        self._compaction_seconds = self._next_compaction = 0.0
        self.set_history(history_seconds)
        self._applied = group.machine.applied
        """The position of the state at the last check without work."""
        self._next_clock = 0.0
        self._added_expiries = group.machine.added_expiries
        self._added_events = group.machine.added_events
        """The counters of the machine at the start of the last round."""
        self._stored = group.machine.clock

    def set_history(
        self, seconds: float, *, is_fixed: bool = False, is_binding: bool = False
    ) -> None:
        """Change how long old revisions remain readable.

        Guests extend the history unless it `is_fixed`. It gives way unless it `is_binding`.
        """
        self._is_history_fixed, self._is_history_binding = is_fixed, is_binding
        if self._waste is not None:
            self._waste.is_history_binding = is_binding
        if self._history_ms != round(seconds * 1000):
            self._history_ms, self._next_compaction = round(seconds * 1000), 0.0
            self._compaction_seconds = min(
                max(seconds / HISTORY_SHARE, MIN_COMPACTION_SECONDS), MAX_COMPACTION_SECONDS
            )
            self.events.notify()

    def history_seconds(self) -> float:
        """How far back the history goes: the age of its oldest change, or 0 if it has none."""
        return max(self._group.now_ms() - self._group.machine.oldest_change_ms(), 0) / 1000

    def expiry_lag_seconds(self) -> float:
        """How long ago the oldest expired data that is still stored has expired."""
        return max(self._group.now_ms() - self._group.machine.next_expiry_ms(), 0) / 1000

    def compaction_lag_seconds(self) -> float:
        """By how much the oldest event that waits for its deletion is older than the history."""
        written_ms = self._group.machine.oldest_untrimmed_ms()
        return max(self._group.now_ms() - self._history_ms - written_ms, 0) / 1000

    async def run(self) -> None:
        """Check for work, do it and pause, in an endless loop.

        Raises:
            StorageError: the disk has failed.
        """
        loop = asyncio.get_running_loop()
        while True:
            began = loop.time()
            try:
                worked = await self._round(began)
            except StorageError:
                raise
            except KvorumError:  # leadership was lost, or the node is overloaded: retry later
                worked = False
            pause_until = loop.time() + self._pause_seconds() if worked else None
            if began >= self._next_clock:
                if self._stored is not None:  # until a clock is stored, check in each round
                    self._next_clock = began + CLOCK_SECONDS
                if self.store_clock(drift_ms=CLOCK_DRIFT_MS):
                    await self._flush()
            work_seconds, self._group.work_seconds = self._group.work_seconds, 0.0
            if self._group.state.engine.review_garbage(self.quota_bytes, work_seconds):
                await self._flush()
            if self._waste is not None:
                self._waste.review()
            if pause_until is not None:
                await self._pause(pause_until)
            elif (period := self._period()) > QUIET_PERIOD_SECONDS:
                await self.events.wait(period)
            else:
                await asyncio.sleep(period)

    async def catch_up(self) -> None:
        """After a jump of log time, log the new time, and do all due work without pauses."""
        now = asyncio.get_running_loop().time
        if self._leads:
            await _submit(self._group, _SWEEP, SWEEP_RECORDS, now() + COMMAND_SECONDS)
        self._next_compaction = 0.0  # Only now, or `run` could begin it, and nobody would wait.
        while await self._round(now()):
            pass

    def store_clock(self, *, drift_ms: int = 0) -> bool:
        """Store the log clock if the stored one differs by more than `drift_ms`.

        Returns whether it was stored. A flush of the state makes it durable.
        """
        reading, stored = self._group.clock.reading(), self._stored
        if reading is None:
            return False
        if stored is not None and reading.differs_ms(stored) <= drift_ms:
            return False
        self._group.machine.store_clock(reading)
        self._stored = reading
        return True

    @property
    def _leads(self) -> bool:
        role = self._group.raft.role
        return isinstance(role, Leader) and role.established

    async def _round(self, now: float) -> bool:
        """Execute sweeps and compactions. Returns False if there is no work for this node."""
        group, machine = self._group, self._group.machine
        sweeps, compactions = self._commands_for_new_writes()
        self._added_expiries, self._added_events = machine.added_expiries, machine.added_events
        if not self._leads:
            return False
        submitted: list[Write] = []
        deadline = now + COMMAND_SECONDS
        try:
            if (sweep := self._sweep()) is not None:
                # An entry ends only some key leases, so each sweep then needs an entry of its own.
                changes = limits.MAX_BATCH_CHANGES if self._has_late_leases() else SWEEP_RECORDS
                submitted += (_submit(group, sweep, changes, deadline) for _ in range(1 + sweeps))
            if (compaction := self._compaction(now)) is not None:
                submitted += (
                    _submit(group, compaction, COMPACTION_EVENTS, deadline)
                    for _ in range(1 + compactions)
                )
        finally:
            await asyncio.gather(*submitted)
        return bool(submitted)

    def _commands_for_new_writes(self) -> tuple[int, int]:
        """How many whole sweeps and compactions the writes since the last round call for."""
        machine = self._group.machine
        return (
            CATCH_UP_FACTOR * (machine.added_expiries - self._added_expiries) // SWEEP_RECORDS,
            CATCH_UP_FACTOR * (machine.added_events - self._added_events) // COMPACTION_EVENTS,
        )

    def _has_late_leases(self) -> bool:
        machine = self._group.machine
        return machine.tables.leases.first_expiry_ms() <= machine.log_time_ms

    def _sweep(self) -> Command | None:
        group = self._group
        if not group.machine.has_expired(group.now_ms()):
            return None
        # Only where it matters, because the previous release may take over a shared directory.
        if group.allows(levels.STREAM_EXPIRY) and group.machine.may_stream_expire_first():
            return _SWEEP_STREAMS_LAST
        return _SWEEP

    def _compaction(self, now: float) -> Command | None:
        machine = self._group.machine
        if not machine.is_trimmed:
            return _compaction(0)
        revision = max(self._revision_by_age(now), self._revision_by_space(now))
        return _compaction(revision) if revision > machine.oldest_revision else None

    def _revision_by_age(self, now: float) -> int:
        if now < self._next_compaction:
            return 0
        self._next_compaction = now + self._compaction_seconds
        history_ms = max(self._history_ms, self._guests_seconds() * 1000)
        return self._group.machine.revision_at(self._group.now_ms() - history_ms)

    def _revision_by_space(self, now: float) -> int:
        if self._waste is None or now < self._next_space_check:
            return 0
        self._next_space_check, waste = now + SPACE_SECONDS, self._waste
        waste.is_history_binding = self._is_history_binding
        revision = waste.oldest_affordable_revision()
        if revision and self._guests_seconds() > limits.DEFAULT_HISTORY_SECONDS:
            waste.is_history_binding = True  # Only a guest that has set it has such a history.
            return 0
        return revision

    def _guests_seconds(self) -> int:
        return 0 if self._is_history_fixed else self._guests_history_seconds()

    def _period(self) -> float:
        """How long to wait if there was no work."""
        group, machine = self._group, self._group.machine
        # A leader can store its clock only after the first write, which ends a long pause.
        if group.raft.leader is None or (self._stored is None and not group.leads):
            return PERIOD_SECONDS
        if group.id == DEFAULT_GROUP:
            return PERIOD_SECONDS if group.leads else QUIET_PERIOD_SECONDS
        before, self._applied = self._applied, machine.applied
        now, seconds = asyncio.get_running_loop().time(), CLOCK_SECONDS
        if group.leads:
            until_expiry = (machine.next_expiry_ms() - group.now_ms()) / 1000
            if before != machine.applied or until_expiry < QUIET_PERIOD_SECONDS:
                return PERIOD_SECONDS
            if min(until_expiry, self._next_compaction - now) < CLOCK_SECONDS:
                seconds = QUIET_PERIOD_SECONDS
        elif before != machine.applied:
            seconds = QUIET_PERIOD_SECONDS
        # All quiet groups of a node wake up in the same iteration of the event loop.
        return seconds - (now + MIN_PAUSE_SECONDS) % seconds + MIN_PAUSE_SECONDS

    async def _pause(self, until: float) -> None:
        now = asyncio.get_running_loop().time
        while now() < until and not any(self._commands_for_new_writes()):  # noqa: ASYNC110 - an event for each entry would cost more
            await asyncio.sleep(MIN_PAUSE_SECONDS)

    def _pause_seconds(self) -> float:
        """How long to pause after the round that was just applied."""
        group, now = self._group, asyncio.get_running_loop().time()
        is_late = (
            self.expiry_lag_seconds() > LATE_SECONDS
            or self._has_late_leases()
            or (now >= self._next_compaction and not group.machine.is_trimmed)
        )
        pauses = LATE_PAUSES if is_late else PAUSES
        return max(pauses * group.apply_seconds, MIN_PAUSE_SECONDS)


async def compact(group: Group, revision: int, *, deadline: float) -> int:
    """Make the revision the oldest readable one, unless older ones are already deleted.

    The Housekeeper of the leader deletes the older history later. Returns the oldest readable
    revision.

    Raises:
        InvalidArgument, FutureRevision: the revision does not exist.
        NotLeader, NoLeader, Overloaded, ShuttingDown: nothing was changed.
        DeadlineExceeded, OutcomeUnknown: the compaction may still take effect.
    """
    if revision < 1:
        raise InvalidArgument(f"revision {revision} does not exist: the first one is 1")
    await group.read(deadline=deadline)
    machine = group.machine
    if revision > machine.oldest_revision:
        machine.require_readable(revision)
        await _submit(group, _compaction(revision), COMPACTION_EVENTS, deadline)
    return machine.oldest_revision


def _compaction(revision: int) -> Command:
    return Command(compaction=Compaction(revision=revision, limit=COMPACTION_EVENTS))


def _submit(group: Group, command: Command, changes: int, deadline: float) -> Write:
    data = CommandBatch(commands=[command]).SerializeToString()
    return group.submit(data, 1, deadline=deadline, changes=changes)
