"""Appends to one stream, and their delivery to readers, in kvorum, Redis Streams and etcd.

    put         one put at a time, for comparison with `delivery`
    appends     eight writers each wait for the commit of an entry, and then append the next one
    tokens      one writer appends as fast as a reader gets the entries. kvorum uses `writer()`, and
                the others wait for each entry
    delivery    one entry at a time, until the last of 1 or --readers readers has it
    long        `append`, `last(50)` and the first entry after an ID, in streams of two lengths

In etcd, a transaction chooses the next number, and is repeated after a conflict. Its readers share
one gRPC stream. Redis is one server that syncs each write, and each reader has a connection. The
CPU time is that for one entry, of all servers and of the process of the clients.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from itertools import batched, count
from typing import Annotated, Any, Final

import grpc.aio
import psutil
from typer import Option

import kvorum
from kvorum.patterns import Stream
from kvorum.patterns.stream.layout import prefix_of
from kvorumpb.etcd import etcd_pb2 as pb
from tools.bench import options, stores
from tools.bench.figures import Results, Row, Values, compare, measure

PEERS: Final = {"Redis": ("redis", "redis-server"), "etcd": ("--etcd",)}
SIZES: Final = {"20 B": 20, "20 kB": 20_000}
WRITERS: Final = 8

type Append = Callable[[bytes], Awaitable[object]]
type Notify = Callable[[], object]


@dataclass(frozen=True, slots=True)
class Client:
    put: Callable[[str, bytes], Awaitable[object]]
    append: Callable[[str, bytes], Awaitable[object]]
    follow: Callable[[str, int, Notify], Awaitable[object]]
    """Runs this many readers of a stream from its beginning. Each calls the function per entry."""


def of_kvorum(kv: kvorum.KV) -> Client:
    async def read(name: str, notify: Notify) -> None:
        async for _ in Stream(kv, name).read():
            notify()

    return Client(
        kv.put,
        lambda name, value: Stream(kv, name, ttl=3600).append(value),
        lambda name, readers, notify: asyncio.gather(*(read(name, notify) for _ in range(readers))),
    )


def of_redis(redis: Any) -> Client:
    async def read(name: str, notify: Notify) -> None:
        after = "0"
        while True:
            for _, entries in await redis.xread({name: after}, block=0) or ():
                after = entries[-1][0]
                for _ in entries:
                    notify()

    return Client(
        redis.set,
        lambda name, value: redis.xadd(name, {"v": value}),
        lambda name, readers, notify: asyncio.gather(*(read(name, notify) for _ in range(readers))),
    )


def of_etcd(channel: grpc.aio.Channel) -> Client:
    put = channel.unary_unary(
        "/etcdserverpb.KV/Put", pb.PutRequest.SerializeToString, pb.PutResponse.FromString
    )
    txn = channel.unary_unary(
        "/etcdserverpb.KV/Txn", pb.TxnRequest.SerializeToString, pb.TxnResponse.FromString
    )
    watch = channel.stream_stream(
        "/etcdserverpb.Watch/Watch", pb.WatchRequest.SerializeToString, pb.WatchResponse.FromString
    )
    known: dict[str, int] = {}

    async def append(name: str, value: bytes) -> None:
        while True:
            last, counter = known.get(name, 0), name.encode()
            entry = {"key": b"%b:%019d" % (counter, last + 1), "value": value}
            reply = await txn(
                pb.TxnRequest(
                    compare=[{"key": counter, "version": last}],
                    success=[{"request_put": {"key": counter}}, {"request_put": entry}],
                    failure=[{"request_range": {"key": counter}}],
                )
            )
            found = (
                last + 1 if reply.succeeded else reply.responses[0].response_range.kvs[0].version
            )
            known[name] = max(known.get(name, 0), found)
            if reply.succeeded:
                return

    async def follow(name: str, readers: int, notify: Notify) -> None:
        keys = {"key": f"{name}:".encode(), "range_end": f"{name};".encode(), "start_revision": 1}
        async for reply in watch(iter([pb.WatchRequest(create_request=keys)] * readers)):
            for _ in reply.events:
                notify()

    return Client(
        lambda key, value: put(pb.PutRequest(key=key.encode(), value=value)), append, follow
    )


class Arrivals:
    """Counts the entries that all readers have received."""

    def __init__(self) -> None:
        self._count = self._goal = 0
        self._reached = asyncio.Event()

    def notify(self) -> None:
        self._count += 1
        if self._count >= self._goal:
            self._reached.set()

    async def wait(self, goal: int) -> None:
        self._goal = goal
        self._reached.clear()
        if self._count < goal:
            await asyncio.wait_for(self._reached.wait(), stores.PATIENCE_SECONDS)


async def timed(
    call: Callable[[], Awaitable[object]],
    servers: Collection[psutil.Process],
    seconds: float,
    *,
    in_flight: int = 1,
    entries: int = 1,
) -> Values:
    """Each call handles this many entries."""
    before = stores.cpu_seconds_of(servers)
    figure = await measure(lambda _: call(), in_flight, seconds)
    each_us = 1e6 / figure.calls / entries
    return {
        "per_second": figure.per_second * entries,
        "p50_ms": figure.p50_ms,
        "servers_cpu_us": (stores.cpu_seconds_of(servers) - before) * each_us,
        "client_cpu_us": figure.cpu_seconds * each_us,
    }


async def delivering(
    stack: AsyncExitStack, client: Client, name: str, readers: int, append: Append
) -> Callable[[Sequence[bytes]], Awaitable[None]]:
    """Start the readers. The result appends entries, and waits until each reader has them."""
    arrivals, appended = Arrivals(), count(1)
    reading = asyncio.ensure_future(client.follow(name, readers, arrivals.notify))
    stack.push_async_callback(asyncio.gather, reading, return_exceptions=True)
    stack.callback(reading.cancel)

    async def deliver(values: Sequence[bytes]) -> None:
        total = 0
        for value in values:
            await append(value)
            total = next(appended)
        await arrivals.wait(total * readers)

    for _ in range(3):  # Then all readers wait for new entries.
        await deliver([b""])
    return deliver


async def long_streams(
    kv: kvorum.KV, servers: Collection[psutil.Process], lengths: Sequence[int], seconds: float
) -> Results:
    async def resume(after: str) -> None:
        async for _ in stream.read(after=after):
            return

    for length in lengths:
        stream = Stream(kv, f"long-{length}", ttl=3600, max_length=length)
        for batch in batched([bytes(20)] * length, 1000, strict=False):
            await kv.atomic().append(prefix_of(f"long-{length}"), *batch).commit()
        after = (await stream.last(2))[0].id
        yield f"long: last, {length:,}", await timed(partial(stream.last, 50), servers, seconds)
        yield f"long: resume, {length:,}", await timed(partial(resume, after), servers, seconds)
        append = partial(stream.append, bytes(20))
        yield f"long: append, {length:,}", await timed(append, servers, seconds)


def scenario(
    rounds: options.Rounds = 3,
    seconds: options.Seconds = 2.0,
    readers: Annotated[int, Option(help="Of one stream.", min=2)] = 1000,
    length: Annotated[int, Option(help="Of the longer stream.", min=200)] = 1_000_000,
    etcd: options.Etcd = None,
) -> AsyncIterator[Row]:
    async def one_round(stack: AsyncExitStack, name: str) -> Results:
        enter, kv = stack.enter_async_context, None
        if name == "cluster":
            cluster = await enter(stores.local_cluster())
            servers = stores.processes_of(cluster)
            kv = await enter(kvorum.open(cluster.target, type="bytes", timeout=60))
            client = of_kvorum(kv)
        else:
            address = await stores.start(stack, name, etcd)
            servers = psutil.Process().children()
            if name == "etcd":
                unlimited = [("grpc.max_receive_message_length", -1)]
                client = of_etcd(await enter(grpc.aio.insecure_channel(address, unlimited)))
            else:
                settings = {"max_connections": 2 * readers + WRITERS, "socket_timeout": None}
                redis = import_module("redis.asyncio").from_url(address, protocol=2, **settings)
                client = of_redis(await enter(redis))
        for size, value in ((size, bytes(number)) for size, number in SIZES.items()):
            yield f"put, {size}", await timed(partial(client.put, "put", value), servers, seconds)
            append = partial(client.append, f"appends {size}", value)
            yield f"appends, {size}", await timed(append, servers, seconds, in_flight=WRITERS)
            for some, entries in ((1, 100), (1, 1), (readers, 1)):
                case = f"tokens, {size}" if entries > 1 else f"delivery to {some:,}, {size}"
                async with AsyncExitStack() as inner:
                    each: Append = partial(client.append, case)
                    if kv is not None and entries > 1:
                        each = (await inner.enter_async_context(Stream(kv, case).writer())).append
                    deliver = await delivering(inner, client, case, some, each)
                    call = partial(deliver, [value] * entries)
                    yield case, await timed(call, servers, seconds, entries=entries)
        if kv is not None:
            async for result in long_streams(kv, servers, (length // 100, length), seconds):
                yield result

    return compare(
        one_round, stores.available(("cluster", *PEERS), PEERS, etcd=etcd), rounds, PEERS
    )
