"""The service Watch. test_differential.py compares its events with those of etcd."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from typing import Any

import pytest

import kvorum
from kvorum import KV, errors, limits
from kvorum._programs.etcd.caller import Caller
from kvorum._programs.etcd.errors import EtcdError, Known
from kvorum._programs.etcd.memory import Budget, Reservation
from kvorum._programs.etcd.watches import outbox, stream, watch, watcher
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.watching import Watch
from kvorumpb.etcd import etcd_pb2 as pb
from tests.support.client.backends import backend_of
from tests.support.eventually import DEADLINE_SECONDS, eventually

ALL: dict[str, Any] = {"key": b"\0", "range_end": b"\0"}


@pytest.fixture
async def kv() -> AsyncIterator[KV]:
    """A store at revision 1. No task may outlive a stream."""
    async with kvorum.open("memory:") as kv:
        await kv.revision(at_least_one=True)
        yield kv
        assert not [task for task in asyncio.all_tasks() if "etcd" in task.get_name()]
        assert not feeds_of(kv)


def feeds_of(kv: KV) -> set[object]:
    """The watches that the gateway has open in a store in memory."""
    return set(backend_of(kv)._feeds)


class Client:
    """One stream. It is read only when the test asks, and checks the order of the responses."""

    def __init__(self, caller: Caller) -> None:
        self._requests: asyncio.Queue[pb.WatchRequest] = asyncio.Queue()
        self.responses = watch(self._sent(), caller)
        self.revisions: dict[int, list[int]] = {}
        """For each watch, the revision of each event."""
        self.reported = 0

    async def _sent(self) -> AsyncIterator[pb.WatchRequest]:
        while True:
            yield await self._requests.get()

    def send(self, **request: Any) -> None:
        self._requests.put_nowait(pb.WatchRequest(**request))

    async def create(self, **fields: Any) -> pb.WatchResponse:
        self.send(create_request=fields)
        while not (response := await self.read()).created:
            pass
        return response

    async def read(self) -> pb.WatchResponse:
        async with asyncio.timeout(DEADLINE_SECONDS):
            response = await anext(self.responses)
        if response.created:
            self.revisions[response.watch_id] = []
        elif response.watch_id == -1:
            self.reported = response.header.revision
            assert all(some[-1] <= self.reported for some in self.revisions.values() if some)
        for event in response.events:
            assert event.kv.mod_revision > self.reported
            self.revisions[response.watch_id].append(event.kv.mod_revision)
        return response

    async def progress(self) -> int:
        """Request the progress, and read up to the answer."""
        self.send(progress_request={})
        while (await self.read()).watch_id != -1:
            pass
        return self.reported


@asynccontextmanager
async def client_of(kv: KV, progress_seconds: float = 3600) -> AsyncIterator[Client]:
    client = Client(Caller(kv, progress_seconds=progress_seconds))
    async with aclosing(client.responses):
        yield client


async def test_ids_refusals_and_cancellation(kv: KV) -> None:
    async with client_of(kv) as client:
        ids = [(await client.create(key=b"a", watch_id=wanted)).watch_id for wanted in (1, 0, 0)]
        assert ids == [1, 0, 2]
        for fields, reason in (
            ({"watch_id": 2}, "mvcc: duplicate watch ID provided on the WatchStream"),
            ({"range_end": b"a"}, "mvcc: watcher range is empty"),
            ({"start_revision": -1}, "etcdserver: mvcc: required revision has been compacted"),
        ):
            refused = await client.create(key=b"a", **fields)
            assert (refused.watch_id, refused.canceled, refused.cancel_reason) == (-1, True, reason)
        for watch_id in (0, 0, 99, 2):
            client.send(cancel_request={"watch_id": watch_id})
        answers = [await client.read() for _ in range(2)]
        assert [(one.watch_id, one.canceled) for one in answers] == [(0, True), (2, True)]
        await client.create(key=b"a" * (limits.MAX_KEY_BYTES + 1))
        await kv.put("a", 1)
        await kv.put("a" * limits.MAX_KEY_BYTES, 1)
        assert await client.progress() == 3
        assert client.revisions == {-1: [], 0: [], 1: [2], 2: [], 3: []}


async def test_a_watch_at_the_compacted_revision_lacks_only_the_previous_records(kv: KV) -> None:
    _, compacted, newest = [await kv.put("a", value) for value in range(3)]
    await kv.compact(compacted, keep_changes=True)
    async with client_of(kv) as client:
        await client.create(key=b"a", start_revision=compacted, prev_kv=True)
        events = list((await client.read()).events)
        events += (await client.read()).events if len(events) < 2 else ()
        assert [event.prev_kv.mod_revision for event in events] == [0, compacted]

        assert not (await client.create(key=b"a", start_revision=compacted - 1)).canceled
        ended = await client.read()
        assert (ended.watch_id, ended.canceled, ended.compact_revision) == (1, True, compacted)
        assert await client.progress() == newest  # A watch that has ended does not prevent it.

        await kv.compact(newest)  # without its changes
        await client.create(key=b"a", start_revision=newest)
        assert (await client.read()).compact_revision == newest + 1


async def test_nothing_is_reported_before_a_start_in_the_future(kv: KV) -> None:
    async with client_of(kv, progress_seconds=0.1) as client:
        await client.create(key=b"a", start_revision=3, progress_notify=True)
        await client.create(key=b"b", progress_notify=True)
        await kv.put("a", 1)
        client.send(progress_request={})
        reports = [await client.read() for _ in range(3)]
        while reports[-1].header.revision == 1:  # The put took several intervals.
            reports.append(await client.read())
        assert {(report.watch_id, len(report.events)) for report in reports} == {(1, 0)}
        assert reports[-1].header.revision == 2
        await kv.put("a", 2)
        assert await client.progress() == 3
        assert client.revisions == {0: [3], 1: []}


async def test_progress_is_exact_for_all_watches_while_one_of_them_is_busy(kv: KV) -> None:
    written = [await kv.put("old", value) for value in range(3)]
    busy: list[int] = []

    async def write() -> None:
        while True:
            busy.append(await kv.put("busy", 1))

    async with client_of(kv) as client:
        await client.create(key=b"busy")
        await client.create(key=b"idle")
        writer = asyncio.create_task(write())
        for _ in range(10):
            await eventually(lambda: busy and busy[-1] > client.reported)
            before = busy[-1]
            assert await client.progress() >= before
            await eventually(lambda: busy[-1] >= client.reported)
            assert client.revisions[0] == [one for one in busy if one <= client.reported]
        writer.cancel()
        await asyncio.wait([writer])
    async with client_of(kv) as client:
        await client.create(key=b"old", start_revision=1)
        await client.progress()
        assert client.revisions[0] == written


async def test_progress_waits_for_a_watch_that_is_created_meanwhile(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first request reaches the store only after the client has its second watch."""
    monkeypatch.setattr(stream, "HOLD_SECONDS", 3600)
    request_progress, waiting = Watch.request_progress, asyncio.Event()
    may_continue = asyncio.Event()

    async def delayed(self: Watch[bytes], revision: int) -> int:
        waiting.set()
        await may_continue.wait()
        return await request_progress(self, revision)

    async def stuck_until_asked(self: watcher.Watcher) -> None:
        waiting.clear()
        await waiting.wait()
        await run(self)

    monkeypatch.setattr(Watch, "request_progress", delayed)
    async with client_of(kv) as client:
        await client.create(key=b"idle")
        revision = await kv.put("old", 1)
        client.send(progress_request={})
        await waiting.wait()
        run = watcher.Watcher.run
        monkeypatch.setattr(watcher.Watcher, "run", stuck_until_asked)
        await client.create(key=b"old", start_revision=1)
        may_continue.set()
        assert [event.kv.mod_revision for event in (await client.read()).events] == [revision]
        assert (await client.read()).watch_id == -1


