"""How long the most expensive requests block the event loop of a node.

Each case runs on a new node in this process, without a network and without the client library. The
result is the most CPU time that one iteration of the event loop has used, and the CPU time of the
whole case. Other programs on the machine hardly change these times.
"""

import asyncio
import gc
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from itertools import islice
from pathlib import Path
from typing import Annotated
from unittest import mock

import typer

from kvorum import limits
from kvorum_node.embedded import EmbeddedNode
from kvorum_node.group.housekeeping import compact
from kvorum_node.watches import WatchStream
from kvorumpb.v1.command_pb2 import (
    Check,
    DeleteRangeOperation,
    KeyRange,
    ListOperation,
    Operation,
    RateLimit,
    RateLimitOperation,
)
from kvorumpb.v1.kv_pb2 import Call, IndexSelection, ListRequest, Reply, TxnRequest
from kvorumpb.v1.watch_pb2 import BeginWatch, WatchRequest
from tools.bench.figures import Row
from tools.support.commands import get, indexed, put, transaction

_HOUR_MS = 3_600_000


class Store:
    """A node, and the measurements of one case."""

    def __init__(self, embedded: EmbeddedNode, scale: float) -> None:
        self.embedded = embedded
        self.node = embedded._node
        self.longest_seconds = self.total_seconds = 0.0
        self.errors = 0
        self._scale = scale

    def times(self, count: int) -> range:
        return range(max(1, round(count * self._scale)))

    async def ask(self, calls: Sequence[Call]) -> None:
        """Pass the calls to the node in one message, and wait for their replies."""
        missing, done = len(calls), asyncio.Event()

        def answer(replies: Sequence[Reply]) -> None:
            nonlocal missing
            self.errors += sum(reply.HasField("error") for reply in replies)
            missing -= len(replies)
            if not missing:
                done.set()

        self.embedded.dispatch(calls, answer)
        await done.wait()

    async def write(self, operations: Iterable[Operation]) -> None:
        rest = iter(operations)
        while some := list(islice(rest, 1_000)):
            await self.ask([_txn(*some)])

    async def fill(self, count: int, *, ttl_ms: int = 0) -> None:
        await self.write(put(_key(number), ttl_ms=ttl_ms) for number in self.times(count))

    async def bury(self, count: int) -> None:
        """Leave the tombstones of this number of records."""
        await self.fill(count)
        for first in self.times(count)[::10_000]:
            await self.ask([_txn(_delete(first))])

    async def watch(self, count: int, **options: int) -> WatchStream:
        """A stream with this number of watches of all keys."""
        stream = self.embedded.open_watches()
        for number in self.times(count):
            await stream.handle(WatchRequest(begin=BeginWatch(watch_id=number, **options)))
            if number % 200 == 0:
                await stream.next()
        return stream

    async def measure(self, work: Awaitable[object]) -> None:
        began = last = time.thread_time()
        task = asyncio.ensure_future(work)
        while not task.done():
            await asyncio.sleep(0)
            now = time.thread_time()
            self.longest_seconds, last = max(self.longest_seconds, now - last), now
        self.total_seconds = last - began
        task.result()


def _key(number: int) -> bytes:
    return b"k%07d" % number


def _txn(*operations: Operation, checks: Iterable[Check] = ()) -> Call:
    return Call(txn=TxnRequest(transaction=transaction(*operations, checks=checks)))


def _delete(first: int) -> Operation:
    selected = KeyRange(start=_key(first), end=_key(first + 10_000))
    return Operation(delete_range=DeleteRangeOperation(range=selected))


def _list(first: int, limit: int = 1) -> Operation:
    return Operation(list=ListOperation(range=KeyRange(start=_key(first), end=b"l"), limit=limit))


def _page(**options: object) -> Call:
    return Call(list=ListRequest(page_size=limits.MAX_PAGE_RECORDS, **options))


async def read_over_tombstones(store: Store) -> None:
    await store.bury(30_000)
    await store.measure(store.ask([_txn(*map(_list, store.times(1_000)))]))


async def write_over_tombstones(store: Store) -> None:
    await store.bury(30_000)
    await store.measure(store.ask([_txn(put(b"z"), *map(_list, store.times(1_000)))]))


async def list_over_a_million_tombstones(store: Store) -> None:
    await store.bury(1_000_000)
    await store.measure(store.ask([_page(), _page(reverse=True)]))


async def lists_over_expired_records(store: Store) -> None:
    await store.fill(30_000, ttl_ms=_HOUR_MS)
    store.node.replica.group.clock.observe(store.node.replica.group.now_ms() + _HOUR_MS)
    await store.measure(store.ask([_txn(put(b"z"), *map(_list, store.times(30)))]))


async def ten_range_deletes(store: Store) -> None:
    await store.fill(100_000)
    await store.measure(store.ask([_txn(_delete(number)) for number in range(0, 100_000, 10_000)]))


async def largest_delete(store: Store) -> None:
    await store.fill(20_000, ttl_ms=_HOUR_MS)
    await store.measure(store.ask([_txn(_delete(0), _delete(10_000))]))


async def most_index_entries(store: Store) -> None:
    def records(version: bytes) -> Call:
        return _txn(
            *(
                put(key, entries=[indexed(str(n), version + key, unique=True) for n in range(64)])
                for key in map(_key, store.times(limits.MAX_TRANSACTION_OPERATIONS))
            )
        )

    await store.ask([records(b"old")])
    await store.measure(store.ask([records(b"new")]))


