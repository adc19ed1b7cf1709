"""Rate limiters with all three algorithms: decisions, times, and cost."""

import asyncio
import math
import random
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import pairwise
from unittest.mock import patch
from uuid import UUID

import pytest

import kvorum
from kvorum import KV, InvalidArgument, LimitExceeded, limits
from kvorum.model import Algorithm
from kvorum.patterns import RateDecision, RateLimiter, RateStanding, rate_limiter, sync
from kvorum.patterns.shared import computed_windows
from tests.support.client.round_trips import RoundTrips
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.seeds import seeds

ALGORITHMS: tuple[Algorithm, ...] = ("sliding_log", "sliding_counter", "gcra")
EXACT: tuple[Algorithm, ...] = ("sliding_log", "gcra")
"""Algorithms that allow an exact number of events, within a window or as a burst."""
YEAR = timedelta(days=365)
"""No event ends during a test, and hardly ever a window of a sliding counter."""


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    """A different name for each test, because rate limits stay in a cluster after a test."""
    return str(request.node.name)


@pytest.mark.parametrize("algorithm", ALGORITHMS)
async def test_a_limit_allows_its_number_of_events(
    kv: KV, name: str, round_trips: RoundTrips, algorithm: Algorithm
) -> None:
    limiter = RateLimiter(kv, name, limit=3, window=YEAR, algorithm=algorithm)
    await kv.get("warm up")
    round_trips.reset()
    decisions = [await limiter.check("ann") for _ in range(5)]
    assert round_trips.count == 5
    assert [bool(one) for one in decisions] == [True, True, True, False, False]
    assert [one.remaining for one in decisions] == [2, 1, 0, 0, 0]
    assert all(one.limit == 3 and one.name == name for one in decisions)
    assert [one.retry_after > 0 for one in decisions] == [False, False, False, True, True]
    assert all(0 < one.reset_after <= 2 * YEAR.total_seconds() for one in decisions)
    assert await limiter.check("bob"), "another identifier has its own"


async def test_times_are_log_time(kv: KV, name: str) -> None:
    limiter = RateLimiter(kv, name, limit=3, window=60)
    await kv.put("a", 1)
    entry = await kv.get("a")
    decision = await limiter.check("ann")
    after = await kv.put("a", 2)
    later = await kv.get("a")
    assert entry is not None
    assert later is not None
    assert later.revision == after
    at = decision.reset_at - timedelta(seconds=decision.reset_after)
    assert entry.updated_at <= at <= later.updated_at
    assert decision.reset_after == 60


@pytest.mark.parametrize("algorithm", EXACT)
async def test_of_200_at_once_exactly_100_pass(kv: KV, name: str, algorithm: Algorithm) -> None:
    limiter = RateLimiter(kv, name, limit=100, window=YEAR, algorithm=algorithm)
    decisions = await asyncio.gather(*(limiter.check("ann") for _ in range(200)))
    assert sum(map(bool, decisions)) == 100
    assert sorted(one.remaining for one in decisions if one) == list(range(100))


@pytest.mark.parametrize("algorithm", ALGORITHMS)
async def test_a_cost_is_taken_completely_or_not_at_all(
    kv: KV, name: str, algorithm: Algorithm
) -> None:
    limiter = RateLimiter(kv, name, limit=10, window=YEAR, algorithm=algorithm)
    assert (await limiter.check("ann", 8)).remaining == 2
    refused = await limiter.check("ann", cost=3)
    assert (refused.allowed, refused.remaining) == (False, 2)
    assert (await limiter.check("ann", cost=2)).remaining == 0
    for cost in (-1, True):
        with pytest.raises(InvalidArgument):
            await limiter.check("ann", cost=cost)


async def test_gcra_spaces_events_after_a_burst(kv: KV, name: str) -> None:
    limiter = RateLimiter(kv, name, limit=365, window=YEAR, algorithm="gcra", burst=2)
    decisions = [await limiter.check("ann") for _ in range(3)]
    assert [bool(one) for one in decisions] == [True, True, False]
    assert 0 < decisions[2].retry_after <= 24 * 3600


