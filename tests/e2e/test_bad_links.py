"""Tests nodes that run, but whose connections are broken or slow."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import kvorum
from tests.support import command_line
from tests.support.clusters import LASTING_LEADER
from tools.chaos.disks import Disks
from tools.chaos.network import between
from tools.chaos.nodes import PATIENCE_SECONDS, Nodes, until
from tools.chaos.proxies import Proxies

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

NAMES = ("n1", "n2", "n3")


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[tuple[Nodes, Proxies]]:
    async with Proxies(NAMES, lambda name: nodes.pid_of(name)) as network:  # noqa: PLW0108 - `nodes` does not exist yet
        disks = Disks(tmp_path, NAMES, may_mount=False)
        nodes: Nodes = Nodes(tmp_path, network.places, list(NAMES), disks, LASTING_LEADER)
        try:
            await nodes.revive()
            yield nodes, network
        finally:
            nodes.kill_all()
            await nodes.admin.close()


async def output(target: str, *command: str) -> str:
    ran = await asyncio.to_thread(command_line.kvorum, *command, "--target", target)
    return " ".join((ran.out + ran.err).split())


async def status_with(target: str, text: str) -> str:
    """Wait until the output of `kvorum status` contains the text, and return the output."""
    async with asyncio.timeout(PATIENCE_SECONDS):
        while text not in (shown := await output(target, "status")):  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.5)
    return shown


async def test_a_leader_behind_a_broken_link_is_not_mistaken_for_a_lost_one(
    cluster: tuple[Nodes, Proxies],
) -> None:
    nodes, network = cluster
    async with kvorum.open(nodes.target, timeout=PATIENCE_SECONDS) as kv:
        await kv.namespaces.create("app", replicas=1)
    first, second = await nodes.leader(), await nodes.leader("app")
    assert first != second
    await network.set(between((first,), (second,)))
    message = f"broken_link: {first} receives nothing from {second}"
    assert "no leader" not in await status_with(nodes.target, message)
    assert message in nodes.nodes[first].log_file.read_text()
    shown = await output(nodes.target, "namespace", "show", "app")
    assert f"app {second} {second} (broken link)" in shown

    async def link_is_not_blamed() -> bool:
        return "broken" not in await output(nodes.target, "status")

    nodes.kill(second)
    await status_with(nodes.target, "no leader: app")
    await until("the problem ends", link_is_not_blamed)
