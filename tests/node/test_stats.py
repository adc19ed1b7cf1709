"""Tests the counters of a node: histograms, calls by result, batches, and round trips."""

import asyncio
from collections.abc import Iterable

import pytest

from kvorum.errors import Code
from kvorum_node.peers import round_trips as round_trips_module
from kvorum_node.peers.round_trips import RoundTrips
from kvorum_node.requests.dispatch import Dispatcher
from kvorum_node.requests.message import Answer
from kvorum_node.stats import SECONDS, Calls, GroupStats, Histogram, Stats, timed
from kvorumpb.v1.kv_pb2 import Call, GetRequest, ListRequest, PutRequest
from kvorumpb.v1.raft_pb2 import PeerNotice
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.calls import execute
from tests.support.node.driven_node import DrivenNode
from tests.support.node.served import put_call

# Histograms.


def test_a_histogram_counts_each_value_where_it_belongs() -> None:
    histogram = Histogram((1.0, 2.0, 4.0))
    for value in (0.5, 1.0, 1.5, 4.0):
        histogram.observe(value)
    histogram.observe(9.0, 3)
    assert histogram.counts == [2, 1, 1]
    assert (histogram.count, histogram.total) == (7, 34.0)


def test_the_bounds_of_times_are_those_that_are_documented() -> None:
    assert [f"{bound:g}" for bound in (SECONDS[0], SECONDS[1], SECONDS[-1])] == [
        "0.0001",
        "0.0002",
        "13.1072",
    ]
    assert list(SECONDS) == sorted(SECONDS)


