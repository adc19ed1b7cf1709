"""Watches through the public interface: on each kind of store, and with scripted nodes."""

import asyncio
import random
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import kvorum
from kvorum import (
    KV,
    Change,
    Closed,
    Compacted,
    FutureRevision,
    InvalidArgument,
    KvorumError,
    LimitExceeded,
    NoNodeReachable,
    ShuttingDown,
    Watch,
    limits,
)
from kvorum._base.network.cluster_view import ClusterView
from kvorumpb.v1.kv_pb2 import Call, Reply
from kvorumpb.v1.watch_pb2 import BeginWatch
from kvorumpb.v1.watch_pb2 import Change as WireChange
from tests.support.client.backends import watches_of
from tests.support.client.fake_server import succeed
from tests.support.client.fake_watches import WatchingNode, as_asked, begun, changes, progress
from tests.support.eventually import DEADLINE_SECONDS, eventually

type Nodes = tuple[WatchingNode, WatchingNode]


async def soon(awaitable: Any) -> Any:
    async with asyncio.timeout(DEADLINE_SECONDS):
        return await awaitable


async def take(watch: Watch[Any], count: int) -> list[Change[Any]]:
    return [await soon(anext(watch)) for _ in range(count)]


def told(some: list[Change[Any]]) -> list[tuple[int, str, str, Any]]:
    return [(one.revision, one.kind, one.key, one.entry and one.entry.value) for one in some]


# On each kind of store.


@pytest.fixture
def kv(store: KV) -> KV:
    return store


@pytest.mark.parametrize("timeouts", [[0], [-1, 0, 0.0001, 0.0005, 0.001, 0.002]])
def test_no_change_is_lost_at_a_timeout(blocking: kvorum.SyncKV, timeouts: list[float]) -> None:
    async def write(kv: KV) -> None:
        for number in range(100):
            await kv.put("a", number)
            await asyncio.sleep(number % 3 / 1000)

    choose, values = random.Random(0).choice, []
    with blocking.watch("a") as watch:
        assert watch.next(timeout=0) is None
        writing, deadline = blocking.submit(write), time.monotonic() + DEADLINE_SECONDS
        while len(values) < 100 and time.monotonic() < deadline:
            if (change := watch.next(timeout=choose(timeouts))) is not None:
                values.append(change.entry and change.entry.value)
        writing.result()
    assert values == list(range(100))


@pytest.mark.parametrize("is_awaited", [True, False])
async def test_a_poll_fetches_the_changes_from_another_thread(
    tmp_path: Path, is_awaited: bool
) -> None:
    """The node has a thread, or else the store, if its first call opens it."""
    kv = await kvorum.open(tmp_path) if is_awaited else kvorum.open(tmp_path)
    try:
        async with kv.watch(key="a") as watch:
            revisions = [await kv.put("a", number) for number in range(5)]
            await asyncio.sleep(0.05)  # longer than a node pauses between two messages
            polled = [await watch.next(timeout=0) for _ in range(6)]
            assert [change and change.revision for change in polled] == [*revisions, None]
    finally:
        await kv.close()


@pytest.mark.parametrize("timeout", ["1", True, float("nan")])
async def test_a_wrong_timeout_for_the_next_change(timeout: Any) -> None:
    async with kvorum.open("memory:") as kv, kv.watch() as watch:
        with pytest.raises(InvalidArgument, match="timeout must be"):
            await watch.next(timeout)


async def test_wrong_watches(kv: KV) -> None:
    cases: list[tuple[dict[str, Any], type[Exception]]] = [
        ({"prefix": "a", "key": "b"}, InvalidArgument),
        ({"prefix": "a", "start": "b"}, InvalidArgument),
        ({"key": "a", "end": "b"}, InvalidArgument),
        ({"key": ""}, InvalidArgument),
        ({"key": "k" * (limits.MAX_KEY_BYTES + 1)}, LimitExceeded),
        ({"prefix": "k" * (limits.MAX_KEY_BYTES + 1)}, LimitExceeded),
        ({"start": "b", "end": "b"}, InvalidArgument),
        ({"since": -1}, InvalidArgument),
        ({"since": "1"}, InvalidArgument),
        ({"since": 1 << 63}, InvalidArgument),
        ({"type": "xml"}, InvalidArgument),
        ({"puts": False, "deletes": False, "expiries": False}, InvalidArgument),
    ]
    for options, error in cases:
        with pytest.raises(error):
            await kv.watch(**options).begin()


