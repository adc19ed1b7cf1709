"""At its limit on connections, a node refuses new clients, and serves everybody else."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

import kvorum
from kvorum._base.network.channels import connect
from kvorum._base.network.relaying import IS_OPTIONAL, WANTS_FORWARDING
from kvorum._base.protocol.status import from_rpc_error
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.processes import free_ports
from kvorum.limits import MIB
from kvorum_node.services import connections
from kvorum_node.services.authentication import FORWARDED
from kvorum_node.storage.memory_budget import MemoryBudget
from kvorumpb.v1.kv_pb2 import GetRequest
from tests.support.eventually import DEADLINE_SECONDS, eventually, eventually_fails
from tests.support.node.served import config_at, failure, serving, until_serving
from tools.support.wire_client import SERVING, WireClient

LIMIT, CLIENTS = 32, 28


async def get(channel: grpc.aio.Channel, **options: Any) -> object:
    rpc: Any = channel.unary_unary("/kvorumpb.v1.KV/Get", GetRequest.SerializeToString)
    return await rpc(GetRequest(key=b"a"), timeout=DEADLINE_SECONDS, **options)


@pytest.fixture
def address() -> str:
    return f"127.0.0.1:{free_ports(1)[0]}"


@pytest.fixture
async def admitted(
    address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[list[grpc.aio.Channel]]:
    """The idle connections of the clients of a node that has no room for another one."""
    monkeypatch.setattr(MemoryBudget, "connections", lambda *_, **__: LIMIT)
    monkeypatch.setattr(connections, "REVIEW_SECONDS", 0.01)
    config = config_at(tmp_path, int(address.rpartition(":")[2]), election_timeout_ms=300)
    async with serving(config) as (client, _), AsyncExitStack() as stack:
        await until_serving(client)
        channels = [await stack.enter_async_context(connect(address)) for _ in range(CLIENTS)]
        for channel in channels:
            await get(channel)
        yield channels


async def test_only_new_clients_are_refused(admitted: list[grpc.aio.Channel], address: str) -> None:
    async with connect(address) as channel:
        error = from_rpc_error(await failure(get(channel)))
        assert isinstance(error, kvorum.Overloaded)
        assert f"refuses new clients, because it has {CLIENTS} connections" in str(error)
        assert "memory_bytes" in str(error)
        # The node closes the connection, so that it does not stay in the reserve.
        await eventually(lambda: channel.get_state() is grpc.ChannelConnectivity.IDLE)
        await get(channel, metadata=[(FORWARDED, "n2")])
    await get(admitted[0])
    async with ClusterAdmin([address]) as admin:
        assert (await admin.status(address)).max_connections == LIMIT
    probe = WireClient(address)
    assert await probe.health("") == SERVING
    await probe.close()


async def test_a_store_reports_the_refusal_and_connects_when_there_is_room(
    admitted: list[grpc.aio.Channel], address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "REVIEW_SECONDS", 0.3)  # longer than the pause of a store
    async with kvorum.open(f"kvorum://{address}") as kv:
        await eventually_fails(lambda: kv.get("a", timeout=0.2), "refuses new clients")
        await admitted[0].close()
        assert await kv.put("a", 1, timeout=DEADLINE_SECONDS) > 0


async def test_refused_optional_connections_do_not_fill_the_port(
    admitted: list[grpc.aio.Channel], address: str
) -> None:
    """The client of a blocking session reads the refusal only with its next call."""
    await admitted[0].close()
    async with AsyncExitStack() as stack:
        for _ in range(LIMIT - CLIENTS + 1):
            optional = await stack.enter_async_context(connect(address))
            await failure(get(optional, metadata=[IS_OPTIONAL]))
            await eventually(lambda one=optional: one.get_state() is grpc.ChannelConnectivity.IDLE)
        await get(await stack.enter_async_context(connect(address)))


@pytest.mark.parametrize(("kind", "room"), [(IS_OPTIONAL, 14), (WANTS_FORWARDING, 21)])
async def test_optional_connections_cost_no_client_its_place(
    admitted: list[grpc.aio.Channel], address: str, kind: tuple[str, str], room: int
) -> None:
    async def is_refused(channel: grpc.aio.Channel) -> bool:
        try:
            await get(channel, metadata=[kind])
        except grpc.aio.AioRpcError:  # The node closes the connection, which can fail a call too.
            return True
        return False

    async with AsyncExitStack() as stack:
        optional, second = [await stack.enter_async_context(connect(address)) for _ in range(2)]
        assert "no room for optional" in str(await failure(get(optional, metadata=[kind])))
        leaving = admitted[room - 1 :]
        for channel in leaving:
            await channel.close()
        while await is_refused(optional):  # until a review has noticed the room
            pass
        assert await is_refused(second)
        for _ in leaving:
            await get(await stack.enter_async_context(connect(address)))
        await eventually(lambda: optional.get_state() is grpc.ChannelConnectivity.IDLE)


@pytest.mark.parametrize("has_tls", [False, True])
def test_the_memory_limits_the_connections(*, has_tls: bool) -> None:
    fitting = MemoryBudget.of(384 * MIB).connections(has_tls=has_tls)
    assert fitting * (85 if has_tls else 48) * 1024 < 128 * MIB
    # A hundred workers, each with five stores of four connections, beside the two reserves.
    assert MemoryBudget.of(0).connections(has_tls=has_tls) * (7 / 8) ** 2 > 100 * 5 * 4
