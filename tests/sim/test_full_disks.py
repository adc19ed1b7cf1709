"""Tests that a full disk is one failed node, and that it costs no guarantee."""

from unittest import mock

import pytest

from kvorum_node.raft.core import Raft
from tools.sim.full_disks import FullDisks, FullDisksAndFaults
from tools.sim.plan import Plan
from tools.sim.simulation import Violation

pytestmark = pytest.mark.slow

SEEDS = (0, 2, 4, 6, 7)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_follower_and_then_the_leader_lose_and_regain_room(seed: int) -> None:
    assert FullDisks(Plan(seed, 0)).run().counts["full disks"] >= 5


@pytest.mark.parametrize("seed", SEEDS)
def test_full_disks_among_other_faults_cost_no_guarantee(seed: int) -> None:
    assert FullDisksAndFaults(Plan(seed, 5000)).run().counts["full disks"] > 0


def test_a_leader_that_fills_the_disk_of_a_follower_is_found() -> None:
    with mock.patch.object(Raft, "hold_back"), pytest.raises(Violation, match="without room"):
        FullDisks(Plan(SEEDS[0], 0)).run()
