"""Runs one node in the process of the test, with its real gRPC port."""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from kvorum._base.security.connection import Security
from kvorum_node.config import NodeConfig
from kvorum_node.process.server import serve
from kvorumpb.v1 import kv_pb2
from tests.support.eventually import DEADLINE_SECONDS
from tools.support.wire_client import SERVING, WireClient


def config_at(directory: Path, port: int, **changes: Any) -> NodeConfig:
    address = f"127.0.0.1:{port}"
    settings = {"name": "n1", "data_dir": directory, "listen": address, "cluster": {"n1": address}}
    return NodeConfig.model_validate(settings | changes)


@asynccontextmanager
async def serving(
    config: NodeConfig, security: Security | None = None
) -> AsyncIterator[tuple[WireClient, asyncio.Task[None]]]:
    task = asyncio.create_task(serve(config))
    client = WireClient(config.listen.replace("0.0.0.0", "127.0.0.1"), security)
    try:
        await until_serving(client, "kvorumpb.v1.Cluster")
        yield client, task
    finally:
        await client.close()
        task.cancel()
        await asyncio.wait([task])


async def until_serving(client: WireClient, service: str = "") -> None:
    """Wait until the service is ready. On a busy machine, the node may lose its leader before."""
    async with asyncio.timeout(DEADLINE_SECONDS):
        while await client.health(service) != SERVING:  # noqa: ASYNC110 - the server has no event
            await asyncio.sleep(0.01)


async def told(watch: Any, status: int) -> None:
    """Wait until the health stream reports this status. It may report others before."""
    async with asyncio.timeout(DEADLINE_SECONDS):
        while (await watch.read()).status != status:
            pass


async def failure(call: Awaitable[object]) -> grpc.aio.AioRpcError:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return caught.value


def put_call(number: int, value: bytes = b"v") -> kv_pb2.Call:
    return kv_pb2.Call(id=number, put=kv_pb2.PutRequest(key=b"%d" % number, value=value))
