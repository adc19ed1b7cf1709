"""Clients that keep calls in flight, and the processes in which clients run."""

import asyncio
import json
import multiprocessing
import os
import random
import subprocess
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Final

import kvorum
from kvorum._base.network.channels import connect
from kvorum._base.security.connection import Security
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorumpb.v1.kv_pb2 import GetRequest, PutRequest
from tools.bench.figures import Figure, measure

KEYS: Final = 10_000
CONNECTIONS: Final = 16
"""At most, for unary calls."""
CALL_SECONDS: Final = 20.0
GO_NEEDS: Final = {"grpc": ["--go"], "gateway": ["--go"], "etcd": ["--go", "--etcd"]}


async def apart[Result](function: Callable[..., Result], *arguments: object) -> Result:
    """Call a function in a new process."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return await asyncio.wrap_future(pool.submit(function, *arguments))


async def go_load(go: Path | None, api: str, addresses: Sequence[str], *arguments: object) -> Any:
    """Run load.go, and return the JSON that it prints."""
    command = [str(word) for word in (go, api, ",".join(addresses), *arguments)]
    return json.loads(await asyncio.to_thread(subprocess.check_output, command) or "null")


def library_calls(target: str, call: str, in_flight: int, seconds: float, size: int) -> Figure:
    async def run() -> Figure:
        value = os.urandom(size)
        async with kvorum.open(target, type="bytes") as kv:
            if call == "put":
                return await measure(lambda _: kv.put(random_key(), value), in_flight, seconds)
            return await measure(lambda _: kv.get(random_key()), in_flight, seconds)

    return asyncio.run(run())


def unary_calls(target: str, call: str, in_flight: int, seconds: float, size: int) -> Figure:
    value, methods = os.urandom(size), list[Any]()

    def make(number: int) -> Any:
        key = random_key().encode()
        request = PutRequest(key=key, value=value) if call == "put" else GetRequest(key=key)
        return methods[number % len(methods)](request.SerializeToString(), timeout=CALL_SECONDS)

    async def run() -> Figure:
        async with ClusterAdmin(target.removeprefix("kvorum://").split(",")) as admin:
            leader = await admin.find_leader()
        async with AsyncExitStack() as stack:
            for _ in range(min(in_flight, CONNECTIONS)):
                channel = connect(leader, Security.from_environment())
                stack.push_async_callback(channel.close)
                methods.append(channel.unary_unary(f"/kvorumpb.v1.KV/{call.title()}"))
            return await measure(make, in_flight, seconds)

    return asyncio.run(run())


def random_key() -> str:
    return f"bench:{random.randrange(KEYS):08}"
