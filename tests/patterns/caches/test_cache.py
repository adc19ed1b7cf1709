"""The cache with tags: values, invalidation, and cost."""

import asyncio
from datetime import timedelta

import pydantic
import pytest

import kvorum
from kvorum import KV, InvalidArgument, LimitExceeded, Transaction
from kvorum.patterns import Cache, CacheStatistics
from tests.support.client import caches
from tests.support.client.caches import SHORT_SECONDS, Source, eventually_true, keys_of
from tests.support.client.round_trips import RoundTrips, counting
from tests.support.client.targets import on_every_kind
from tests.support.eventually import eventually

other = caches.other


# Values


async def test_a_computed_value_is_stored_for_its_ttl(kv: KV) -> None:
    pages, source = Cache(kv, "pages", ttl=300), Source()
    assert await pages.get_or_compute("a", source.compute, ttl=SHORT_SECONDS) == 1
    assert await pages.get_or_compute("b", source.compute) == 2
    assert await pages.get_or_compute("b", source.compute) == 2
    assert 200 < (await kv.ttl("cache:pages:e:b") or 0) <= 300

    async def is_gone() -> bool:
        return await pages.get("a") is None

    await eventually_true(is_gone)
    assert await pages.get_or_compute("a", source.compute) == 3


async def test_an_entry_that_a_validator_rejects_is_a_miss(memory: KV) -> None:
    class Rejected(Exception):
        """Like the ValidationError of Django, it is no ValueError."""

    interruptions: list[Exception] = []

    class Article(pydantic.BaseModel):
        slug: str

        @pydantic.field_validator("slug")
        @classmethod
        def check(cls, slug: str) -> str:
            if interruptions:
                raise interruptions.pop()
            if " " in slug:
                raise Rejected
            return slug

    async def compute() -> Article:
        return Article(slug="new")

    await Cache(memory, "articles", ttl=300).set("a", {"slug": "Old Title"})
    strict = kvorum.Codec("strict", bytes, Article.model_validate_json, errors=(ValueError,))
    with pytest.raises(Rejected):
        await Cache(memory, "articles", ttl=300, type=strict).get("a")
    articles = Cache(memory, "articles", ttl=300, type=Article)
    assert await articles.get("a") is None
    assert await articles.get_or_compute("a", compute) == await articles.get("a")
    interruptions.append(TimeoutError("from a signal handler"))
    with pytest.raises(TimeoutError):
        await articles.get("a")


async def test_invalidating_no_tags_does_nothing(memory: KV) -> None:
    pages, writing = Cache(memory, "pages", ttl=300), memory.atomic().put("a", 1)
    await pages.invalidate()
    pages.invalidate_in(writing)
    assert len((await writing.commit()).results) == 1


async def test_keys_and_tags_can_be_any_text(kv: KV) -> None:
    pages = Cache(kv, "pages", ttl=300)
    await pages.set("a:b%", 1, tags=["x:y"])
    await pages.invalidate("x:y", "x:y")
    assert await keys_of(kv) == ["cache:pages:e:a%3Ab%25", "cache:pages:t:x%3Ay"]
    assert await pages.get("a:b%") is None
    await Cache(kv, "other", ttl=300).set("a:b%", 2)
    assert await pages.get("a:b%") is None


async def test_values_of_each_type(kv: KV) -> None:
    texts = Cache(kv, "texts", ttl=5, type="text")
    await texts.set("a", "ü")
    assert await texts.get("a") == "ü"
    raw = Cache(kv, "raw", ttl=timedelta(seconds=5), type="bytes")
    await raw.set("a", b"\xff", tags=["t"])
    assert await raw.get("a") == b"\xff"
    await raw.invalidate("t")
    assert await raw.get("a") is None


