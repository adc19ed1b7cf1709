"""Many web workers that call all nodes, and check the results at the end."""

import asyncio
import random
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager

import grpc.aio

import kvorum
from kvorum._base.protocol.status import from_rpc_error
from kvorum.patterns import Cache, Counter, RateLimiter, SessionStore
from kvorumpb.v1.kv_pb2 import TxnRequest
from tests.support.client.backends import advise, follower_in_use
from tools.chaos.nodes import until
from tools.linearizability.histories import Record, Recorder, operations
from tools.linearizability.kvorum_model import Kvorum
from tools.linearizability.search import Outcome, check
from tools.support.wire_client import WireClient

LIMIT = 150


class Fleet:
    def __init__(self) -> None:
        self.is_running = True
        self.requests = self.allowed = self.unary_adds = self.doubtful_adds = 0
        self.records: list[Record] = []
        self.stores: list[kvorum.KV] = []
        self._waiting: set[kvorum.KV] = set()

    def clients_of(self, address: str) -> int:
        return sum(follower_in_use(kv) == address for kv in self.stores)

    async def progress(self) -> None:
        """Wait until each worker has completed a further request."""
        self._waiting = set(self.stores)

        async def has_progressed() -> bool:
            return not self._waiting

        await until("requests are served", has_progressed)

    async def use_library(self, kv: kvorum.KV, number: int, address: str) -> None:
        """Serve requests as if a busy leader had named this address. No call may fail."""
        sessions, cache = SessionStore(kv, ttl=3600), Cache(kv, "pages", ttl=3600)
        limiter = RateLimiter(kv, "fleet", limit=LIMIT, window=3600)
        recorder = Recorder(kv, client=str(number), note=self.records.append)
        token, _ = await sessions.create(str(number))
        await cache.set(str(number), number, tags=["all"])
        chance = random.Random(number)
        while self.is_running:
            advise(kv, address)
            assert (await sessions.refresh(token)).user == str(number)
            decision = await limiter.check("all")
            self.allowed += decision.allowed
            assert await cache.get(str(number)) == number
            await Counter(kv, "requests").add()
            key = f"register:{chance.randrange(len(self.stores))}"
            await recorder.put(key, f"{number}-{self.requests}")
            await recorder.get(key)
            self.requests += 1
            self._waiting.discard(kv)

    async def use_unary_calls(self, client: WireClient) -> None:
        add = TxnRequest(transaction={"operations": [{"add": {"key": b"unary", "amount": 1}}]})
        while self.is_running:
            try:
                await client.kv(add)
                self.unary_adds += 1
            except grpc.aio.AioRpcError as error:
                self.doubtful_adds += from_rpc_error(error, write=True).maybe_applied
                await client.channel.channel_ready()
            await asyncio.sleep(0.02)


@asynccontextmanager
async def running_fleet(addresses: Sequence[str], workers: int) -> AsyncIterator[Fleet]:
    """All nodes must run at the end of the block."""
    fleet, target = Fleet(), f"kvorum://{','.join(addresses)}"
    async with AsyncExitStack() as stack:
        async with asyncio.TaskGroup() as tasks:
            for number in range(workers):
                fleet.stores.append(
                    kv := await stack.enter_async_context(kvorum.open(target, timeout=120))
                )
                tasks.create_task(fleet.use_library(kv, number, addresses[number % len(addresses)]))
            for address in addresses:
                client = await stack.enter_async_context(WireClient(address))
                tasks.create_task(fleet.use_unary_calls(client))
            await fleet.progress()
            yield fleet
            await fleet.progress()
            fleet.is_running = False
        assert await Counter(kv, "requests").get() == fleet.requests
        assert fleet.allowed == min(LIMIT, fleet.requests)
        assert 0 <= (await kv.get("unary")).value - fleet.unary_adds <= fleet.doubtful_adds
    assert [record.error for record in fleet.records if record.error] == []
    verdict = check(operations(fleet.records), Kvorum())
    assert verdict.outcome is Outcome.LINEARIZABLE, verdict.explanation
