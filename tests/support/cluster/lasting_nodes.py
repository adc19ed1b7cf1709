"""A cluster of three nodes for all tests of a file, which is repaired after each test.

The usual `three_nodes` (clusters.py) starts three new nodes after a test that has harmed a node.
This module only restarts the nodes that are dead, which is faster. A test file uses it like this:

    lasting_nodes = shared.lasting_nodes
    three_nodes = shared.three_nodes

Its tests can kill, stop, pause and disconnect nodes. They must not change the members: a test that
does this needs its own cluster.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import pytest_asyncio

import kvorum
from kvorum import limits
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.cluster_file import NoClusterHere
from kvorum._programs.local_cluster.processes import ProcessState
from tests.support.cluster.clusters import PatientCluster
from tests.support.cluster.node_processes import nodes_of


@pytest.fixture(scope="module")
def lasting_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """A cluster of n1, n2 and n3, in the state in which the last test has left it."""
    with running_nodes(tmp_path_factory.mktemp("lasting-nodes")) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="session")
async def three_nodes(lasting_nodes: LocalCluster) -> LocalCluster:
    """The cluster after its repair: all nodes run and are connected, and there are no records."""
    await repair(lasting_nodes)
    return lasting_nodes


@contextmanager
def running_nodes(directory: Path, *flags: str) -> Iterator[LocalCluster]:
    """Start three nodes with these flags, and kill them at the end."""
    cluster = PatientCluster(directory / "cluster")
    try:
        asyncio.run(cluster.up(nodes=3, base_port=0, flags=flags))
        yield cluster
    finally:
        with suppress(NoClusterHere):
            cluster.heal()
            cluster.kill_all()
        assert nodes_of(directory) == []


async def repair(cluster: LocalCluster) -> None:
    """Restore the nodes and delete all records. Changes of the members are not undone."""
    cluster.heal()
    for node in cluster.nodes:
        if cluster.state(node.name) is ProcessState.PAUSED:
            cluster.resume(node.name)
    await cluster.up()
    async with kvorum.open(cluster.target, timeout=30) as kv:
        while await kv.delete_range(start="", limit=limits.MAX_RANGE_RECORDS):
            pass