async def test_a_value_of_another_type_is_a_miss_and_is_replaced(kv: KV) -> None:
    """After a model has changed, the program must not fail until the old entries have expired."""
    texts, numbers = (Cache(kv, "pages", ttl=60, type=one) for one in ("text", "json"))
    await texts.set("a", "a page", tags=["t"])
    assert await numbers.get("a", "none") == "none"

    async def compute() -> int:
        return 7

    assert await numbers.get_or_compute("a", compute, tags=["t"]) == 7
    assert await numbers.get("a") == 7
    await texts.set("a", "a page", tags=["t"])
    stale = await numbers.get_or_compute("a", compute, stale_while_revalidate=60)
    assert stale == 7
    assert numbers.statistics == CacheStatistics(hits=1, misses=3, computations=2)


async def test_invalid_arguments_are_refused_before_a_computation(kv: KV) -> None:
    source = Source()
    for name in ("", "a:b"):
        with pytest.raises(InvalidArgument, match="a cache"):
            Cache(kv, name, ttl=5)
    with pytest.raises(LimitExceeded, match="max_ttl of 5 s") as raised:
        Cache(kv, "pages", ttl=6, max_ttl=5, lease=1)
    assert raised.value.metadata == {"limit": "max_ttl", "maximum": "5000", "actual": "6000"}
    with pytest.raises(LimitExceeded, match="lease: 30 s"):
        Cache(kv, "pages", ttl=5, max_ttl=5)
    pages = Cache(kv, "pages", ttl=5, max_ttl=10, lease=10)
    get = pages.get_or_compute
    with pytest.raises(LimitExceeded, match="'a': 11 s"):
        await get("a", source.compute, stale_while_revalidate=6)
    with pytest.raises(InvalidArgument, match="stale_while_revalidate must be a number"):
        await get("a", source.compute, stale_while_revalidate=-1)
    with pytest.raises(InvalidArgument, match="ttl must be a number"):
        await pages.set("a", 1, ttl=0)
    with pytest.raises(InvalidArgument, match="tags must be a list"):
        await get("a", source.compute, tags="user")
    for tags in (5, None):
        with pytest.raises(InvalidArgument, match="tags must be a list"):
            await get("a", source.compute, tags=tags)  # type: ignore[arg-type]  # no tags
    for tag in (True, ["t"]):
        with pytest.raises(InvalidArgument, match="str, int or UUID"):
            await get("a", source.compute, tags=[tag])  # type: ignore[list-item]  # no tag
    with pytest.raises(InvalidArgument, match="str, int or UUID"):
        await pages.invalidate(5.0)  # type: ignore[arg-type]  # the same
    with pytest.raises(InvalidArgument, match="str, int or UUID"):
        await get(5.0, source.compute)  # type: ignore[arg-type]  # no key
    with pytest.raises(LimitExceeded, match="the tags of 'a' take") as raised:
        await get("a", source.compute, tags=[f"tag-{number:04}" for number in range(200)])
    assert raised.value.metadata["limit"] == "MAX_METADATA_BYTES"
    with pytest.raises(InvalidArgument, match=r"unpack a list of tags with \*tags"):
        await pages.invalidate(["users"])
    assert source.computations == 0
    assert await keys_of(kv) == []


async def test_the_number_of_tags_is_limited_by_the_size_of_the_metadata(kv: KV) -> None:
    pages, source = Cache(kv, "pages", ttl=300), Source()
    tags = [f"{number:04}" for number in range(150)]
    await pages.get_or_compute("a", source.compute, tags=tags)
    assert await pages.get("a") == 1
    await pages.invalidate(tags[77])
    assert await pages.get("a") is None


# Tags


@on_every_kind
async def test_another_program_sees_an_invalidation_at_once(kv: KV, other: KV) -> None:
    here, there = Cache(kv, "pages", ttl=300), Cache(other, "pages", ttl=300)
    for round_ in range(20):
        await here.set("a", round_, tags=["t"])
        assert await there.get("a") == round_
        await here.invalidate("t")
        assert await there.get("a") is None


async def test_the_tags_of_an_entry_can_change(kv: KV, other: KV) -> None:
    here, there = Cache(kv, "pages", ttl=300), Cache(other, "pages", ttl=300)
    await here.set("a", 1, tags=["old"])
    assert await there.get("a") == 1
    await here.set("a", 2, tags=["new"])
    await here.invalidate("old")
    assert await there.get("a") == 2
    await here.invalidate("new")
    assert await there.get("a") is None


