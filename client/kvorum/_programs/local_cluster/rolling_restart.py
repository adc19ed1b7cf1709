"""Restarts all nodes while the cluster stays available.

Rule of this module: a node is stopped only if all other nodes are running and have caught up in
all their groups. Therefore, no group lacks more than one replica at any time.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from kvorum._programs.local_cluster.cluster import LocalCluster, NodeReport
from kvorum._programs.local_cluster.cluster_file import LocalClusterError
from kvorum._programs.local_cluster.local_node import survey_of
from kvorum._programs.local_cluster.processes import STATUS_POLL_SECONDS, ProcessState
from kvorum._programs.local_cluster.replicas import CatchUp
from kvorum._programs.monitoring import transfers

READY_SECONDS: Final = 120.0
"""The timeout for nodes to catch up. It does not end while they make progress."""
_PAUSE_SHARE: Final = 0.25
"""After the timeout, the progress may pause for this share of it, as between two transfers."""


class NotReady(LocalClusterError):
    """A node is down or does not catch up, so no other node can be restarted now."""


async def rolling_restart(cluster: LocalCluster, report: Callable[[str, bool], None]) -> None:
    """Restart the nodes one after the other, the leader last.

    In this order, only one leadership transfer is needed.

    Args:
        report: is called twice for each node: with False when it is stopped, and with True when all
            nodes are ready again.

    Raises:
        NotReady: a node is not ready. The remaining nodes were not restarted.
        NodeFailed, NodeRemoved, DataLost: as for LocalCluster.restart.
    """
    left = [node.name for node in cluster.nodes]
    leader = await wait_until_ready(cluster)
    while left:
        name = next((node for node in left if node != leader), leader)
        report(name, False)
        await cluster.restart(name)
        left.remove(name)
        leader = await wait_until_ready(cluster)
        report(name, True)


async def wait_until_ready(cluster: LocalCluster) -> str:
    """Wait until all nodes are ready, and return the name of the leader.

    A node is ready when each of its replicas follows its leader, and has applied all entries that
    were committed at the beginning of this call.

    Raises:
        NotReady: a node is down or behind a network partition, or has stopped catching up.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + READY_SECONDS
    goal: int | None = None
    lagging: list[NodeReport] = []
    groups = CatchUp(cluster)
    applied: dict[str, int] = {}
    if cluster.cut_off:
        raise NotReady(f"{', '.join(cluster.cut_off)} is cut off: run `kvorum cluster heal` first")
    while True:
        reports = await cluster.status()
        _refuse_down(reports)
        survey = survey_of(reports)
        leader = survey.leader
        problems: list[str] = []
        if leader is not None and goal is None:
            goal = survey.answers[leader].commit_index
        if leader is not None and goal is not None:
            lagging = [report for report in reports if not _is_ready(report, leader, goal)]
            if not lagging and not (problems := await groups.problems(reports)):
                return leader
        before, applied = applied, _applied_by(lagging) | groups.applied
        found = transfers.collect(report.status for report in reports)
        if any(one.advancing for one in found) or any(
            index > before.get(replica, index) for replica, index in applied.items()
        ):
            deadline = max(deadline, loop.time() + _PAUSE_SHARE * READY_SECONDS)
        if loop.time() >= deadline:
            obstacles = [
                f"{one.subject}: {one.reason}. {one.remedy}" for one in transfers.obstacles(found)
            ]
            raise NotReady(_describe(leader, goal, lagging, obstacles or problems))
        await asyncio.sleep(STATUS_POLL_SECONDS)


def _refuse_down(reports: Sequence[NodeReport]) -> None:
    for report in reports:
        if report.state is not ProcessState.RUNNING:
            verb = "resume" if report.state is ProcessState.PAUSED else "restart"
            name = report.node.name
            raise NotReady(
                f"{name} is {report.state.value}, so the cluster could lose its majority: run"
                f" `kvorum cluster {verb} {name}` first"
            )


def _applied_by(reports: Sequence[NodeReport]) -> dict[str, int]:
    return {one.node.name: one.status.applied_index for one in reports if one.status is not None}


def _is_ready(report: NodeReport, leader: str, goal: int) -> bool:
    status = report.status
    return status is not None and status.leader == leader and status.applied_index >= goal


def _describe(
    leader: str | None, goal: int | None, lagging: Sequence[NodeReport], problems: Sequence[str]
) -> str:
    if leader is None:
        return f"there is no leader after {READY_SECONDS:.0f} s"
    views = "; ".join(problems) or "; ".join(
        f"{report.node.name} {_describe_lag(report, leader, goal)}" for report in lagging
    )
    return f"not every node has caught up after {READY_SECONDS:.0f} s: {views}"


def _describe_lag(report: NodeReport, leader: str, goal: int | None) -> str:
    status = report.status
    if status is None:
        return f"does not answer: {report.problem}"
    if not status.leader:
        return "has no leader"
    if status.leader != leader:
        return f"follows {status.leader}, not {leader}"
    return f"has applied {status.applied_index} of {goal} entries"
