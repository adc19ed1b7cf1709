"""Clients that do not read, large numbers of watches, and large changes."""

import asyncio

import pytest

from kvorum import limits
from kvorum_node.budget import Budget
from kvorum_node.machine import Machine
from kvorum_node.watches import WatchHub
from kvorum_node.watches.cache import Cache
from kvorum_node.watches.watch import State
from kvorumpb.v1.command_pb2 import Operation, PutOperation
from tests.support.eventually import eventually
from tests.support.node.watch_client import Client
from tests.support.node.watched_machine import write
from tools.support.commands import indexed, put

pytestmark = pytest.mark.slow

# Slow clients, many watches, large changes.


async def test_a_watch_that_does_not_read_only_stores_revision_numbers(
    machine: Machine, hub: WatchHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MAX_WATCH_PENDING_REVISIONS", 64)
    client, reading = Client(hub), Client(hub)
    await client.begin()
    await reading.begin()
    count = 3 * limits.MAX_WATCH_PENDING_REVISIONS
    for number in range(count):
        write(machine, put(b"a", bytes(1000)))
        await reading.read_until(number + 1)
    [slow] = client.stream._watches.values()
    assert len(slow.pending) == limits.MAX_WATCH_PENDING_REVISIONS
    assert slow.state is State.FULL
    assert len(hub._catching_up) == 0
    heard = await client.read_until(count)
    assert [one.revision for one in heard.revisions] == [*range(1, count + 1)]
    await eventually(lambda: slow.state is State.LIVE)


async def test_the_revision_numbers_of_all_watches_are_limited(
    machine: Machine, hub: WatchHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MAX_PENDING_REVISIONS", 300)
    monkeypatch.setattr(limits, "MIN_WATCH_PENDING_REVISIONS", 10)
    clients = [Client(hub) for _ in range(10)]
    for client in clients:
        await client.begin()
    for _ in range(200):
        write(machine, put(b"a"))
    noted = [len(one.pending) for one in hub._watches]
    assert hub._budget.noted == sum(noted)
    assert 300 <= sum(noted) <= 300 + 10 * 10
    assert min(noted) >= 10
    for client in clients[1:]:
        heard = await client.read_until(200)
        assert [one.revision for one in heard.revisions] == [*range(1, 201)]
    clients[0].stream.close()
    assert hub._budget.noted == 0


async def test_the_messages_of_all_streams_share_a_budget(machine: Machine, hub: WatchHub) -> None:
    budget, value = Budget(8 * limits.MIB).replies, bytes(1_500_000)
    clients = [Client(hub, budget) for _ in range(10)]
    for client in clients:
        await client.begin()
        await client.read()
    write(machine, put(b"a", b"small"), put(b"b", value))
    reading = {asyncio.create_task(client.read_until(1)): client for client in clients}
    while reading:
        done, _ = await asyncio.wait(reading, return_when=asyncio.FIRST_COMPLETED)
        assert len(done) <= 2
        assert budget.reserved_bytes <= budget.maximum_bytes
        for task in done:
            [revision] = task.result().revisions
            assert [change.record.value for change in revision.changes] == [b"small", value]
            reading.pop(task).stream.memory.release()
    assert budget.reserved_bytes == 0


async def test_without_memory_small_changes_are_sent_and_a_larger_one_ends_the_watch(
    machine: Machine, hub: WatchHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum_node.watches.stream.MEMORY_SECONDS", 0.01)
    budget = Budget().replies
    client = Client(hub, budget)
    await client.begin()
    with budget.take(2 * budget.maximum_bytes):
        write(machine, put(b"a", bytes(10_000)))
        write(machine, put(b"a", bytes(100_000)))
        heard = await client.read_until(2)
    assert [one.revision for one in heard.revisions] == [1]
    assert heard.ended is not None
    assert budget.refusals == 1


async def test_the_cache_is_bounded(machine: Machine, hub: WatchHub) -> None:
    client = Client(hub)
    await client.begin()
    for _ in range(60):
        write(machine, *(put(b"%d" % number, bytes(4_000)) for number in range(100)))
    assert hub._cache._bytes <= limits.MAX_WATCH_CACHE_BYTES
    assert 10 < len(hub._cache._kept) < 30
    heard = await client.read_until(60)
    assert [len(one.changes) for one in heard.revisions] == [100] * 60
    client.stream.close()
    assert hub._cache._bytes == 0


async def test_the_cache_does_not_contain_large_values(machine: Machine, hub: WatchHub) -> None:
    hub._cache = Cache(2_000)
    client = Client(hub)
    await client.begin(previous=True)
    write(machine, put(b"a", bytes(20 * limits.MIB)))
    write(machine, put(b"a", b"small"))
    assert len(hub._cache._kept) == 2
    # This revision is larger than the whole cache.
    write(machine, *(put(b"%d" % number) for number in range(10)))
    assert hub._cache.get(3) is None
    assert len(hub._cache._kept) == 2  # It does not remove other revisions from the cache.
    heard = await client.read_until(3)
    [large], [small], _ = (one.changes for one in heard.revisions)
    assert len(large.record.value) == len(small.previous.value) == 20 * limits.MIB


async def test_waiting_changes_share_a_message(machine: Machine, hub: WatchHub) -> None:
    client = Client(hub)
    client.keep_responses = True
    await client.begin(1)
    await client.begin(2, key=b"b")
    await client.read()
    count = limits.MAX_WATCH_UPDATES
    for _ in range(count - 1):
        write(machine, put(b"a"))
    write(machine, put(b"b"))
    await client.read_until(count)
    assert [len(one.updates) for one in client.responses] == [2, count, 1]
    # The watches take turns.
    assert [one.watch_id for one in client.responses[1].updates][:3] == [1, 2, 1]


async def test_watches_of_other_keys_do_not_slow_down_a_write(
    machine: Machine, hub: WatchHub
) -> None:
    client = Client(hub)
    for number in range(3_000):
        await client.begin(number, prefix=b"user:%05d:" % number)
        if number % 200 == 0:
            await client.read()
    write(machine, put(b"user:00017:name"))
    noted = [one.id for one in client.stream._watches.values() if one.pending]
    assert noted == [17]
    assert [len(group) for group in hub._live.groups(b"user:00017:name")] == [1]  # type: ignore[arg-type]  # a dict


@pytest.mark.parametrize("is_cached", [True, False])
async def test_a_large_revision_is_several_updates(
    machine: Machine, hub: WatchHub, is_cached: bool
) -> None:
    client = Client(hub)
    client.keep_responses = True
    await client.begin(previous=True)
    for value in (b"1", b"2"):
        write(machine, *(put(b"%03d" % n, value * 100_000) for n in range(40)))
    if not is_cached:
        hub._cache.clear()
    heard = await client.read_until(2)
    assert [len(one.changes) for one in heard.revisions] == [40, 40]
    assert {one.previous.value[:1] for one in heard.revisions[1].changes} == {b"1"}
    assert len(client.responses) > 20
    assert max(one.ByteSize() for one in client.responses) < 2 * limits.MAX_WATCH_MESSAGE_BYTES


@pytest.mark.parametrize(
    ("before", "after"), [(70, 70), (70, 1), (1, 70), (40, 40), (20, 20), (41, 0)]
)
@pytest.mark.parametrize("is_cached", [True, False])
async def test_a_large_change_comes_in_parts(
    *,
    machine: Machine,
    hub: WatchHub,
    before: int,
    after: int,
    is_cached: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A slow client then only needs memory for one part, and not for 50 MiB. Sizes are in KiB."""
    before, after = before * limits.KIB, after * limits.KIB
    monkeypatch.setattr(limits, "MAX_WATCH_PART_BYTES", 40 * limits.KIB)
    monkeypatch.setattr(limits, "MAX_WATCH_MESSAGE_BYTES", 4 * limits.KIB)
    client = Client(hub)
    client.keep_responses = True
    await client.begin(previous=True)
    for value in (b"1" * before, b"2" * after):
        large = PutOperation(key=b"b", value=value, metadata=b"m")
        write(machine, put(b"a"), Operation(put=large), put(b"c"))
    if not is_cached:
        hub._cache.clear()
    heard = await client.read_until(2)
    assert [one.key for one in heard.revisions[1].changes] == [b"a", b"b", b"c"]
    large_change = heard.revisions[1].changes[1]
    assert large_change.record.value == b"2" * after
    assert large_change.previous.value == b"1" * before
    assert (large_change.record.metadata, large_change.previous.metadata) == (b"m", b"m")
    assert (large_change.record.version, large_change.previous.version) == (2, 1)
    largest = max(one.ByteSize() for one in client.responses)
    assert largest < limits.MAX_WATCH_PART_BYTES + limits.MAX_WATCH_MESSAGE_BYTES + limits.KIB


async def test_a_message_is_no_larger_than_clients_receive_by_default(
    machine: Machine, hub: WatchHub
) -> None:
    """A message with the largest possible records after many small ones."""
    largest = 4 * limits.MIB
    client = Client(hub)
    client.keep_responses = True
    await client.begin(1, previous=True)
    await client.begin(2, previous=True)
    entries = [
        indexed(f"{number:0{limits.MAX_INDEX_NAME_BYTES}}", bytes(limits.MAX_INDEX_VALUE_BYTES))
        for number in range(limits.MAX_INDEX_ENTRIES)
    ]
    key = b"k" * limits.MAX_KEY_BYTES
    value, metadata = bytes(2 * largest), bytes(limits.MAX_METADATA_BYTES)
    for _ in range(3):
        small = [put(key[:-4] + b"%04d" % number, b"") for number in range(30)]
        write(machine, *small, put(key, value, metadata=metadata, entries=entries))
    heard = await client.read_until(3)
    assert heard.revisions[-1].changes[-1].previous.value == value
    assert max(one.ByteSize() for one in client.responses) <= largest


async def test_a_small_revision_in_a_large_one_is_found(machine: Machine, hub: WatchHub) -> None:
    """The watch must skip many events that it does not select, in several steps."""
    client = Client(hub)
    await client.begin(key=b"k0999")
    write(machine, *(put(b"k%04d" % n) for n in range(1000)))
    first = write(machine, *(put(b"k%04d" % n) for n in range(1000, 2000)), put(b"k0999"))
    write(
        machine,
        *(put(b"j%04d" % n) for n in range(1020)),
        put(b"k0999"),
        *(put(b"l%04d" % n) for n in range(1020)),
    )
    hub._cache.clear()
    heard = await client.read_until(3)
    assert [len(one.changes) for one in heard.revisions] == [1, 1, 1]
    assert first == 2
