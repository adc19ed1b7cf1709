"""A point in time is not accepted as a duration."""

import time
from datetime import timedelta

import pytest

import kvorum
from kvorum import InvalidArgument
from kvorum.durations import to_milliseconds, to_seconds
from kvorum.patterns import Cache, Queue

DAY = 24 * 3600


@pytest.mark.parametrize("unit", [1, 1000])
@pytest.mark.parametrize("ahead", [-DAY, 0, 600, 360 * DAY])
async def test_a_unix_time_is_refused(ahead: int, unit: int) -> None:
    at = (time.time() + ahead) * unit
    async with kvorum.open("memory:") as kv:
        for call in (
            lambda: kv.put("k", 1, ttl=at),
            lambda: kv.add("k", ttl=int(at) | 1),
            lambda: kv.touch("k", at),
            lambda: kv.leases.grant(at),
            lambda: Cache(kv, "c", ttl=60).set("k", 1, ttl=at),
            lambda: Queue(kv, "q").put("job", delay=at),
        ):
            with pytest.raises(InvalidArgument, match="is a Unix time"):
                await call()
        assert not await kv.list()


def test_long_durations_are_accepted() -> None:
    years = [number * 365 * DAY for number in range(1, 100)]
    now = round(time.time())
    for seconds in *years, 999_999_999, now - 400 * DAY, now + 400 * DAY:
        assert to_milliseconds("ttl", seconds) == seconds * 1000
    for explicit in timedelta(seconds=now), to_seconds(now * 1000):
        assert to_milliseconds("ttl", explicit) == now * 1000


async def test_the_ttl_of_a_stored_key_can_be_copied() -> None:
    async with kvorum.open("memory:") as kv:
        await kv.put("old", 1, ttl=timedelta(seconds=time.time()))
        await kv.put("new", 1, ttl=await kv.ttl("old"))
        assert await kv.ttl("new") == pytest.approx(await kv.ttl("old"), abs=600)
