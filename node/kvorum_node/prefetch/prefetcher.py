"""Loads rows into the cache of an engine, in threads.

A *job* loads the rows of one read, or of some entries, in *rounds*. In a round, the event loop
collects rows that are not cached. It divides the rows of all jobs among the threads of a pool. The
next round begins when all its rows are loaded, so a large job takes turns with the other jobs.

A job ends when its rows are loaded, after an error, or at one of the limits below. In each case,
its caller continues, and reads the remaining rows in the event loop.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from math import ceil
from typing import Final, NamedTuple, Self

from kvorum import limits
from kvorum._base.protocol.declined import DECLINED
from kvorum.errors import KvorumError
from kvorum_node.load import DiskWaits
from kvorum_node.machine.steps import Steps
from kvorum_node.pacing import Pacer
from kvorum_node.prefetch.rows import Row
from kvorum_node.prefetch.threads import Threads
from kvorum_node.stats import Stats
from kvorum_node.storage.engine import Engine, RowKey

THREADS: Final = 16
"""With a latency of 1 ms, they load more rows than the event loop can use."""
MAX_WAIT_SECONDS: Final = 1.0
"""After this time, the event loop reads the rows itself. If the disk hangs, the node therefore
stops its heartbeats, and another node becomes the leader."""
MAX_JOB_BYTES: Final = limits.MAX_PAGE_BYTES
"""A page needs no more. A much larger job would push its own rows out of the cache."""
MAX_QUEUED_ROWS: Final = 256
"""For each thread of a pool."""

_BUDGET_PER_VALUE_THREAD: Final = 4 * limits.MAX_VALUE_BYTES
"""A thread has two copies of a value, whose size is not known before. In the worst case, these
threads therefore need half as much memory as the budget for messages."""
_MIN_ROWS_PER_THREAD: Final = 3
"""Waking a thread costs more CPU time than loading a row."""
_ROUND_ROWS_PER_THREAD: Final = 8

type _Wanted = list[tuple[_Job, Row]]


class _Pool:
    """The threads for one kind of rows. They start when they are first needed."""

    def __init__(self, threads: int, *, rows_per_thread: int) -> None:
        self.threads = Threads(threads)
        self._least_rows = threads * rows_per_thread
        self._most_rows = threads * _ROUND_ROWS_PER_THREAD
        self.rows_per_thread = rows_per_thread
        self.queued_rows = 0
        self.undivided: dict[Engine, _Wanted] = {}
        self.pacer = Pacer()
        """For the work of its jobs in the event loop."""

    def round_rows(self, taken_values: int) -> int:
        """Rounds of values begin small, because a few values can fill a page. They then double,
        because each round has to wait for the event loop."""
        return min(max(self._least_rows, taken_values), self._most_rows)


class _Found(NamedTuple):
    """What a job keeps of a row. The contents remain only in the cache."""

    size_bytes: int
    value: RowKey | None

    @classmethod
    def of(cls, row: Row, stored: bytes | None) -> Self:
        value = row.find_value(stored) if stored and row.find_value else None
        return cls(len(stored or b""), value)


class _Job:
    def __init__(
        self, engine: Engine, rows: Iterator[Row], pool: _Pool, then: Callable[[], None]
    ) -> None:
        self.engine, self.rows, self.pool = engine, rows, pool
        self.loop = asyncio.get_running_loop()
        self.loading_rows = self.taken_values = 0
        self._then: Callable[[], None] | None = then
        """None after the end of the job."""
        self._values = OrderedDict[RowKey, RowKey | None]()
        """The separate value of each record, once it is known. They keep the order of the records,
        because a page that is full ends before the later ones."""
        self._size_bytes = 0
        self._timer = self.loop.call_later(MAX_WAIT_SECONDS, self.end)

    @property
    def may_continue(self) -> bool:
        return self._then is not None and self._size_bytes < MAX_JOB_BYTES

    def expect(self, row: Row) -> None:
        if row.find_value is not None:
            self._values.setdefault(row.key)

    def add(self, row: Row, found: _Found) -> None:
        self._size_bytes += found.size_bytes
        if found.value is not None:
            self._values[row.key] = found.value

    def take_values(self) -> Iterator[Row]:
        while self._values:
            _, value = self._values.popitem(last=False)
            if value is not None:
                self.taken_values += 1
                yield Row(value)

    def end(self) -> None:
        then, self._then, self.rows = self._then, None, iter(())
        self._timer.cancel()
        if then is not None:
            then()


class Prefetcher:
    """The threads that all groups of a node share."""

    def __init__(self, message_bytes: int, stats: Stats) -> None:
        """`message_bytes` is the budget of the node for messages."""
        self.is_needed: Callable[[], bool] = DiskWaits().are_long
        """Whether `load` is worth its CPU time at present."""
        self._stats = stats
        self._reads = _Pool(THREADS, rows_per_thread=_ROUND_ROWS_PER_THREAD)
        self._entries = _Pool(THREADS, rows_per_thread=_ROUND_ROWS_PER_THREAD)
        """Entries must not queue behind reads, because all later calls wait for them."""
        threads = max(1, min(THREADS, message_bytes // _BUDGET_PER_VALUE_THREAD))
        self._values = _Pool(threads, rows_per_thread=1)

    def load(
        self,
        engine: Engine,
        rows: Iterator[Row],
        then: Callable[[], None],
        *,
        for_entries: bool = False,
    ) -> None:
        """Load the rows, and call `then` once. If they are cached, this can happen at once."""
        pool = self._entries if for_entries else self._reads
        pool.pacer.run(self._next_round(_Job(engine, rows, pool, then)))

    def close(self) -> None:
        """End the threads, after the reads that they have begun."""
        for pool in (self._reads, self._entries, self._values):
            pool.threads.close()

    def _next_round(self, job: _Job) -> Steps[None]:
        """Begin a round, or end the job. Values follow when all other rows are loaded."""
        with suppress(KvorumError):
            for rows, pool in ((job.rows, job.pool), (job.take_values(), self._values)):
                if missing := (yield from _uncached(job, rows, pool.round_rows(job.taken_values))):
                    self._submit(job, missing, pool)
                    return
        job.end()

    def _submit(self, job: _Job, rows: list[Row], pool: _Pool) -> None:
        threads = pool.threads.start()
        if pool.queued_rows >= threads * MAX_QUEUED_ROWS:
            job.end()
            return
        job.loading_rows = len(rows)
        pool.queued_rows += len(rows)
        if not pool.undivided:
            job.loop.call_soon(self._divide, pool, threads)
        pool.undivided.setdefault(job.engine, []).extend((job, row) for row in rows)

    def _divide(self, pool: _Pool, threads: int) -> None:
        """Give the rows of one iteration of the event loop to the threads."""
        loop = asyncio.get_running_loop()
        while pool.undivided:
            engine, wanted = pool.undivided.popitem()
            share = min(
                pool.rows_per_thread, max(_MIN_ROWS_PER_THREAD, ceil(len(wanted) / threads))
            )
            for first in range(0, len(wanted), share):
                some = wanted[first : first + share]
                pool.threads.post(partial(self._load_in_thread, loop, pool, engine, some))

    def _load_in_thread(
        self, loop: asyncio.AbstractEventLoop, pool: _Pool, engine: Engine, wanted: _Wanted
    ) -> None:
        found: list[_Found] = []
        with suppress(KvorumError):
            if any(job.may_continue for job, _ in wanted):
                rows = [row for _, row in wanted]
                found = list(
                    map(_Found.of, rows, engine.load([row.key for row in rows]), strict=False)
                )
        loop.call_soon_threadsafe(self._on_loaded, pool, wanted, found)

    def _on_loaded(self, pool: _Pool, wanted: _Wanted, found: list[_Found]) -> None:
        self._stats.prefetched_rows += len(found)
        pool.queued_rows -= len(wanted)
        if not found:
            for job, _ in wanted:
                job.end()
        for (job, row), one in zip(wanted, found, strict=False):
            job.add(row, one)
            job.loading_rows -= 1
            if not job.loading_rows:
                job.pool.pacer.run(self._next_round(job))


def _uncached(job: _Job, rows: Iterator[Row], most: int) -> Steps[list[Row]]:
    """Take rows until `most` of them are not in the cache, and return these."""
    missing: list[Row] = []
    while job.may_continue and len(missing) < most and (row := next(rows, None)):
        job.expect(row)
        stored = job.engine.get_cached(*row.key)
        if stored is DECLINED:
            missing.append(row)
        else:
            job.add(row, _Found.of(row, stored))
        yield
    return missing
