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


@pytest.mark.skipif(PREVIOUS != "0.13.0", reason="later releases have groups")
def test_an_old_worker_leaves_the_jobs_of_groups_alone(old: Worker, new: Worker) -> None:
    for one in old, new:
        one.run("q, done = kvorum.patterns.sync.Queue(kv, 'grouped'), []")
    work = "q.run(handle, until_empty=True, max_attempts=1, stop=threading.Event())"
    for one in old, new:
        one.run("import threading\ndef handle(job): done.append(job.value); 1 / job.value")
    new.run("ids = [q.put(n, group='g', key=n) for n in range(4)]; q.put(9)")
    new.run("for job in q.consume(max_attempts=1):\n with job: 1 / (job.value - 9)\n break")
    new.run("for job in q.consume(max_attempts=1):\n with job: 1 / job.value\n break")
    new.run("q.pause('g'); " + work + "; q.resume('g'); next(q.consume(lease=0.05))")
    dead, abandoned, behind, _ = new.value("ids")
    for call in (
        f"retry({dead!r})",
        f"cancel({behind!r})",
        "cancel(key=3)",
        f"delete({abandoned!r})",
    ):
        old.run(f"q.{call}", "DecodeError")
    assert old.value("q.put(2, key=2), q.retry_dead().retried") == (behind, 1)
    old.run(work)
    assert old.value("done") == [9]
    new.run("import time\nwhile q.statistics().running: time.sleep(0.01)")
    new.run(work.replace("max_attempts=1", "max_attempts=2"))
    assert new.value("done, [job.id for job in q.dead()]") == ([1, 2, 3], [dead])
