"""Tests that the simulator notices each missing guard."""

import pytest

from tools.sim.actors.near_cache import MUTANTS as OF_THE_NEAR_CACHE
from tools.sim.known_seeds import EVENTS, KNOWN_SEEDS
from tools.sim.mutants import MUTANTS, Mutant, seeds_until_found
from tools.sim.simulation import Simulation


def test_each_mutant_has_a_known_seed() -> None:
    assert sorted(KNOWN_SEEDS) == sorted(mutant.name for mutant in MUTANTS)


@pytest.mark.slow
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_guard_that_is_gone_is_missed(mutant: Mutant) -> None:
    seeds = mutant.seeds(30 if mutant.needs_namespaces else 100)
    violation = seeds_until_found(mutant, seeds, events=EVENTS)

    assert violation is not None, "the known seed is outdated: see tools/sim/known_seeds.py"
    if any(mutant.name == name for name, *_ in OF_THE_NEAR_CACHE):
        assert violation.rule == "near cache"
        assert Simulation(violation.plan).run().counts["program near hits"] > 0
