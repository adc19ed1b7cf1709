"""The cost and the result of a call of a pattern do not depend on unrelated data.

Each scenario runs in a new store that has live, expired and deleted keys, and that never sweeps or
compacts. Another client writes before each round trip. The scenario then runs again with ten times
as many keys and writes.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import aclosing, contextmanager
from dataclasses import dataclass
from unittest.mock import patch

import pytest

import kvorum
from kvorum import KV
from kvorum.patterns import (
    Cache,
    Collection,
    Counter,
    Election,
    Expiring,
    FeatureFlags,
    Index,
    Lock,
    Paginator,
    Put,
    Queue,
    RateLimiter,
    SessionStore,
    Stream,
    Unique,
    batch_delete,
    batch_get,
    batch_put,
)
from kvorum_node.group.housekeeping import Housekeeper
from kvorum_node.machine.past import TURN_EVENTS
from kvorumpb.v1.kv_pb2 import Call, PutRequest, Reply
from tests.support.client.backends import node_of

pytestmark = pytest.mark.slow

KEYS = 50
"""Of each kind and with each prefix, in the smaller store."""
WRITES = 10
"""Before each round trip, in the smaller store."""
PREFIXES = ("a", "z")
"""The keys of the scenarios are between them, so a scan that goes too far finds unrelated keys."""
TTL = 3600
SHORT_TTL = 60
INDEXES = {"email": Unique("email"), "city": Index("city")}


async def collection(kv: KV) -> None:
    users = Collection(kv, "user", indexes=INDEXES)
    await users.create("1", {"email": "ann@example.org", "city": "Rome"})
    await users.update("1", {"city": "Oslo"})
    assert (await users.get_by("email", "ann@example.org")).key == "1"
    assert [entry.key for entry in await users.find("city", "Oslo")] == ["1"]


async def counter(kv: KV) -> None:
    views = Counter(kv, "views")
    assert await views.add() == await views.get() == 1


async def expiring(kv: KV) -> None:
    carts = Expiring(kv, "cart", ttl=TTL)
    await carts.put("ann", "tea")
    assert (await carts.get("ann", touch=True)).value == "tea"


async def rate_limiter(kv: KV) -> None:
    limiter = RateLimiter(kv, "api", limit=1, window=TTL)
    assert await limiter.check("ann")
    assert not await limiter.check("ann")


async def pagination(kv: KV) -> None:
    await batch_put(kv, {f"order:{number}": number for number in range(4)})
    for snapshot in (False, True):
        orders = Paginator(kv, "order:", page_size=2, snapshot=snapshot)
        second = await orders.page((await orders.page()).cursor)
        assert [entry.value for entry in second] == [2, 3]


async def batch(kv: KV) -> None:
    await batch_put(kv, {"row:1": 1, "row:2": 2})
    assert (await batch_get(kv, ["row:1", "row:3"])).missing == ("row:3",)
    assert (await batch_delete(kv, ["row:1", "row:2"])).changed == 2


async def cache(kv: KV) -> None:
    async def render() -> str:
        return "new"

    pages = Cache(kv, "pages", ttl=TTL)
    await pages.set("home", "old", tags=["news"])
    assert await pages.get_or_compute("home", render, tags=["news"]) == "old"
    await pages.invalidate("news")
    assert await pages.get_or_compute("home", render, tags=["news"]) == "new"
    assert await pages.get("home") == "new"


async def sessions(kv: KV) -> None:
    store = SessionStore(kv, ttl=TTL)
    token, _ = await store.create("ann")
    await store.update(token, lambda _: {"cart": "tea"})
    assert (await store.refresh(token)).data == {"cart": "tea"}
    assert await store.destroy(token)


async def flags(kv: KV) -> None:
    async with FeatureFlags(kv) as features:
        await features.turn_on("search")
        assert features.is_enabled("search")


async def lock(kv: KV) -> None:
    async with Lock(kv, "invoice", ttl=TTL) as held:
        assert await held.check(kv.atomic()).put("invoice", "paid").commit()


async def stream(kv: KV) -> None:
    chat = Stream(kv, "chat", ttl=TTL, max_length=2)
    first, *_ = [await chat.append(number) for number in range(3)]
    async with chat.writer(lease=TTL):
        assert len(await chat.last(1)) == 1
    assert [entry.value async for entry in chat.read(after=first)] == [1, 2]


async def election(kv: KV) -> None:
    async for term in Election(kv, "scheduler", ttl=TTL):
        async with term:
            assert term.is_current
        break


async def queue(kv: KV) -> None:
    mails = Queue(kv, "mails")
    await mails.put("hello")
    async with aclosing(mails.consume()) as jobs, await anext(jobs) as job:
        assert job.value == "hello"


async def transaction(kv: KV) -> None:
    async def check_out(txn) -> None:
        await txn.get("closed")
        txn.put("total", len(await txn.list("cart:")))

    await kv.put("cart:1", "tea")
    await kv.transaction().run(check_out)
    assert (await kv.get("total")).value == 1


async def list_after_deleted_keys(kv: KV) -> None:
    revision = await kv.put("outbox:new", "mail")
    assert [entry.value for entry in await kv.list("outbox:", revision=revision)] == ["mail"]


@dataclass
class Cost:
    rows: int = 0
    """The rows of the state that were read or written."""
    round_trips: int = 0
    log_entries: int = 0


async def store_other_user(kv: KV, number: int) -> None:
    """Use the same patterns as the scenarios, with other identifiers."""
    name, ttl = f"other{number}", TTL if number % 2 else SHORT_TTL
    await Collection(kv, "user", indexes=INDEXES).create(name, {"email": name, "city": "Paris"})
    await RateLimiter(kv, "api", limit=1, window=TTL).check(name)
    await Cache(kv, "pages", ttl=ttl).set(name, "text", tags=[name])
    await SessionStore(kv, ttl=ttl).create(name)


async def store_unrelated_keys(kv: KV, count: int) -> None:
    await asyncio.gather(*(store_other_user(kv, number) for number in range(count // 10)))
    keys = [f"{prefix}:{number}" for prefix in PREFIXES for number in range(count)]
    for kind, ttl in {"live": None, "expiring": TTL, "expired": SHORT_TTL}.items():
        await batch_put(kv, (Put(f"{key}:{kind}", 0, ttl=ttl) for key in keys))
    deleted = [*keys, *(f"outbox:{number}" for number in range(count))]
    await batch_put(kv, dict.fromkeys(deleted, 0))
    await batch_delete(kv, deleted)
    group = node_of(kv).replica.group
    group.clock.observe(group.now_ms() + (SHORT_TTL + 1) * 1000)
    assert await kv.get(f"{keys[-1]}:expired") is None


@contextmanager
def counting_rows(kv: KV, cost: Cost) -> Iterator[None]:
    engine = node_of(kv).replica.group.state.engine
    get, scan, write = engine.get, engine.scan, engine.write

    def counted(result, rows: int = 1):
        cost.rows += rows
        return result

    with patch.multiple(
        engine,
        get=lambda *key: counted(get(*key)),
        scan=lambda *bounds, **options: map(counted, scan(*bounds, **options)),
        write=lambda batch: counted(write(batch), len(batch.puts) + len(batch.deletes)),
    ):
        yield


async def cost_of(scenario: Callable[[KV], Awaitable[None]], keys: int, writes: int) -> Cost:
    async with kvorum.open("memory:") as kv:
        await store_unrelated_keys(kv, keys)
        cost, one_at_a_time = Cost(), asyncio.Lock()
        carry, group = kv._backend.call, node_of(kv).replica.group
        log = group.raft.log

        async def call(call: Call, *, timeout_seconds: float) -> Reply:
            async with one_at_a_time:
                puts = (Call(put=PutRequest(key=b"z:%d" % key)) for key in range(writes))
                await asyncio.gather(*(carry(put, timeout_seconds=60) for put in puts))
                # A write in the same millisecond would save the row of the log time or of a TTL.
                group.clock.observe(group.now_ms() + 2)
                last_index = log.last_index
                with counting_rows(kv, cost):
                    reply = await carry(call, timeout_seconds=timeout_seconds)
                cost.round_trips += 1
                cost.log_entries += log.last_index - last_index
                return reply

        with patch.object(kv._backend, "call", call):
            await scenario(kv)
        return cost


@pytest.mark.parametrize(
    "scenario",
    [
        *(collection, counter, expiring, rate_limiter, pagination, batch, cache, sessions, flags),
        *(lock, election, queue, stream, transaction, list_after_deleted_keys),
    ],
)
async def test_a_call_costs_the_same_beside_ten_times_as_much_unrelated_data(scenario) -> None:
    # A read at a revision also reads the later writes if they are fewer than TURN_EVENTS.
    writes = TURN_EVENTS if scenario in (pagination, transaction, stream) else WRITES
    # Such a list reads the deleted keys of its range or the later writes, whichever are fewer.
    more_writes = writes if scenario is list_after_deleted_keys else 10 * writes
    with patch.object(Housekeeper, "run", lambda _: asyncio.Event().wait()):
        small = await cost_of(scenario, KEYS, writes)
        large = await cost_of(scenario, 10 * KEYS, more_writes)
    assert small.rows > 0
    assert large == small
