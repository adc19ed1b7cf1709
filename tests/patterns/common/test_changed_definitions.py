"""Two programs use a pattern with different arguments, as old and new workers do in a deploy.

Each gets a right result or a clear error, and neither weakens the guarantee of the other.
"""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import partial
from itertools import permutations
from typing import Any

import pytest

from kvorum import KV, DecodeError, InvalidArgument, OutOfBounds, SyncKV, UniqueViolation
from kvorum.atomic import Atomic
from kvorum.model import Sum
from kvorum.patterns import (
    Cache,
    Collection,
    Counter,
    Election,
    Expiring,
    FeatureFlags,
    Lock,
    NearCache,
    Paginator,
    Queue,
    RateLimiter,
    Semaphore,
    SessionStore,
    ShardedCounter,
    Unique,
    batch_get,
    batch_put,
    chunked,
    sync,
)
from tests.support.client.jobs import take
from tests.support.client.log_clock import StopClock, log_time
from tests.support.client.round_trips import RoundTrips
from tests.support.eventually import DEADLINE_SECONDS

DAY = 86_400
LATER = timedelta(days=3)


def returning(value: Any) -> Callable[[], Awaitable[Any]]:
    return partial(asyncio.sleep, 0, value)


# Caches


@pytest.mark.parametrize("near_cache", [False, True])
@pytest.mark.parametrize(("stores", "invalidates"), [*permutations([60, DAY, 30 * DAY], 2)])
async def test_an_invalidation_outlasts_the_entries_of_other_programs(
    kv: KV, stop_clock: StopClock, stores: int, invalidates: int, near_cache: bool
) -> None:
    stop_clock(began := await log_time(kv))
    writer, other = (Cache(kv, "c", ttl=ttl, max_ttl=ttl) for ttl in (stores, invalidates))
    await writer.set("set", 1, tags=["a"])
    await writer.get_or_compute("computed", returning(1), tags=["b"])
    await writer.set("kept", 1, tags=["c"])
    await other.invalidate("a", "b")
    stop_clock(began + timedelta(seconds=stores - 1))
    for ttl in (stores, invalidates):
        async with Cache(kv, "c", ttl=ttl, near_cache=near_cache) as reader:
            assert [await reader.get(key) for key in ("set", "computed", "kept")] == [None, None, 1]


async def test_the_entries_and_invalidations_of_version_0_5(kv: KV, stop_clock: StopClock) -> None:
    """That version creates no tag for an entry, and an invalidation lives for its `max_ttl`."""
    cache = Cache(kv, "c", ttl=30 * DAY)
    for key, ttl in (("short", DAY), ("long", 30 * DAY)):
        await kv.put(f"cache:c:e:{key}", 1, ttl=ttl, metadata=b'{"tags":{"a":0}}')
    assert [await cache.get(key) for key in ("short", "long")] == [1, 1]
    shortened = Cache(kv, "c", ttl=60)
    await cache.set("new", 1, tags=["a"])
    await kv.put("cache:c:t:a", None, ttl=60)
    stop_clock(await log_time(kv) + LATER)
    assert [await shortened.get("long"), await cache.get("new")] == [None, None]


async def test_long_entries_create_their_tags_without_further_round_trips(
    kv: KV, round_trips: RoundTrips
) -> None:
    cache = Cache(kv, "c", ttl=30 * DAY)
    for key in "abc":
        assert await cache.set(key, 1, tags=["shared", key])
        await cache.get_or_compute(key * 2, returning(1), tags=["shared", key * 2])
    assert round_trips.count == 3 * (2 + 3)
    assert await Cache(kv, "c", ttl=30 * DAY).set("d", 1, tags=["shared", "d"])
    assert {await cache.get(key) for key in ("a", "aa", "cc", "d")} == {1}


async def test_long_entries_that_create_one_tag_at_once_are_all_stored(kv: KV) -> None:
    cache, keys = Cache(kv, "c", ttl=30 * DAY), list("abcdef")
    await asyncio.gather(*(cache.get_or_compute(key, returning(1), tags=["t"]) for key in keys))
    await asyncio.gather(*(cache.set(key * 2, 1, tags=["u", key]) for key in keys))
    assert {await cache.get(key * times) for key in keys for times in (1, 2)} == {1}


