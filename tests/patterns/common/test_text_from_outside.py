"""Patterns that receive text from outside, such as a form field or a part of a URL.

A key cannot contain every text. Patterns that only count or cache accept any text. A record whose
key is impossible is absent, and only writing it raises an error.
"""

import pytest

from kvorum import KV, InvalidArgument, LimitExceeded, keys, limits
from kvorum.patterns import Cache, Collection, Counter, Expiring, RateLimiter, Unique

UNFIT = {"empty": "", "long": "ü" * 9_000, "surrogate": "\ud800"}


@pytest.fixture(params=UNFIT.values(), ids=UNFIT)
def text(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def test_the_keys_of_valid_text_have_not_changed() -> None:
    assert keys.below("a:", "b:c%") == "a:" + keys.escape("b:c%")
    longest = "x" * (limits.MAX_KEY_BYTES - 2)
    assert keys.below("a:", longest) == f"a:{longest}"
    assert len(keys.below("a:", longest + "x")) < 100


def test_different_texts_have_different_keys(text: str) -> None:
    hashed = keys.below("", text)
    assert keys.below("", hashed) != hashed
    assert len({keys.below("", one) for one in (*UNFIT.values(), "x" * 9_000)}) == 4


async def test_rate_limits_take_any_text(kv: KV, text: str) -> None:
    api = RateLimiter(kv, "api", limit=1, window=60)
    assert [bool(await api.check(text)) for _ in range(2)] == [True, False]
    assert await api.check(f"somebody else, {len(text)}")  # limits stay in a cluster after a test
    await api.reset(text)
    assert (await api.peek(text)).remaining == 1


async def test_counters_take_any_text(kv: KV, text: str) -> None:
    await Counter(kv, "views", of=text).add(3)
    assert await Counter(kv, "views", of=text).get() == 3
    assert await Counter(kv, "views").get() == 0


async def test_a_cache_takes_any_text(kv: KV, text: str) -> None:
    computed: list[str] = []
    pages = Cache(kv, "pages", ttl=60)

    @pages.cached(key=lambda query: query, tags=lambda query: [query])
    async def search(query: str) -> int:
        computed.append(query)
        return len(computed)

    assert [await search(text) for _ in range(2)] == [1, 1]
    await pages.invalidate(text)
    assert await search(text) == 2
    assert await pages.delete(text)


async def test_an_expiring_value_with_an_impossible_key_is_absent(kv: KV, text: str) -> None:
    links = Expiring(kv, "reset", ttl=60)
    assert await links.get(text) is None
    assert await links.get(text, touch=True) is None
    assert await links.ttl(text) == 0.0
    assert not await links.touch(text)
    assert not await links.delete(text)
    with pytest.raises(InvalidArgument):  # includes LimitExceeded
        await links.put(text, "ann")


async def test_a_record_with_an_impossible_id_is_absent(kv: KV, text: str) -> None:
    users = Collection(kv, "user", indexes={"mail": Unique("mail")})
    await users.create("1", {"mail": "ann@example.org"})
    assert await users.get(text) is None
    assert await users.update(text, {"mail": "bob@example.org"}) is None
    assert not await users.delete(text)
    assert await users.get_by("mail", text) is None
    assert not (await users.find("mail", text)).entries
    with pytest.raises(InvalidArgument):
        await users.create(text, {"mail": "bob@example.org"})


async def test_a_record_with_a_value_that_is_too_long_is_refused(kv: KV) -> None:
    users = Collection(kv, "user", indexes={"mail": Unique("mail")})
    with pytest.raises(LimitExceeded, match="the index 'user:mail'"):
        await users.create("1", {"mail": "x" * 5_000})


async def test_an_identifier_of_another_type_is_refused_with_advice(kv: KV) -> None:
    api = RateLimiter(kv, "api", limit=1, window=60)
    with pytest.raises(InvalidArgument, match="must be str, int or UUID, not float"):
        await api.check(4.2)  # type: ignore[arg-type]  # no id