@pytest.mark.slow
async def test_a_large_value(kv: KV) -> None:
    value = bytes(limits.MAX_VALUE_BYTES)
    async with kv.watch(type="bytes", previous=True) as watch:
        await kv.put("a", value, type="bytes")
        await kv.put("a", value, type="bytes")
        async with asyncio.timeout(60):  # 75 MiB, and a cluster stores three copies
            _, second = await anext(watch), await anext(watch)
    assert second.entry is not None
    assert second.previous is not None
    assert (len(second.entry.value), len(second.previous.value)) == (len(value), len(value))


async def test_a_cancelled_caller_can_continue(kv: KV) -> None:
    watch = kv.watch()
    await watch.begin()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(anext(watch), 0.01)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(anext(watch.revisions()), 0.01)
    at = await kv.put("a", 1)
    assert told(await take(watch, 1)) == [(at, "put", "a", 1)]


# Over scripted nodes.


@pytest.fixture
async def nodes(clock_without_stalls: None) -> AsyncIterator[Nodes]:
    """n1 is the leader of term 1, and answers reads with revision 10."""
    async with WatchingNode("n1") as n1, WatchingNode("n2") as n2:
        for node in (n1, n2):
            node.follow(n1, term=1)
            node.script = at_revision_10
        yield n1, n2


def at_revision_10(call: Call) -> Reply:
    reply = succeed(call)
    assert isinstance(reply, Reply)
    reply.get.revision = 10
    return reply


@pytest.fixture
async def cluster(nodes: Nodes) -> AsyncIterator[KV]:
    before = asyncio.all_tasks()
    n1, n2 = nodes
    store = await kvorum.open(f"kvorum://{n1.address},{n2.address}", timeout=DEADLINE_SECONDS)
    yield store
    await store.close()
    left = {task for task in asyncio.all_tasks() - before if task.get_name().startswith("kvorum")}
    assert left == set()


async def serving(nodes: Nodes) -> tuple[WatchingNode, WatchingNode]:
    """Return the node that serves the watch, and another one."""
    await eventually(lambda: any(node.open_watches for node in nodes))
    n1, n2 = nodes
    return (n1, n2) if n1.open_watches else (n2, n1)


async def test_a_watch_begins_at_the_revision_of_the_leader(nodes: Nodes, cluster: KV) -> None:
    async with cluster.watch("a") as watch:
        here, there = await serving(nodes)
        assert watch.revision == 10
        assert [begin.after_revision for begin in here.begins] == [10]
        assert here.begins[0].prefix == b"a"
        assert there.begins == []


@pytest.mark.parametrize("end", ["broken", "shutting down", "killed"])
async def test_a_watch_continues_at_another_node_after_the_last_complete_revision(
    nodes: Nodes, cluster: KV, end: str
) -> None:
    async with cluster.watch(since=5) as watch:
        here, there = await serving(nodes)
        here.tell(changes(6, b"a"))
        here.tell(changes(8, b"a", partial=True), changes(8, b"b", partial=True))
        assert told(await take(watch, 1)) == [(6, "put", "a", 1)]
        if end == "broken":
            here.break_watches()
        elif end == "shutting down":
            here.tell(ShuttingDown("n1 is shutting down"))
        else:
            await here.stop()
        await eventually(lambda: there.begins)
        assert [begin.after_revision for begin in there.begins] == [6]
        there.tell(changes(8, b"a", partial=True), changes(8, b"b"), changes(9, b"c"))
        assert [one.key for one in await soon(anext(watch.revisions()))] == ["a", "b"]
        assert told(await take(watch, 1)) == [(9, "put", "c", 1)]


