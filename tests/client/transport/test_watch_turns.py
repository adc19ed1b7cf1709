"""Many watches of one store connect in turns, and report a node without room."""

import asyncio
from unittest.mock import patch

import pytest

import kvorum
from kvorum._transport.cluster import watch_turns
from kvorum._transport.cluster.watches import ClusterFeed
from kvorum.errors import NoLeader, NoNodeReachable, Overloaded
from tests.support.client.backends import backend_of
from tests.support.client.fake_server import silent, target_of
from tests.support.client.fake_watches import WatchingNode, as_asked, begun
from tests.support.eventually import DEADLINE_SECONDS, eventually

TURNS = 3


@pytest.fixture(autouse=True)
def _few_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_turns, "MAX_TURNS", TURNS)


async def test_only_some_watches_connect_at_a_time_and_a_closed_one_frees_its_turn() -> None:
    async with WatchingNode("n1") as n1:
        n1.follow(n1, term=1)
        n1.watch_script = lambda _: []
        async with kvorum.open(target_of(n1), timeout=DEADLINE_SECONDS) as kv:
            watches = [kv.watch(since=3) for _ in range(4 * TURNS)]
            beginning = asyncio.gather(*(one.begin() for one in watches), return_exceptions=True)
            await eventually(lambda: len(n1.begins) >= TURNS)
            await kv.put("a", 1)
            assert n1.open_watches == TURNS
            n1.watch_script = as_asked
            for watch in watches[:TURNS]:
                await watch.close()
            results = await beginning
            assert not any(isinstance(one, Exception) for one in results[TURNS:])


async def test_all_watches_resume_after_an_outage_with_few_attempts() -> None:
    async with WatchingNode("n1") as n1:
        n1.follow(n1, term=1)
        async with kvorum.open(target_of(n1), timeout=DEADLINE_SECONDS) as kv:
            watches = [kv.watch(since=3) for _ in range(10 * TURNS)]
            await asyncio.gather(*(watch.begin() for watch in watches))
            turns = backend_of(kv)._watches.turns
            n1.watch_script = lambda _: [NoLeader("an election")]
            n1.break_watches()
            await eventually(lambda: turns.attempts >= 3)
            assert len(n1.begins) < 2 * len(watches), "each watch has tried for itself"
            n1.watch_script = as_asked
            await eventually(lambda: n1.open_watches == len(watches))


async def test_the_wait_behind_watches_that_begin_does_not_count_towards_the_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(watch_turns, "MAX_TURNS", 1)
    loop, skipped = asyncio.get_running_loop(), 0.0
    real_time = loop.time
    monkeypatch.setattr(loop, "time", lambda: real_time() + skipped)
    monkeypatch.setattr("kvorum._transport.cluster.watches.BEGIN_SECONDS", 10_000)
    async with WatchingNode("n1") as n1:
        n1.follow(n1, term=1)
        n1.watch_script = lambda _: []
        async with kvorum.open(target_of(n1), timeout=50) as kv:
            watches = [kv.watch(since=3, progress_interval=3600) for _ in range(4)]
            beginning = asyncio.gather(*(watch.begin() for watch in watches))
            for count in range(1, 5):
                await eventually(lambda count=count: n1.open_watches == count)
                skipped += 20
                n1.tell(begun(3))
            await beginning


async def test_a_watch_whose_first_read_times_out_does_not_block_the_event_loop() -> None:
    async with WatchingNode("n1") as n1:
        n1.lead(term=1)
        n1.script = silent
        async with kvorum.open(target_of(n1), timeout=1) as kv:
            wait = ClusterFeed._wait_begun
            with patch.object(ClusterFeed, "_wait_begun", autospec=True, side_effect=wait) as waits:
                beginning = asyncio.create_task(kv.watch().begin())
                await eventually(lambda: n1.calls)
                await asyncio.sleep(0.3)
                backend_of(kv)._watches.turns.note_begun()  # another watch extends the timeout
                with pytest.raises(NoNodeReachable):
                    await beginning
            assert waits.call_count < 10


async def test_a_refusal_is_reported_with_its_advice(caplog: pytest.LogCaptureFixture) -> None:
    async with WatchingNode("n1") as n1:
        n1.follow(n1, term=1)
        async with kvorum.open(target_of(n1), timeout=1) as kv, kv.watch(since=3):
            n1.watch_script = lambda _: [Overloaded("raise memory_bytes")]
            n1.break_watches()
            await eventually(lambda: "cannot continue yet: raise memory_bytes" in caplog.text)
            with pytest.raises(Overloaded, match="no node has room for the watch: raise memory"):
                await kv.watch(since=3).begin()
            n1.watch_script = as_asked
            await eventually(lambda: n1.open_watches == 1)
