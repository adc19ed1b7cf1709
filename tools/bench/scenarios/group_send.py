"""`group_send` of Django Channels, with kvorum and with both layers of channels_redis.

One message at a time is sent to a group, until each of its 1 or --sockets channels has received it.
With 32 senders, each of them has its own group of one channel. Redis is one server that writes
nothing to the disk, as is usual for Channels. The CPU time is that for one message, of all servers
and of the process that sends and receives.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from importlib import import_module
from typing import Annotated, Any, Final

import psutil
from typer import Option

from kvorum.integrations.channels import KvorumLayer
from kvorum.integrations.shared_store import close_shared_stores
from tools.bench import options, stores
from tools.bench.figures import Results, Row, compare
from tools.bench.scenarios.streams import Arrivals, timed

LAYERS: Final = {
    "Redis": ("channels_redis.core", "RedisChannelLayer"),
    "Redis Pub/Sub": ("channels_redis.pubsub", "RedisPubSubChannelLayer"),
}
PEERS: Final = dict.fromkeys(LAYERS, ("channels_redis", "redis-server"))
SENDERS: Final = 32
MESSAGE: Final = {"type": "chat.message", "text": "x" * 100}


async def group_of(
    stack: AsyncExitStack, layer: Any, group: str, sockets: int
) -> Callable[[], Awaitable[None]]:
    """Start the readers. The result sends a message, and waits until each of them has it."""
    arrivals, sent = Arrivals(), 0

    async def read(channel: str) -> None:
        while True:
            await layer.receive(channel)
            arrivals.notify()

    async def send() -> None:
        nonlocal sent
        sent += 1
        await layer.group_send(group, MESSAGE)
        await arrivals.wait(sent * sockets)

    channels = [await layer.new_channel() for _ in range(sockets)]
    for channel in channels:
        await layer.group_add(group, channel)
    reading = asyncio.gather(*map(read, channels))
    stack.push_async_callback(asyncio.gather, reading, return_exceptions=True)
    stack.callback(reading.cancel)
    await send()
    return send


def scenario(
    rounds: options.Rounds = 3,
    seconds: options.Seconds = 2.0,
    sockets: Annotated[int, Option(help="Of the large group.", min=2)] = 1000,
) -> AsyncIterator[Row]:
    async def one_round(stack: AsyncExitStack, name: str) -> Results:
        if name == "cluster":
            cluster = await stack.enter_async_context(stores.local_cluster())
            servers, layer = stores.processes_of(cluster), KvorumLayer(cluster.target, timeout=60)
            stack.push_async_callback(asyncio.to_thread, close_shared_stores)
        else:
            address = await stores.start(stack, "Redis")
            with import_module("redis").from_url(address, protocol=2) as redis:
                redis.config_set("appendonly", "no")
            module, kind = LAYERS[name]
            host = {"address": address, "protocol": 2, "socket_timeout": None}
            servers, layer = (
                psutil.Process().children(),
                getattr(import_module(module), kind)([host]),
            )
            stack.push_async_callback(layer.flush)
        for size in (1, sockets):
            send = await group_of(stack, layer, f"of-{size}", size)
            yield f"to {size:,}", await timed(send, servers, seconds)
        idle = [await group_of(stack, layer, f"user-{number}", 1) for number in range(SENDERS)]

        async def send_to_idle() -> None:
            await (send := idle.pop())()
            idle.append(send)

        yield (
            f"to 1, {SENDERS} senders",
            await timed(send_to_idle, servers, seconds, in_flight=SENDERS),
        )

    return compare(one_round, stores.available(("cluster", *PEERS), PEERS), rounds, PEERS)
