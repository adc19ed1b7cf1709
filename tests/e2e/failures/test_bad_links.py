"""Tests nodes that run, but whose connections are broken or slow."""

import array
import asyncio
import socket
import struct
from collections.abc import AsyncIterator
from pathlib import Path

import psutil
import pytest

import kvorum
from kvorum._base.network import channels
from kvorum._base.security.connection import Security
from kvorumpb.v1.kv_pb2 import GetRequest, PutRequest
from tests.support import command_line
from tests.support.client.backends import leader_session
from tests.support.cluster.clusters import LASTING_LEADER
from tests.support.eventually import eventually
from tools.chaos.disks import Disks
from tools.chaos.network import BLOCKED, between
from tools.chaos.nodes import PATIENCE_SECONDS, Nodes, until
from tools.chaos.proxies import CLIENT, Proxies
from tools.support.port_forwards import forwarding
from tools.support.wire_client import WireClient

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

NAMES = ("n1", "n2", "n3")
SO_ATTACH_FILTER = 26
RETURN_NOTHING = struct.pack("HBBI", 6, 0, 0, 0)
"""A socket filter with one instruction, which drops every packet."""


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[tuple[Nodes, Proxies]]:
    async with Proxies(NAMES, lambda name: nodes.pid_of(name)) as network:  # noqa: PLW0108 - the nodes do not exist yet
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


async def status_with(target: str, *texts: str) -> str:
    """Wait until the output of `kvorum status` contains the texts, and return the output."""
    async with asyncio.timeout(PATIENCE_SECONDS):
        while True:
            shown = await output(target, "status")
            if all(text in shown for text in texts):
                return shown
            await asyncio.sleep(0.5)


async def test_a_leader_behind_a_broken_link_is_not_mistaken_for_a_lost_one(
    cluster: tuple[Nodes, Proxies],
) -> None:
    nodes, network = cluster
    async with kvorum.open(nodes.target, timeout=PATIENCE_SECONDS) as kv:
        await kv.namespaces.create("app", replicas=1)
    first, second = await nodes.leader(), await nodes.leader("app")
    if first == second:
        first = next(name for name in NAMES if name != second)
        await nodes.admin.transfer_leadership(nodes.places[second].listen, first)
    await network.set(between((first,), (second,)))
    message = f"broken_link: {first} receives nothing from {second}"
    row = f"{second} - 2 1 broken link"  # of the namespaces, as `first` sees them
    assert "no leader" not in await status_with(nodes.target, message, row)
    assert message in nodes.nodes[first].log_file.read_text()
    for name, namespace in ((first, "app"), (second, "default")):  # The third node relays.
        async with WireClient(nodes.places[name].address) as client:
            written = await client.kv(PutRequest(namespace=namespace, key=b"k"))
            read = await client.kv(GetRequest(namespace=namespace, key=b"k"))
            assert read.record.revision == written.revision

    async def link_is_not_blamed() -> bool:
        return "broken" not in await output(nodes.target, "status")

    nodes.kill(second)
    await status_with(nodes.target, "no leader: app")
    await until("the problem ends", link_is_not_blamed)


def drop_packets_to(address: str) -> None:
    """Let a port of this process ignore all packets, so that not even TCP acknowledges them."""
    program = array.array("B", RETURN_NOTHING)
    option = struct.pack("HP", 1, program.buffer_info()[0])
    for one in psutil.Process().net_connections("tcp4"):
        if f"{one.laddr.ip}:{one.laddr.port}" == address:
            with socket.fromfd(one.fd, one.family, one.type) as copy:
                copy.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, option)


async def test_a_relay_completes_a_write_whose_path_breaks_before_the_answer(
    cluster: tuple[Nodes, Proxies],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    nodes, network = cluster
    leader = await nodes.leader()
    # A ping would find the fault too, but only after the default timeout of a call.
    rare_pings = dict(channels._PING_OPTIONS) | {"grpc.keepalive_time_ms": 3_600_000}
    monkeypatch.setattr(channels, "_PING_OPTIONS", tuple(rare_pings.items()))
    async with forwarding(nodes.places[leader].address) as path:
        detours = {nodes.places[leader].address: path}
        monkeypatch.setattr(Security, "route", lambda _, to: (detours.get(to, to), None))
        async with kvorum.open(nodes.target, timeout=PATIENCE_SECONDS) as kv:
            await kv.add("counter", 1)
            await eventually(lambda: not leader_session(kv).member)
            assert "does not answer" not in await output(nodes.target, "status", "--timeout", "60")
            session = leader_session(kv)
            await network.set({(leader, CLIENT): BLOCKED})
            adding = asyncio.ensure_future(kv.add("counter", 1))
            await eventually(lambda: session.silent_for() > 5)  # a slow leader keeps its calls
            drop_packets_to(path)
            assert await adding == 2
        assert f"{leader} still leads, but does not answer this client" in caplog.text
        await status_with(nodes.target, f"{leader} runs, but does not answer this client")