@pytest.mark.parametrize("algorithm", ALGORITHMS)
async def test_peek_takes_nothing(
    kv: KV, name: str, round_trips: RoundTrips, algorithm: Algorithm
) -> None:
    limiter = RateLimiter(kv, name, limit=5, window=YEAR, algorithm=algorithm)
    await limiter.check("ann", 2)
    round_trips.reset()
    standing = await limiter.peek("ann")
    assert round_trips.count == 1
    assert type(standing) is RateStanding
    assert (standing.name, standing.limit, standing.remaining) == (name, 5, 3)
    assert standing.reset_after > 0
    assert (await limiter.peek("ann")).remaining == 3
    assert (await limiter.peek("nobody")).reset_after == 0


@pytest.mark.parametrize("algorithm", ALGORITHMS)
async def test_a_reset_forgets_one_identifier(kv: KV, name: str, algorithm: Algorithm) -> None:
    limiter = RateLimiter(kv, name, limit=1, window=YEAR, algorithm=algorithm)
    for who in ("ann", "bob"):
        await limiter.check(who)
    await limiter.reset("ann")
    assert await limiter.check("ann")
    assert not await limiter.check("bob")


async def test_several_limits_are_taken_from_together_or_not_at_all(
    kv: KV, name: str, round_trips: RoundTrips
) -> None:
    users = RateLimiter(kv, "user" + name, limit=10, window=YEAR)
    addresses = RateLimiter(kv, "ip" + name, limit=2, window=3600, algorithm="gcra")
    await kv.get("warm up")
    round_trips.reset()
    checks = [(users, "ann", 3), (addresses, "::1", 1)]
    first = await RateLimiter.check_all(checks)
    assert round_trips.count == 1
    assert first
    assert first.refused_by == ()
    assert first.retry_after == 0
    assert [one.remaining for one in first.decisions] == [7, 1]
    assert first.tightest.name == "ip" + name
    await RateLimiter.check_all(checks)
    refused = await RateLimiter.check_all(checks)
    assert not refused
    assert refused.refused_by == ("ip" + name,)
    assert 0 < refused.retry_after <= 1800
    assert refused.tightest == refused.decisions[1]
    assert [one.allowed for one in refused.decisions] == [True, False]
    assert (await users.peek("ann")).remaining == 4, "a refusal takes from no limit"


async def test_each_window_and_algorithm_of_a_name_holds(kv: KV, name: str) -> None:
    limiters = [
        RateLimiter(kv, name, limit=5, window=window, algorithm=algorithm)
        for window in (YEAR, YEAR / 2)
        for algorithm in ALGORITHMS
    ]
    decisions = await asyncio.gather(*(limiter.check("ann") for limiter in limiters * 8))
    assert [sum(map(bool, decisions[first::6])) for first in range(6)] == [5] * 6
    await limiters[0].reset("ann")
    assert [bool(await one.check("ann")) for one in reversed(limiters)] == [False] * 5 + [True]


async def test_a_computed_window_is_refused(memory: KV, name: str) -> None:
    for customer in range(20):  # Each customer may have another window.
        limiter = RateLimiter(memory, name, limit=1, window=600 + customer)
        assert [bool(await limiter.check(customer)) for _ in range(2)] == [True, False]
    computed = [RateLimiter(memory, name, limit=1, window=3600 - passed) for passed in range(17)]
    for limiter in computed[:-1]:
        await limiter.check("ann")
    with pytest.raises(InvalidArgument, match="use a constant window"):
        await computed[-1].check("ann")
    assert not await computed[0].check("ann")
    with patch.object(computed_windows, "monotonic", return_value=math.inf):  # They have ended.
        assert await computed[-1].check("ann")


