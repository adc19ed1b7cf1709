"""Fixtures for tests that run on each kind of store: in memory, in a directory and on a cluster.

A conftest.py imports the fixtures to make them available. The store is empty at the beginning of
each test. The cluster is `three_nodes` (clusters.py).
"""

from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

import kvorum
from kvorum import KV, SyncKV
from kvorum._programs.local_cluster.cluster import LocalCluster

TARGETS = (
    "memory",
    "directory",
    pytest.param("cluster", marks=(pytest.mark.cluster, pytest.mark.slow)),
)


on_every_kind = pytest.mark.parametrize("target", TARGETS, indirect=True)
"""For tests in folders whose `target` is `memory_target`."""


@pytest.fixture(params=TARGETS)
def target(request: pytest.FixtureRequest) -> str:
    return _target_of(request.param, request)


@pytest.fixture
def memory_target(request: pytest.FixtureRequest) -> str:
    """A store in memory, unless the test is marked with `on_every_kind`."""
    return _target_of(getattr(request, "param", "memory"), request)


def _target_of(kind: str, request: pytest.FixtureRequest) -> str:
    match kind:
        case "memory":
            return "memory:"
        case "directory":
            return str(request.getfixturevalue("tmp_path") / "data")
        case _:
            cluster: LocalCluster = request.getfixturevalue("three_nodes")
            return cluster.target


@pytest.fixture
async def kv(target: str) -> AsyncIterator[KV]:
    async with kvorum.open(target, timeout=30) as kv:
        yield kv


@pytest.fixture
def sync_kv(target: str) -> Iterator[SyncKV]:
    with kvorum.open_sync(target, timeout=30) as kv:
        yield kv


@asynccontextmanager
async def open_stores(target: str, count: int) -> AsyncIterator[list[KV]]:
    """Stores with separate connections, whose calls wait for a failover."""
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        yield [await enter(kvorum.open(target, timeout=60)) for _ in range(count)]
