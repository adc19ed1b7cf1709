"""Decides which of the idle workers takes a new job, so that the others need no call.

A worker that waits for jobs has the record `queue:NAME:idle:TOKEN`. All workers see these records
and the jobs in the same watch. So they agree without a message: the worker with the oldest record
takes the first free job, the next worker takes the second job, and so on.

Rules of this file:

- The records only save calls. The transaction that takes a job decides who has it.
- A worker writes its record in the transactions that take and end its jobs. When it takes a job, it
  deletes the record, or writes it again if it has room for more. So the workers take turns.
- A worker writes its record when it first waits, so that the others learn of it. After it has
  deleted the record, it writes a new one only if it has met a rival.
- The records are not renewed, so that waiting costs no writes. If a job stays free, the following
  workers try to take it: first one, then two more, then four more. The winner deletes the records
  of the workers that it has passed. Those that are alive write their records again.
- A worker that has seen no other one at work takes only the first job. The other records may be
  those of killed workers, and a single worker must keep the order.
"""

import math
import secrets
from asyncio import get_running_loop
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final

from kvorum.atomic import Atomic, SyncAtomic
from kvorum.entry import Entry
from kvorum.errors import KvorumError, QuotaExceeded
from kvorum.kv import KV
from kvorum.patterns.queue.layout import QueueKeys
from kvorum.watching import Changes

_PATIENCE_SECONDS: Final = 0.25
"""How long a worker has to take its job, before the following workers try."""
_TTL_SECONDS: Final = 600.0
_ECHO_SECONDS: Final = 2.0
"""If the watch has not reported the record after this time, the worker writes it again."""
_LEAVE_SECONDS: Final = 1.0
_MAX_PASSED: Final = 200
"""How many records of other workers one transaction deletes."""


class IdleWorkers:
    """The idle workers of a queue, as one of them knows them."""

    def __init__(self, kv: KV, queue_keys: QueueKeys) -> None:
        self._kv = kv
        self._prefix = queue_keys.idle
        self._key = queue_keys.idle + secrets.token_hex(8)
        self._order: list[str] = []
        """The keys of the records, the oldest first."""
        self._written_at = -math.inf
        """When this worker has written its record, if the watch has not reported this yet."""
        self._has_left = True
        """Whether the last write of this worker has deleted its record."""
        self._is_new = True
        """Whether this worker has never deleted its record."""
        self._has_rivals = False
        self.may_be_alone = True
        """Whether no other worker has written a record or won a job, as far as this one knows."""

    def __len__(self) -> int:
        return len(self._order)

    @property
    def is_listed(self) -> bool:
        """Whether the other workers know of this one."""
        return self._key in self._order

    @property
    def has_others(self) -> bool:
        return len(self._order) > self.is_listed

    @property
    def has_record(self) -> bool:
        """Whether this worker has written its record, and has not deleted it since."""
        return not self._has_left

    @property
    def needs_record(self) -> bool:
        return self._is_new or self._has_rivals

    def meet_rival(self) -> None:
        self._has_rivals, self.may_be_alone = True, False

    def reset(self, records: Iterable[Entry[None]]) -> None:
        self._order = [one.key for one in sorted(records, key=lambda one: (one.revision, one.key))]
        self._has_rivals |= self.has_others
        if self.is_listed:
            self._written_at = -math.inf

    def apply(self, changes: Changes[None]) -> None:
        for change in changes:
            if change.key.startswith(self._prefix):
                with suppress(ValueError):
                    self._order.remove(change.key)
                if change.kind == "put":
                    self._order.append(change.key)
                    if change.key == self._key:
                        self._written_at = -math.inf
                    else:
                        self.meet_rival()

    def patience(self, position: int) -> float:
        """For how many seconds this worker leaves the free job at this position to others."""
        workers = len(self._order) + (not self.is_listed)
        return _PATIENCE_SECONDS * ((self._rank() - position) % workers).bit_length()

    def passed(self, position: int) -> Sequence[str]:
        """The records of the workers that should have taken the free job at this position."""
        return self._order[position : self._rank()][:_MAX_PASSED]

    def _rank(self) -> int:
        return self._order.index(self._key) if self.is_listed else len(self._order)

    def join_at(self) -> float:
        """When a worker that waits has to call `join`, on the event loop's clock."""
        is_missing = self.needs_record and not self.is_listed
        return self._written_at + _ECHO_SECONDS if is_missing else math.inf

    def join_in(self, atomic: Atomic | SyncAtomic) -> None:
        atomic.put(self._key, None, ttl=_TTL_SECONDS, type="json")
        self._written_at, self._has_left = get_running_loop().time(), False

    def leave_in(self, atomic: Atomic) -> None:
        atomic.delete(self._key)
        self._written_at, self._has_left, self._is_new = -math.inf, True, False

    def stay(self) -> None:
        """Undo `leave_in`, because its transaction has failed."""
        self._has_left = not self.is_listed and self._has_left

    async def join(self) -> None:
        self.join_in(joining := self._kv.atomic())
        try:
            await joining.commit()
        except QuotaExceeded:  # The worker takes jobs without a record.
            self._written_at += _TTL_SECONDS

    async def leave(self) -> None:
        """Delete the record. After an error, the other workers pass it."""
        if self.has_record:
            self.leave_in(leaving := self._kv.atomic())
            with suppress(KvorumError):
                await leaving.use_headroom().commit(timeout=_LEAVE_SECONDS)
