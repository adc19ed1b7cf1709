"""Tests complete runs with fixed seeds, and that these runs include all kinds of faults."""

import os
import subprocess
import sys
from collections import Counter
from hashlib import sha256
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from tools.sim.__main__ import main
from tools.sim.actors import versions
from tools.sim.namespaces import eviction
from tools.sim.plan import KINDS, Plan
from tools.sim.simulation import Outcome, Simulation
from tools.sim.without_checkpoints import WithoutCheckpoints

ROOT = Path(__file__).parents[2]
EVENTS = 3000
SEEDS = range(68)
BATCH = 4
WITH_WRITERS = 45
"""A seed in which the writes of programs overlap."""
DROPPING = (344, 434)
"""Only about every fifth run drops a namespace, so the first seeds alone test this too rarely."""
NAMESPACES = [seed for seed in (*range(210), *DROPPING) if Plan(seed, EVENTS).has_namespaces]

outcomes: dict[int, Outcome] = {}
"""The outcomes of all runs, for tests that examine them together."""


def outcome_of(seed: int) -> Outcome:
    if seed not in outcomes:
        outcomes[seed] = Simulation(Plan(seed, EVENTS)).run()
    return outcomes[seed]


@pytest.mark.parametrize(
    "seeds",
    [
        SEEDS[: BATCH - 1],
        *(
            pytest.param(SEEDS[first : first + BATCH], marks=pytest.mark.slow)
            for first in SEEDS[BATCH - 1 :: BATCH]
        ),
    ],
    ids=lambda seeds: str(seeds[0]),
)
def test_what_must_hold_holds_under_faults_and_a_healed_cluster_makes_progress(
    seeds: range,
) -> None:
    for seed in seeds:
        assert outcome_of(seed).counts["committed"] > 0


def test_overlapping_writes_keep_their_order() -> None:
    counts = outcome_of(WITH_WRITERS).counts
    assert counts["program writes answered"] > 0
    assert counts["program writes in doubt"] > 0


@pytest.mark.slow
def test_namespaces_keep_their_guarantees_and_reach_their_places() -> None:
    assert outcome_of(NAMESPACES[0]).counts["namespace map created"] > 0


@pytest.mark.slow
def test_the_runs_with_namespaces_are_worth_something() -> None:
    counts = sum((outcome_of(seed).counts for seed in NAMESPACES), Counter[str]())

    runs = len(NAMESPACES)
    assert counts["namespace map created"] > runs
    assert counts["namespace map dropped"] > runs / 3
    assert counts["namespace map created again"] > 0
    assert counts["namespace map conflicts"] > 0
    assert counts["namespace map members joining to active"] > runs / 2
    assert counts["namespace map members leaving to gone"] > runs / 2
    assert counts["change completed"] > 0
    assert counts["removed"] > 0
    assert counts["client NamespaceNotFound"] > runs
    assert counts["groups without a majority"] < runs / 2


@pytest.mark.slow
def test_eviction_keeps_the_guarantees_and_continues_after_failovers() -> None:
    """A change of the node can outdate the first seeds, which only costs time."""
    counts = Counter[str]()
    for seed in (659, 704, *range(eviction.FIRST_SEED, 1500)):
        if Plan(seed, EVENTS).has_namespaces and counts["evicted after a failover"] < 20:
            counts += outcome_of(seed).counts
    assert counts["evicted after a failover"] >= 20


def test_an_old_node_that_was_never_a_learner_may_be_a_voter() -> None:
    around, new = MagicMock(), MagicMock(node=1, version=versions.NEW)
    around.hosts = {1: new, 2: MagicMock(version=versions.OLD)}
    new.process.group.machine.feature_level = versions.NEW.supported
    new.process.group.members.configuration_at.return_value.all_voters = {1, 2}
    mixed = versions.Versions(around, MagicMock(random=lambda: 0.0))
    around.operators.added_as_voters = {2}
    mixed.check(new)
    around.failed.assert_not_called()
    around.operators.added_as_voters = set()
    mixed.check(new)
    around.failed.assert_called_once()


@pytest.mark.slow
def test_snapshots_of_rows_keep_the_guarantees() -> None:
    runs = (WithoutCheckpoints(Plan(seed, EVENTS)).run().counts for seed in range(14))
    counts = sum(runs, Counter[str]())

    assert counts["snapshot completed"] > 10
    assert counts["snapshot completed with files"] == 0


@pytest.mark.slow
def test_the_only_voter_may_lead_a_term_again_that_it_has_lost_in_a_crash() -> None:
    assert main(["--seeds", "910488", "--events", "47", "--kinds", "crash", "--jobs", "1"]) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(910576, id="an old learner after the raise of an earlier leader"),
        pytest.param(911549, id="calls to a leader that removes itself"),
    ],
)
def test_a_rare_change_of_the_members(seed: int) -> None:
    assert Simulation(Plan(seed, 5000)).run().counts["committed"] > 0


