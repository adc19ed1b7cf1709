"""Stores for the tests of patterns. Their round trips are counted.

`kv` is in memory, because tests/conformance runs each pattern on all kinds of store. Tests that
need real delays, connections or files are marked with `on_every_kind`.
"""

from collections.abc import AsyncIterator, Iterator

import pytest

import kvorum
from kvorum import KV
from tests.support.client import log_clock, targets
from tests.support.client.round_trips import RoundTrips, counting
from tests.support.cluster import clusters

kv = targets.kv
stop_clock = log_clock.stop_clock
sync_kv = targets.sync_kv
target = targets.memory_target
three_nodes = clusters.restartable_nodes


@pytest.fixture
def round_trips(kv: KV) -> Iterator[RoundTrips]:
    """The number of round trips of `kv`."""
    with counting(kv) as trips:
        yield trips


@pytest.fixture
async def memory() -> AsyncIterator[KV]:
    """A store that is always in memory."""
    async with kvorum.open("memory:") as kv:
        yield kv
