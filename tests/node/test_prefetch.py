"""Threads load the rows of calls and entries, and no result depends on them."""

import asyncio
import threading
from collections.abc import AsyncIterator, Sequence
from unittest.mock import patch

import pytest

from kvorum._base.protocol.declined import DECLINED, Declined
from kvorum.errors import InvalidCursor, StorageError
from kvorum.limits import MIB
from kvorum_node.budget import DEFAULT_BUDGET_BYTES
from kvorum_node.prefetch import prefetcher as prefetching
from kvorum_node.prefetch.prefetcher import THREADS, Prefetcher
from kvorum_node.requests.dispatch import Dispatcher
from kvorum_node.stats import Stats
from kvorum_node.storage.engine import Family, RowKey
from kvorum_node.storage.layout import MIN_APART_BYTES
from kvorum_node.storage.memory import MemoryEngine
from kvorumpb.v1.command_pb2 import (
    Check,
    Command,
    CommandBatch,
    Operation,
    RateLimit,
    RateLimitOperation,
    Sweep,
)
from kvorumpb.v1.kv_pb2 import STALE, Call, IndexSelection, ListRequest, Reply, TxnRequest
from tests.support.eventually import eventually
from tests.support.node.calls import add, ask, ask_one, create_replies, error_of, get, put
from tests.support.node.driven_node import NEVER_SECONDS, DrivenNode
from tools.support import commands

KEYS = [b"k%03d" % number for number in range(300)]


class ColdEngine(MemoryEngine):
    """Only the rows that `load` has read are cached."""

    def __init__(self) -> None:
        super().__init__()
        self.cached: set[RowKey] = set()
        self.misses: list[RowKey] = []
        """The rows for which the event loop would have waited."""
        self.loads: list[Sequence[RowKey]] = []
        self.may_load = threading.Event()
        self.may_load.set()
        self.fails = False

    def get(self, family: Family, key: bytes) -> bytes | None:
        if (family, key) not in self.cached:
            self.misses.append((family, key))
        return super().get(family, key)

    def get_cached(self, family: Family, key: bytes) -> bytes | Declined | None:
        return self.get(family, key) if (family, key) in self.cached else DECLINED

    def load(self, rows: Sequence[RowKey]) -> list[bytes | None]:
        found = [MemoryEngine.get(self, *row) for row in rows]
        self.loads.append(rows)
        self.may_load.wait()
        if self.fails:
            raise StorageError("the disk has failed")
        self.cached.update(rows)
        return found


class ColdNode(DrivenNode):
    def __init__(self) -> None:
        self.engine, self.prefetcher = ColdEngine(), Prefetcher(DEFAULT_BUDGET_BYTES, Stats())
        super().__init__(voters=1, state=self.engine, prefetcher=self.prefetcher)
        self.dispatcher = Dispatcher(self.group)

    async def store(self, *operations: Operation) -> None:
        """Write without prefetching, and switch it on."""
        self.prefetcher.is_needed = lambda: False
        await self.submit(*operations)
        self.engine.misses.clear()
        self.prefetcher.is_needed = lambda: True

    def start(self, *calls: Call) -> list[Reply]:
        replies: list[Reply] = []
        self.dispatcher.dispatch(calls, lambda some: replies.extend(create_replies(some)))
        return replies


@pytest.fixture
async def node(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ColdNode]:
    monkeypatch.setattr(prefetching, "MAX_WAIT_SECONDS", NEVER_SECONDS)
    async with ColdNode() as node:
        await eventually(lambda: node.leads)
        large = commands.put(b"large", bytes(MIN_APART_BYTES))
        await node.store(large, *(indexed_put(key, b"1") for key in KEYS))
        yield node
        node.engine.may_load.set()
    node.prefetcher.close()


def indexed_put(key: bytes, value: bytes, index: str = "i", *, unique: bool = False) -> Operation:
    operation = commands.put(key, value)
    operation.put.index_entries.add(index=index, unique=unique)
    return operation