async def test_a_hit_without_tags_is_a_plain_get(kv: KV, round_trips: RoundTrips) -> None:
    pages, source = Cache(kv, "pages", ttl=300), Source()
    for requests in (["txn", "txn", "txn"], ["txn"], ["get"]):
        round_trips.reset()
        assert await pages.get_or_compute("a", source.compute) == 1
        assert round_trips.requests == requests
    await pages.delete("a")
    round_trips.reset()
    assert await pages.get_or_compute("a", source.compute) == 2
    assert round_trips.requests == ["txn", "txn", "txn"]


@pytest.mark.parametrize("history", ["none", "expired", "deleted"])
async def test_a_miss_that_waits_for_another_process_only_reads(memory: KV, history: str) -> None:
    """A full store, or a user without the permission, would refuse a write."""
    here, there = (Cache(memory, "pages", ttl=300) for _ in range(2))
    source = Source(open=False)
    if history != "none":
        await there.set("a", 0, ttl=(ttl := 1 if history == "expired" else None))
        await here.get_or_compute("a", lambda: asyncio.sleep(0, 0), ttl=ttl)
        await (asyncio.sleep(1.05) if history == "expired" else there.delete("a"))
    computing = asyncio.create_task(there.get_or_compute("a", source.compute))
    await source.begun.wait()
    with counting(memory) as trips:
        waiting = asyncio.create_task(here.get_or_compute("a", source.compute))
        await eventually(lambda: here.statistics.waits == 1)
    source.go.set()
    assert await waiting == await computing == 1
    assert trips.requests == (["get", "txn"] if history == "deleted" else ["txn"])


async def test_an_invalidation_can_be_part_of_a_transaction(
    kv: KV, round_trips: RoundTrips
) -> None:
    pages = Cache(kv, "pages", ttl=300)
    await pages.set("a", 1, tags=["user:1"])
    round_trips.reset()
    atomic = kv.atomic().put("user:1", "renamed")
    pages.invalidate_in(atomic, "user:1")
    done = await atomic.commit()
    assert round_trips.count == 1
    tag = await kv.get("cache:pages:t:user%3A1")
    assert tag is not None
    assert tag.revision == done.revision
    assert await pages.get("a") is None
    await pages.set("a", 2, tags=["user:1"])
    refused = kv.atomic().check("user:1", exists=False)
    pages.invalidate_in(refused, "user:1")
    with pytest.raises(kvorum.Conflict):
        await refused.commit()
    assert await pages.get("a") == 2

    async def body(txn: Transaction) -> None:
        await txn.get("user:1")
        pages.invalidate_in(txn, "user:1")

    await kv.transaction().run(body)
    assert await pages.get("a") is None


async def test_an_entry_stays_valid_after_the_record_of_its_tag_has_expired(kv: KV) -> None:
    pages = Cache(kv, "pages", ttl=300, max_ttl=301, lease=5)
    await pages.invalidate("t")
    await pages.set("a", 1, tags=["t"])
    await kv.touch("cache:pages:t:t", 0.001)

    async def is_gone() -> bool:
        return await kv.get("cache:pages:t:t") is None

    await eventually_true(is_gone)
    assert await pages.get("a") == 1
    await pages.invalidate("t")
    assert await pages.get("a") is None


@pytest.mark.slow
async def test_a_tag_of_20_000_keys_is_invalidated_by_one_small_write(
    kv: KV, round_trips: RoundTrips
) -> None:
    pages = Cache(kv, "pages", ttl=3600)
    await pages.set("0", 0, tags=["site"])
    like = await kv.get("cache:pages:e:0")
    assert like is not None
    for first in range(1, 20_000, 1_000):  # the records that `set` writes, many in a transaction
        atomic = kv.atomic()
        for n in range(first, min(first + 1_000, 20_000)):
            atomic.put(f"cache:pages:e:{n}", n, ttl=3600, metadata=like.metadata)
        await atomic.commit()
    sample = [str(n) for n in range(0, 20_000, 333)]
    assert await asyncio.gather(*map(pages.get, sample)) == [int(key) for key in sample]
    revision = await kv.put("mark", 1)
    round_trips.reset()
    await pages.invalidate("site")
    assert round_trips.requests == ["txn"]
    async with kv.watch(since=revision) as watch:
        await kv.put("mark", 2)
        assert [(await anext(watch)).key for _ in range(2)] == ["cache:pages:t:site", "mark"]
    assert (await kv.list("cache:pages:e:", limit=1, count=True)).count == 20_000
    assert await asyncio.gather(*map(pages.get, sample)) == [None] * len(sample)


