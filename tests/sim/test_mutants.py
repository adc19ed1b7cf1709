"""Tests that the simulator notices each missing guard."""

import pytest

from tools.sim.known_seeds import EVENTS, KNOWN_SEEDS
from tools.sim.mutants import MUTANTS, Mutant, seeds_until_found
from tools.sim.plan import Plan
from tools.sim.simulation import Simulation
from tools.sim.workload import kind_of_programs

SEARCHED_SEEDS = 300
"""The known seed is the first of them. A run with namespaces takes three times as long."""
RULES_OF_THE_CLIENT = {
    "send-without-the-fence": "fence",
    "forget-a-lost-attempt": "once",
    "change-streams-before-the-drain": "order",
    "retry-with-a-new-number": "once",
}


def test_each_mutant_has_a_known_seed() -> None:
    assert sorted(KNOWN_SEEDS) == sorted(mutant.name for mutant in MUTANTS)


def test_the_search_begins_with_the_known_seed_and_is_bounded() -> None:
    mutant = next(one for one in MUTANTS if one.name in RULES_OF_THE_CLIENT)
    known, *others = mutant.seeds(5)

    assert known == KNOWN_SEEDS[mutant.name]
    assert len({known, *others}) == 5
    assert {kind_of_programs(Plan(seed, 0).random("programs")) for seed in others} == {"writes"}


@pytest.mark.slow
@pytest.mark.timeout(1200)  # if the known seed is outdated
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_guard_that_is_gone_is_missed(mutant: Mutant) -> None:
    seeds = mutant.seeds(SEARCHED_SEEDS // 3 if mutant.needs_namespaces else SEARCHED_SEEDS)
    violation = seeds_until_found(mutant, seeds, events=EVENTS)

    assert violation is not None, "no seed of the range finds it: see tools/sim/known_seeds.py"
    assert "pytest-timeout" not in violation.what, "the search has not found it in time"
    if mutant.programs == ("near",):
        assert violation.rule == "near cache"
        assert Simulation(violation.plan).run().counts["program near hits"] > 0
    if mutant.programs == ("writes",):
        assert violation.rule == RULES_OF_THE_CLIENT[mutant.name]
        assert Simulation(violation.plan).run().counts["program writes answered"] > 0