def txn(*operations: Operation, checks: Sequence[Check] = ()) -> Call:
    return Call(txn=TxnRequest(transaction=commands.transaction(*operations, checks=checks)))


def find(index: str = "i", size: int = 0, token: str = "") -> Call:
    return Call(
        list=ListRequest(index=IndexSelection(index=index), page_size=size, page_token=token)
    )


def list_one(key: bytes, *, keys_only: bool) -> Call:
    call = Call(list=ListRequest(keys_only=keys_only))
    call.list.range.start, call.list.range.end = key, key + b"\0"
    return call


LIMIT = RateLimit(key=b"limit", algorithm=RateLimit.GCRA, limit=5, window_ms=1000, cost=1)


@pytest.mark.parametrize(
    ("call", "rows"),
    [
        pytest.param(get(0, b"k000"), 1, id="get"),
        pytest.param(get(0, b"large"), 2, id="separate value"),
        pytest.param(list_one(b"large", keys_only=True), 1, id="exists"),
        pytest.param(list_one(b"absent", keys_only=True), 1, id="does not exist"),
        pytest.param(list_one(b"large", keys_only=False), 2, id="list of one key"),
        pytest.param(txn(*map(commands.get, KEYS)), len(KEYS), id="batch"),
        pytest.param(put(0, b"large"), 1, id="put"),
        pytest.param(txn(commands.add(b"k000"), checks=[commands.exists(b"k001")]), 2, id="check"),
        pytest.param(txn(indexed_put(b"new", b"", unique=True)), 2, id="unique entry"),
    ],
)
async def test_threads_load_exactly_the_rows_of_a_call(
    node: ColdNode, call: Call, rows: int
) -> None:
    assert not (await ask_one(node.dispatcher, call)).HasField("error")
    assert (node.engine.misses, len(node.engine.cached)) == ([], rows)


async def test_a_list_of_one_key_needs_no_scan(node: ColdNode) -> None:
    with patch.object(node.engine, "scan", wraps=node.engine.scan) as scan:
        reply = await ask_one(node.dispatcher, list_one(b"k000", keys_only=False))
    assert [(record.key, record.value) for record in reply.list.records] == [(b"k000", b"1")]
    assert Family.DATA not in [call.args[0] for call in scan.mock_calls]


async def test_each_page_of_an_index_is_loaded(node: ColdNode) -> None:
    first = await ask_one(node.dispatcher, find(size=10))
    await ask_one(node.dispatcher, find(size=10, token=first.list.next_page_token))
    assert (node.engine.misses, len(node.engine.cached)) == ([], 21)
    assert isinstance(error_of(await ask_one(node.dispatcher, find(token="wrong"))), InvalidCursor)


async def test_the_rows_of_rate_limits_and_sweeps_are_loaded(node: ColdNode) -> None:
    await node.store(commands.touch(b"k000", 5))
    await node.submit(Operation(rate_limit=RateLimitOperation(limits=[LIMIT])))
    node.clock_ms += 10
    await node.group.advance_time(deadline=node.now + NEVER_SECONDS)
    assert (node.engine.misses, node.group.machine.swept) == ([], 1)


async def test_the_sweeps_of_one_job_load_different_rows(node: ColdNode) -> None:
    await node.store(*(commands.touch(key, 5) for key in KEYS[:6]))
    node.clock_ms += 10
    batch = CommandBatch(commands=[Command(sweep=Sweep(limit=2))] * 3)
    await node.group.submit(batch.SerializeToString(), 3, deadline=node.now + NEVER_SECONDS)
    assert (node.engine.misses, node.group.machine.swept) == ([], 6)


async def test_loads_overlap_and_delay_no_other_call(node: ColdNode) -> None:
    """The reads return the write that has overtaken them, and not what the threads have found."""
    await ask_one(node.dispatcher, get(0, b"hot"))
    node.engine.loads.clear()
    node.engine.may_load.clear()
    replies = node.start(*(get(1, key) for key in KEYS), get(2, b"hot"))
    await eventually(lambda: len(node.engine.loads) == THREADS and replies)
    assert [reply.id for reply in replies] == [2]
    await node.store(*(commands.put(key, b"new") for key in KEYS))
    node.submit(commands.put(b"cold"))
    await eventually(lambda: len(node.engine.loads) == THREADS + 1)
    node.engine.may_load.set()
    await eventually(lambda: len(replies) > len(KEYS))
    assert {reply.get.record.value for reply in replies[1:]} == {b"new"}


