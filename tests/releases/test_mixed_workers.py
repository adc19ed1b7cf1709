"""An old and a new worker alternate generated calls of each pattern on one store.

The same calls also run under another name, with two processes of the old release. Both runs must
have the same results, so the release itself is the model. `WORKER_SEEDS=50` runs more seeds.
"""

import asyncio
import os
import random
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import pytest

from kvorum import errors
from kvorum._programs.local_cluster.cluster import LocalCluster
from tests.releases import pattern_calls
from tests.releases.pattern_calls import CALLS
from tests.support.releases import PATTERNS, PREVIOUS
from tests.support.workers import CURRENT, Worker, worker

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

SEEDS = range(int(os.environ.get("WORKER_SEEDS", "1")))
ROUNDS = 20
"""How often each call of a pattern is made."""

DEFINITIONS = f"""
import kvorum, logging, runpy
logging.disable(logging.ERROR)  # Jobs fail on purpose.
globals().update(runpy.run_path({pattern_calls.__file__!r}))
kv, processes = kvorum.open_sync(target, timeout=60), {{}}

def call(name, owner, pattern, number, k, n):
    process = processes.setdefault((name, owner), Process(kv, name, owner))
    return CALLS[pattern][number](process, k, n)
"""

runs = count()


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    cluster = LocalCluster(tmp_path_factory.mktemp("cluster"))
    asyncio.run(cluster.up(nodes=1, base_port=0))
    try:
        yield cluster.target
    finally:
        asyncio.run(cluster.down())


@contextmanager
def prepared(version: str, directory: Path, target: str) -> Iterator[Worker]:
    with worker(version, directory, target) as one:
        one.run(DEFINITIONS)
        yield one


@pytest.fixture(scope="module")
def new(target: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Worker]:
    with prepared(CURRENT, tmp_path_factory.mktemp("new"), target) as one:
        yield one


@pytest.fixture(scope="module")
def old(target: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Worker]:
    with prepared(PREVIOUS, tmp_path_factory.mktemp("old"), target) as one:
        yield one


def alternate(old: Worker, new: Worker, pattern: str, seed: int) -> None:
    chance, run = random.Random(f"{pattern} {seed}"), next(runs)
    numbers = [*range(len(CALLS[pattern]))] * ROUNDS
    chance.shuffle(numbers)
    returned, results = set(), set()
    for number in numbers:
        owner, mixed = chance.choice([("old", old), ("new", new)])
        arguments = owner, pattern, number, chance.randrange(3), chance.randrange(4)
        expected = old.attempt(f"call('model{run}', *{arguments})")
        found = mixed.attempt(f"call('mixed{run}', *{arguments})")
        print(arguments, found.text)  # pytest shows the history of a failure.
        if expected.kind == "returned":
            assert found == expected, "the workers disagree"
            returned.add(number)
            results.add(expected.text)
        else:
            assert hasattr(errors, expected.kind), expected.text
            assert found.kind == expected.kind, "the workers disagree"
    assert returned == set(numbers), "a call has always failed"
    assert len(results) > 2, "the calls observe too little"


@pytest.mark.parametrize("pattern", CALLS)
def test_old_and_new_workers_agree(old: Worker, new: Worker, pattern: str) -> None:
    for seed in SEEDS:
        alternate(old, new, pattern, seed)


def test_a_changed_key_prefix_is_found(old: Worker, new: Worker) -> None:
    new.run("kvorum.patterns.Lock._area = 'locks'")
    try:
        with pytest.raises(AssertionError, match="the workers disagree"):
            alternate(old, new, "Lock", 0)
    finally:
        new.run("kvorum.patterns.Lock._area = 'lock'")


def test_every_pattern_of_the_previous_release_has_calls(old: Worker) -> None:
    assert not (PATTERNS - CALLS.keys()) & set(old.value("dir(patterns)"))
