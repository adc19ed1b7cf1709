"""Elections: terms, observers, and new leaders."""

import asyncio
from collections.abc import AsyncIterator
from typing import cast

import pytest

import kvorum
from kvorum import KV, Conflict
from kvorum._calls import renewed_lease
from kvorum.patterns import Election, Term
from kvorum.patterns import election as module
from tests.support.client.caches import eventually_true
from tests.support.client.outages import connect
from tests.support.client.round_trips import RoundTrips
from tests.support.eventually import cancel, eventually


@pytest.fixture(autouse=True)
def frequent_renewals(monkeypatch: pytest.MonkeyPatch) -> None:
    """Renew every 50 ms with the default ttl, so that a candidate soon notices the end of its
    term."""
    monkeypatch.setattr(renewed_lease, "_RENEWALS", 200)
    monkeypatch.setattr(module, "_RETRY_SECONDS", 0.01)


class Candidate:
    """A program that takes part in an election, and leads until it has to stop."""

    def __init__(self, kv: KV, name: str | None, *, ttl: float = 10) -> None:
        self.terms: list[Term] = []
        self.leads = False
        self.election = Election(kv, "e", candidate=name, ttl=ttl)
        self.task: asyncio.Task[object] = asyncio.create_task(self._run())
        self._resigning = asyncio.Event()

    async def _run(self) -> None:
        async for term in self.election:
            async with term:
                self.terms.append(term)
                self.leads = True
                try:
                    await self._resigning.wait()
                    self._resigning.clear()
                finally:
                    self.leads = False

    def resign(self) -> None:
        self._resigning.set()


async def candidates(kv: KV, count: int) -> None:
    """Return when there is this number of candidates."""

    async def are_there() -> bool:
        return len((await kv.list("election:")).entries) == count

    await eventually_true(are_there)


async def test_candidates_lead_in_order(kv: KV) -> None:
    first = Candidate(kv, "first")
    await eventually(lambda: first.leads)
    second = Candidate(kv, "second")
    await candidates(kv, 2)
    assert (await first.election.leader(), second.leads) == ("first", False)
    first.resign()
    await eventually(lambda: second.leads)
    await eventually_true(lambda: leads(kv, "second"))
    assert not first.terms[0].is_current
    assert second.terms[0].fencing_token > first.terms[0].fencing_token
    with pytest.raises(Conflict):
        await first.terms[0].check(kv.atomic()).put("result", "first").commit()
    await second.terms[0].check(kv.atomic()).put("result", "second").commit()
    await cancel(second.task)
    await eventually(lambda: first.leads)
    await cancel(first.task)
    assert await first.election.leader() is None


async def leads(kv: KV, name: str | None) -> bool:
    return await Election(kv, "e").leader() == name


async def test_what_a_term_costs(kv: KV, round_trips: RoundTrips) -> None:
    terms = 0
    async for term in Election(kv, "e"):
        async with term:
            terms += 1
            if terms == 3:
                break
    assert round_trips.count == 3 * 3


async def test_a_term_ends_when_the_program_leaves_the_loop(kv: KV) -> None:
    async for term in Election(kv, "e"):
        assert term.is_current
        break
    await candidates(kv, 0)


async def test_a_lost_term_ends_its_block_and_another_one_follows(kv: KV) -> None:
    candidate = Candidate(kv, "web-1")
    await eventually(lambda: candidate.leads)
    await kv.delete_range("election:")
    await eventually(lambda: len(candidate.terms) == 2)
    assert not candidate.terms[0].is_current
    assert candidate.terms[1].is_current
    await cancel(candidate.task)


async def test_an_error_of_the_block_ends_the_loop(kv: KV) -> None:
    async def run() -> None:
        async for term in Election(kv, "e"):
            async with term:
                raise LookupError

    with pytest.raises(LookupError):
        await run()
    await candidates(kv, 0)


async def test_observers_are_told_of_every_change(kv: KV) -> None:
    seen: list[str | None] = []

    async def observe() -> None:
        async for leader in Election(kv, "e").observe():
            seen.append(leader)  # noqa: PERF401 - the loop does not end

    observer: asyncio.Task[object] = asyncio.create_task(observe())
    await eventually(lambda: seen == [None])
    first = Candidate(kv, "first")
    await eventually(lambda: seen == [None, "first"])
    second = Candidate(kv, "second")
    await candidates(kv, 2)
    await cancel(first.task)
    await eventually(lambda: seen[-1] == "second")
    await cancel(second.task)
    await eventually(lambda: seen[-1] is None)
    assert [leader for leader in seen if leader] == ["first", "second"]
    await cancel(observer)


