"""`Watch.request_progress`: on each kind of store, and with scripted nodes."""

import asyncio

import pytest

import kvorum
from kvorum import KV, Closed
from kvorumpb.v1.watch_pb2 import BeginWatch, WatchBegun, WatchUpdate
from tests.support.client.fake_server import target_of
from tests.support.client.fake_watches import WatchingNode, progress
from tests.support.eventually import DEADLINE_SECONDS, eventually


async def test_a_waiting_task_learns_that_it_has_all_changes(store: KV) -> None:
    async with store.watch("a", progress_interval=3600) as watch, asyncio.timeout(DEADLINE_SECONDS):
        reports = watch.revisions(progress=True)
        waiting = asyncio.ensure_future(anext(reports))
        newest = await store.put("other", 1)
        assert await watch.request_progress() == newest
        report = await waiting
        while report.revision < newest:  # The node of the watch may lag.
            report = await anext(reports)
        assert (report.revision, report.changes, watch.revision) == (newest, (), newest)
    with pytest.raises(Closed):
        await watch.request_progress(newest)


async def test_an_idle_watch_can_continue_from_its_revision_after_a_compaction(store: KV) -> None:
    """A watch continues in the same way when its node fails."""
    async with store.watch("a", progress_interval=3600) as watch, asyncio.timeout(DEADLINE_SECONDS):
        compacted = await store.put("other", 1)
        await store.compact(compacted)
        await anext(watch.revisions(progress=True))
        assert watch.revision == compacted
    async with store.watch("a", since=watch.revision) as continued:
        written = await store.put("a", 1)
        assert (await anext(continued)).revision == written


async def test_a_request_is_repeated_on_the_next_stream_until_it_is_answered() -> None:
    def begun(begin: BeginWatch) -> list[WatchUpdate]:
        return [WatchUpdate(begun=WatchBegun(revision=begin.after_revision))]

    async with WatchingNode("n1") as n1:
        n1.follow(n1, term=1)
        n1.watch_script = begun
        async with kvorum.open(target_of(n1)) as kv, kv.watch(since=3) as watch:
            await watch.request_progress(5)
            await eventually(lambda: n1.asked == [5])
            n1.break_watches()
            await eventually(lambda: n1.asked == [5, 5])
            n1.tell(progress(5))
            assert (await anext(watch.revisions(progress=True))).revision == 5
