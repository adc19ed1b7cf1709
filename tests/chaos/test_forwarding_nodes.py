"""Nodes fail while they forward the calls of a fleet of web workers."""

import os
from pathlib import Path

import pytest

from kvorum._transport.cluster import advice
from kvorum.security.connection import Security
from tests.support.eventually import eventually
from tests.support.fleet import running_fleet
from tools.chaos.disks import Disks
from tools.chaos.network import BLOCKED, between
from tools.chaos.nodes import Nodes
from tools.chaos.proxies import Proxies

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

NAMES = ("n1", "n2", "n3")
WORKERS = int(os.environ.get("FLEET_WORKERS", "32"))
"""They share one process, so the 128 workers of the benchmark need an idle machine."""
FLAGS = ("--election-timeout-ms", "3000")
"""The proxies between the nodes share their event loop with the clients."""


@pytest.mark.timeout(400)
async def test_histories_stay_linearizable_and_counters_exact(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(advice, "AVOID_SECONDS", 1.0)
    async with Proxies(NAMES, lambda name: nodes.pid_of(name)) as network:  # noqa: PLW0108 - the nodes do not exist yet
        disks = Disks(tmp_path, NAMES, may_mount=False)
        nodes: Nodes = Nodes(tmp_path, network.places, list(NAMES), disks, FLAGS)
        # The proxies are too slow for hundreds of connections, so clients bypass them.
        direct = {place.address: place.listen for place in network.places.values()}
        monkeypatch.setattr(Security, "route", lambda _, to: (direct.get(to, to), None))
        try:
            await nodes.revive()
            await nodes.leader()
            async with running_fleet(
                [nodes.places[name].address for name in NAMES], WORKERS
            ) as fleet:
                for fault in ("kill", "freeze", "cut off", "lose replies", "freeze the leader"):
                    name = (await nodes.followers())[0]
                    address = nodes.places[name].address
                    await eventually(
                        lambda address=address: fleet.clients_of(address) > WORKERS // 6
                    )
                    match fault:
                        case "kill":
                            nodes.kill(name)
                        case "freeze":
                            nodes.pause(name)
                        case "cut off":
                            await network.set(between((name,), tuple(set(NAMES) - {name})))
                        case "lose replies":
                            await network.set({(await nodes.leader(), name): BLOCKED})
                        case _:
                            nodes.pause(await nodes.leader())
                    await fleet.progress()
                    await network.set({})
                    await nodes.revive()
        finally:
            nodes.kill_all()
            await nodes.admin.close()