async def test_a_burst_limit_is_checked_together_with_a_long_one(kv: KV, name: str) -> None:
    burst = RateLimiter(kv, name, limit=10, window=0.001)
    yearly = RateLimiter(kv, name, limit=3, window=YEAR)
    longest = "a" * (limits.MAX_KEY_BYTES - len(f"rate_limit:{name}:"))
    for number in range(6):
        decisions = await RateLimiter.check_all([(burst, longest, 1), (yearly, longest, 1)])
        assert decisions.allowed is (number < 3)


async def test_checks_that_cannot_be_made_together_are_refused(
    kv: KV, name: str, memory: KV
) -> None:
    here = RateLimiter(kv, name, limit=1, window=1)
    there = RateLimiter(memory, "api", limit=1, window=1)
    for checks in ([], [(here, "a", 1), (there, "a", 1)], [(here, "a", 1), (here, "a", 1)]):
        with pytest.raises(InvalidArgument):
            await RateLimiter.check_all(checks)
    with pytest.raises(LimitExceeded):
        await RateLimiter.check_all([(here, f"{at}", 1) for at in range(17)])
    assert await here.check("a")


async def test_rate_limits_are_not_records_and_are_deleted(kv: KV, name: str) -> None:
    limiter = RateLimiter(kv, name, limit=2, window=0.02)
    assert (await limiter.check("ann")).reset_after == 0.02
    assert (await kv.list("")).entries == ()
    async with asyncio.timeout(DEADLINE_SECONDS):
        while (await limiter.peek("ann")).remaining < 2:  # noqa: ASYNC110 - log time sets no event
            await asyncio.sleep(0.005)


async def test_identifiers_can_be_any_text_and_are_separate(kv: KV, name: str) -> None:
    limiter = RateLimiter(kv, name, limit=1, window=YEAR)
    for identifier in ("a", "a:b", "a%3Ab", "a\0", "ü", " "):
        assert await limiter.check(identifier)


def test_invalid_arguments_are_refused(memory: KV) -> None:
    with pytest.raises(InvalidArgument):
        RateLimiter(memory, "a:b", limit=1, window=1)
    with pytest.raises(InvalidArgument):
        RateLimiter(memory, "a", limit=0, window=1)
    with pytest.raises(InvalidArgument):
        RateLimiter(memory, "a", limit=1, window=0)
    with pytest.raises(InvalidArgument):
        RateLimiter(memory, "a", limit=1, window=1, burst=1)
    with pytest.raises(InvalidArgument):
        RateLimiter(memory, "a", limit=1, window=1, algorithm="x")  # type: ignore[arg-type]  # no algorithm
    with pytest.raises(LimitExceeded):
        RateLimiter(memory, "a", limit=limits.MAX_SLIDING_LOG_LIMIT + 1, window=1)
    with pytest.raises(LimitExceeded):
        RateLimiter(memory, "a", limit=1, window=timedelta(days=367))


@dataclass
class Log:
    """A model of the sliding log: a list of all events."""

    limit: int
    window: timedelta
    taken: list[tuple[datetime, int]]

    def used(self, at: datetime) -> int:
        return sum(cost for when, cost in self.taken if when > at - self.window)

    def decide(self, at: datetime, cost: int) -> tuple[bool, int, float, float]:
        """Return allowed, remaining, retry_after and reset_after. Times are in seconds."""
        allowed = self.used(at) + cost <= self.limit
        if allowed:
            self.taken.append((at, cost))
        ends = sorted(when + self.window for when, _ in self.taken if when > at - self.window)
        room = [at, *ends]
        retry_at = at if allowed else next(t for t in room if self.used(t) + cost <= self.limit)
        remaining = self.limit - self.used(at)
        return allowed, remaining, (retry_at - at).total_seconds(), (room[-1] - at).total_seconds()