def test_timed_runs_the_work_and_raises_its_errors() -> None:
    done = list[int]()
    assert timed(lambda: done.append(1)) >= 0
    assert done == [1]
    with pytest.raises(ZeroDivisionError):
        timed(lambda: done.append(1 // 0))


# Calls.


def counting_dispatcher(node: DrivenNode) -> tuple[Dispatcher, GroupStats]:
    stats = Stats()
    return Dispatcher(node.group, stats=stats), stats.groups[node.group.id]


def outcome(calls: Calls) -> tuple[int, dict[int, int], int]:
    return calls.succeeded, dict(calls.errors), calls.seconds.count


async def test_reads_and_writes_are_counted_one_by_one(n1: DrivenNode) -> None:
    dispatcher, stats = counting_dispatcher(n1)
    await execute(
        dispatcher,
        [
            put_call(1),
            put_call(2),
            Call(id=3, get=GetRequest(key=b"1")),
            Call(id=4, list=ListRequest()),
            Call(id=5, get=GetRequest(key=b"1")),
        ],
    )
    assert outcome(stats.writes) == (2, {}, 2)
    assert outcome(stats.reads) == (3, {}, 3)
    assert 0 < stats.writes.seconds.total < DEADLINE_SECONDS


async def test_refused_calls_have_no_duration(n1: DrivenNode) -> None:
    dispatcher, stats = counting_dispatcher(n1)
    await execute(dispatcher, [put_call(1), Call(id=2, put=PutRequest()), Call(id=3)])
    await execute(dispatcher, [Call(id=1, get=GetRequest()), Call(id=2, get=GetRequest(key=b"k"))])
    assert outcome(stats.writes) == (1, {Code.INVALID_ARGUMENT: 2}, 1)
    assert outcome(stats.reads) == (1, {Code.INVALID_ARGUMENT: 1}, 1)
    assert stats.writes.node_failures == stats.reads.node_failures == 0
    dispatcher.drain()
    await execute(dispatcher, [put_call(1)])
    assert outcome(stats.writes) == (1, {Code.INVALID_ARGUMENT: 2, Code.UNAVAILABLE: 1}, 1)
    assert (stats.writes.count, stats.writes.node_failures) == (4, 1)


async def test_errors_of_the_state_machine_are_counted(n1: DrivenNode) -> None:
    dispatcher, stats = counting_dispatcher(n1)
    future = GetRequest(key=b"k", revision=9)
    await execute(dispatcher, [Call(id=1, get=future), Call(id=2, get=GetRequest(key=b"k"))])
    twice = PutRequest(key=b"k", value=b"v")
    twice.origin.client_id, twice.origin.sequence = 7, 1
    await execute(dispatcher, [Call(id=1, put=twice)])
    assert outcome(stats.reads) == (1, {Code.OUT_OF_RANGE: 1}, 2)
    assert outcome(stats.writes) == (0, {Code.FAILED_PRECONDITION: 1}, 1)
    assert stats.reads.node_failures == stats.writes.node_failures == 0


async def test_reads_are_timed_after_all_replies_are_created(n1: DrivenNode) -> None:
    dispatcher, stats = counting_dispatcher(n1)
    emitted = list[Iterable[Answer]]()
    calls = [Call(id=number, get=GetRequest(key=b"k")) for number in (1, 2)]
    dispatcher.dispatch(calls, emitted.append)
    await eventually(lambda: emitted)
    answers = iter(emitted[0])
    next(answers)
    next(answers)
    assert stats.reads.seconds.count == 0
    assert next(answers, None) is None
    assert stats.reads.seconds.count == 2


async def test_a_long_list_is_timed_when_it_is_complete(n1: DrivenNode) -> None:
    dispatcher, stats = counting_dispatcher(n1)
    await execute(dispatcher, [put_call(1)])
    counting = Call(id=1, list=ListRequest(count=True))
    replies = await execute(dispatcher, [counting, Call(id=2, get=GetRequest(key=b"1"))])
    assert len(replies) == 2
    assert outcome(stats.reads) == (2, {}, 2)


async def test_refusals_of_a_follower_are_counted() -> None:
    async with DrivenNode() as n1:
        dispatcher, stats = counting_dispatcher(n1)
        await execute(dispatcher, [put_call(1), Call(id=2, get=GetRequest(key=b"k"))])
    assert outcome(stats.writes) == (0, {Code.UNAVAILABLE: 1}, 0)
    assert outcome(stats.reads) == (0, {Code.UNAVAILABLE: 1}, 0)


async def test_calls_that_fail_with_the_leader_are_counted() -> None:
    """The outcome of the write is unknown, but the read has certainly failed."""
    async with DrivenNode() as n1:
        await n1.lead()
        dispatcher, stats = counting_dispatcher(n1)
        waiting = asyncio.ensure_future(
            execute(dispatcher, [put_call(1), Call(id=2, get=GetRequest(key=b"k"))])
        )
        await eventually(lambda: n1.group.proposals_pending)
        n1.group.close("the test wants it")
        await waiting
        assert n1.group.proposals_pending == 0
        assert n1.group._stats.proposals_failed == 1
    assert outcome(stats.writes) == (0, {Code.ABORTED: 1}, 1)
    assert outcome(stats.reads) == (0, {Code.UNAVAILABLE: 1}, 1)


# The log and the state.


async def test_entries_syncs_and_batches_are_counted() -> None:
    async with DrivenNode(voters=1) as n1:
        await eventually(lambda: n1.group.machine.applied == 1)
        stats = n1.driver._stats
        before = stats.sync.count, stats.entries_per_sync.total
        await execute(Dispatcher(n1.group), [put_call(1), put_call(2), put_call(3)])
        assert stats.sync.count == before[0] + 1
        assert stats.entries_per_sync.total == before[1] + 1
        group = n1.group._stats
        assert (group.commands_per_entry.count, group.commands_per_entry.total) == (1, 3)
        assert group.apply.count == group.entries_per_apply.count == 2  # also the first entry
        assert group.entries_per_apply.total == 2


# Round trips.


class Clock:
    def __init__(self) -> None:
        self.seconds = 100.0

    def __call__(self) -> float:
        return self.seconds


@pytest.fixture
def at(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(round_trips_module, "clock", clock)
    return clock


def stamped(trips: RoundTrips) -> PeerNotice:
    notice = PeerNotice()
    trips.stamp(notice)
    return notice


def test_a_round_trip_does_not_include_the_time_at_the_peer(at: Clock) -> None:
    here, there = RoundTrips(), RoundTrips()
    question = stamped(here)
    at.seconds += 0.010
    assert there.receive(question) is None
    at.seconds += 5.0
    answer = stamped(there)
    at.seconds += 0.020
    assert here.receive(answer) == pytest.approx(0.030)
    at.seconds += 1.0
    assert there.receive(stamped(here)) == pytest.approx(0.020)  # whose way back took no time


def test_a_time_is_returned_only_once(at: Clock) -> None:
    here, there = RoundTrips(), RoundTrips()
    there.receive(stamped(here))
    assert stamped(there).echo_us
    assert not stamped(there).echo_us


def test_a_lost_answer_is_not_measured(at: Clock) -> None:
    here, there = RoundTrips(), RoundTrips()
    there.receive(stamped(here))
    stamped(there)
    at.seconds += 3.0
    there.receive(stamped(here))
    at.seconds += 0.5
    assert here.receive(stamped(there)) == pytest.approx(0.0)


def test_a_time_of_an_earlier_process_is_not_measured(at: Clock) -> None:
    before, there = RoundTrips(), RoundTrips()
    there.receive(stamped(before))
    at.seconds += 1.0
    here = RoundTrips()
    assert here.receive(stamped(there)) is None


def test_an_impossible_answer_is_not_measured(at: Clock) -> None:
    here = RoundTrips()
    sent = stamped(here).clock_us
    assert here.receive(PeerNotice(echo_us=sent + 1_000_000)) is None
    assert here.receive(PeerNotice(echo_us=sent, held_us=1)) is None