async def most_rate_limits(store: Store) -> None:
    def take(first: int) -> Operation:
        taken = [
            RateLimit(key=_key(n), algorithm=RateLimit.SLIDING_LOG, limit=9, window_ms=9, cost=1)
            for n in range(first * limits.MAX_RATE_LIMITS, (first + 1) * limits.MAX_RATE_LIMITS)
        ]
        return Operation(rate_limit=RateLimitOperation(limits=taken))

    await store.measure(store.ask([_txn(*map(take, store.times(1_024)))]))


async def many_large_transactions(store: Store) -> None:
    calls = [_txn(*(put(_key(n * 1_000 + m)) for m in range(1_000))) for n in store.times(100)]
    await store.measure(asyncio.gather(*(store.ask([call]) for call in calls)))


async def many_reading_transactions(store: Store) -> None:
    await store.fill(20_000)
    calls = [_txn(_list(0, 10_000), _list(10_000, 10_000)) for _ in store.times(20)]
    calls += [_txn(*(get(_key(n)) for n in range(1_000))) for _ in store.times(100)]
    await store.measure(store.ask(calls))


async def many_pages(store: Store) -> None:
    await store.fill(10_000)
    await store.measure(store.ask([_page() for _ in store.times(50)]))


async def many_counts(store: Store) -> None:
    await store.fill(100_000)
    await store.measure(store.ask([_page(count=True)] * limits.MAX_LONG_LISTS))


async def pages_at_a_revision(store: Store) -> None:
    await store.fill(10_000)
    revision = store.node.replica.group.machine.revision
    for _ in range(8):
        await store.fill(10_000)
    await store.measure(store.ask([_page(revision=revision, reverse=True)] * 4))


async def index_pages_beside_writes(store: Store) -> None:
    await store.write(put(_key(n), entries=[indexed("i", b"")]) for n in store.times(300_000))
    calls = [_page(index=IndexSelection(index="i"), count=count) for count in (False, True)]
    await store.measure(asyncio.gather(store.ask(calls), store.fill(5_000)))


async def range_delete_with_watches(store: Store) -> None:
    await store.fill(10_000)
    await store.watch(1_000)
    await store.measure(store.ask([_txn(_delete(0))]))


async def writes_with_most_watches(store: Store) -> None:
    stream = await store.watch(limits.MAX_WATCHES)

    async def work() -> None:
        await store.ask([_txn(put(_key(number))) for number in range(20)])
        last = list(stream._watches.values())[-1]
        while len(last.pending) < 20:  # noqa: ASYNC110 - there is no event for this
            await asyncio.sleep(0)
        await stream.next()
        stream.close()

    await store.measure(work())


async def watches_that_catch_up(store: Store) -> None:
    await store.bury(10_000)

    async def work() -> None:
        streams = [await store.watch(10, after_revision=0) for _ in store.times(50)]
        while store.node.replica.watches.behind_count:  # noqa: ASYNC110 - there is no event for this
            await asyncio.sleep(0)
        await asyncio.gather(*(stream.next() for stream in streams))

    await store.measure(work())


async def sweeps_and_compaction(store: Store) -> None:
    await store.fill(10_000, ttl_ms=_HOUR_MS)
    group = store.node.replica.group
    group.clock.observe(group.now_ms() + _HOUR_MS)

    async def work() -> None:
        await compact(group, group.machine.revision, deadline=float("inf"))
        while group.machine.swept < len(store.times(10_000)):  # noqa: ASYNC110 - no event either
            await asyncio.sleep(0.01)

    await store.measure(work())


type Case = Callable[[Store], Awaitable[None]]

CASES: Sequence[Case] = (
    read_over_tombstones,
    write_over_tombstones,
    list_over_a_million_tombstones,
    lists_over_expired_records,
    ten_range_deletes,
    largest_delete,
    most_index_entries,
    most_rate_limits,
    many_large_transactions,
    many_reading_transactions,
    many_pages,
    many_counts,
    pages_at_a_revision,
    index_pages_beside_writes,
    range_delete_with_watches,
    writes_with_most_watches,
    watches_that_catch_up,
    sweeps_and_compaction,
)


async def _measure(case: Case, directory: Path | None, scale: float) -> Row:
    store = Store(await EmbeddedNode.open(directory), scale)
    try:
        await case(store)
    finally:
        await store.embedded.close()
    return {
        "case": case.__name__,
        "longest_ms": round(1000 * store.longest_seconds),
        "total_ms": round(1000 * store.total_seconds),
        "errors": store.errors,
    }


async def scenario(
    cases: Annotated[list[str] | None, typer.Argument(help="Default: all.")] = None,
    *,
    memory: Annotated[bool, typer.Option(help="Use no RocksDB.")] = False,
    scale: Annotated[float, typer.Option(help="A factor for all sizes.")] = 1.0,
) -> AsyncIterator[Row]:
    by_name = {case.__name__: case for case in CASES}
    # No call may reach its deadline on a busy machine.
    with mock.patch.object(limits, "MAX_CALL_TIMEOUT_MS", _HOUR_MS):
        for name in cases or by_name:
            with tempfile.TemporaryDirectory() as directory:
                yield await _measure(by_name[name], None if memory else Path(directory), scale)
                gc.collect()  # Otherwise, the next case would pay for it.