@seeds(3)
async def test_a_sliding_log_equals_its_model(kv: KV, name: str, seed: int) -> None:
    """The model uses the times at which the store has decided. They follow from its answers."""
    chance = random.Random(seed)
    limiter = RateLimiter(kv, name, limit=8, window=0.05)
    model = Log(8, timedelta(seconds=0.05), [])
    passed = refused = 0
    while passed < 30 or refused < 10:
        cost = chance.choice((1, 1, 1, 2, 8))
        decision: RateDecision = await limiter.check("ann", cost)
        at = decision.reset_at - timedelta(seconds=decision.reset_after)
        expected = model.decide(at, cost)
        told = (decision.allowed, decision.remaining, decision.retry_after, decision.reset_after)
        assert told == expected
        passed += decision.allowed
        refused += not decision.allowed
        await asyncio.sleep(chance.choice((0, 0, 0, 0.002, 0.01)))


async def test_a_refusal_changes_nothing() -> None:
    """After many refusals, the limit is available again as early as after one."""
    async with kvorum.open("memory:") as kv:
        limiter = RateLimiter(kv, "api", limit=1, window=60)
        first = await limiter.check("ann")
        refused = [await limiter.check("ann") for _ in range(100)]
        assert {one.reset_at for one in refused if not one} == {first.reset_at}


@pytest.mark.parametrize("user", [0, UUID(int=42)])
async def test_an_id_has_the_limit_of_its_text(kv: KV, user: int | UUID) -> None:
    limiter = RateLimiter(kv, "api", limit=1, window=YEAR)
    assert await limiter.check(str(user))
    assert not await limiter.check(user)
    with pytest.raises(InvalidArgument, match="bool"):
        await limiter.check(True)


@pytest.mark.parametrize("algorithm", ALGORITHMS)
async def test_peek_predicts_a_check(kv: KV, algorithm: Algorithm) -> None:
    limiter = RateLimiter(kv, "login", limit=2, window=YEAR, algorithm=algorithm)
    for expected in (True, True, False):
        standing = await limiter.peek("ann")
        assert standing.allowed is bool(standing) is bool(await limiter.check("ann")) is expected


@pytest.mark.parametrize("partitions", [0, 2])
async def test_concurrent_callers_acquire_one_after_the_other(memory: KV, partitions: int) -> None:
    await memory.namespaces.create("shop", partitions=partitions)
    limiter = RateLimiter(memory.namespace("shop"), "api", limit=2, window=0.02)
    decisions = await asyncio.gather(*(limiter.acquire(42, 2) for _ in range(5)))
    assert all(decisions)
    for earlier, later in pairwise(sorted(decision.reset_at for decision in decisions)):
        assert later - earlier >= timedelta(seconds=0.02)


async def test_acquire_sleeps_for_retry_after_only_if_that_fits_into_its_wait(kv: KV) -> None:
    async def sleep(_: KV, seconds: float) -> None:
        pauses.append(seconds)
        await limiter.reset("ann")

    limiter, pauses = RateLimiter(kv, "api", limit=1, window=YEAR), list[float]()
    with patch.object(rate_limiter, "sleep_while_open", sleep):
        decisions = [await limiter.acquire("ann", wait=wait) for wait in (0, 0, YEAR / 2, YEAR * 2)]
    assert list(map(bool, decisions)) == [True, False, False, True]
    assert pauses == [pytest.approx(YEAR.total_seconds(), abs=DEADLINE_SECONDS)]


async def test_a_blocking_acquire_ends_with_its_store() -> None:
    spy = patch.object(rate_limiter, "sleep_while_open", wraps=rate_limiter.sleep_while_open)
    with spy as sleep, kvorum.open_sync("memory:") as kv:
        limiter = sync.RateLimiter(kv, "api", limit=1, window=YEAR)
        assert limiter.acquire("ann")
        waiting = asyncio.create_task(asyncio.to_thread(limiter.acquire, "ann"))
        await eventually(lambda: sleep.called)
    with pytest.raises(kvorum.Closed):
        await waiting
