"""A store in memory for the tests of integrations. Its round trips are counted."""

from collections.abc import AsyncIterator, Iterator

import pytest

import kvorum
from kvorum import KV
from kvorum.integrations import _cache_store
from kvorum.integrations.shared_store import close_shared_stores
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


@pytest.fixture(autouse=True)
def closed_afterwards() -> Iterator[None]:
    yield
    close_shared_stores()
    _cache_store._outages.clear()
