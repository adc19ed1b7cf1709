"""Shared streams: one report for all watches, pauses for slow readers, and repeated updates."""

import asyncio
import random
from collections import defaultdict
from unittest.mock import patch

import pytest

from kvorum import limits
from kvorum_node.machine import Machine
from kvorum_node.watches import WatchHub
from kvorumpb.v1.watch_pb2 import ResumeWatch, WatchRequest, WatchResponse
from tests.support.node.watch_client import Client
from tests.support.node.watched_machine import write
from tests.support.seeds import seeds
from tools.support.commands import put

SOON_MS = limits.MIN_PROGRESS_INTERVAL_MS


def shared_client(hub: WatchHub) -> Client:
    client = Client(hub)
    client.stream.is_shared = client.keep_responses = True
    return client


async def resume(client: Client, watch_id: int) -> None:
    client.heard[watch_id].is_paused = False
    await client.stream.handle(WatchRequest(resume=ResumeWatch(watch_id=watch_id)))


async def next_report(client: Client) -> WatchResponse:
    while not (response := await client.read()) or not response.reports:
        pass
    return response


async def test_all_watches_with_an_interval_get_one_report(machine: Machine, hub: WatchHub) -> None:
    client = shared_client(hub)
    for number in range(1, 601):
        await client.begin(number, key=b"%d" % number, progress_interval_ms=SOON_MS)
    revision = write(machine, put(b"600"), log_time_ms=77)
    [report] = (await next_report(client)).reports
    assert (report.progress.revision, report.progress.log_time_ms) == (revision, 77)
    assert (report.progress_interval_ms, list(report.except_watch_ids)) == (SOON_MS, [])
    assert client.heard[600].told == revision
    assert not any(heard.progress for heard in client.heard.values())


async def test_a_watch_pauses_until_its_reader_resumes_it(machine: Machine, hub: WatchHub) -> None:
    client = shared_client(hub)
    await client.begin(1, key=b"slow", progress_interval_ms=SOON_MS)
    await client.begin(2, key=b"fast", progress_interval_ms=SOON_MS)
    for _ in range(6):
        last = write(machine, put(b"slow", bytes(limits.MAX_UNREAD_WATCH_BYTES // 4)))
    await client.read_until(write(machine, put(b"fast")), 2)
    [report] = (await next_report(client)).reports
    slow = client.heard[1]
    assert (len(slow.revisions), slow.is_paused, list(report.except_watch_ids)) == (4, True, [1])
    await resume(client, 1)
    assert len((await client.read_until(last)).revisions) == 6


async def test_equal_watches_share_an_update(machine: Machine, hub: WatchHub) -> None:
    client = shared_client(hub)
    for number in range(1, 101):
        await client.begin(number, prefix=b"a", keys_only=number == 50)
    write(machine, put(b"a", b"value"))
    await client.read_all()
    updates = [update for response in client.responses for update in response.updates]
    assert sum(update.HasField("changes") for update in updates) == 2
    for number, heard in client.heard.items():
        [[change]] = [one.changes for one in heard.revisions]
        assert change.record.value == (b"" if number == 50 else b"value")


async def test_a_quiet_watch_does_not_wait_for_a_busy_stream(
    machine: Machine, hub: WatchHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    later = asyncio.get_running_loop().time() + 3600
    monkeypatch.setattr(hub, "next_message_time", lambda _: later)
    client = shared_client(hub)
    await client.begin(1, key=b"busy")
    await client.read()
    await client.begin(2, key=b"quiet")
    await client.read()
    await client.read_until(write(machine, put(b"quiet")), 2)


@pytest.mark.parametrize(
    ("changes_per_message", "other_streams", "expected"), [(1, 0, 6), (2, 0, 100), (1, 16, 100)]
)
async def test_a_stream_leaves_out_the_pauses_that_collect_nothing(
    machine: Machine, hub: WatchHub, changes_per_message: int, other_streams: int, expected: int
) -> None:
    client, others = shared_client(hub), [hub.open_stream() for _ in range(other_streams)]
    loop = asyncio.get_running_loop()
    with (
        patch.object(loop, "time", return_value=loop.time()),
        patch.object(client.stream, "_collect") as pauses,
    ):
        for other in others:
            hub.next_message_time(other)
        await client.begin(key=b"a")
        await client.read()
        for _ in range(100):
            for _ in range(changes_per_message):
                write(machine, put(b"a"))
            await client.stream.next()
    assert pauses.await_count == expected


async def test_a_watch_that_waits_for_its_revision_shows_a_sign_of_life(hub: WatchHub) -> None:
    client = shared_client(hub)
    await client.begin(after_revision=1)
    await client.read()
    assert (client.heard[1].begun, client.heard[1].ended) == (None, None)


async def test_a_watch_begins_with_the_times_of_its_revision(
    machine: Machine, hub: WatchHub
) -> None:
    client = shared_client(hub)
    for log_time_ms in (10, 20):
        write(machine, put(b"a"), log_time_ms=log_time_ms)
    for revision in range(3):
        await client.begin(revision + 1, key=b"b", after_revision=revision)
    await client.read()
    begun = [update.begun for update in client.responses[0].updates]
    assert [(one.log_time_ms, one.next_log_time_ms) for one in begun] == [
        (0, 10),
        (10, 20),
        (20, 0),
    ]


@seeds(5)
async def test_each_watch_gets_its_revisions_and_no_report_skips_one(
    machine: Machine, hub: WatchHub, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MAX_UNREAD_WATCH_BYTES", 1_500)
    monkeypatch.setattr(limits, "MAX_WATCH_MESSAGE_BYTES", 400)
    monkeypatch.setattr(limits, "MAX_WATCH_UPDATES", 3)
    chance, client = random.Random(seed), shared_client(hub)
    written, watched = defaultdict[bytes, list[int]](list), dict[int, tuple[bytes, int]]()

    def expected(number: int) -> list[int]:
        prefix, since = watched[number]
        return [revision for revision in written[prefix] if revision > since]

    async def read() -> None:
        client.stream._due_intervals[limits.DEFAULT_PROGRESS_INTERVAL_MS] = None
        client.stream._hurry.set()
        await asyncio.sleep(0)
        response = await client.read()
        assert response is not None
        for report in response.reports:
            for number, heard in client.heard.items():
                if number not in report.except_watch_ids:
                    due = [one for one in expected(number) if one <= report.progress.revision]
                    assert [one.revision for one in heard.revisions][: len(due)] == due
        for number, heard in client.heard.items():
            if heard.is_paused and chance.random() < 0.3:
                await resume(client, number)

    for _ in range(300):
        prefix, action = chance.choice((b"a", b"b")), chance.random()
        if action < 0.1:
            number, since = len(watched) + 1, chance.randint(0, machine.revision)
            watched[number] = prefix, since
            await client.begin(number, prefix=prefix, after_revision=since)
        elif action < 0.4:
            keys = [prefix + b"%d" % n for n in range(chance.randint(1, 4))]
            written[prefix].append(write(machine, *(put(key, bytes(100)) for key in keys)))
        else:
            await read()
    while any(len(client.heard[one].revisions) < len(expected(one)) for one in watched):
        await read()
    for number in watched:
        assert [one.revision for one in client.heard[number].revisions] == expected(number)
