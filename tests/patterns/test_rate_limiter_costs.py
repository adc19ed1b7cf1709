"""Costs of rate limits: those that are too large, those in transactions, and corrected ones."""

from datetime import timedelta

import pytest

from kvorum import KV, Conflict, InvalidArgument, RateLimited, Transaction
from kvorum.model import Algorithm
from kvorum.patterns import RateLimiter

ALGORITHMS = pytest.mark.parametrize("algorithm", ["sliding_log", "sliding_counter", "gcra"])
YEAR = timedelta(days=365)


@ALGORITHMS
async def test_a_cost_above_the_limit_is_refused(memory: KV, algorithm: Algorithm) -> None:
    tokens = RateLimiter(memory, "tokens", limit=10, window=60, algorithm=algorithm)
    other = RateLimiter(memory, "other", limit=10, window=60)
    for cost in (11, 10**30):
        decisions = await RateLimiter.check_all([(other, "ann", 1), (tokens, "ann", cost)])
        assert (decisions.refused_by, decisions.is_too_large) == (("tokens",), True)
        assert (decisions.retry_after, decisions.tightest.more_after) == (60, 0)
    assert (await other.peek("ann")).remaining == 10
    assert not await tokens.acquire("ann", 11, wait=3600)
    with pytest.raises(InvalidArgument, match="ever allows"):
        await tokens.acquire("ann", 11)


async def test_a_refused_limit_fails_its_transaction(kv: KV) -> None:
    rule = RateLimiter(kv, "required", limit=1, window=YEAR).rule("ann")
    await kv.atomic().put("a", 1).rate_limit(rule).commit()

    async def body(txn: Transaction) -> None:
        txn.put("a", 2)
        txn.rate_limit(rule)

    for attempt in (
        kv.atomic().put("a", 2).rate_limit(rule).commit,
        kv.atomic().rate_limit(rule).commit,
        lambda: kv.transaction().run(body),
    ):
        with pytest.raises(RateLimited) as raised:
            await attempt()
        assert 0 < raised.value.retry_after <= YEAR.total_seconds()
    assert await kv.get_value("a") == 1
    result = await kv.atomic().put("a", 3).rate_limit(rule, required=False).commit()
    assert (result.results[1].allowed, await kv.get_value("a")) == (False, 3)


@ALGORITHMS
async def test_a_check_is_adjusted_once(kv: KV, algorithm: Algorithm) -> None:
    tokens = RateLimiter(kv, "adjusted", limit=100, window=YEAR, algorithm=algorithm)
    first, second, third = [await tokens.check("a:{b}\n", 30) for _ in range(3)]
    assert await tokens.adjust(first.receipt, -20)
    assert not await tokens.adjust(first.receipt, -10)
    assert (await tokens.peek("a:{b}\n")).remaining == 30
    assert await tokens.adjust(second.receipt, -1000)
    assert (await tokens.peek("a:{b}\n")).remaining == 60
    assert await tokens.adjust(third.receipt, 2**63 - 1)
    assert (await tokens.check("a:{b}\n")).retry_after > 3600


async def test_an_adjustment_is_a_part_of_its_transaction(memory: KV) -> None:
    tokens = RateLimiter(memory, "tokens", limit=100, window=YEAR)
    receipt = (await tokens.check("ann", 50)).receipt
    failing = memory.atomic().check("absent", exists=True)
    tokens.adjust_in(failing, receipt, -40)
    with pytest.raises(Conflict):
        await failing.commit()

    async def body(txn: Transaction) -> None:
        tokens.adjust_in(txn, receipt, -10)
        txn.add("runs")

    for _ in range(2):
        await memory.transaction().run(body)
    assert ((await tokens.peek("ann")).remaining, await memory.get_value("runs")) == (60, 2)


async def test_only_a_receipt_of_the_same_limit_is_accepted(memory: KV) -> None:
    tokens = RateLimiter(memory, "tokens", limit=1, window=60)
    others = (
        RateLimiter(memory, "other", limit=1, window=60),
        RateLimiter(memory, "tokens", limit=1, window=61),
        RateLimiter(memory, "tokens", limit=1, window=60, algorithm="gcra"),
    )
    for receipt in ("ann", *[(await other.check("ann")).receipt for other in others]):
        with pytest.raises(InvalidArgument, match="no receipt"):
            await tokens.adjust(receipt, -1)
    with pytest.raises(InvalidArgument, match="refused check"):
        await tokens.adjust((await tokens.check("ann", 2)).receipt, -1)


@ALGORITHMS
async def test_a_cost_of_0_is_refused_while_the_limit_is_overdrawn(
    memory: KV, algorithm: Algorithm
) -> None:
    tokens = RateLimiter(memory, "tokens", limit=1000, window=YEAR, algorithm=algorithm)
    calls = RateLimiter(memory, "calls", limit=10, window=YEAR)
    both = [(calls, "acme", 1), (tokens, "acme", 0)]
    for used in (600, 400, 400):  # A limit that is only used up still allows a free call.
        decisions = await RateLimiter.check_all(both)
        await tokens.adjust(decisions.decisions[1].receipt, used)
    refusal = await tokens.check("acme", cost=0)
    assert (refusal.allowed, refusal.receipt, refusal.is_too_large) == (False, "", False)
    assert 0 < refusal.retry_after <= refusal.more_after
    assert (await RateLimiter.check_all(both)).refused_by == ("tokens",)
    assert (await calls.peek("acme")).remaining == 7
