"""Nodes fail and routes change while followers forward the calls of clients."""

import os
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import pytest

from kvorum._base.network import endpoint
from kvorum._base.security.connection import Security
from kvorum._transport.cluster import advice, blocking_sessions
from tests.support.client.backends import follower_in_use
from tests.support.client.write_order import Writer, running_writers, until_each
from tests.support.cluster.fleet import running_fleet
from tests.support.eventually import eventually
from tools.chaos.disks import Disks
from tools.chaos.network import BLOCKED, Quality, between
from tools.chaos.nodes import Nodes
from tools.chaos.proxies import Proxies

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

NAMES = ("n1", "n2", "n3")
WORKERS = int(os.environ.get("FLEET_WORKERS", "32"))
"""They share one process, so the 128 workers of the benchmark need an idle machine."""
FLAGS = ("--election-timeout-ms", "3000")
"""The proxies between the nodes share their event loop with the clients."""
FAULTS = ("kill", "freeze", "cut off", "lose replies", "freeze the leader")
SLOW = Quality(delay_ms=150)
"""Longer than the timeouts of abandoned writes. A client does not yet consider the node silent."""

type Cluster = tuple[Nodes, Proxies]


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    monkeypatch.setattr(endpoint, "AVOID_SECONDS", 1.0)
    async with Proxies(NAMES, lambda name: nodes.pid_of(name)) as network:  # noqa: PLW0108 - the nodes do not exist yet
        disks = Disks(tmp_path, NAMES, may_mount=False)
        nodes: Nodes = Nodes(tmp_path, network.places, list(NAMES), disks, FLAGS)
        # The proxies are too slow for hundreds of connections, so clients bypass them.
        direct = {place.address: place.listen for place in network.places.values()}
        monkeypatch.setattr(Security, "route", lambda _, to: (direct.get(to, to), None))
        try:
            await nodes.revive()
            await nodes.leader()
            yield nodes, network
        finally:
            nodes.kill_all()
            await nodes.admin.close()


async def inject(fault: str, follower: str, nodes: Nodes, network: Proxies) -> None:
    match fault:
        case "kill":
            nodes.kill(follower)
        case "freeze":
            nodes.pause(follower)
        case "cut off":
            await network.set(between((follower,), tuple(set(NAMES) - {follower})))
        case "lose replies":
            await network.set({(await nodes.leader(), follower): BLOCKED})
        case _:
            nodes.pause(await nodes.leader())


@pytest.mark.timeout(400)
async def test_histories_stay_linearizable_and_counters_exact(cluster: Cluster) -> None:
    nodes, network = cluster
    async with running_fleet([nodes.places[name].address for name in NAMES], WORKERS) as fleet:
        for fault in FAULTS:
            name = (await nodes.followers())[0]
            address = nodes.places[name].address
            await eventually(lambda address=address: fleet.clients_of(address) > WORKERS // 6)
            await inject(fault, name, nodes, network)
            await fleet.progress()
            await network.set({})
            await nodes.revive()


async def abandon_writes_on(
    follower: str, writers: Sequence[Writer], nodes: Nodes, network: Proxies
) -> None:
    """Advise a follower whose link to the leader is slow, until all stores abandon writes there."""
    await network.set({(follower, await nodes.leader()): SLOW})
    for writer in writers:
        writer.advised = nodes.places[follower].address
    await until_each(writers, lambda one: one.abandoned_on_followers, 1)


async def return_to_the_leader(writers: Sequence[Writer]) -> None:
    for writer in writers:
        writer.advised = ""
    await eventually(lambda: not any(follower_in_use(one.kv) for one in writers))
    await until_each(writers, lambda one: one.rounds, 2)


@pytest.mark.timeout(400)
async def test_writes_keep_their_order_while_routes_change(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A write that has ended is never applied after a write that its store began afterwards.

    While no node fails, the writes of a store are also applied in the order in which they began.
    """
    monkeypatch.setattr(advice, "ADVICE_SECONDS", 0.5)
    monkeypatch.setattr(blocking_sessions, "START_SECONDS", 0.0)
    nodes, network = cluster
    async with running_writers(nodes.target) as without_faults:
        for name in 2 * await nodes.followers():
            await abandon_writes_on(name, without_faults, nodes, network)
            await return_to_the_leader(without_faults)
    async with running_writers(nodes.target) as with_faults:
        for fault in FAULTS:
            name = (await nodes.followers())[0]
            await abandon_writes_on(name, with_faults, nodes, network)
            await inject(fault, name, nodes, network)
            await until_each(with_faults, lambda one: one.rounds, 2)
            await network.set({})
            await nodes.revive()  # The node may now forward the writes that it has held.
            await return_to_the_leader(with_faults)
    writers = (*without_faults, *with_faults)
    for writer in writers:
        assert writer.abandoned_on_followers >= 4
        assert writer.route_changes() >= 8
    late = [text for one in writers for text in one.late_writes()]
    swapped = [text for one in without_faults for text in one.swapped_writes()]
    assert not late + swapped, "\n".join(
        (f"{len(late)} writes were late, and {len(swapped)} were swapped", *late[:3], *swapped[:3])
    )