@pytest.mark.parametrize("near_cache", [False, True])
@pytest.mark.parametrize("stale", [None, 60])
async def test_an_entry_without_an_added_tag_is_a_miss(
    kv: KV, near_cache: bool, stale: int | None
) -> None:
    async with Cache(kv, "c", ttl=60, near_cache=near_cache) as cache:
        get = partial(cache.get_or_compute, "home", stale_while_revalidate=stale)
        assert [await get(returning(4), tags=["layout"]) for _ in range(2)] == [4, 4]
        await cache.invalidate("prices")
        assert await get(returning(5), tags=["layout", "prices"]) == 5
        assert await get(returning(6), tags=["layout"]) == 5


@pytest.mark.parametrize("kind", [list, iter])
def test_a_blocking_near_cache_notices_an_added_tag(sync_kv: SyncKV, kind: Any) -> None:
    with sync.Cache(sync_kv, "c", ttl=60, near_cache=True) as cache:
        assert [cache.get_or_compute("home", lambda: 4) for _ in range(3)] == [4, 4, 4]
        assert cache.get_or_compute("home", lambda: 5, tags=kind(["prices"])) == 5


async def test_a_call_with_an_added_tag_does_not_share_an_older_computation(kv: KV) -> None:
    cache, has_begun = Cache(kv, "c", ttl=60), asyncio.Event()

    async def slow() -> int:
        has_begun.set()
        while not cache.statistics.waits:  # noqa: ASYNC110 - the statistics set no event
            await asyncio.sleep(0.001)
        return 4

    old = asyncio.create_task(cache.get_or_compute("home", slow))
    await has_begun.wait()
    await cache.invalidate("prices")
    assert (await cache.get_or_compute("home", returning(5), tags=["prices"]), await old) == (5, 4)


# Counters


@pytest.mark.parametrize(
    ("amount", "options"),
    [(1, {}), (1, {"max": 5}), (0, {}), (3, {"max": 4, "saturate": True})],
)
async def test_a_ttl_applies_to_an_existing_counter(
    kv: KV, stop_clock: StopClock, round_trips: RoundTrips, amount: int, options: dict[str, Any]
) -> None:
    stop_clock(began := await log_time(kv))
    old, new = Counter(kv, "c"), Counter(kv, "c", ttl=60)
    await old.add(4)
    await new.add(amount, **options)
    stop_clock(began + timedelta(seconds=59))
    round_trips.reset()
    assert await old.add() < await new.add()
    assert round_trips.count == 2
    stop_clock(began + timedelta(seconds=60))
    assert await new.add(max=5) == 1


@pytest.mark.parametrize("amount", [1, -1, 3])
async def test_a_ttl_applies_to_a_counter_that_refuses(
    kv: KV, round_trips: RoundTrips, amount: int
) -> None:
    await Counter(kv, "c").add(4)
    errors = []
    for ttl in (None, 60, 60):
        round_trips.reset()
        with pytest.raises(OutOfBounds) as raised:
            await (new := Counter(kv, "c", ttl=ttl)).add(amount, min=4, max=4)
        errors.append((str(raised.value), raised.value.metadata))
    message, metadata = errors[0]
    assert errors[1:] == [(message, metadata), (message, {**metadata, "has_ttl": "true"})]
    assert (round_trips.count, await new.get()) == (1, 4)
    assert 0 < (await kv.ttl(new.key) or 0) <= 60


