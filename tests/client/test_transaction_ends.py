"""Transactions that read before they write: how they end, and errors for wrong use."""

import asyncio
from collections.abc import AsyncIterator

import pytest

import kvorum
from kvorum import (
    KV,
    Compacted,
    Conflict,
    DeadlineExceeded,
    InvalidArgument,
    LimitExceeded,
    Transaction,
    limits,
    outside_transaction,
)
from kvorum._calls.deadline import MAX_PAUSE_SECONDS, _pause_seconds
from kvorum._calls.optimistic import RetryLoop
from kvorum.codecs import JSON
from kvorum.transaction import Attempts
from kvorumpb.v1.kv_pb2 import Call, Reply
from tests.support.client.transactions import Counted, value_of
from tests.support.eventually import eventually


@pytest.fixture
async def kv() -> AsyncIterator[KV]:
    async with kvorum.open("memory:") as kv:
        yield kv


# Ends


async def hopeless(kv: KV, txn: Transaction) -> None:
    await txn.get("a")
    with outside_transaction():
        await kv.put("a", "other")
    txn.put("a", "mine")


async def test_the_time_is_bounded(kv: KV) -> None:
    attempts = kv.transaction(attempts=1_000_000, timeout=0.3)
    with pytest.raises((Conflict, DeadlineExceeded)) as given_up:
        await attempts.run(lambda txn: hopeless(kv, txn))
    if isinstance(given_up.value, Conflict):
        assert "attempt" in str(given_up.value)
    assert await value_of(kv, "a") == "other"


async def test_a_body_that_runs_longer_than_the_timeout_writes_nothing(kv: KV) -> None:
    loop = asyncio.get_running_loop()

    async def body(txn: Transaction) -> None:
        txn.put("a", 1)
        end = loop.time() + 0.02
        await eventually(lambda: loop.time() > end)

    with pytest.raises(DeadlineExceeded, match="nothing was written") as late:
        await kv.transaction(timeout=0.01).run(body)
    assert late.value.maybe_applied is False
    assert await value_of(kv, "a") is None


def test_pauses_grow_and_are_bounded() -> None:
    for attempt in (1, 2, 10, 100, 10_000):
        assert 0 <= max(_pause_seconds(attempt) for _ in range(100)) <= MAX_PAUSE_SECONDS


async def test_a_cancelled_body_writes_nothing(kv: KV) -> None:
    reached = asyncio.Event()

    async def body(txn: Transaction) -> None:
        txn.put("a", 1)
        reached.set()
        await asyncio.Event().wait()

    task = asyncio.create_task(kv.transaction().run(body))
    await reached.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert await value_of(kv, "a") is None


async def test_a_transaction_that_is_cancelled_between_attempts_ends(kv: KV) -> None:
    counted = Counted(lambda txn: hopeless(kv, txn))
    task = asyncio.create_task(kv.transaction(attempts=1_000_000, timeout=60).run(counted))
    await eventually(lambda: counted.runs > 3)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert await value_of(kv, "a") == "other"


async def test_a_loop_is_refused_and_shows_run(kv: KV) -> None:
    with pytest.raises(InvalidArgument, match=r"await kv.transaction\(\).run\(body\)"):
        aiter(kv.transaction())  # type: ignore[arg-type]  # what is tested


def test_a_blocking_store_refuses_a_loop_and_an_asynchronous_body() -> None:
    async def body(txn: kvorum.SyncTransaction) -> None:
        txn.put("a", 1)

    with kvorum.open_sync("memory:") as kv:
        with pytest.raises(InvalidArgument, match=r"`kv.transaction\(\).run\(body\)"):
            iter(kv.transaction())  # type: ignore[call-overload]  # what is tested
        with pytest.raises(InvalidArgument, match="define it with `def`"):
            _ = kv.transaction().run(body)


async def test_no_attempt_begins_without_time_left() -> None:
    """The error is the conflict, and not that the time is over."""

    async def carry(call: Call, _seconds: float) -> Reply:
        reply = Reply()
        if call.HasField("get"):
            reply.get.revision = 1
        else:
            reply.txn.result.failed_check = 0
        return reply

    async def body(txn: Transaction) -> None:
        await txn.get("a")
        txn.put("a", 1)

    async def outcome() -> type[Exception]:
        loop = RetryLoop(carry, attempts=1_000_000, timeout_seconds=0.05)
        with pytest.raises((Conflict, DeadlineExceeded)) as ended:
            await Attempts(loop, JSON).run(body)
        return ended.type

    # A pause can last longer than intended, so one of them is enough.
    assert Conflict in [await outcome() for _ in range(10)]


async def test_a_revision_that_left_the_history_is_a_conflict() -> None:
    """The history was compacted while the body ran. The body runs again at a newer revision."""
    asked: list[Call] = []

    async def carry(call: Call, _seconds: float) -> Reply:
        asked.append(call)
        reply = Reply()
        match call.WhichOneof("request"):
            case "get" if call.get.revision == 7:
                raise Compacted("gone", revision=7, oldest_revision=9)
            case "get":
                reply.get.revision = 7 if len(asked) == 1 else 9
            case _:
                reply.txn.result.succeeded = True
                reply.txn.result.revision = 10
        return reply

    async def body(txn: Transaction) -> int:
        await txn.get("a")
        await txn.get("b")
        txn.put("c", 1)
        return counted.runs

    counted = Counted(body)
    loop = RetryLoop(carry, attempts=5, timeout_seconds=10)
    assert await Attempts(loop, JSON).run(counted) == 2
    assert [call.get.revision for call in asked if call.HasField("get")] == [0, 7, 0, 9]


# Wrong use


async def test_errors_describe_wrong_use(kv: KV) -> None:
    async def leak(txn: Transaction) -> Transaction:
        return txn

    used = kv.transaction()
    left = await used.run(leak)
    with pytest.raises(InvalidArgument, match="while its body runs"):
        left.put("a", 1)
    with pytest.raises(InvalidArgument, match="this transaction has ended"):
        await used.run(leak)
    for attempts in (0, -1, 1.5, True, "3"):
        with pytest.raises(InvalidArgument, match="attempts must be an int of at least 1"):
            kv.transaction(attempts=attempts)  # type: ignore[arg-type]  # what is tested
    with pytest.raises(InvalidArgument, match="timeout"):
        kv.transaction(timeout=0)


async def test_too_much_for_one_transaction(kv: KV) -> None:
    async def body(txn: Transaction) -> None:
        for number in range(limits.MAX_TRANSACTION_OPERATIONS):
            txn.put(f"k{number}", 0)
        await txn.get("a")

    with pytest.raises(LimitExceeded, match="MAX_TRANSACTION_OPERATIONS"):
        await kv.transaction().run(body)
    assert len(await kv.list()) == 0


async def test_the_result_of_a_commit_is_false_if_something_was_refused(kv: KV) -> None:
    assert await kv.atomic().check("a", exists=False).put("a", 1).otherwise().commit()
    assert not await kv.atomic().check("a", exists=False).put("a", 1).otherwise().commit()
    rules = kvorum.RateLimit("narrow", 1, 600), kvorum.RateLimit("wide", 5, 600)
    await kv.rate_limit(*rules)
    assert [bool(state) for state in await kv.rate_limit(*rules)] == [False, True]
