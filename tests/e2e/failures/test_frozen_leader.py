"""Plain unary calls to the followers of a real cluster, while its leader is frozen."""

import asyncio
from contextlib import AsyncExitStack

import grpc
import grpc.aio
import pytest

import kvorum
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorumpb.v1.kv_pb2 import GetRequest, Origin, RegisterClientRequest, TxnRequest
from tests.support.cluster.clusters import LASTING_LEADER
from tests.support.eventually import DEADLINE_SECONDS
from tools.support.wire_client import WireClient, details

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.asyncio(loop_scope="session")]


def addition(key: bytes, origin: Origin | None = None) -> TxnRequest:
    return TxnRequest(
        transaction={"operations": [{"add": {"key": key, "amount": 1}}]}, origin=origin
    )


async def test_reads_and_numbered_writes_are_answered_by_the_new_leader(
    cluster: LocalCluster,
) -> None:
    """One follower becomes the leader and executes its calls, and the other forwards them again."""
    await cluster.up(nodes=3, base_port=0, flags=LASTING_LEADER)
    leader = await cluster.leader()
    async with AsyncExitStack() as stack:
        followers = [
            await stack.enter_async_context(WireClient(node.address))
            for node in cluster.nodes
            if node.name != leader
        ]
        for number, follower in enumerate(followers, 1):
            await follower.kv(RegisterClientRequest(client_id=number))
            await follower.kv(addition(b"numbered", Origin(client_id=number, sequence=1)))
        cluster.pause(leader)

        async def call(number: int, follower: WireClient) -> None:
            numbered = addition(b"numbered", Origin(client_id=number, sequence=2))
            read, written, plain = await asyncio.gather(
                *(
                    follower.kv(request, seconds=DEADLINE_SECONDS)
                    for request in (GetRequest(key=b"numbered"), numbered, addition(b"plain"))
                ),
                return_exceptions=True,
            )
            assert not isinstance(read, Exception), read
            assert int(read.record.value) >= 2
            assert not isinstance(written, Exception), written
            assert isinstance(plain, grpc.aio.AioRpcError)
            assert details(plain)[0].reason == "OUTCOME_UNKNOWN"

        await asyncio.gather(*(call(*one) for one in enumerate(followers, 1)))
    cluster.resume(leader)
    async with kvorum.open(cluster.target, timeout=DEADLINE_SECONDS) as kv:
        assert await kv.add("numbered", 0) == 4
        assert await kv.add("plain", 0) <= 2