async def test_a_node_that_confirms_no_ttl_does_not_extend_it(
    kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum.kv.Sum", lambda value, applied, **_: Sum(value, applied))
    for ttl in (None, 60, DAY):
        await (counter := Counter(kv, "c", ttl=ttl)).add()
    assert 0 < (await kv.ttl(counter.key) or 0) <= 60


# Sessions


@pytest.mark.parametrize("earlier", [None, 30 * DAY])
async def test_a_new_lifetime_ends_existing_sessions(
    kv: KV, stop_clock: StopClock, earlier: int | None
) -> None:
    old, new = SessionStore(kv, ttl=900, lifetime=earlier), SessionStore(kv, ttl=60, lifetime=600)
    stop_clock(began := await log_time(kv))
    token, session = await old.create("ann")
    cart, _ = await old.create(data={"cart": 1})
    stop_clock(began + timedelta(seconds=599))
    assert [one.expires_at for one in await new.of_user("ann")] == [began + timedelta(seconds=600)]
    stop_clock(began + timedelta(seconds=600))
    assert not await new.of_user("ann")
    assert await new.update(token, {"a": 1}, session) is None
    for method in (new.get, new.update, new.rotate, new.refresh, old.get):
        assert await method(token) is None
    assert (await new.create("bob", replaces=cart))[1].data == {}
    assert await old.get(cart) is None


@pytest.mark.parametrize("earlier", [None, 30 * DAY])
async def test_a_refresh_stores_a_new_lifetime_for_all_programs(
    kv: KV, stop_clock: StopClock, round_trips: RoundTrips, earlier: int | None
) -> None:
    old, new = SessionStore(kv, ttl=900, lifetime=earlier), SessionStore(kv, ttl=60, lifetime=600)
    stop_clock(began := await log_time(kv))
    (first, _), (second, _) = [await old.create("ann") for _ in range(2)]
    stop_clock(began + timedelta(seconds=100))
    round_trips.reset()
    assert await new.refresh(first)
    assert round_trips.count == 2
    assert all(await asyncio.gather(*(new.refresh(second) for _ in range(5))))
    stop_clock(began + timedelta(seconds=599))
    assert await old.refresh(first)
    assert [one.created_at for one in await old.of_user("ann")] == [began, began]
    stop_clock(began + timedelta(seconds=600))
    assert [await old.refresh(token) for token in (first, second)] == [None, None]


async def test_a_rotation_keeps_the_lifetime_that_a_concurrent_refresh_has_stored(
    kv: KV, stop_clock: StopClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = SessionStore(kv, ttl=900), SessionStore(kv, ttl=60, lifetime=600)
    stop_clock(began := await log_time(kv))
    token, _ = await old.create("ann")
    stop_clock(began + timedelta(seconds=100))
    commit, waiting = Atomic.commit, [new]

    async def overtaken(self: Atomic, **options: Any) -> Any:
        if waiting:
            assert await waiting.pop().refresh(token)
        return await commit(self, **options)

    monkeypatch.setattr(Atomic, "commit", overtaken)
    assert (rotated := await old.rotate(token))
    stop_clock(began + timedelta(seconds=600))
    assert await old.get(rotated) is None


async def test_the_cookie_of_a_login_without_remember_is_a_token(kv: KV) -> None:
    sessions = SessionStore(kv, ttl=60)
    token, session = await sessions.create("ann")
    assert await sessions.refresh(f"~{token}") == session
    assert await sessions.destroy(f"~{token}", retire=True)
    assert await sessions.is_retired(token)


# Queues


@pytest.mark.parametrize("lowered", [1, 3])
async def test_a_job_gets_a_last_attempt_after_max_attempts_was_lowered(
    kv: KV, lowered: int
) -> None:
    queue = Queue(kv, "jobs")
    await queue.put("mail")
    for most in (10, 10, 10, lowered):
        async with await take(queue, max_attempts=most, backoff=0.001):
            raise ValueError("no server")
    [dead] = [job async for job in queue.dead()]
    assert list(dead.errors) == ["ValueError: no server"] * 4


# Each pattern with two definitions at once


async def caches(kv: KV) -> None:
    old, new = Cache(kv, "c", ttl=30 * DAY), Cache(kv, "c", ttl=60, lease=5)
    for value in range(3):
        await (old, new)[value % 2].invalidate("a")
        assert await asyncio.gather(
            old.get_or_compute("k", returning(value), tags=["a"]),
            new.get_or_compute("k", returning(value), tags=["a", "b"]),
        ) == [value, value]


async def counters(kv: KV) -> None:
    plain = [Counter(kv, "c"), Counter(kv, "c", ttl=DAY)]
    sharded = [ShardedCounter(kv, "c", shards=shards) for shards in (50, 2)]
    await asyncio.gather(*(counter.add() for counter in (*plain, *sharded) * 10))
    assert {await counter.get() for counter in (*plain, *sharded)} == {20}
    assert await kv.ttl(plain[0].key)


async def expiring_values(kv: KV) -> None:
    old, new = Expiring(kv, "e", ttl=DAY), Expiring(kv, "e", ttl=600)
    await asyncio.gather(old.put("a", 1), new.put("b", 2))
    assert (await old.ttl("b") or DAY) <= 600 < (await new.ttl("a") or 0)
    assert await new.touch("a")
    assert (await old.ttl("a") or DAY) <= 600


async def rate_limits(kv: KV) -> None:
    async def allowed(**options: Any) -> int:
        limiter = RateLimiter(kv, "r", **{"limit": 5, "window": DAY} | options)
        return sum(map(bool, await asyncio.gather(*(limiter.check("ann") for _ in range(9)))))

    separate = await asyncio.gather(allowed(), allowed(window=3600), allowed(algorithm="gcra"))
    assert (*separate, await allowed(limit=3), await allowed(limit=7)) == (5, 5, 5, 0, 2)


async def sessions(kv: KV) -> None:
    stores = [SessionStore(kv, ttl=DAY), SessionStore(kv, ttl=600, lifetime=900)]
    for creator, other in permutations(stores):
        token, _ = await creator.create("ann", data={"n": 0})
        await asyncio.gather(*(s.update(token, lambda data: {"n": data["n"] + 1}) for s in stores))
        assert [session.data for session in await other.of_user("ann")] == [{"n": 2}]
        assert await other.destroy(token)
        assert await creator.refresh(token) is None


async def flags(kv: KV) -> None:
    async with FeatureFlags(kv) as old, FeatureFlags(kv, stale_after=60) as new:
        await old.set("f")
        await asyncio.gather(old.update("f", users=["ann"]), new.update("f", percentage=10))
    async with FeatureFlags(kv) as restarted:
        flag = await restarted.get("f")
        assert flag is not None
        assert (set(flag.users), flag.percentage) == ({"ann"}, 10)


async def locks(kv: KV) -> None:
    async with Lock(kv, "l", ttl=600), Semaphore(kv, "s", permits=1):
        assert await Lock(kv, "l", ttl=5, wait=0).acquire() is None
        async with Semaphore(kv, "s", permits=2, wait=0):
            assert await Semaphore(kv, "s", permits=2, wait=0).acquire() is None


async def elections(kv: KV) -> None:
    async def lead(name: str, ttl: int) -> None:
        election = Election(kv, "e", candidate=name, ttl=ttl)
        async for term in election:
            async with term:
                assert await election.leader() == name
            break

    await asyncio.gather(lead("old", 600), lead("new", 60))


async def queues(kv: KV) -> None:
    queue = Queue(kv, "q")
    await asyncio.gather(*(queue.put(number) for number in range(10)))
    done: list[int] = []

    async def handle(job: Any) -> None:
        done.append(job.value)

    await asyncio.gather(
        Queue(kv, "q").run(handle, lease=600, max_attempts=1, until_empty=True),
        Queue(kv, "q").run(handle, lease=60, concurrency=3, until_empty=True),
    )
    assert sorted(done) == list(range(10))


async def near_caches(kv: KV) -> None:
    async with NearCache(kv, "n:", max_staleness=60) as old, NearCache(kv, "n:a") as new:
        assert (await old.get("n:a"), await new.get("n:a")) == (None, None)
        await old.put("n:a", 1)
        while await new.get("n:a") is None:  # noqa: ASYNC110 - a near cache sets no event
            await asyncio.sleep(0.005)


async def large_data(kv: KV) -> None:
    versions = {size: bytes([size]) * 300_000 for size in (64, 128)}
    await asyncio.gather(
        *(chunked.put(kv, "d", data, chunk_bytes=size * 1024) for size, data in versions.items())
    )
    assert await chunked.get(kv, "d") in versions.values()


async def collections(kv: KV) -> None:
    old, new = Collection(kv, "user"), Collection(kv, "user", indexes={"email": Unique("email")})
    await old.put("0", {"email": "0"})
    await asyncio.gather(new.reindex(), *(old.put(name, {"email": name}) for name in "123"))
    outcomes = await asyncio.gather(
        old.put("a", {"email": "4"}), new.put("b", {"email": "4"}), return_exceptions=True
    )
    assert {type(outcome) for outcome in outcomes} == {int, UniqueViolation}
    assert [entry.value["email"] for entry in await new.find("email")] == list("01234")


async def pages(kv: KV) -> None:
    await batch_put(kv, {f"row:{number}": number for number in range(5)})
    cursor = (await Paginator(kv, "row:", page_size=2).page()).cursor
    rest = await Paginator(kv, "row:", page_size=10).page(cursor)
    assert [entry.value for entry in rest] == [2, 3, 4]
    with pytest.raises(InvalidArgument):
        await Paginator(kv, "other:").page(cursor)


async def batches(kv: KV) -> None:
    await asyncio.gather(batch_put(kv, {"b:1": 1}), batch_put(kv, {"b:2": "<p>"}, type="text"))
    assert (await batch_get(kv, ["b:1"])).found["b:1"].value == 1
    with pytest.raises(DecodeError, match="b:2"):
        await batch_get(kv, ["b:1", "b:2"])


@pytest.mark.parametrize(
    "scenario",
    [
        *(caches, counters, expiring_values, rate_limits, sessions, flags, locks, elections),
        *(queues, near_caches, large_data, collections, pages, batches),
    ],
)
async def test_two_definitions_at_once(kv: KV, scenario: Callable[[KV], Awaitable[None]]) -> None:
    async with asyncio.timeout(DEADLINE_SECONDS):
        await scenario(kv)
