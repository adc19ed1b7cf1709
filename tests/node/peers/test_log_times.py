"""After a reboot, a node takes the log times of all groups from a member that has not rebooted."""

import time
from pathlib import Path

import pytest

from kvorum_node.replica import Environment
from tests.support.eventually import eventually
from tests.support.node.node_group import NodeGroup

HOUR_MS = 3_600_000


def wall_ms() -> int:
    return time.time_ns() // 1_000_000


@pytest.mark.slow
async def test_a_node_that_boots_with_a_wrong_clock_keeps_the_log_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with NodeGroup(3, tmp_path) as nodes:
        await nodes.create("shop")
        rebooted, survivor, lost = nodes[1], nodes[2], nodes[3]
        for member in (rebooted, survivor):
            await eventually(lambda one=member: len(one.node.log_times.measured()) == 2)
        await lost.stop()
        await rebooted.stop()
        for group in survivor.node.driver.groups.values():
            # Without ticks, it sends no heartbeats, which would also correct the other node.
            monkeypatch.setattr(group.raft, "tick", lambda: None)
        rebooted.environment = Environment(
            wall_ms=lambda: wall_ms() + 9 * HOUR_MS, boot_id=lambda: "another"
        )
        await rebooted.start(None)
        groups = rebooted.node.driver.groups.values()
        assert [group.clock.peek_ms() > wall_ms() + 8 * HOUR_MS for group in groups] == [True] * 2
        await eventually(lambda: not rebooted.node.log_times.are_wanted)
        for group in groups:
            assert abs(group.now_ms() - wall_ms()) < HOUR_MS
