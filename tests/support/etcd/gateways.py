"""Gateways for etcd's API, in the process of the test or in their own, and plain clients."""

import asyncio
import base64
import json
import math
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import grpc
import grpc.aio
from google.protobuf.message import Message

import kvorum
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.etcd.server.addresses import Address
from kvorum._programs.etcd.server.running import Settings, Urls, serving
from kvorum._programs.etcd.server.users import Target
from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.support.cluster.lasting_nodes import running_nodes

ANY_PORT: Final = Address("127.0.0.1", 0)
MEMORY: Final = Target("memory:")


@asynccontextmanager
async def gateway(
    target: Target = MEMORY, token: str | None = None, listen: Address = ANY_PORT, **settings: Any
) -> AsyncIterator[Urls]:
    """Serve in this process. `token` is that of the gateway."""
    async with (
        kvorum.open(target.place, namespace=target.namespace, tls=target.tls, token=token) as kv,
        serving(kv, target, Settings(listen, ANY_PORT, **settings)) as urls,
    ):
        yield urls


@dataclass(frozen=True)
class GatewayProcess:
    process: subprocess.Popen[str]
    grpc: str
    http: str


@contextmanager
def gateway_process(target: str, *options: str, **environment: str) -> Iterator[GatewayProcess]:
    """Run `kvorum etcd` on free ports, unless the options name others."""
    command = [sys.executable, "-m", "kvorum", "etcd", "--json", f"--target={target}"]
    command += [f"--listen={ANY_PORT}", f"--http-listen={ANY_PORT}", *options]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, text=True, env=os.environ | environment
    ) as process:
        try:
            assert process.stdout is not None
            urls = json.loads(process.stdout.readline())
            yield GatewayProcess(process, urls["grpc"], urls["http"])
        finally:
            process.kill()


def channel_to(url: str, tls: kvorum.TLS | None = None) -> grpc.aio.Channel:
    address = url.partition("://")[2]
    options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
    if tls is None:
        return grpc.aio.insecure_channel(address, options)
    return grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(*tls.read()), options)


async def outcome(
    channel: grpc.aio.Channel, method: str, request: Message | bytes, **metadata: str
) -> str:
    """Call a method such as KV/Put. Returns "OK", or the status code and the text."""
    data = request if isinstance(request, bytes) else request.SerializeToString()
    rpc: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(
        f"/etcdserverpb.{method}"
    )
    try:
        await rpc(data, metadata=tuple(metadata.items()))
    except grpc.aio.AioRpcError as error:
        return f"{error.code().name} {error.details()}"
    return "OK"


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


@dataclass(frozen=True)
class Served:
    """Three nodes, and two gateways for their namespace `infra`."""

    cluster: LocalCluster
    gateways: tuple[GatewayProcess, ...]

    @property
    def endpoints(self) -> str:
        return ",".join(gateway.grpc for gateway in self.gateways)

    @contextmanager
    def leader_killed(self) -> Iterator[None]:
        """Kill the leader of the namespace, and start the node again after the block."""

        async def leader() -> str:
            async with ClusterAdmin(node.address for node in self.cluster.nodes) as admin:
                return (await admin.status(await admin.find_leader(namespace="infra"))).name

        self.cluster.kill(asyncio.run(leader()))
        yield
        asyncio.run(self.cluster.up())


@contextmanager
def served_cluster(directory: Path) -> Iterator[Served]:
    async def create(target: str) -> None:
        async with kvorum.open(target, timeout=60) as kv:
            await kv.namespaces.create("infra", history=math.inf)

    with running_nodes(directory) as cluster:
        asyncio.run(create(cluster.target))
        target = f"{cluster.target}/infra"
        with gateway_process(target) as first, gateway_process(target) as second:
            yield Served(cluster, (first, second))
