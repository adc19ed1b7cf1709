"""Transactions that read before they write: what they see, and which anomalies they prevent."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from kvorum import KV, Conflict, InvalidArgument, OutOfBounds, Transaction, outside_transaction
from tests.conformance.helpers import (
    HOUR,
    A,
    B,
    C,
    N,
    T,
    fill,
    keys,
    present,
    until_absent,
    value_of,
    values,
)
from tests.conformance.with_tasks import Barrier, concurrently


async def elsewhere(call: Callable[[], Awaitable[Any]]) -> Any:
    """Make a call as another client would, while a body runs."""
    with outside_transaction():
        return await call()


async def test_a_transaction_commits_after_its_body(kv: KV) -> None:
    await kv.put(A, 1)

    async def body(txn: Any) -> Any:
        txn.put(A, await value_of(txn, A) + 1)
        assert await value_of(txn, A) == 2
        txn.put(B, b"\xff", metadata=b"m", type="bytes")
        written = present(await txn.get(B, type="bytes"))
        assert (written.value, written.revision) == (b"\xff", 0)
        txn.delete(B)
        assert await txn.get(B) is None
        txn.add(N, 5)
        with pytest.raises(InvalidArgument, match=f"'{N}' cannot be read after add"):
            await txn.get(N)
        with pytest.raises(InvalidArgument, match=f"already written '{N}'"):
            txn.add(N, 5)
        with pytest.raises(InvalidArgument, match=f"written '{A}', which is in the range"):
            await txn.list(A)
        assert len(await txn.list(C)) == 0
        assert await elsewhere(lambda: value_of(kv, A)) == 1
        return txn

    txn = await kv.transaction().run(body)
    found = [(entry.key, entry.value, entry.revision) for entry in await kv.list()]
    assert found == [(A, 2, txn.revision), (N, 5, txn.revision)]


async def test_a_record_that_expires_after_the_first_read_is_found(kv: KV) -> None:
    await kv.atomic().put(A, 1).put(B, 2, ttl=HOUR).commit()

    async def body(txn: Transaction) -> None:
        await txn.get(A)
        await elsewhere(lambda: kv.touch(B, 0.01))
        await elsewhere(lambda: until_absent(kv, B))
        assert (await value_of(txn, B), values(await txn.list(T))) == (2, [1, 2])

    await kv.transaction(attempts=1).run(body)


async def test_no_update_is_lost(kv: KV) -> None:
    meeting, met = Barrier(4), []

    async def increment(txn: Transaction) -> int:
        value: int = (await value_of(txn, "n") or 0) + 1
        if len(met) < 4:  # All have read before the first one writes.
            met.append(value)
            await meeting.wait()
        txn.put("n", value)
        return value

    transactions = [kv.transaction() for _ in range(4)]
    assert sorted(await concurrently(lambda one: one.run(increment), transactions)) == [1, 2, 3, 4]
    assert await value_of(kv, "n") == 4
    with pytest.raises(InvalidArgument, match="this transaction has ended"):
        await transactions[0].run(increment)


async def test_a_change_of_what_was_read_repeats_the_body(kv: KV) -> None:
    """This prevents write skew and phantoms. A page covers only its part of the range."""
    await fill(kv, A, range(1, 5))
    await kv.put(B, 1)
    runs_after_write = {B: 2, C: 2, f"{A}3": 1, N: 1, f"{A}15": 2, f"{A}0": 2}
    unwritten: list[str] = []
    runs: list[Any] = []

    async def body(txn: Any) -> None:
        runs.append(txn)
        await txn.get(B), await txn.get(C), await txn.list(A, limit=2)
        if unwritten:
            await elsewhere(lambda: kv.put(unwritten.pop(), 0))
        txn.put(f"{T}result", 1)
        txn.add(N)  # An addition without a read causes no conflict.

    for written, expected in runs_after_write.items():
        runs.clear()
        unwritten.append(written)
        await kv.transaction().run(body)
        assert len(runs) == expected, written


async def test_all_reads_are_of_one_revision(kv: KV) -> None:
    await fill(kv, A, range(4))
    await kv.put(B, "old")

    async def only_read(txn: Transaction) -> list[object]:
        page = await txn.list(A, limit=2)
        await elsewhere(kv.atomic().put(f"{A}3", "new").put(B, "new").put(C, "new").commit)
        rest = await txn.list(A, limit=2, cursor=page.cursor)
        assert await txn.get(B) == await txn.get(B)
        return [*values(page), *values(rest), await value_of(txn, B), await value_of(txn, C)]

    assert await kv.transaction(attempts=1).run(only_read) == [0, 1, 2, 3, "old", None]


async def test_a_failed_transaction_writes_nothing(kv: KV) -> None:
    runs = []

    async def conflict(txn: Transaction) -> None:
        runs.append("conflict")
        await txn.get(A)
        await elsewhere(lambda: kv.put(A, "other"))
        txn.put(B, 1)

    async def fail(txn: Transaction) -> None:
        await conflict(txn)
        raise LookupError

    async def exceed(txn: Transaction) -> None:
        runs.append("exceed")
        txn.put(B, 1)
        txn.add(N, 2, max=1)

    with pytest.raises(LookupError):
        await kv.transaction().run(fail)
    with pytest.raises(OutOfBounds):
        await kv.transaction().run(exceed)
    with pytest.raises(Conflict, match=r"\(attempt 2 of 2\)") as given_up:
        await kv.transaction(attempts=2).run(conflict)
    assert (runs, given_up.value.key) == (["conflict", "exceed", "conflict", "conflict"], A)
    assert keys(await kv.list()) == [A]
