"""gRPC drops the unary calls that an overloaded node does not accept."""

import asyncio
import time
from pathlib import Path

import grpc
import pytest

from kvorum._programs.local_cluster.processes import free_ports
from kvorumpb.v1.kv_pb2 import GetRequest
from tests.support.node.served import config_at, serving, until_serving

pytestmark = [pytest.mark.slow, pytest.mark.disk, pytest.mark.asyncio(loop_scope="session")]


async def test_old_calls_are_dropped_and_new_ones_are_served(tmp_path: Path) -> None:
    [port] = free_ports(1)
    async with serving(config_at(tmp_path, port)) as (client, _):
        await until_serving(client)
        with grpc.insecure_channel(client.address, [("grpc.enable_http_proxy", 0)]) as channel:
            get = channel.unary_unary("/kvorumpb.v1.KV/Get", GetRequest.SerializeToString)
            await asyncio.to_thread(get, GetRequest(key=b"k"))
            calls = []
            for _ in range(40):
                calls.append(get.future(GetRequest(key=b"k")))
                time.sleep(0.1)  # noqa: ASYNC251 - the node runs in this event loop, and must lag
            codes = await asyncio.to_thread(lambda: [call.code() for call in calls])
            await asyncio.to_thread(get, GetRequest(key=b"k"))
    assert set(codes) == {grpc.StatusCode.OK, grpc.StatusCode.CANCELLED}
