"""No request, and no number of requests, does much work in one iteration of the event loop.

The slices in these tests have no time, so each of them is one step. Work is counted in calls of the
functions that every row, record or watch needs.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from typing import Any

import pytest

from kvorum import limits
from kvorum.errors import DeadlineExceeded
from kvorum_node import pacing, validation
from kvorum_node.embedded import EmbeddedNode
from kvorum_node.machine.tables import Table
from kvorum_node.storage import memory
from kvorum_node.watches import stream
from kvorum_node.watches.watch import Watch
from kvorumpb.v1.command_pb2 import (
    Check,
    Command,
    CommandBatch,
    Compaction,
    DeleteRangeOperation,
    KeyRange,
    ListOperation,
    Operation,
    Sweep,
)
from kvorumpb.v1.kv_pb2 import STALE, Call, IndexSelection, ListRequest, Reply, TxnRequest
from kvorumpb.v1.watch_pb2 import BeginWatch, WatchRequest
from tests.support.eventually import eventually
from tests.support.node import calls
from tools.support.commands import get, indexed, put, transaction

pytestmark = pytest.mark.slow


MANY = 100
FEW = 25
KEYS = [b"k%03d" % number for number in range(MANY)]
STORED = KeyRange(start=b"k", end=b"l")
EXPIRED = KeyRange(start=b"x", end=b"y")


class Store:
    """A node in memory, with MANY records in STORED and as many expired ones in EXPIRED."""

    def __init__(self, embedded: EmbeddedNode, monkeypatch: pytest.MonkeyPatch) -> None:
        self.embedded = embedded
        self.node = embedded._node
        self._monkeypatch = monkeypatch
        self._work = 0

    async def ask(self, *asked: Call) -> list[Reply]:
        replies: list[Reply] = []
        self.embedded.dispatch(asked, replies.extend)
        await eventually(lambda: len(replies) == len(asked))
        assert not any(reply.HasField("error") for reply in replies), replies
        return replies

    async def in_small_steps[T](self, work: Awaitable[T]) -> T:
        """Check that the work is much in total, but little in each iteration."""
        self._monkeypatch.setattr(pacing, "SLICE_SECONDS", 0.0)
        self._monkeypatch.setattr("kvorum_node.storage.engine.COUNTED_ROWS", 3)
        self._monkeypatch.setattr("kvorum_node.machine.past.TURN_EVENTS", 3)
        for owner, names in (
            (Table, ("get", "put", "scan")),
            (memory._Scan, ("__next__",)),
            (validation, ("validate_put",)),
            (Watch, ("note", "forget")),
            (stream.WatchStream, ("_take_turn",)),
        ):
            for name in names:
                self._monkeypatch.setattr(owner, name, self._counted(getattr(owner, name)))
        task, by_iteration = asyncio.ensure_future(work), []
        while not task.done():
            await asyncio.sleep(0)
            by_iteration.append(self._work)
            self._work = 0
        assert max(by_iteration) <= FEW < MANY <= sum(by_iteration)
        return task.result()

    def _counted(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def counted(*arguments: object, **options: object) -> object:
            self._work += 1
            return function(*arguments, **options)

        return counted


@pytest.fixture
async def store(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Store]:
    monkeypatch.setattr("kvorum_node.group.housekeeping.Housekeeper._sweep", lambda _: None)
    store = Store(await EmbeddedNode.open(None), monkeypatch)
    await store.ask(txn(*(put(b"x" + key, ttl_ms=1) for key in KEYS)))
    store.node.replica.group.clock.observe(store.node.replica.group.now_ms() + 10)
    await store.ask(txn(*(put(key, entries=[indexed("i", key)]) for key in KEYS)))
    yield store
    await store.embedded.close()


def txn(*operations: Operation, checks: Sequence[Check] = ()) -> Call:
    return Call(txn=TxnRequest(transaction=transaction(*operations, checks=checks)))


def list_of(selected: KeyRange) -> Operation:
    return Operation(list=ListOperation(range=selected))


def delete_of(selected: KeyRange, limit: int = 0) -> Operation:
    return Operation(delete_range=DeleteRangeOperation(range=selected, limit=limit))


EMPTY_LISTS = [list_of(KeyRange(start=b"q", end=b"r"))] * MANY
"""In RocksDB, each of them can pass any number of tombstones."""

REQUESTS = {
    "empty lists": [txn(*EMPTY_LISTS)],
    "empty lists in a write": [txn(put(b"a"), *EMPTY_LISTS)],
    "list": [txn(list_of(STORED))],
    "list of expired records": [txn(put(b"a"), list_of(EXPIRED))],
    "range delete": [txn(delete_of(STORED))],
    "range delete of expired records": [txn(delete_of(EXPIRED))],
    "check of a range": [txn(put(b"a"), checks=[Check(range=STORED, version=1)])],
    "check of expired records": [txn(checks=[Check(range=EXPIRED, exists=False)])],
    "check of the history": [txn(checks=[Check(range=EXPIRED, unchanged_since=1)])],
    "gets": [txn(*map(get, KEYS))],
    "unique entries": [txn(*(put(key, entries=[indexed("u", key, unique=True)]) for key in KEYS))],
    "page": [Call(list=ListRequest())],
    "page at a revision": [Call(list=ListRequest(revision=1, reverse=True))],
    "page of an index": [Call(list=ListRequest(index=IndexSelection(index="i")))],
    "count": [Call(list=ListRequest(page_size=1, count=True))],
    "count by index": [
        Call(list=ListRequest(index=IndexSelection(index="i"), page_size=1, count=True))
    ],
    "many pages": [Call(list=ListRequest(page_size=10))] * 20,
    "many stale pages": [Call(list=ListRequest(page_size=10, consistency=STALE))] * 20,
    "many transactions": [txn(*map(get, KEYS[:10]))] * 20,
    "many gets": [calls.get(0, key) for key in KEYS],
    "many puts": [calls.put(0, key) for key in KEYS],
}


@pytest.mark.parametrize("name", REQUESTS)
async def test_requests_run_in_small_steps(store: Store, name: str) -> None:
    await store.in_small_steps(store.ask(*REQUESTS[name]))


@pytest.mark.parametrize(
    "command",
    [Command(sweep=Sweep(limit=MANY)), Command(compaction=Compaction(revision=2, limit=MANY))],
    ids=["sweep", "trimming"],
)
async def test_housekeeping_runs_in_small_steps(store: Store, command: Command) -> None:
    async def submit() -> None:
        batch = CommandBatch(commands=[command]).SerializeToString()
        deadline = asyncio.get_running_loop().time() + 60
        await store.node.replica.group.submit(batch, 1, deadline=deadline)

    await store.in_small_steps(submit())


async def test_calls_of_many_messages_share_a_slice_and_keep_their_order(store: Store) -> None:
    async def write() -> list[list[Reply]]:
        return await asyncio.gather(*(store.ask(calls.put(0, key)) for key in KEYS))

    revisions = [reply.put.revision for [reply] in await store.in_small_steps(write())]
    assert revisions == sorted(revisions)


@pytest.mark.parametrize("messages", [1, 6])
async def test_the_changes_in_an_entry_are_limited(
    store: Store, monkeypatch: pytest.MonkeyPatch, messages: int
) -> None:
    """An entry can pause, but all its changes reach the engine in one write."""
    monkeypatch.setattr(limits, "MAX_BATCH_CHANGES", 20)
    asked = [txn(delete_of(STORED, limit)) for limit in (10, 10, 10, 30, 5, 5)]
    group, size = store.node.replica.group, len(asked) // messages
    before = group.machine.applied
    await asyncio.gather(*(store.ask(*asked[at : at + size]) for at in range(0, 6, size)))
    assert group.machine.applied - before == 4


async def test_a_long_read_waits_for_memory_until_its_deadline(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    replies: list[Reply] = []
    with store.node.admission.replies.take(limits.MAX_REPLY_BYTES_UNDER_WAY):
        monkeypatch.setattr(pacing, "SLICE_SECONDS", 0.0)
        late, patient = txn(list_of(STORED)), txn(list_of(STORED))
        late.timeout_ms = 50
        store.embedded.dispatch([late, patient], replies.extend)
        await eventually(lambda: replies)
        assert [type(calls.error_of(reply)) for reply in replies] == [DeadlineExceeded]
    await eventually(lambda: len(replies) == 2)
    assert len(replies[1].txn.result.results[0].list.records) == MANY


@pytest.mark.parametrize("catches_up", [False, True])
async def test_many_watches_are_served_in_small_steps(store: Store, catches_up: bool) -> None:
    streams = [store.embedded.open_watches() for _ in range(MANY)]
    begin = BeginWatch(watch_id=1, key=KEYS[-1], after_revision=2)

    async def work() -> None:
        for one in streams:
            await one.handle(WatchRequest(begin=begin))
        if not catches_up:
            await store.ask(txn(delete_of(STORED)))
        await eventually(lambda: all(one._ready for one in streams))
        for response in await asyncio.gather(*(one.next() for one in streams)):
            assert response is not None
            assert [change.key for change in response.updates[1].changes.changes] == KEYS[-1:]

    if catches_up:
        await store.ask(txn(put(KEYS[-1])))
    await store.in_small_steps(work())


async def test_the_watches_of_a_closed_stream_end_in_small_steps(store: Store) -> None:
    watches = store.embedded.open_watches()
    for number in range(MANY):
        await watches.handle(WatchRequest(begin=BeginWatch(watch_id=number)))

    async def close() -> None:
        watches.close()
        await eventually(lambda: not store.node.replica.watches.count)

    await store.in_small_steps(close())


async def test_a_job_that_fails_does_not_stop_the_later_ones() -> None:
    pacer, done = pacing.Pacer(), []

    def job(*, fails: bool) -> Iterator[None]:
        yield
        if fails:
            pacer.run(job(fails=False))
            raise ZeroDivisionError
        done.append(True)

    with pytest.raises(ZeroDivisionError):
        pacer.run(job(fails=True))
    await eventually(lambda: done and pacer.is_idle)
