"""Idle connections are kept alive by pings, and end if a ping is not answered.

The test runs fifty times as fast as the defaults: the client pings after 200 ms, and the server
requires 100 ms between pings. A proxy reads the frames of the connection (RFC 9113, 4.1).
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from kvorum._base.network import channels
from kvorum._programs.local_cluster.processes import free_ports
from kvorum_node.config import NodeConfig
from kvorum_node.process import ports, server
from tests.support.eventually import eventually
from tests.support.node.served import until_serving
from tools.support.port_forwards import Link, Streams, port_of
from tools.support.wire_client import WireClient

# grpc.aio has one poller per process, which does not work with a second event loop.
pytestmark = pytest.mark.asyncio(loop_scope="session")

SPEED = 50
PREFACE_BYTES = 24
HEADER_BYTES = 9
PING, GOAWAY = 6, 7
ACK = 1
ENOUGH_PINGS = 5
"""The server of gRPC tolerates two early pings, and closes the connection at the third."""


class Wiretap(Link):
    """A proxy that counts ping and goaway frames."""

    def __init__(self, port: int) -> None:
        super().__init__(0, port)
        self.pings: Counter[str] = Counter()
        self.farewells: list[bytes] = []
        self.is_frozen = False
        """If true, nothing is passed on, although the kernel still acknowledges all packets."""
        self.closed_by: list[str] = []

    def carry(self, client: Streams, server: Streams, tasks: asyncio.TaskGroup) -> None:
        tasks.create_task(self._pass_on("client", client[0], server[1], PREFACE_BYTES))
        tasks.create_task(self._pass_on("server", server[0], client[1], 0))

    async def _pass_on(
        self, whose: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, skipped: int
    ) -> None:
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            writer.write(await reader.readexactly(skipped))
            while True:
                header = await reader.readexactly(HEADER_BYTES)
                payload = await reader.readexactly(int.from_bytes(header[:3], "big"))
                kind, flags = header[3], header[4]
                if kind == PING and not flags & ACK:
                    self.pings[whose] += 1
                elif kind == GOAWAY:
                    self.farewells.append(payload)
                if not self.is_frozen:
                    writer.write(header + payload)
                    await writer.drain()
        self.closed_by.append(whose)
        writer.close()


def hastened(options: Sequence[tuple[str, int]]) -> list[tuple[str, int]]:
    hasty = ("keepalive_time_ms", "without_data_ms")
    return [(key, value // SPEED if key.endswith(hasty) else value) for key, value in options]


@asynccontextmanager
async def idle_stream(directory: Path) -> AsyncIterator[Wiretap]:
    """An idle stream between a client and a server, through the proxy."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    config = NodeConfig(name="n1", data_dir=directory, listen=address, cluster={"n1": address})
    serving = asyncio.create_task(server.serve(config))
    client = WireClient(address)
    try:
        await until_serving(client)
        async with Wiretap(port_of(address)) as tap:
            channel = channels.connect(tap.address)
            stream: Any = channel.stream_stream("/kvorumpb.v1.KV/Session")()
            await stream.wait_for_connection()
            yield tap
            stream.cancel()
            await channel.close()
    finally:
        await client.close()
        serving.cancel()
        await asyncio.wait([serving])


@pytest.mark.slow
async def test_an_idle_stream_is_pinged_and_stays_connected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(channels, "_PING_OPTIONS", hastened(channels._PING_OPTIONS))
    monkeypatch.setattr(ports, "SERVER_OPTIONS", hastened(ports.SERVER_OPTIONS))
    monkeypatch.setattr(ports, "PING_OPTIONS", hastened(ports.PING_OPTIONS))
    async with idle_stream(tmp_path / "n1") as tap:
        await eventually(lambda: tap.pings["client"] >= ENOUGH_PINGS or tap.farewells)
        assert tap.farewells == []
        assert tap.pings["server"] > 0


@pytest.mark.slow
async def test_a_client_that_pings_too_often_is_disconnected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With other intervals, the proxy sees the disconnection that the test above excludes."""
    monkeypatch.setattr(channels, "_PING_OPTIONS", hastened(channels._PING_OPTIONS))
    async with idle_stream(tmp_path / "n1") as tap:
        await eventually(lambda: tap.farewells)
        assert b"too_many_pings" in tap.farewells[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("side", "module", "name"),
    [("client", channels, "_PING_OPTIONS"), ("server", ports, "PING_OPTIONS")],
    ids=["client", "server"],
)
async def test_a_connection_ends_if_the_other_side_freezes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, side: str, module: ModuleType, name: str
) -> None:
    """Without a timeout for pings, the other side would give up first."""
    options = [
        (key, 2_000 if key.endswith("ping_timeout_ms") else value)
        for key, value in hastened(getattr(module, name))
    ]
    monkeypatch.setattr(module, name, options)
    async with idle_stream(tmp_path / "n1") as tap:
        tap.is_frozen = True
        await eventually(lambda: tap.closed_by)
        assert tap.closed_by[0] == side
