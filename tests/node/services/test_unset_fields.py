"""A generated client that forgets a field gets an error instead of a harmful default."""

from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest

import kvorum
from kvorum._programs.local_cluster.processes import free_ports
from kvorumpb.v1.kv_pb2 import RegisterClientRequest, TxnRequest
from tests.support.node.served import config_at, failure, serving

# grpc.aio has one poller per process, which does not work with a second event loop.
pytestmark = pytest.mark.asyncio(loop_scope="session")

LIMIT = {"key": b"login", "algorithm": "GCRA", "limit": 3, "window_ms": 1000}
UNSET: list[dict[str, Any]] = [
    {"rate_limit": {"limits": [LIMIT]}},
    {"rate_limit": {"limits": [LIMIT | {"key": b"other", "cost": 1}, LIMIT]}},
    {"touch": {"key": b"b"}},
    {"delete_range": {"range": {"start": b"a"}}},
    {"delete_range": {"range": {"end": b"c"}}},
    {"delete_range": {"range": {}}},
]
ALLOWING = (("kvorum-allow-unset", "true"),)


def send(channel: grpc.aio.Channel, metadata: Any = (), origin: Any = None, **branch: Any) -> Any:
    request = TxnRequest(transaction=branch, origin=origin).SerializeToString()
    return channel.unary_unary("/kvorumpb.v1.KV/Txn")(request, metadata=metadata)


async def test_an_unset_field_is_refused_unless_the_caller_means_it(tmp_path: Path) -> None:
    config = config_at(tmp_path, *free_ports(1))
    async with serving(config) as (client, _):
        channel = client.channel
        async with kvorum.open(f"kvorum://{config.listen}") as kv:
            revision = await kv.put("b", 1, ttl=3600)
            for operation in UNSET:
                for branch in ("operations", "otherwise"):
                    refusal = await failure(send(channel, **{branch: [operation]}))
                    assert refusal.code() is grpc.StatusCode.INVALID_ARGUMENT
                    assert f"{branch}[0] of the transaction has" in str(refusal.details())
            refusal = await failure(send(channel, ALLOWING, operations=[{"delete_range": {}}]))
            assert "has no range" in str(refusal.details())
            assert (await kv.revision(), bool(await kv.ttl("b"))) == (revision, True)

            await send(channel, operations=[{"rate_limit": {"limits": [LIMIT | {"reset": True}]}}])
            await send(channel, operations=[{"add": {"key": b"b", "amount": 0}}])
            assert await kv.rate_limit(kvorum.RateLimit("login", 3, 1, cost=0))
            assert await kv.delete_range(start="") == 1
            for operation in UNSET:
                await send(channel, ALLOWING, operations=[operation])


async def test_a_numbered_call_from_node_js_is_checked_too(tmp_path: Path) -> None:
    agent = [("grpc.primary_user_agent", "grpc-node-js/1.14.0")]
    config = config_at(tmp_path, *free_ports(1))
    async with (
        serving(config),
        grpc.aio.insecure_channel(config.listen, agent) as channel,
    ):
        registration = RegisterClientRequest(client_id=7).SerializeToString()
        await channel.unary_unary("/kvorumpb.v1.KV/RegisterClient")(registration)
        for operation in UNSET:
            numbered = send(channel, origin={"client_id": 7, "sequence": 1}, operations=[operation])
            assert "set the field" in str((await failure(numbered)).details())