async def test_entries_keep_their_order_and_the_driver_rests(node: ColdNode) -> None:
    node.engine.may_load.clear()
    first = node.submit(commands.put(b"k000", b"5"))
    await eventually(lambda: node.engine.loads)
    node.prefetcher.is_needed = lambda: False
    second = node.submit(commands.add(b"k000"))
    await node.settle()
    await eventually(lambda: not node.driver._busy)
    assert (first.done(), second.done()) == (False, False)
    node.engine.may_load.set()
    assert (await second)[0].results[0].add.value == 6


@pytest.mark.parametrize("trouble", ["error", "hang", "full queue", "no threads"])
async def test_calls_succeed_if_their_rows_are_not_loaded(
    node: ColdNode, monkeypatch: pytest.MonkeyPatch, trouble: str
) -> None:
    node.engine.fails = trouble == "error"
    if trouble != "error":
        node.engine.may_load.clear()
        monkeypatch.setattr(
            prefetching, "MAX_QUEUED_ROWS" if trouble == "full queue" else "MAX_WAIT_SECONDS", 0
        )
    if trouble == "no threads":
        node.prefetcher.close()
    await ask(node.dispatcher, add(0, b"k000"))
    assert (await ask_one(node.dispatcher, get(0, b"k000"))).get.record.value == b"2"


async def test_little_more_than_a_page_of_large_values_is_loaded(node: ColdNode) -> None:
    """These are the first values, even if a later record is found before theirs."""
    await node.store(*(indexed_put(key, bytes(MIB), "large") for key in KEYS[:10]))
    await ask_one(node.dispatcher, txn(checks=[commands.exists(KEYS[9])]))
    await ask_one(node.dispatcher, find("large"))
    assert [len(rows) for rows in node.engine.loads if rows[0][0] is Family.VALUE] == [1] * 4
    assert node.engine.misses == []


async def test_many_small_values_need_few_rounds(node: ColdNode) -> None:
    await node.store(*(commands.put(key, bytes(MIN_APART_BYTES)) for key in KEYS[:50]))
    with patch.object(node.prefetcher, "_submit", wraps=node.prefetcher._submit) as submit:
        await ask_one(node.dispatcher, txn(*map(commands.get, KEYS[:50])))
    assert [len(call.args[1]) for call in submit.mock_calls] == [50, 2, 2, 4, 8, 16, 16, 2]


async def test_a_stale_read_may_load_for_most_of_its_time(node: ColdNode) -> None:
    call, loop = get(0, b"k000"), asyncio.get_running_loop()
    call.get.consistency, call.timeout_ms = STALE, 1000
    with patch.object(loop, "time", return_value=loop.time()) as time:
        replies = node.start(call)
        time.return_value += 0.8
        while not replies:  # noqa: ASYNC110 - the clock stands still
            await asyncio.sleep(0)
    assert replies[0].get.record.value == b"1"


async def test_a_long_read_starts_to_prefetch_when_it_has_waited_for_the_disk(
    node: ColdNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum_node.requests.reads.begin_slice", lambda: lambda: True)
    node.prefetcher.is_needed = lambda: len(node.engine.misses) >= 3
    assert len((await ask_one(node.dispatcher, find())).list.records) == len(KEYS)
    assert len(node.engine.misses) == 3


async def test_closing_waits_for_the_reads_that_have_not_started(node: ColdNode) -> None:
    node.engine.may_load.clear()
    replies = node.start(get(0, b"k000"))
    await eventually(lambda: node.engine.loads)
    closing = asyncio.create_task(node.dispatcher.close())
    await node.settle()
    assert not closing.done()
    node.engine.may_load.set()
    await closing
    await eventually(lambda: replies)