async def test_progress_is_only_reported_on_request(nodes: Nodes, cluster: KV) -> None:
    async with cluster.watch(since=5) as watch:
        here, _ = await serving(nodes)
        here.tell(progress(6), progress(7), changes(8, b"a"))
        heard = watch.revisions(progress=True)
        told = [await soon(anext(heard)) for _ in range(2)]
        assert [(one.revision, len(one)) for one in told] == [(7, 0), (8, 1)]
        here.tell(progress(9), changes(10, b"a"))
        assert (await soon(anext(watch.revisions()))).revision == 10


async def test_a_watch_continues_after_the_last_progress_report(nodes: Nodes, cluster: KV) -> None:
    async with cluster.watch(since=5) as watch:
        here, there = await serving(nodes)
        waiting = asyncio.ensure_future(anext(watch))
        here.tell(progress(7))
        await eventually(lambda: watch.revision == 7)
        here.break_watches()
        await eventually(lambda: there.begins)
        assert [begin.after_revision for begin in there.begins] == [7]
        there.tell(changes(8, b"a"))
        assert (await soon(waiting)).revision == 8


async def test_a_watch_leaves_a_silent_node(
    nodes: Nodes, cluster: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "DEFAULT_PROGRESS_INTERVAL_MS", 20)
    async with cluster.watch(since=5) as watch:
        here, there = await serving(nodes)
        here.tell(changes(6, b"a"))
        await take(watch, 1)
        waiting = asyncio.ensure_future(anext(watch))
        await eventually(lambda: there.begins)
        assert there.begins[0].after_revision == 6
        await eventually(lambda: not here.open_watches)
        while not waiting.done():  # the client may also leave it because it was silent
            there.tell(changes(7, b"a"))
            here.tell(changes(7, b"a"))
            await asyncio.sleep(0.005)
        assert (await soon(waiting)).revision == 7


async def test_a_caller_that_polls_gets_all_messages_that_have_arrived(
    nodes: Nodes, cluster: KV
) -> None:
    async with cluster.watch(since=5, type="bytes") as watch:
        here, _ = await serving(nodes)
        feed: Any = watch._feed._feed
        assert await watch.next(timeout=0) is None
        for number in range(6, 11):
            here.tell(changes(number, b"a"))
            await eventually(lambda number=number: len(feed._heard) == number - 5)
        polled = [await watch.next(timeout=0) for _ in range(6)]
        assert [change and change.revision for change in polled] == [6, 7, 8, 9, 10, None]


async def test_a_watch_leaves_a_node_that_lags(nodes: Nodes, cluster: KV) -> None:
    """It answers that the revision does not exist yet, but another node has confirmed it."""
    n1, n2 = nodes
    asked: list[str] = []

    def behind(begin: BeginWatch) -> Any:
        asked.append("behind")
        if len(asked) == 1:
            return [FutureRevision("behind", revision=10, newest_revision=3)]
        return as_asked(begin)

    n1.watch_script = n2.watch_script = behind
    assert await soon(cluster.watch().begin()) == 10
    assert len(asked) == 2
    asked.clear()
    assert await soon(cluster.watch(since=9).begin()) == 9
    assert len(asked) == 2


async def test_a_future_revision_is_an_error_if_the_leader_confirms_it(
    nodes: Nodes, cluster: KV
) -> None:
    for node in nodes:
        node.watch_script = lambda _: [FutureRevision("no", revision=11, newest_revision=10)]
    with pytest.raises(FutureRevision):
        await soon(cluster.watch(since=11).begin())


async def test_a_compacted_revision_is_an_error(nodes: Nodes, cluster: KV) -> None:
    watch = cluster.watch(since=5)
    await watch.begin()
    here, there = await serving(nodes)
    here.tell(changes(6, b"a"), Compacted("gone", revision=6, oldest_revision=8))
    assert told(await take(watch, 1)) == [(6, "put", "a", 1)]
    with pytest.raises(Compacted):
        await soon(anext(watch))
    with pytest.raises(Compacted) as caught:
        await soon(anext(watch))
    assert caught.value.oldest_revision == 8
    assert there.begins == []
    await eventually(lambda: not here.open_watches)


async def test_other_errors_are_raised(nodes: Nodes, cluster: KV) -> None:
    for node in nodes:
        node.watch_script = lambda _: [InvalidArgument("unheard of")]
    with pytest.raises(InvalidArgument, match="unheard of"):
        await soon(cluster.watch(since=5).begin())


