"""Runs in which no node can take a checkpoint, so that each snapshot consists of rows.

In other runs, a leader sends rows only after a rare fault.
"""

from unittest import mock

from kvorum_node.storage.checkpoint import CheckpointUnavailable
from tools.sim.simulation import Outcome, Simulation
from tools.sim.world.databases import StateDisks


class WithoutCheckpoints(Simulation):
    def run(self) -> Outcome:
        error = CheckpointUnavailable("simulated: the disk is full")
        with mock.patch.object(StateDisks, "checkpoint", side_effect=error):
            return super().run()