async def test_a_restarted_process_leads_again_at_once(memory: KV) -> None:
    program, connection = connect(memory)
    old = Candidate(program, "web-1", ttl=1000)
    await eventually(lambda: old.leads)
    other = Candidate(memory, "web-2")
    await candidates(memory, 2)
    connection.is_down = True
    await cancel(old.task)  # The record of the candidate stays, as after a kill.
    new = Candidate(memory, "web-1")
    await eventually(lambda: new.leads)
    assert not other.terms
    assert await new.election.leader() == "web-1"
    await cancel(new.task)
    await eventually(lambda: other.leads)
    await cancel(other.task)


async def test_of_two_processes_with_one_name_the_second_takes_over(
    kv: KV, caplog: pytest.LogCaptureFixture
) -> None:
    old = Candidate(kv, "web-1")
    await eventually(lambda: old.leads)
    new = Candidate(kv, "web-1")
    await eventually(lambda: new.leads and not old.leads)
    await candidates(kv, 2)
    assert "another process has become the candidate 'web-1'" in caplog.text
    assert (len(old.terms), len(new.terms)) == (1, 1)
    await cancel(new.task)
    await eventually(lambda: old.leads)
    await cancel(old.task)


async def test_a_namesake_that_waits_is_replaced_too(kv: KV) -> None:
    leader = Candidate(kv, "leader")
    await eventually(lambda: leader.leads)
    old = Candidate(kv, "web-1")
    await candidates(kv, 2)
    new = Candidate(kv, "web-1")
    await candidates(kv, 3)
    await cancel(leader.task)
    await eventually(lambda: new.leads or old.leads)
    assert not (new.leads and old.leads)
    await cancel(new.task)
    await cancel(old.task)


async def test_programs_without_names_are_different_candidates(kv: KV) -> None:
    first, second = Candidate(kv, None), Candidate(kv, None)
    await candidates(kv, 2)
    await eventually(lambda: first.leads or second.leads)
    assert not (first.leads and second.leads)
    await cancel(first.task)
    await cancel(second.task)


async def test_a_candidate_whose_record_expires_stands_again_and_is_not_reported(
    memory: KV,
) -> None:
    program, connection = connect(memory)
    leader = Candidate(memory, "leader")
    await eventually(lambda: leader.leads)
    waiting = Candidate(program, "waiting", ttl=0.5)
    await candidates(memory, 2)
    connection.is_down = True
    await candidates(memory, 1)
    connection.is_down = False
    await candidates(memory, 2)
    assert leader.leads
    assert not waiting.terms
    assert await leader.election.leader() == "leader"
    await cancel(leader.task)
    await eventually(lambda: waiting.leads)
    await cancel(waiting.task)


async def test_a_candidate_that_has_died_is_never_reported(memory: KV) -> None:
    """Even if it is the next candidate when the leader leaves."""
    program, connection = connect(memory)
    leader = Candidate(memory, "leader")
    await eventually(lambda: leader.leads)
    dead = Candidate(program, "dead", ttl=1000)
    await candidates(memory, 2)
    connection.is_down = True
    await cancel(dead.task)
    await cancel(leader.task)
    await candidates(memory, 1)
    assert await leader.election.leader() is None


async def test_a_store_that_is_away_for_a_while_does_not_end_the_loop(memory: KV) -> None:
    program, connection = connect(memory)
    connection.is_down = True
    observed = cast("AsyncIterator[str | None]", Election(program, "e").observe())
    candidate = Candidate(program, "web-1", ttl=0.5)
    await eventually(lambda: connection.refused > 3)
    connection.is_down = False
    await eventually(lambda: candidate.leads)
    connection.is_down = True
    await eventually(lambda: not candidate.leads)
    connection.is_down = False
    await eventually(lambda: candidate.leads)
    assert len(candidate.terms) == 2
    async with asyncio.timeout(60):
        while await anext(observed) != "web-1":
            pass
    await cancel(candidate.task)


async def test_a_closed_store_ends_the_loop() -> None:
    kv = await kvorum.open("memory:")
    candidate = Candidate(kv, "web-1")
    await eventually(lambda: candidate.leads)
    second = Candidate(kv, "web-2")
    await candidates(kv, 2)
    await kv.close()
    with pytest.raises(kvorum.Closed):
        await second.task
    await cancel(candidate.task)