@pytest.mark.slow
def test_a_refusal_from_before_the_registration_may_arrive_after_its_answer() -> None:
    """This is the command that the simulator prints for a run without faults."""
    assert (
        main(["--seeds", "20261225231000611", "--events", "206", "--kinds", "", "--jobs", "1"]) == 0
    )


@pytest.mark.slow
def test_the_runs_are_worth_something() -> None:
    """The runs must contain faults, and clients must be able to work during them."""
    counts: Counter[str] = Counter()
    for seed in SEEDS:
        counts += outcome_of(seed).counts

    missing = [kind for kind in KINDS if not counts[f"fault {kind}"]]
    assert missing == []
    runs = len(SEEDS)
    assert counts["terms"] > 2 * runs
    assert counts["terms won by late votes"] > 3
    assert counts["fault stalling disk: stalls"] > 2 * counts["fault stalling disk"]
    assert counts["committed"] > 40 * runs
    assert counts["client answered"] > 60 * runs  # about 80, with a standard error of 9
    assert counts["client in doubt"] > runs
    assert counts["starts"] > 5 * runs
    assert counts["ended by its disk"] > 3
    assert counts["snapshot completed"] > runs / 2
    assert counts["snapshot broken"] > 3
    assert counts["snapshot completed with files"] > 10
    assert counts["snapshot FilesRefused"] > 0
    assert counts["snapshot CannotStore"] > 0
    assert counts["change completed"] > runs / 3
    assert counts["change refused"] > 3
    assert counts["removed"] > 3
    assert counts["history linearizable"] > 0
    assert counts["settled"] > 3
    assert counts["version updates"] > 10
    assert counts["version rollbacks"] > 0
    assert counts[f"version level {versions.NEW.supported}"] > 3
    assert counts["client sent again"] > 5 * runs
    assert counts["client answered again"] > runs / 2
    assert counts["client ResultForgotten"] > 3
    assert counts["client ClientForgotten"] > 3
    assert counts["client Compacted"] > 0
    assert counts["client LeaseNotFound"] > 10
    assert counts["leases expired with keys"] > 3
    assert counts["log times compared"] > 10 * runs
    assert counts["log times compared at takeovers"] > 10
    assert counts["sessions advised"] > runs / 2
    assert counts["sessions broken"] > runs
    assert counts["program writes answered after a retry"] > 10
    assert counts["program writes in doubt"] > 10
    assert counts["program writes refused"] > 10
    assert counts["watcher changes"] > 10 * runs
    assert counts["watcher parts"] > runs / 2
    assert counts["watcher moved"] > 10
    assert counts["watcher Compacted"] > 3


@pytest.mark.slow
def test_faults_that_are_left_out_do_not_happen() -> None:
    kinds = frozenset({"crash", "isolate"})
    counts: Counter[str] = Counter()
    for seed in range(6):
        counts += Simulation(Plan(seed, EVENTS, kinds)).run().counts

    happened = {name for name in counts if name.startswith("fault ")}
    assert happened == {"fault crash", "fault isolate"}


TRACE_OF = """
from tools.sim.plan import Plan
from tools.sim.simulation import Simulation
simulation = Simulation(Plan({seed}, {events}), keep_trace=True)
simulation.run()
print("\\n".join(simulation.story()))
"""


def trace_in_a_process(seed: int, hash_seed: str) -> bytes:
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
    code = TRACE_OF.format(seed=seed, events=EVENTS)
    ran = subprocess.run(
        [sys.executable, "-c", code], env=environment, cwd=ROOT, capture_output=True, check=True
    )
    return ran.stdout


# In seed 4, programs use patterns.
@pytest.mark.slow
@pytest.mark.parametrize("seed", [2, 4, WITH_WRITERS, NAMESPACES[0]])
def test_the_same_seed_gives_the_same_run_byte_for_byte_in_any_process(seed: int) -> None:
    Simulation(Plan(seed, EVENTS)).run()  # an earlier run must have no effect
    simulation = Simulation(Plan(seed, EVENTS), keep_trace=True)
    simulation.run()
    here = ("\n".join(simulation.story()) + "\n").encode()

    assert len(here.splitlines()) > EVENTS
    there = trace_in_a_process(seed, "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1")
    assert sha256(there).hexdigest() == sha256(here).hexdigest()


def test_another_seed_gives_another_run() -> None:
    one, other = (Simulation(Plan(seed, 300), keep_trace=True) for seed in (1, 2))
    one.run()
    other.run()

    assert one.story() != other.story()
