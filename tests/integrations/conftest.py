"""A store in memory for the tests of integrations. Its round trips are counted."""

from collections.abc import AsyncIterator, Iterator

import pytest

import kvorum
from kvorum import KV
from tests.support.client.round_trips import RoundTrips, counting


@pytest.fixture
async def kv() -> AsyncIterator[KV]:
    async with kvorum.open("memory:") as kv:
        yield kv


@pytest.fixture
def round_trips(kv: KV) -> Iterator[RoundTrips]:
    """The number of round trips of `kv`."""
    with counting(kv) as trips:
        yield trips
