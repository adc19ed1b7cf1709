"""Jobs take effect exactly once, while leaders and worker processes are killed.

The usual form is here, too: it repeats a job when its worker dies in the wrong moment, or loses it.
"""

import asyncio
import random
import signal
import sys
from asyncio.subprocess import DEVNULL, Process
from itertools import batched

import pytest

import kvorum
from kvorum import KV
from kvorum._programs.local_cluster.cluster import LocalCluster
from kvorum.patterns import Queue

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(400)]

JOBS = 3_000
JOBS_AT_ONCE = 250
"""Put in one transaction."""
WORKERS = 3
"""Processes."""
WORKER_KILLS = 12
LEADER_KILLS = 2

WORKER = """
import asyncio, random, sys, kvorum
from kvorum.patterns import Queue

async def work(kv, queue):
    async for job in queue.consume(lease=3, backoff=0.1, max_attempts=1000):
        async with job:
            if random.random() < 0.01:
                raise ValueError("by chance")
            effects = kv.atomic().add(f"effect:{job.value}").add("total")
            await job.finish(effects)

async def main():
    async with kvorum.open(sys.argv[1], timeout=60) as kv:
        queue = Queue(kv, "race")
        await asyncio.gather(*(work(kv, queue) for _ in range(20)))

asyncio.run(main())
"""

GROUPS = 12
GROUPED_JOBS = 360
GROUP_WORKER = """
import asyncio, random, sys, kvorum
from kvorum.patterns import Queue

async def handle(job):
    if random.Random(f"{job.value} {job.attempt}").random() < 0.1:
        raise ValueError("by chance")
    await job.finish(job.kv.atomic().append(f"effect:{job.group}:", job.value).add("total"))

async def main():
    async with kvorum.open(sys.argv[1], timeout=60) as kv:
        await Queue(kv, "race").run(handle, concurrency=4, lease=1, backoff=0.01, max_attempts=1000)

asyncio.run(main())
"""


class Workers:
    """Processes that are killed at random, and replaced."""

    def __init__(self, target: str, program: str = WORKER) -> None:
        self._program = program
        self._target = target
        self._processes: list[Process] = []

    async def start(self) -> None:
        command = [sys.executable, "-c", self._program, self._target]
        self._processes.append(await asyncio.create_subprocess_exec(*command, stderr=DEVNULL))

    async def kill_one(self) -> None:
        process = self._processes.pop(random.randrange(len(self._processes)))
        process.kill()
        assert await process.wait() == -signal.SIGKILL, "it has ended by itself"

    async def end(self) -> None:
        while self._processes:
            await self.kill_one()


async def put_jobs(kv: KV) -> None:
    queue = Queue(kv, "race")
    for first in range(0, JOBS, JOBS_AT_ONCE):
        atomic = kv.atomic()
        for number in range(first, first + JOBS_AT_ONCE):
            queue.put_to(atomic, number, delay=random.choice((None, 5)))
        await atomic.commit()


async def until_done(kv: KV, share: float, jobs: int = JOBS) -> None:
    """Return once this share of all jobs has taken effect."""
    total = 0
    while total < jobs * share:
        await asyncio.sleep(0.05)
        entry = await kv.get("total")
        total = 0 if entry is None else entry.value


async def test_each_job_takes_effect_exactly_once(three_nodes: LocalCluster) -> None:
    workers = Workers(three_nodes.target)
    async with kvorum.open(three_nodes.target, timeout=60) as kv:
        await put_jobs(kv)
        try:
            for _ in range(WORKERS):
                await workers.start()
            for kill in range(1, WORKER_KILLS + 1):
                await until_done(kv, kill / (WORKER_KILLS + 1))
                await workers.kill_one()
                if kill % (WORKER_KILLS // LEADER_KILLS) == 1:
                    leader = await three_nodes.leader()
                    three_nodes.kill(leader)
                    await three_nodes.restart(leader)
                await workers.start()
            await until_done(kv, 1)
        finally:
            await workers.end()
        effects = {entry.key: entry.value async for entry in kv.scan("effect:")}
        assert effects == {f"effect:{number}": 1 for number in range(JOBS)}
        statistics = await Queue(kv, "race").statistics()
        assert (statistics.waiting, statistics.delayed, statistics.dead) == (0, 0, 0)


async def test_the_jobs_of_groups_take_effect_once_and_in_order(three_nodes: LocalCluster) -> None:
    chance, workers = random.Random(1), Workers(three_nodes.target, GROUP_WORKER)
    groups = [chance.randrange(GROUPS) for _ in range(GROUPED_JOBS)]
    async with kvorum.open(three_nodes.target, timeout=60) as kv:
        queue, rounds = Queue(kv, "race"), 4
        try:
            for _ in range(2):
                await workers.start()
            for part, numbers in enumerate(
                batched(range(GROUPED_JOBS), GROUPED_JOBS // rounds, strict=True)
            ):
                for number in numbers:
                    await queue.put(number, group=groups[number])
                    if number == numbers[len(numbers) // 2]:
                        await workers.kill_one()
                        await workers.start()
                await queue.pause(paused := chance.randrange(GROUPS))
                await until_done(kv, (part + 0.3) / rounds, GROUPED_JOBS)
                if part == 1:
                    three_nodes.kill(leader := await three_nodes.leader())
                    await three_nodes.restart(leader)
                await queue.resume(paused)
            await until_done(kv, 1, GROUPED_JOBS)
        finally:
            await workers.end()
        for group in range(GROUPS):
            *effects, _ = await kv.list(f"effect:{group}:")  # The last key is the state.
            expected = [number for number, its in enumerate(groups) if its == group]
            assert [effect.value for effect in effects] == expected
        assert not await kv.list("queue:race:job:")


@pytest.mark.parametrize("order", ["effect first", "delete first"])
async def test_the_usual_form_repeats_or_loses_jobs(three_nodes: LocalCluster, order: str) -> None:
    async with kvorum.open(three_nodes.target, timeout=60) as kv:
        await kv.put("job:1", "a")

        async def work(*, dies: bool) -> None:
            page = await kv.list("job:", limit=1)
            for job in page:
                steps = [kv.add("effect"), kv.delete(job.key)]
                if order == "delete first":
                    steps.reverse()
                await steps[0]
                if dies:
                    steps[1].close()
                else:
                    await steps[1]

        await work(dies=True)
        await work(dies=False)
        entry = await kv.get("effect")
        assert (0 if entry is None else entry.value) == (2 if order == "effect first" else 0)
