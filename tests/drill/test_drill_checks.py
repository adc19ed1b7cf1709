"""Shows that the checks of the drill can fail, with stores in memory and broken patterns."""

import asyncio
from unittest.mock import AsyncMock

import pytest

import kvorum
from kvorum import patterns
from tools.drill import report
from tools.drill.calls import Call, Caller
from tools.drill.report import Phase
from tools.drill.worker import FLAG, FLAG_IS_OFF, QUOTA, Expected, Worker

pytestmark = pytest.mark.slow


def worker_of(kv: kvorum.KV, calls: list[Call], expected: Expected) -> Worker:
    return Worker(kv, Caller("worker", calls, blocks=False), expected)


@pytest.mark.parametrize(
    ("broken", "result", "wrong"),
    [
        ("batch_put", None, "a page lacks the batch"),
        ("Cache.set", None, "a cache entry is lost"),
        ("Cache.invalidate", None, "the value was invalidated"),
        ("Collection.create", None, "the count is 0 instead of 1 to 1"),
        ("Counter.add", 2, "the count is 2 instead of 1 to 1"),
        ("Expiring.put", None, "an expiring entry is lost"),
        ("FeatureFlags.turn_on", None, FLAG_IS_OFF),
        ("RateLimiter.check", True, "a check above the limit was allowed"),
        ("RateLimiter.check", False, "a check below the limit was refused"),
        ("SessionStore.refresh", None, "a session is lost"),
    ],
)
async def test_a_broken_pattern_is_noticed(
    monkeypatch: pytest.MonkeyPatch, broken: str, result: object, wrong: str
) -> None:
    monkeypatch.setattr(f"kvorum.patterns.{broken}", AsyncMock(return_value=result))
    calls: list[Call] = []
    async with kvorum.open("memory:") as kv:
        await patterns.FeatureFlags(kv).turn_on(FLAG)
        worker = worker_of(kv, calls, Expected())
        for step in (worker.start, *worker.steps * (QUOTA + 1)):
            await step()
    assert [call.wrong for call in calls if call.wrong][:1] == [wrong]


async def test_a_split_brain_is_noticed() -> None:
    calls, expected = list[Call](), Expected()
    async with kvorum.open("memory:") as one, kvorum.open("memory:") as other:
        for kv in (one, other):
            worker = worker_of(kv, calls, expected)
            await worker.contend_for_entry(1)
            await worker.contend_for_lock()
        expected.holders.add("another worker")
        await worker_of(one, calls, expected).contend_for_lock()
    assert [call.wrong for call in calls if call.wrong] == [
        "an entry was computed twice",
        "the fencing token has not grown",
        "the lock has two holders",
    ]


def test_a_failed_call_is_a_finding() -> None:
    phase = Phase("kill", 0, 1)
    caller = Caller("worker", phase.calls, blocks=True)
    with kvorum.open_sync("memory:") as kv:
        worker = Worker(kv, caller, Expected())
    asyncio.run(caller.run(worker.use_counter()))
    [finding] = report.findings([phase])
    assert finding.startswith("1 x kill: Counter.add (worker): Closed")


def test_only_a_full_store_may_refuse_writes_and_nothing_may_be_left_behind() -> None:
    refused, lost = (Call("put", "old", 0, error=one) for one in ("QuotaExceeded", "Unavailable"))
    phases = [
        Phase("full", 0, 1, calls=[refused, lost], is_full=True),
        Phase("cut", 1, 2, calls=[refused], left_behind={"locks": 2, "jobs": 0}),
    ]
    assert report.findings(phases) == [
        "1 x full: put (old): Unavailable",
        "1 x cut: put (old): QuotaExceeded",
        "2 x cut: locks left behind",
    ]


def test_a_slow_call_belongs_to_the_phase_that_delayed_it_and_is_no_finding() -> None:
    phases = [Phase("no fault", 0, 5), Phase("freeze", 5, 10), Phase("return", 10, 15)]
    slow, late = Call("put", "old", 4.9, 10.1), Call("get", "last", 16, 17)
    report.assign([slow, late], phases)
    assert [phase.calls for phase in phases] == [[], [slow], [late]]
    assert "5.20 | put (old)" in report.table(phases)
    assert report.findings(phases) == []


@pytest.mark.parametrize(
    ("loses_leader", "began", "count"), [(True, 4.9, 0), (True, 6, 1), (False, 4.9, 1)]
)
def test_a_flag_may_be_off_only_if_the_leader_is_lost_during_the_loading(
    loses_leader: bool, began: float, count: int
) -> None:
    calls = [Call("is_enabled", "new", began, began + 2, wrong=FLAG_IS_OFF)]
    phase = Phase("freeze", 5, 10, loses_leader=loses_leader, calls=calls)
    assert len(report.findings([phase])) == count
