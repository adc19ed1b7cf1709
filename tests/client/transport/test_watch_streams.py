"""The watches of one store share a stream, continue together, and notice an older history."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import kvorum
from kvorum import Compacted, limits
from kvorum._transport.cluster import watches as cluster_watches
from kvorum._transport.cluster.watch_feed import ClusterFeed
from kvorum.errors import NoLeader, NoNodeReachable, Overloaded
from kvorum.patterns import FeatureFlags
from tests.support.client.backends import leader_session, watches_of
from tests.support.client.fake_server import silent, target_of
from tests.support.client.fake_watches import (
    WatchingNode,
    as_asked,
    balancer_with_a_refusing_node,
    begun,
    changes,
    full_but_for_every_second_watch,
    progress,
)
from tests.support.eventually import DEADLINE_SECONDS, eventually
from tests.support.node.returning import returning_node

pytestmark = pytest.mark.usefixtures("clock_without_stalls")


async def test_all_watches_share_a_stream_and_resume_with_few_attempts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(cluster_watches, "BATCH_WATCHES", 3)
    async with WatchingNode("n1") as n1:
        n1.follow(n1, term=1)
        async with kvorum.open(target_of(n1), timeout=DEADLINE_SECONDS) as kv:
            watches = [kv.watch(since=3) for _ in range(30)]
            await watches[0].begin()
            await asyncio.gather(*(watch.begin() for watch in watches))
            assert (n1.open_streams, n1.open_watches) == (1, 30)
            assert any(one.HasField("batch") for one in n1.requests)
            n1.watch_script = lambda _: [NoLeader("an election")]
            n1.break_watches()
            await eventually(lambda: len(n1.begins) >= 39)
            assert len(n1.begins) < 60, "each watch has tried for itself"
            n1.watch_script = as_asked
            await eventually(lambda: n1.open_watches == 30)
            await watches.pop().close()
            await eventually(lambda: (n1.open_streams, n1.open_watches) == (1, 29))


@pytest.mark.parametrize("is_invited", [True, False])
async def test_watches_begin_at_the_leader_if_it_invites_them_and_leave_it_if_it_refuses(
    is_invited: bool,
) -> None:
    async with WatchingNode("n1") as n1, WatchingNode("n2") as n2:
        n1.lead(term=1)
        n1._leadership.invites_watches = is_invited
        n2.follow(n1, term=1)
        async with kvorum.open(target_of(n1, n2), timeout=DEADLINE_SECONDS) as kv:
            for _ in range(30):
                async with kv.watch():
                    pass
            assert bool(n2.begins) != is_invited
            n1.watch_script = lambda _: [Overloaded("full")]
            async with kv.watch():
                assert n2.open_watches


async def test_a_node_invites_the_watches_of_its_first_sessions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum_node.services.kv.INVITED_SESSIONS", 2)

    async def is_invited(stack: AsyncExitStack) -> bool:
        kv = await stack.enter_async_context(kvorum.open(node.address, timeout=DEADLINE_SECONDS))
        await kv.get("a")
        return bool(leader_session(kv).leadership.invites_watches)

    async with returning_node(tmp_path) as node:
        async with AsyncExitStack() as stack:
            assert [await is_invited(stack) for _ in range(3)] == [True, True, False]
        async with asyncio.timeout(DEADLINE_SECONDS):
            while True:  # The node notices a little later that the sessions have ended.
                async with AsyncExitStack() as stack:
                    if await is_invited(stack):
                        break


async def test_the_watches_that_a_node_refuses_use_a_second_stream() -> None:
    async with WatchingNode("n1") as n1, WatchingNode("n2") as n2:
        for node in (n1, n2):
            node.follow(n1, term=1)
            node.watch_script = lambda begin, node=node: (
                as_asked(begin) if node.open_watches <= 2 else [Overloaded("full")]
            )
        async with kvorum.open(target_of(n1, n2), timeout=DEADLINE_SECONDS) as kv:
            watches = [kv.watch(since=3) for _ in range(4)]
            await asyncio.gather(*(watch.begin() for watch in watches))
            assert [(one.open_streams, one.open_watches) for one in (n1, n2)] == [(1, 2)] * 2


async def test_a_refused_watch_reaches_another_node_behind_a_load_balancer() -> None:
    async with (
        balancer_with_a_refusing_node(begins=1) as address,
        kvorum.open(f"kvorum://{address}", timeout=20) as kv,
    ):
        watches = [kv.watch(since=3, progress_interval=3600) for _ in range(2)]
        assert [await watch.begin() for watch in watches] == [3, 3]


async def test_the_watches_that_a_full_node_begins_one_by_one_share_few_streams() -> None:
    async with WatchingNode("n1") as n1:
        n1.follow(n1, term=1)
        n1.watch_script = full_but_for_every_second_watch()
        async with kvorum.open(target_of(n1), timeout=DEADLINE_SECONDS) as kv:
            watches = [kv.watch(since=3, progress_interval=3600) for _ in range(12)]
            assert [await watch.begin() for watch in watches] == [3] * 12
            assert (n1.open_streams, n1.open_watches) == (4, 12)


async def test_the_wait_behind_watches_that_begin_does_not_count_towards_the_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    loop, skipped = asyncio.get_running_loop(), 0.0
    real_time = loop.time
    monkeypatch.setattr(loop, "time", lambda: real_time() + skipped)
    monkeypatch.setattr("kvorum._transport.cluster.watch_stream.BEGIN_SECONDS", 10_000)
    async with WatchingNode("n1") as n1:
        n1.follow(n1, term=1)
        n1.watch_script = lambda _: []
        async with kvorum.open(target_of(n1), timeout=50) as kv:
            watches = [kv.watch(since=3, progress_interval=3600) for _ in range(4)]
            beginning = [asyncio.ensure_future(watch.begin()) for watch in watches]
            await eventually(lambda: n1.open_watches == 4)
            for begin, task in zip(n1.begins, beginning, strict=True):
                skipped += 20
                n1.tell(begun(3), only=begin.watch_id)
                await task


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
                # Another watch extends the timeout.
                watches_of(kv)._context.begun_at = asyncio.get_running_loop().time()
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


async def test_reports_advance_the_revision_but_never_beyond_an_unread_change() -> None:
    async with WatchingNode("n1") as n1:
        n1.follow(n1, term=1)
        async with kvorum.open(target_of(n1)) as kv, kv.watch(since=3) as watch:
            n1.tell(progress(5))
            await eventually(lambda: watch.revision == 5)
            n1.tell(changes(6, b"a", b"b"), progress(9))
            assert ((await anext(watch)).key, watch.revision) == ("a", 5)
            assert ((await anext(watch)).key, watch.revision) == ("b", 6)


async def test_a_slow_reader_keeps_little_delays_nobody_and_misses_nothing(tmp_path: Path) -> None:
    value = bytes(limits.MAX_UNREAD_WATCH_BYTES // 4)
    async with (
        returning_node(tmp_path) as node,
        kvorum.open(node.address, timeout=DEADLINE_SECONDS) as kv,
        kv.watch("a", type="bytes", progress_interval=0.1) as slow,
        kv.watch("a", type="bytes", progress_interval=0.1) as fast,
        asyncio.timeout(DEADLINE_SECONDS),
    ):
        feed: Any = slow._feed._feed
        written: list[int] = []
        for number in range(20):
            written.append(await kv.put("a", value, type="bytes"))
            assert (await anext(fast)).revision == written[-1]
            if number == 10:
                await node.link.cut()
                node.link.heal()
        assert sum(one.ByteSize() for one in feed._heard) < 5 * len(value)
        assert [(await anext(slow)).revision for _ in written] == written


@pytest.mark.slow
@pytest.mark.parametrize("later_writes", [0, 10], ids=["lower revision", "higher revision"])
async def test_a_history_that_has_gone_back_ends_the_watches(
    tmp_path: Path, later_writes: int
) -> None:
    async with AsyncExitStack() as stack, asyncio.timeout(3 * DEADLINE_SECONDS):
        node = await stack.enter_async_context(returning_node(tmp_path))
        kv = await stack.enter_async_context(kvorum.open(node.address, timeout=DEADLINE_SECONDS))
        flags = await stack.enter_async_context(FeatureFlags(kv))
        await flags.set("checkout", percentage=100)
        busy, idle = [await stack.enter_async_context(kv.watch(key=key)) for key in "ab"]
        await node.take_snapshot()
        for number in range(5):  # A restart with the same data ends no watch.
            revision = await kv.put("a", number)
            assert (await anext(busy)).revision == revision
        await flags.set("other", percentage=100)
        await idle.request_progress()
        await eventually(lambda: (idle.revision or 0) > revision)
        async with node.at_snapshot() as operator:
            await FeatureFlags(operator).turn_off("checkout")
            for number in range(later_writes):
                await operator.put("a", number)
        for watch in (busy, idle):
            with pytest.raises(Compacted, match="returned to an older state"):
                await anext(watch)
        await eventually(lambda: not flags.is_enabled("checkout"))
