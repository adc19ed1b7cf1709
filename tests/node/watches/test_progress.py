"""Progress on request: it comes without waiting for the interval, and never before the changes."""

import itertools

import pytest

from kvorum import limits
from kvorum_node.machine import Machine
from kvorum_node.watches import WatchHub
from kvorumpb.v1.watch_pb2 import RequestProgress, WatchRequest
from tests.support.eventually import eventually
from tests.support.node.watch_client import Client
from tests.support.node.watched_machine import Vouching, compact
from tools.support.commands import put, run, run_one, transaction

NEVER_MS = limits.MAX_PROGRESS_INTERVAL_MS


async def ask(client: Client, revision: int, watch_id: int = 1) -> None:
    asked = RequestProgress(watch_id=watch_id, revision=revision)
    await client.stream.handle(WatchRequest(progress=asked))


@pytest.mark.parametrize("is_live", [True, False], ids=["live", "from the history"])
@pytest.mark.parametrize("changes", [0, 600])
async def test_progress_follows_the_changes_before_it(
    machine: Machine, hub: WatchHub, changes: int, is_live: bool
) -> None:
    client = Client(hub)
    if is_live:
        await client.begin(key=b"a", progress_interval_ms=NEVER_MS)
    run(machine, *[transaction(put(b"a"))] * changes, transaction(put(b"other")))
    if not is_live:
        await client.begin(key=b"a", after_revision=0, progress_interval_ms=NEVER_MS)
    await ask(client, changes + 1)
    heard = await client.read_until(changes + 1)
    assert len(heard.revisions) == changes


async def test_a_node_that_lags_answers_when_it_reaches_the_revision_and_then_is_silent(
    machine: Machine, hub: WatchHub
) -> None:
    client = Client(hub)
    await client.begin(key=b"a", progress_interval_ms=NEVER_MS)
    await ask(client, 1)
    await ask(client, 1, watch_id=7)  # It may have ended in the meantime.
    await client.read()
    run_one(machine, put(b"other"))
    heard = await client.read_until(1)
    run_one(machine, put(b"a"))
    await client.read_until(2)
    assert heard.progress == [0, 1]


async def test_a_compaction_is_reported_only_to_the_clients_whose_position_it_passes(
    machine: Machine, hub: WatchHub
) -> None:
    client = Client(hub)
    for watch_id, key in enumerate((b"idle", b"asked", b"busy"), 1):
        await client.begin(watch_id, key=key, progress_interval_ms=NEVER_MS)
    run_one(machine, put(b"busy"))
    await ask(client, 1, watch_id=2)
    await client.read_until(1, 2)
    compact(machine, 1)
    await client.read_until(1, 1)
    assert [client.heard[watch_id].progress for watch_id in (1, 2, 3)] == [[1], [1], []]


async def test_a_request_during_an_election_is_answered_after_it(
    hub: WatchHub, node: Vouching
) -> None:
    client = Client(hub)
    await client.begin(progress_interval_ms=NEVER_MS)
    await client.read()
    node.hears_leader = False
    await ask(client, 0)
    assert not client.stream._fill().updates
    node.hears_leader = True
    await client.read()
    assert client.heard[1].progress == [0]


def check_leader(hub: WatchHub) -> None:
    """Run the next periodic check now."""
    timer = hub._leader_check
    assert timer is not None
    timer._run()
    timer.cancel()


@pytest.mark.parametrize(("interval_ms", "checks"), [(0, 4), (100, 4), (5_001, 3), (NEVER_MS, 3)])
async def test_a_node_ends_a_watch_only_after_it_has_had_no_leader_for_long(
    hub: WatchHub, node: Vouching, interval_ms: int, checks: int
) -> None:
    for outage in itertools.product([True, False], repeat=6):
        node.hears_leader = True
        client = Client(hub)
        await client.begin(progress_interval_ms=interval_ms)
        seen = ""
        for node.hears_leader in (*outage, *[False] * checks):
            if hub.count:
                check_leader(hub)
            seen += "+" if node.hears_leader else "-"
            await eventually(lambda: hub.sending.is_idle)
            assert hub.count == ("-" * checks not in seen), seen
        assert (await client.read_until(1)).ended == "NO_LEADER"
        assert hub._leader_check is None


@pytest.mark.parametrize("is_live", [True, False], ids=["live", "from the history"])
async def test_a_slow_client_gets_the_changes_from_before_an_outage(
    machine: Machine, hub: WatchHub, node: Vouching, is_live: bool
) -> None:
    client = Client(hub)
    if is_live:
        await client.begin()
    run(machine, *[transaction(put(b"a"))] * 600)
    if not is_live:
        await client.begin(after_revision=0)
    await eventually(lambda: hub._noting.is_idle)
    node.hears_leader = False
    for _ in range(10):
        check_leader(hub)
    assert len((await client.read_until(600)).revisions) == 600
    await client.read_all()
    check_leader(hub)
    assert (await client.read_until(601)).ended == "NO_LEADER"