# Cost


async def test_round_trips(kv: KV, other: KV) -> None:
    source = Source()
    pages = Cache(kv, "pages", ttl=300)
    with counting(kv) as trips:
        await pages.get_or_compute("a", source.compute, tags=["t1", "t2"])
        assert trips.count == 3  # read, acquire the lease, store
        trips.reset()
        await pages.get_or_compute("a", source.compute, tags=["t1", "t2"])
        assert trips.count == 1
        trips.reset()
        await pages.get("a")
        assert trips.count == 1
        trips.reset()
        await pages.set("b", 1)
        assert trips.count == 1
        await pages.set("b", 1, tags=["t1"])
        assert trips.count == 3
        trips.reset()
        await pages.delete("b")
        await pages.invalidate("t1", "t2")
        assert trips.count == 2
    await pages.set("a", 5, tags=["t1"])
    fresh = Cache(other, "pages", ttl=300)
    with counting(other) as trips:
        assert await fresh.get("a") == 5
        assert trips.count == 2  # the first read learns the tags
        trips.reset()
        assert await fresh.get("a") == 5
        assert trips.count == 1


async def test_a_hit_writes_nothing(kv: KV) -> None:
    pages = Cache(kv, "pages", ttl=300)
    await pages.set("a", 1, tags=["t"])
    before = await kv.put("mark", 1)
    for _ in range(10):
        await pages.get("a")
    assert await kv.put("mark", 2) == before + 1


# The decorator, reprs and errors


async def test_decorated_functions(kv: KV) -> None:
    pages = Cache(kv, "pages", ttl=300)
    asked: list[int] = []

    @pages.cached(key=lambda user, **_: f"home:{user}", tags=lambda user, **_: [f"user:{user}"])
    async def home(user: int, *, greeting: str = "hello") -> str:
        """Say hello."""
        asked.append(user)
        return f"{greeting} {user}"

    @pages.cached(key=lambda: "all", tags=["user:1"], ttl=5)
    async def everyone() -> list[int]:
        asked.append(0)
        return [1, 2]

    assert home.__doc__ == "Say hello."
    assert [await home(1), await home(1), await home(2, greeting="hi")] == [
        "hello 1",
        "hello 1",
        "hi 2",
    ]
    assert [await everyone(), await everyone()] == [[1, 2]] * 2
    assert asked == [1, 2, 0]
    await pages.invalidate("user:1")
    assert [await home(1), await home(2), await everyone()] == ["hello 1", "hi 2", [1, 2]]
    assert asked == [1, 2, 0, 1, 0]


async def test_tags_of_a_decorated_function_can_be_an_iterator(kv: KV) -> None:
    pages = Cache(kv, "pages", ttl=300)
    computed: list[int] = []

    @pages.cached(key=lambda page: f"page:{page}", tags=iter(["site"]))
    async def render(page: int) -> int:
        computed.append(page)
        return page

    assert [await render(page) for page in (1, 2)] == [1, 2]
    await pages.invalidate("site")
    assert [await render(page) for page in (1, 2)] == [1, 2]
    assert computed == [1, 2, 1, 2]
    with pytest.raises(InvalidArgument, match="tags must be a list"):
        pages.cached(key=lambda: "a", tags="site")


async def test_reprs_and_errors_contain_no_values(kv: KV) -> None:
    pages = Cache(kv, "pages", ttl=300, type="bytes")
    await pages.set("a", b"secret")
    assert repr(pages) == "<Cache 'pages'>"
