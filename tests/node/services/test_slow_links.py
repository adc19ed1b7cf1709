"""A ping that waits behind data must not end the connection.

The test uses the real timeouts, so all kinds of transfers run at the same time.
"""

import asyncio
import os
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import closing, suppress
from pathlib import Path

import grpc.aio
import pytest

import kvorum
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.processes import free_ports
from kvorum_node.group.snapshots.stream import Chunk, Header
from kvorum_node.peers.transport import Transport
from kvorum_node.raft.configuration import Configuration
from kvorum_node.raft.types import DEFAULT_GROUP, NodeId, Term
from kvorum_node.services.options import SERVER_OPTIONS
from kvorum_node.storage.data_directory import Identity
from kvorum_node.storage.known_peers import KnownPeers
from kvorumpb.v1.cluster_pb2 import SaveSnapshotResponse
from kvorumpb.v1.kv_pb2 import PutRequest
from kvorumpb.v1.namespace_pb2 import CreateNamespace
from tests.support.eventually import eventually
from tests.support.node.served import config_at, serving
from tests.support.raft.raft_messages import append, entries, position
from tools.support.port_forwards import Link

# grpc.aio has one poller per process, which does not work with a second event loop.
pytestmark = [pytest.mark.slow, pytest.mark.disk, pytest.mark.asyncio(loop_scope="session")]

BYTES_PER_SECOND = 50_000
VALUE = os.urandom(16 * BYTES_PER_SECOND)
"""It is a single message, and takes longer than the 13 s in which a frozen node is detected."""
LARGE_VALUE = os.urandom(34 * BYTES_PER_SECOND)
TIMEOUT_SECONDS = 80
N1, N2 = NodeId(1), NodeId(2)


class SlowLink(Link):
    """Its connections have large buffers, and BYTES_PER_SECOND each."""

    buffer_bytes = 1 << 23

    async def copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            # A real link would also discard its buffers when the sender gives up.
            while (data := await reader.read(8192)) and not reader._eof:
                writer.write(data)
                await writer.drain()
                await asyncio.sleep(len(data) / BYTES_PER_SECOND)


async def put(address: str) -> None:
    async with kvorum.open(f"kvorum://{address}", timeout=TIMEOUT_SECONDS) as kv:
        await kv.put("new", VALUE, type="bytes")


async def get(address: str) -> None:
    async with kvorum.open(f"kvorum://{address}", timeout=TIMEOUT_SECONDS) as kv:
        assert (await kv.get("large", type="bytes")).value == LARGE_VALUE


async def restore(address: str, backup: list[SaveSnapshotResponse]) -> None:
    async def parts() -> AsyncGenerator[SaveSnapshotResponse]:
        for part in backup:
            yield part

    async with ClusterAdmin([address]) as admin:
        assert await admin.restore_namespace(CreateNamespace(name="copy"), parts())


async def send_to_peer(*, as_snapshot: bool) -> None:
    received, lost = list[bytes](), list[NodeId]()

    async def receive(messages: AsyncIterator[bytes], _: object) -> bytes:
        async for message in messages:
            received.append(message)
        return b""

    async def chunks() -> AsyncIterator[Chunk]:
        yield Chunk(VALUE, 0)

    handler = grpc.stream_unary_rpc_method_handler(receive)
    methods = {"Stream": handler, "InstallSnapshot": handler}
    service = grpc.method_handlers_generic_handler("kvorumpb.v1.Raft", methods)
    peer = grpc.aio.server(handlers=[service], options=SERVER_OPTIONS)
    async with SlowLink(0, peer.add_insecure_port("127.0.0.1:0")) as link:
        await peer.start()
        lanes = Transport(
            Identity("test", N1, "d1"), KnownPeers(), unreachable=lost.append, must_stop=print
        )
        lanes.set_members({N2: link.address})
        lanes.start()
        try:
            await eventually(lambda: len(received) == 2)  # the greetings of both lanes
            lost.clear()
            if as_snapshot:
                header = Header(DEFAULT_GROUP, N1, N2, Term(1), position("9@1"), Configuration())
                await lanes.send_snapshot(N2, header, chunks())
            else:
                log = entries("1@1", data=VALUE)
                lanes.send(DEFAULT_GROUP, [append(1, log=log, sender=N1, to=N2)])
                lanes.flush()
            await eventually(lambda: lost or VALUE in received[-1])
            assert lost == []
        finally:
            await lanes.stop()
            await peer.stop(None)


async def test_long_transfers_succeed(tmp_path: Path) -> None:
    [port] = free_ports(1)
    async with (
        SlowLink(0, port) as link,
        serving(config_at(tmp_path, port, cluster={"n1": link.address})) as (direct, _),
    ):
        await direct.kv(PutRequest(key=b"large", value=LARGE_VALUE))
        async with ClusterAdmin() as admin:
            saving = admin.snapshot(f"127.0.0.1:{port}", namespace="default")
            backup = [part async for part in saving]
        transfers = {
            "put": put(link.address),
            "get": get(link.address),
            "restore": restore(link.address, backup),
            "entry": send_to_peer(as_snapshot=False),
            "snapshot": send_to_peer(as_snapshot=True),
        }
        errors = await asyncio.gather(*transfers.values(), return_exceptions=True)
    assert dict(zip(transfers, errors, strict=True)) == dict.fromkeys(transfers)
