"""Fixtures for tests with real node processes."""

from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import pytest_asyncio

import kvorum
from kvorum import KV
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.cluster_file import NoClusterHere
from tests.support.cluster.clusters import PatientCluster


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """A cluster without nodes. Nodes that the test starts are killed at its end."""
    cluster = PatientCluster(tmp_path / "cluster")
    yield cluster
    with suppress(NoClusterHere):
        cluster.kill_all()


@pytest_asyncio.fixture(loop_scope="session")
async def kv(three_nodes: LocalCluster) -> AsyncIterator[KV]:
    async with kvorum.open(three_nodes.target, timeout=15) as kv:
        yield kv
