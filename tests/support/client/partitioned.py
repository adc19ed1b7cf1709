"""A namespace with four partitions, in memory.

The keys "f", "g", "a" and "c" are in the partitions 0, 1, 2 and 3. "b" is in 2, and "acme" in 1.
"""

from collections.abc import AsyncIterator, Iterator

import pytest

import kvorum
from kvorum import KV, SyncKV

PARTITIONS = 4


@pytest.fixture
async def kv() -> AsyncIterator[KV]:
    async with kvorum.open("memory:") as root:
        await root.namespaces.create("cache", partitions=PARTITIONS)
        yield root.namespace("cache")


@pytest.fixture
def sync_kv() -> Iterator[SyncKV]:
    with kvorum.open_sync("memory:") as root:
        root.namespaces.create("cache", partitions=PARTITIONS)
        yield root.namespace("cache")


async def used_partitions(kv: KV) -> int:
    """The number of partitions that have records."""
    return sum([bool(await one.list(limit=1, keys_only=True)) for one in await kv.partitions()])
