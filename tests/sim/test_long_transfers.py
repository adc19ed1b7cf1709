"""Tests that transfers which outlast every time limit end with a voter, after one snapshot."""

import pytest

from kvorum_node.group.catch_up import PATIENCE_SECONDS
from kvorum_node.group.stalled_followers import STALLED_SECONDS
from tools.sim.long_transfers import LongTransfers
from tools.sim.plan import Plan

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.parametrize("seed", [14, 29])
def test_a_new_member_and_a_move_need_one_snapshot_each(seed: int) -> None:
    counts = LongTransfers(Plan(seed, 0)).run().counts

    for group in (1, 2):
        assert counts[f"group {group} snapshots"] == 1
        assert counts[f"group {group} seconds sending"] > 610
        assert counts[f"group {group} seconds reading"] > PATIENCE_SECONDS + STALLED_SECONDS
        assert counts[f"group {group} log overrun"] > 4
    assert counts["group 1 seconds replaying"] > PATIENCE_SECONDS