@pytest.mark.parametrize(("fragment", "sizes"), [(False, [3]), (True, [2, 1])])
async def test_a_revision_is_split_only_if_the_client_allows_it(
    kv: KV, fragment: bool, sizes: list[int]
) -> None:
    async with client_of(kv) as client:
        await client.create(**ALL, fragment=fragment)
        atomic = kv.atomic()
        for key in "abc":
            atomic.put(key, bytes(watcher.FRAGMENT_BYTES * 2 // 5), type="bytes")
        await atomic.commit()
        responses = [await client.read() for _ in sizes]
        assert [len(response.events) for response in responses] == sizes
        assert [response.fragment for response in responses] == [True] * fragment + [False]


async def test_a_client_that_stops_reading_costs_no_memory_and_misses_nothing(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watcher, "STALLED_SECONDS", 0.01)
    async with client_of(kv) as client:
        for _ in range(3):
            await client.create(**ALL)
        value = bytes(outbox.FULL_BYTES // 2)
        written = [await kv.put("a", value, type="bytes") for _ in range(10)]
        await eventually(lambda: not feeds_of(kv))
        while client.revisions != dict.fromkeys(range(3), written):
            await client.read()


async def test_watches_stay_within_the_memory_limit_and_miss_nothing(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watcher, "STALLED_SECONDS", 3600)
    monkeypatch.setattr(watcher, "_MEMORY_RETRY_SECONDS", 0.01)
    memory = Budget(136 * limits.MIB)
    client = Client(Caller(kv, memory=memory))
    async with aclosing(client.responses):
        with Reservation(memory.watches, memory.watches.ceiling - 130 * limits.KIB):
            answers = [await client.create(key=b"a") for _ in range(4)]
        assert ["too many" in one.cancel_reason for one in answers] == [False] * 3 + [True]
        value = bytes(outbox.FULL_BYTES // 2)
        with Reservation(memory.events, memory.events.largest_bytes):
            written = [await kv.put("a", value, type="bytes") for _ in range(3)]
            await eventually(lambda: not feeds_of(kv))
        await eventually(lambda: memory.waiting.size_bytes and len(feeds_of(kv)) == 1)
        while any(client.revisions[watch_id] != written for watch_id in range(3)):
            await client.read()
        await kv.put("a", bytes(limits.MIB), type="bytes")
        assert "--memory-bytes" in (await client.read()).cancel_reason
    assert memory.used_bytes == 0


async def test_streams_that_are_not_read_leave_room_for_large_calls(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watcher, "STALLED_SECONDS", 0.01)
    memory, value = Budget(136 * limits.MIB), bytes(32 * limits.KIB)
    async with AsyncExitStack() as stack:
        for _ in range(4):
            client = Client(Caller(kv, memory=memory))
            await stack.enter_async_context(aclosing(client.responses))
            await client.create(key=b"a")
        for _ in range(16):
            await kv.put("a", value, type="bytes")
        await eventually(lambda: not feeds_of(kv))
        assert Reservation(memory.requests).fits(2 * len(value))
        assert Reservation(memory.responses).fits(2 * len(value))


async def test_errors_of_the_store_end_the_watch_or_let_the_client_reconnect(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def unreachable(self: Watch[bytes]) -> int:
        raise errors.NoNodeReachable("no node has answered", nodes=())

    denied = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
    async with client_of(kv) as client:
        await client.create(key=b"a")
        feed: Any = feeds_of(kv).pop()
        feed.end(errors.PermissionDenied("the role was removed"))
        ended = await client.read()
        assert (ended.watch_id, ended.canceled, ended.cancel_reason) == (0, True, denied)
        monkeypatch.setattr(Watch, "begin", unreachable)
        with pytest.raises(EtcdError, match=Known.TIMEOUT.error().message):
            await client.create(key=b"a")


@pytest.mark.slow
@pytest.mark.cluster
async def test_events_and_progress_continue_without_gap_or_repeat_when_a_node_is_killed(
    three_nodes: LocalCluster,
) -> None:
    """Each watch has chosen a random node, so some of them lose it along with the leader."""
    async with kvorum.open(three_nodes.target, timeout=60) as kv, client_of(kv) as client:
        for _ in range(20):
            await client.create(key=b"a")
        written: list[int] = []
        for number in range(40):
            if number == 20:
                three_nodes.kill(await three_nodes.leader())
            written.append(await kv.put("a", number))
            client.send(progress_request={})
        while client.reported < written[-1]:
            await client.progress()
        assert client.revisions == dict.fromkeys(range(20), written)


async def test_a_node_without_room_refuses_only_the_new_watch(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with client_of(kv) as client:
        await client.create(key=b"a")
        monkeypatch.setattr("kvorum_node.watches.hub.WATCH_BYTES", 1 << 60)
        refused = await client.create(key=b"b")
        assert refused.canceled
        assert "too many requests" in refused.cancel_reason
        await kv.put("a", 1)
        assert (await client.read()).events
