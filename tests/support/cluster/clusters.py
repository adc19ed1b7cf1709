"""Fixtures with clusters of real node processes, which have their own sockets and directories.

`three_nodes` is a running cluster. A test can stop, damage or replace its nodes. Starting three
nodes takes seconds, so the next test gets the same nodes if this test has left them unharmed. The
records are deleted between two tests, but the revisions and the history continue.

`empty_cluster` has no nodes yet. It is for tests that need other settings or another number of
nodes, and for tests of the start itself.
"""

import asyncio
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

import kvorum
from kvorum import KvorumError, limits
from kvorum._programs.admin.cluster import ClusterAdmin
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum._programs.local_cluster.cluster_file import LocalClusterError, NoClusterHere
from kvorum._programs.local_cluster.local_node import leader_of
from kvorum._programs.local_cluster.processes import ProcessIdentity, ProcessState
from kvorumpb.v1.cluster_pb2 import Member
from tests.support.cluster.node_processes import nodes_of
from tests.support.cluster.workload import agreed_content
from tests.support.eventually import DEADLINE_SECONDS

IDLE_SECONDS = 30.0
"""In this time, three idle nodes use about half of the processor time that their start needs."""

LASTING_LEADER = ("--election-timeout-ms", "4000")
"""Flags for tests in which no election may happen. A busy machine can delay a node for longer than
the default timeout. The first election of a new cluster does not wait for the timeout."""


class PatientCluster(LocalCluster):
    """A local cluster for tests. On a busy machine, an election can happen at any time."""

    async def leader(self) -> str:
        """Wait until there is a leader, and return its name."""
        async with asyncio.timeout(DEADLINE_SECONDS):
            while (name := leader_of(await self.status())) is None:  # noqa: ASYNC110 - no event
                await asyncio.sleep(0.1)
        return name


class ReusedCluster:
    """Three nodes that are started for the first test, and again after a test has harmed them."""

    def __init__(self, factory: pytest.TempPathFactory) -> None:
        self._factory = factory
        self._cluster: LocalCluster | None = None
        self._processes: list[ProcessIdentity | None] = []
        self._released_at = 0.0

    def take(self) -> LocalCluster:
        """Return the running cluster."""
        if self._cluster is None:
            self._cluster = PatientCluster(self._factory.mktemp("three-nodes") / "cluster")
            asyncio.run(self._cluster.up(nodes=3, base_port=0))
            self._processes = [node.process for node in self._cluster.nodes]
        return self._cluster

    def release(self, *, allow_restarts: bool = False) -> None:
        """Prepare the cluster for the next test, or end it if a test has harmed it.

        A restart counts as harm by default, because the test may have changed the files of a node.
        """
        self._released_at = time.monotonic()
        if (cluster := self._cluster) and not asyncio.run(self._is_ready(cluster, allow_restarts)):
            self.end()

    def end_if_idle(self) -> None:
        if time.monotonic() > self._released_at + IDLE_SECONDS:
            self.end()

    def end(self) -> None:
        if self._cluster is not None:
            cluster, self._cluster = self._cluster, None
            end(cluster)

    async def _is_ready(self, cluster: LocalCluster, allow_restarts: bool) -> bool:
        """Delete all keys. Return whether the processes and the members are still the same."""
        try:
            nodes = cluster.nodes
            processes = [node.process for node in nodes]
            was_restarted = processes != self._processes
            if (was_restarted and not allow_restarts) or any(
                cluster.state(node.name) is not ProcessState.RUNNING for node in nodes
            ):
                return False
            async with (
                ClusterAdmin(node.address for node in nodes) as admin,
                kvorum.open(cluster.target, timeout=30) as kv,
            ):
                while await kv.delete_range(start="", limit=limits.MAX_RANGE_RECORDS):
                    pass
                view = (await admin.survey()).led_view
            if was_restarted:
                await agreed_content(cluster)
                self._processes = processes
        except KvorumError, LocalClusterError:
            return False
        voters = {node.name: Member.VOTER for node in nodes}
        return view is not None and {one.name: one.kind for one in view.members} == voters


def end(cluster: LocalCluster) -> None:
    """Kill all nodes, and check that no other node process uses their parent directory."""
    with suppress(NoClusterHere):
        cluster.kill_all()
    assert nodes_of(cluster.directory.parent) == []


@pytest.fixture(scope="session")
def reused_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ReusedCluster]:
    """The cluster behind `three_nodes`, for all tests of the session."""
    reused = ReusedCluster(tmp_path_factory)
    yield reused
    reused.end()


@pytest.fixture(autouse=True)
def end_idle_cluster(reused_cluster: ReusedCluster) -> Iterator[None]:
    yield
    reused_cluster.end_if_idle()


@pytest.fixture
def three_nodes(reused_cluster: ReusedCluster) -> Iterator[LocalCluster]:
    """A cluster of n1, n2 and n3 without keys. A test can harm the nodes."""
    try:
        yield reused_cluster.take()
    finally:
        reused_cluster.release()


@pytest.fixture
def restartable_nodes(reused_cluster: ReusedCluster) -> Iterator[LocalCluster]:
    """Replaces `three_nodes` for tests that never change files. Restarted nodes are used again."""
    try:
        yield reused_cluster.take()
    finally:
        reused_cluster.release(allow_restarts=True)


@pytest.fixture
def empty_cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """A cluster without nodes. Nodes that the test starts are killed at its end."""
    cluster = PatientCluster(tmp_path / "cluster")
    yield cluster
    end(cluster)