async def test_an_unexpected_failure_ends_the_wait(
    nodes: Nodes, cluster: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ClusterView, "choose_for_watch", lambda *_: 1 / 0)
    with pytest.raises(KvorumError, match="the watch failed: division by zero") as caught:
        await anext(cluster.watch("a", since=1))
    assert isinstance(caught.value.__cause__, ZeroDivisionError)


async def test_no_node_begins_the_watch() -> None:
    async with kvorum.open("kvorum://127.0.0.1:1", timeout=0.3) as kv:
        watch = kv.watch(since=5)
        with pytest.raises(NoNodeReachable, match=r"127.0.0.1:1"):
            await soon(watch.begin())
        with pytest.raises(NoNodeReachable):
            await soon(anext(watch))
        with pytest.raises(NoNodeReachable):
            await soon(kv.watch().begin())


async def test_a_watch_waits_until_a_node_is_reachable(nodes: Nodes, cluster: KV) -> None:
    async with cluster.watch(since=5) as watch:
        for node in nodes:
            await node.stop()
        waiting = asyncio.ensure_future(anext(watch))
        await asyncio.sleep(0.3)
        assert not waiting.done()
        await nodes[1].start()
        await eventually(lambda: nodes[1].open_watches)
        nodes[1].tell(changes(6, b"a"))
        assert (await soon(waiting)).revision == 6


async def test_a_change_in_two_parts_is_one(nodes: Nodes, cluster: KV) -> None:
    async with cluster.watch(since=5, previous=True) as watch:
        here, _ = await serving(nodes)
        first, second = changes(6, b"a", partial=True, value=b'"be'), changes(6)
        first.changes.changes[0].previous.value = b'"x'
        rest = WireChange(kind=WireChange.PUT, key=b"a", continued=True)
        rest.record.value, rest.previous.value = b'gun"', b'"'
        second.changes.changes.append(rest)
        here.tell(first)
        here.tell(second)
        [change] = await take(watch, 1)
    assert change.entry is not None
    assert change.previous is not None
    assert (change.entry.value, change.previous.value) == ("begun", "x")


async def test_nothing_is_left_of_a_watch_that_was_closed(nodes: Nodes, cluster: KV) -> None:
    watch = cluster.watch(since=5)
    await watch.begin()
    here, _ = await serving(nodes)
    here.tell(changes(6, b"a"), changes(7, b"a"))
    await take(watch, 1)
    await watch.close()
    await eventually(lambda: not here.open_watches)
    assert watches_of(cluster)._feeds == set()
    with pytest.raises(Closed, match="the watch was closed"):
        await soon(anext(watch))


async def test_closing_the_store_ends_the_watches(nodes: Nodes, cluster: KV) -> None:
    watch = cluster.watch(since=5)
    waiting = asyncio.ensure_future(anext(watch))
    here, _ = await serving(nodes)
    await cluster.close()
    with pytest.raises(Closed, match="the store was closed"):
        await soon(waiting)
    with pytest.raises(Closed):
        cluster.watch()
    await eventually(lambda: not here.open_watches)


@pytest.mark.parametrize("moment", ["connecting", "beginning", "waiting", "reading ahead"])
async def test_cancellation_loses_nothing_and_leaks_nothing(
    nodes: Nodes, cluster: KV, moment: str
) -> None:
    for node in nodes:
        node.watch_script = (lambda _: []) if moment == "beginning" else as_asked
    watch = cluster.watch(since=5)
    waiting = asyncio.ensure_future(anext(watch))
    if moment == "connecting":
        await asyncio.sleep(0)
    else:
        await serving(nodes)
    if moment == "reading ahead":
        here, _ = await serving(nodes)
        here.tell(changes(6, b"a"), changes(7, b"b"))
        await soon(waiting)
        waiting = asyncio.ensure_future(anext(watch))
    waiting.cancel()
    await asyncio.wait([waiting])
    here, _ = await serving(nodes)
    if moment == "beginning":
        here.tell(begun(5))
    here.tell(changes(8, b"c"))
    expected = [7, 8] if moment == "reading ahead" else [8]
    assert [one.revision for one in await take(watch, len(expected))] == expected
    await watch.close()
