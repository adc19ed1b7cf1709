"""Keeps a group of a namespace that evicts within its share of the quota.

    0 %                                    70 %       80 %                100 %
    | records                              | history  | deleted data      |
      the leader deletes records above it    and the    each node rewrites
                                             oldest     its files above it
                                             history

Rules:

- The leader proposes ordinary commands: a delete with a check of the record's revision, a sweep and
  a compaction. All replicas therefore delete the same records, and watches see deletes. A record
  that is written in the meantime stays, so a command of a former leader is harmless.
- Writes are never refused or delayed. Each round instead deletes all that was added since the last
  one, and has no pause, unlike housekeeping.py.
- An excess that does not come from new writes, as after a lower quota, shrinks by one step in each
  round. The writes of clients then wait for only a short round.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from kvorum import limits
from kvorum.errors import KvorumError, StorageError
from kvorum_node.group.group import Group
from kvorum_node.group.housekeeping import COMMAND_SECONDS
from kvorum_node.group.submissions import Write
from kvorum_node.listeners import Listeners
from kvorum_node.machine.usage import Usage
from kvorum_node.machine.victims import Victim, VictimSearch
from kvorum_node.storage.engine import Engine
from kvorumpb.v1.command_pb2 import Command, CommandBatch, Compaction

RECORDS_PERCENT: Final = 70
HISTORY_PERCENT: Final = 10
"""The rest of the quota is for deleted data. With less, the files would be rewritten more often."""

HISTORY_SECONDS: Final = 10.0
"""The default history. A watch needs it to continue at another node, or with another owner."""
MIN_HISTORY_MS: Final = 200
"""Newer history stays whatever its size, because watches may not have sent its changes yet."""

STEP_SHARE: Final = 64
MAX_STEP_BYTES: Final = 256 * limits.KIB
"""In addition to the excess, a round frees one *step*: a 64th of the quota, up to this size.
Without this margin, every write would cause another round."""

RECLAIM_SHARE: Final = 16
"""The size of the files is checked whenever a 16th of the quota has been deleted."""

BATCH_ROWS: Final = 100
"""How many rows are read for one submission, between two turns of the event loop."""

SEARCH_STEPS: Final = 20
"""The steps of a search for victims in one round. The history is not compacted meanwhile."""

RETRY_SECONDS: Final = 0.02
"""The pause after an error, and while only new history is above its share."""


class Evictor:
    """Evicts in one group. `run` and `reclaim_files` end when they are cancelled."""

    def __init__(self, group: Group) -> None:
        self._quota_bytes = 0
        self._group = group
        self._work_is_due = Listeners()
        self._reclaim_is_due = Listeners()
        self._target_bytes: int | None = None
        """The size of the records that the last round has aimed at. None while there is no work."""
        self._search: VictimSearch | None = None
        self._checked: tuple[Usage, int] | None = None
        """`Usage.freed_bytes` at the last check of the files. A snapshot replaces the `Usage`."""

    def set_quota(self, share_bytes: int) -> None:
        """Set the share of the group in the quota. The first call precedes `run`."""
        if share_bytes != self._quota_bytes:
            self._quota_bytes, self._target_bytes, self._checked = share_bytes, None, None
            self.observe()

    def observe(self) -> None:
        """Call this after the state or the leader has changed."""
        usage = self._group.machine.usage
        if usage is None or not usage.is_complete or self._has_work(usage):
            self._work_is_due.notify()
        if self._must_check_files():
            self._reclaim_is_due.notify()

    async def run(self) -> None:
        """Count the records, and evict while this node leads. Raises StorageError."""
        machine = self._group.machine
        while True:
            if machine.usage is None or not machine.usage.is_complete:
                machine.count_usage()
                await asyncio.sleep(0)
            if (usage := machine.usage) is None or not self._has_work(usage):
                self._target_bytes = None
                if usage is not None and usage.is_complete:
                    await self._work_is_due.wait()
                continue
            try:
                worked = await self._round(usage)
            except StorageError:
                raise
            except KvorumError:  # leadership was lost, or the node is overloaded: retry later
                worked = False
            if not worked:
                await asyncio.sleep(RETRY_SECONDS)

    async def reclaim_files(self, reclaim: Callable[[Engine], Awaitable[object]]) -> None:
        """Free the disk space of deleted data when the files exceed the quota."""
        while True:
            usage, engine = self._group.machine.usage, self._group.state.engine
            if usage is None or not self._must_check_files():
                await self._reclaim_is_due.wait()
                continue
            self._checked = usage, usage.freed_bytes
            if engine.data_bytes() >= self._quota_bytes:
                await reclaim(engine)

    def _must_check_files(self) -> bool:
        usage = self._group.machine.usage
        if usage is None or self._checked is None or self._checked[0] is not usage:
            return True
        return usage.freed_bytes - self._checked[1] > self._quota_bytes // RECLAIM_SHARE

    def _has_work(self, usage: Usage) -> bool:
        is_full = usage.record_bytes > self._share(RECORDS_PERCENT)
        return (is_full or usage.history_bytes > self._share(HISTORY_PERCENT)) and self._group.leads

    def _share(self, percent: int) -> int:
        return self._quota_bytes * percent // 100

    @property
    def _step_bytes(self) -> int:
        return min(self._quota_bytes // STEP_SHARE, MAX_STEP_BYTES)

    async def _round(self, usage: Usage) -> bool:
        """Delete history and records above their shares. Returns False if it has to wait."""
        submitted: list[Write] = []
        if (compaction := self._compaction(usage)) is not None:
            submitted.append(self._submit(CommandBatch(commands=[compaction])))
        excess_bytes = usage.record_bytes - self._share(RECORDS_PERCENT)
        if excess_bytes > 0:
            search = await self._find_victims(excess_bytes)
            if search.is_complete and self._group.leads:
                submitted += await self._evict(search, self._excess_bytes(usage))
        await asyncio.gather(*submitted)
        return excess_bytes > 0 or bool(submitted)

    async def _find_victims(self, excess_bytes: int) -> VictimSearch:
        """Continue to search if that is necessary. A long search needs several rounds."""
        machine, search = self._group.machine, self._search
        if search is None or search.is_used_up:
            start = b"" if search is None else search.next_key
            search = VictimSearch(start, machine.revision, self._quota_bytes, excess_bytes)
            self._search = search
        for _ in range(SEARCH_STEPS):
            if not search.is_complete and self._group.leads:
                search.step(machine.tables)
                await asyncio.sleep(0)
        return search

    def _compaction(self, usage: Usage) -> Command | None:
        machine, most = self._group.machine, self._share(HISTORY_PERCENT)
        if usage.history_bytes <= most:
            return None
        keep_after_ms = self._group.now_ms() - MIN_HISTORY_MS
        revision = usage.revision_leaving(most - self._step_bytes, keep_after_ms=keep_after_ms)
        if revision <= machine.oldest_revision and machine.is_trimmed:
            return None
        return Command(compaction=Compaction(revision=revision, limit=limits.MAX_COMPACTION_EVENTS))

    def _excess_bytes(self, usage: Usage) -> int:
        """How many bytes of records this round deletes."""
        size, most = usage.record_bytes, self._share(RECORDS_PERCENT)
        if size <= most:
            return 0
        level = size if self._target_bytes is None else min(size, self._target_bytes)
        self._target_bytes = max(level, most) - self._step_bytes
        return size - self._target_bytes

    async def _evict(self, search: VictimSearch, size_bytes: int) -> list[Write]:
        """Propose to delete records of this size, or as many as the search has left."""
        if size_bytes <= 0:
            return []
        submitted: list[Write] = []
        chosen: list[Victim] = []
        for count, victim in enumerate(search.take(self._group.machine.tables), 1):
            if victim is not None:
                chosen.append(victim)
                size_bytes -= victim.size_bytes
            if size_bytes <= 0:
                break
            if count % BATCH_ROWS == 0:
                submitted += self._delete(chosen)
                chosen = []
                await asyncio.sleep(0)
                if not self._group.leads:  # A snapshot may replace the state.
                    break
        return submitted + self._delete(chosen)

    def _delete(self, chosen: list[Victim]) -> list[Write]:
        if not chosen:
            return []
        batch = CommandBatch()
        for victim in chosen:
            transaction = batch.commands.add().transaction
            transaction.checks.add(key=victim.key, revision=victim.revision)
            transaction.operations.add().delete.key = victim.key
        if self._group.machine.next_expiry_ms() <= self._group.now_ms():
            batch.commands.add().sweep.limit = BATCH_ROWS  # A delete ignores an expired record.
        return [self._submit(batch)]

    def _count(self, write: Write) -> None:
        """Count the evicted records. A delete whose check has failed has no operation result."""
        if not write.cancelled() and write.exception() is None:
            self._group.evicted += sum(len(result.results) for result in write.result())

    def _submit(self, batch: CommandBatch) -> Write:
        deadline = asyncio.get_running_loop().time() + COMMAND_SECONDS
        data, count = batch.SerializeToString(), len(batch.commands)
        write = self._group.submit(data, count, deadline=deadline)
        write.add_done_callback(self._count)
        return write
